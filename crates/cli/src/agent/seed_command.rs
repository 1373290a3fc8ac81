//! `--seed-command`: a seed whose addresses are the output of a shell command.
//!
//! The command may contain a secret, so no message shows it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::process::Stdio;
use std::time::{Duration, Instant};
use std::{io, iter, thread};

use grapevine_cluster::support::{SeedLookup, is_address_of_host, with_port};
use grapevine_cluster::{Config, DEFAULT_PORT};
use parking_lot::Mutex;

use crate::output::{Output, Stopped};
use crate::shell::{self, Groups};

/// A cloud's CLI takes a few seconds, including its own retries.
const TIMEOUT: Duration = Duration::from_secs(20);
const MAX_RESOLVERS: usize = 16;
const MAX_OUTPUT_BYTES: usize = 1 << 20;

/// Returns the seed for a node with these settings. Members have it in common if their commands are
/// the same.
pub fn lookup(command: &str, config: &Config) -> SeedLookup {
    let mut own = config.advertise.unwrap_or(config.bind);
    if own.port() == 0 {
        own.set_port(config.bind.port());
    }
    let seed = SeedCommand {
        text: command.trim().to_owned(),
        timeout: TIMEOUT,
        own,
        groups: Groups::default(),
        unresolved: Mutex::default(),
    };
    let name = format!("command {}", seed.text);
    SeedLookup::new(&name, "the seed command".to_owned(), move || {
        seed.look_up().map_err(io::Error::other)
    })
}

struct SeedCommand {
    text: String,
    timeout: Duration,
    /// This node's address, in which the IP address may be unspecified.
    own: SocketAddr,
    /// They kill a running command when the agent exits.
    groups: Groups,
    /// The last hostname that didn't resolve, so that it is logged only once.
    unresolved: Mutex<Option<String>>,
}

impl SeedCommand {
    fn look_up(&self) -> Result<Vec<SocketAddr>, String> {
        let deadline = Instant::now() + self.timeout;
        let output = self.run(deadline).map_err(|problem| self.without_command(problem))?;
        // One bad word spoils the whole list, because a node that finds only itself in the rest
        // would start a cluster. Some programs print their errors on standard output.
        let words = output.split(|c: char| c.is_whitespace() || c == ',');
        let seeds = words.filter(|word| !word.is_empty()).map(parse);
        self.resolve(seeds.collect::<Result<_, _>>()?, deadline)
    }

    /// Returns the command's output.
    fn run(&self, deadline: Instant) -> Result<String, String> {
        let mut command = shell::command_of_agent(&self.text, None);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let started =
            self.groups.start(command, "").map_err(|error| format!("it was not run: {error}"))?;
        let mut output = Output::keeping(MAX_OUTPUT_BYTES);
        let stopped = output.collect(&started, deadline);
        // Otherwise, its background processes would pile up.
        started.kill();
        let problem = match stopped {
            Ok(Stopped::Ended(status)) if status.success() => match output.stdout_text() {
                // The start of a pipeline may have failed, and said why on standard error.
                Ok(text) if text.trim().is_empty() => "it found no addresses".to_owned(),
                Ok(text) => return Ok(text.into_owned()),
                Err(_) => "its output is not UTF-8 text".to_owned(),
            },
            Ok(Stopped::Ended(status)) => format!("it ended with {status}"),
            Ok(Stopped::TooLate) => {
                format!("it took longer than {:?} and was killed", self.timeout)
            }
            Ok(Stopped::TooMuch) => "it printed more than 1 MiB and was killed".to_owned(),
            Err(error) => format!("its output could not be read: {error}"),
        };
        Err(problem + &output.stderr_text())
    }

    /// Some shells quote the line in which they have found a syntax error.
    fn without_command(&self, mut problem: String) -> String {
        for line in self.text.lines().map(str::trim).filter(|line| line.contains(' ')) {
            problem = problem.replace(line, "…");
        }
        problem
    }

    /// Skips a hostname that doesn't resolve, because a record may name a host that is gone. But if
    /// only this node is left, DNS may be down, and that must not start a cluster.
    fn resolve(&self, seeds: Vec<String>, deadline: Instant) -> Result<Vec<SocketAddr>, String> {
        let mut addrs = Vec::new();
        let mut unresolved = None;
        for (seed, resolved) in resolve_all(seeds, deadline) {
            match resolved {
                Ok(found) => addrs.extend(found),
                Err(error) => {
                    unresolved.get_or_insert((seed, error));
                }
            }
        }
        let name = unresolved.as_ref().map(|(seed, _)| seed.clone());
        let is_news = std::mem::replace(&mut *self.unresolved.lock(), name.clone()) != name;
        let Some((seed, error)) = unresolved else { return Ok(addrs) };
        let problem = format!("it lists {seed}, which does not resolve: {error}");
        if addrs.iter().all(|addr| self.is_own(*addr)) {
            return Err(problem);
        }
        if is_news {
            log::warn!(
                target: "grapevine::join",
                "the seed command's list is incomplete ({problem}); using the other hosts"
            );
        }
        Ok(addrs)
    }

    fn is_own(&self, addr: SocketAddr) -> bool {
        if self.own.ip().is_unspecified() {
            addr.port() == self.own.port() && is_address_of_host(addr.ip())
        } else {
            addr == self.own
        }
    }
}

/// Resolves hostnames side by side, so that a few whose lookups time out don't use up the others'
/// time. It still waits for the slowest.
fn resolve_all(
    seeds: Vec<String>,
    deadline: Instant,
) -> BTreeMap<String, io::Result<Vec<SocketAddr>>> {
    let is_hostname = |seed: &str| seed.parse::<SocketAddr>().is_err();
    let hostnames = seeds.iter().filter(|seed| is_hostname(seed)).count();
    let waiting = Mutex::new(seeds);
    let results = Mutex::new(BTreeMap::new());
    let work = || {
        for seed in iter::from_fn(|| waiting.lock().pop()) {
            let resolved = if is_hostname(&seed) && Instant::now() >= deadline {
                Err(io::ErrorKind::TimedOut.into())
            } else {
                seed.to_socket_addrs().map(Vec::from_iter)
            };
            results.lock().insert(seed, resolved);
        }
    };
    thread::scope(|scope| {
        for _ in 1..hostnames.min(MAX_RESOLVERS) {
            // If a thread can't be started, the others do its share.
            let _ = thread::Builder::new().spawn_scoped(scope, work);
        }
        work();
    });
    results.into_inner()
}

/// Returns a word as `HOST:PORT`. A hostname needs a port, which tells it from an error message.
fn parse(word: &str) -> Result<String, String> {
    if word.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
        return Ok(with_port(word, DEFAULT_PORT));
    }
    let (host, port) = word.rsplit_once(':').unwrap_or_default();
    let is_hostname = host.contains(|c: char| c.is_ascii_alphabetic())
        && host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    let has_port = port.parse::<u16>().is_ok_and(|port| port > 0);
    if has_port && (is_hostname || word.parse::<SocketAddr>().is_ok()) {
        return Ok(word.to_owned());
    }
    let excerpt: String = word.chars().take(40).collect();
    Err(format!("it printed {excerpt:?}, but each word must be an IP address or HOST:PORT"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn look_up(text: &str, timeout: Duration) -> Result<Vec<String>, String> {
        let command = SeedCommand {
            text: text.to_owned(),
            timeout,
            own: "0.0.0.0:9000".parse().unwrap(),
            groups: Groups::default(),
            unresolved: Mutex::default(),
        };
        Ok(command.look_up()?.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn addresses_are_separated_by_spaces_or_commas() {
        let found = look_up(r"printf '10.0.0.1\t10.0.0.2:1,\r\nfd00::1 [fd00::2]:2'", TIMEOUT);
        assert_eq!(
            found.unwrap(),
            ["10.0.0.1:9000", "10.0.0.2:1", "[fd00::1]:9000", "[fd00::2]:2"]
        );
    }

    #[test]
    fn list_may_come_from_a_windows_file() {
        for text in [r"printf '\357\273\277::1\r\n'", r"printf '\377\376:\000:\0001\000'"] {
            assert_eq!(look_up(text, TIMEOUT).unwrap(), ["[::1]:9000"]);
        }
    }

    #[test]
    fn any_problem_spoils_the_whole_list() {
        for (text, problem) in [
            ("echo 10.0.0.1; echo expired >&2; exit 3", "exit status: 3: expired"),
            ("echo 10.0.0.1 timed out", "it printed \"timed\""),
            ("echo 10.0.0.1 12:30", "it printed \"12:30\""),
            ("echo 10.0.0.1 10.0.0.2:0", "it printed \"10.0.0.2:0\""),
            ("yes 10.0.0.1", "more than 1 MiB"),
        ] {
            let error = look_up(text, TIMEOUT).unwrap_err();
            assert!(error.contains(problem), "{text}: {error}");
        }
        let error = look_up("echo 10.0.0.1; sleep 60", Duration::from_millis(50)).unwrap_err();
        assert!(error.contains("took longer than 50ms"), "{error}");
    }

    #[test]
    fn addresses_count_although_hostnames_have_used_up_the_time() {
        let seeds = ["slow.invalid:1", "10.0.0.1:1"].map(String::from).to_vec();
        let resolved = resolve_all(seeds, Instant::now());
        assert!(resolved["slow.invalid:1"].is_err() && resolved["10.0.0.1:1"].is_ok());
    }

    #[test]
    fn pipeline_that_prints_nothing_shows_its_errors() {
        let error = look_up("ls /nowhere | cat", TIMEOUT).unwrap_err();
        assert!(error.contains("found no addresses: ls") && error.contains("/nowhere"), "{error}");
    }

    #[test]
    fn hostname_that_does_not_resolve_is_skipped_unless_only_this_node_is_left() {
        // This name is too long for DNS, so no query leaves the host.
        let gone = format!("{}.invalid:1", "x".repeat(300));
        let found = look_up(&format!("echo 127.0.0.1 127.0.0.1:1 {gone}"), TIMEOUT);
        assert_eq!(found.unwrap(), ["127.0.0.1:1", "127.0.0.1:9000"]);
        let error = look_up(&format!("echo 127.0.0.1 {gone}"), TIMEOUT).unwrap_err();
        assert!(error.contains("does not resolve"), "{error}");
    }
}
