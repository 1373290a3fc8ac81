//! The recipes in docs/guide/DISCOVERY.md, run against real nginx, dnsmasq and Prometheus.

use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Host, is_same_set, says};
use crate::harness::closing::free_server_address;
use crate::harness::{LONG, Process, lines, quoted, skip_without, until};

const RECIPES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/recipes");

#[test]
#[ignore = "slow"]
fn nginx_loses_no_request_and_reloads_only_for_real_changes() {
    if skip_without(&["nginx", "-v"])
        || skip_without(&["jq", "-V"])
        || skip_without(&["curl", "-V"])
    {
        return;
    }
    let mut balancer = Host::running("balancer", None);
    let [mut first, drained, killed] =
        ["first", "drained", "killed"].map(|name| Backend::start(name, &balancer));
    balancer.finds("service/web/80", &[&first.address, &drained.address, &killed.address]);

    let _strangers = [("service/webhooks/80", "127.0.0.1:2"), ("service/web/typo", "db:80")]
        .map(|(key, value)| balancer.start(&["announce", key, value]));
    balancer.finds("service/web/typo", &["db:80"]);

    let address = free_server_address().to_string();
    let site = recipe("nginx-site.conf").replace("listen 8080", &format!("listen {address}"));
    let nginx = Nginx::start("", &site);
    let upstream = nginx.folder.path().join("upstreams/web/servers.conf");
    fs::create_dir_all(upstream.parent().unwrap()).unwrap();
    let options = format!("-e stderr -p {} -c nginx.conf", quoted(&nginx.folder));
    let command = format!("{}/nginx-upstream {} {options}", quoted(RECIPES), quoted(&upstream));
    let _watcher = balancer.start(&["watch", "service/web/", "--exec", &command]);
    nginx.reloads(1);
    let load = Load::start(&address);
    load.reaches(&["first", "drained", "killed"]);

    let added = Backend::start("added", &balancer);
    load.reaches(&["first", "drained", "killed", "added"]);
    nginx.reloads(2);

    drained.announcer.signal(Signal::TERM);
    nginx.reloads(3);
    load.reaches(&["first", "killed", "added"]);
    drop(drained);

    drop(killed.server);
    nginx.reloads(4);
    load.reaches(&["first", "added"]);

    for signal in [Signal::TERM, Signal::KILL] {
        balancer.restart_agent(signal);
        balancer.finds("service/web/80", &[&first.address, &added.address]);
        first.host.stop_agent(signal);
        balancer.finds("service/web/80", &[&added.address]);
        load.reaches(&["first", "added"]);
        first.host.start_agent();
        balancer.finds("service/web/80", &[&first.address, &added.address]);
        load.reaches(&["first", "added"]);
    }

    // A reload for one of the restarts would come before the reload for this change.
    added.announcer.signal(Signal::KILL);
    until("one backend is left", || {
        lines(upstream.as_ref()) == [format!("server {} max_fails=0;", first.address)]
    });
    load.reaches(&["first"]);
    nginx.reloads(5);
    println!("{} requests", load.answers.lock().len());
}

#[test]
fn nginx_gets_only_addresses_and_keeps_its_last_good_list() {
    if skip_without(&["jq", "-V"]) {
        return;
    }
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("servers.conf");
    // `nginx` is the command that stands in for nginx, and so decides whether the file is accepted.
    let apply = |values: Value, nginx: &str| {
        let script = format!("umask 077; nginx() {{ {nginx}; }}\n{}", recipe("nginx-upstream"));
        let values = values.as_array().unwrap().iter();
        let entries: Value = values.map(|value| json!({"value": value})).collect();
        let mut command = Command::new("sh");
        command.args(["-c", &script, "sh"]).arg(&file).stdin(Stdio::piped()).stderr(Stdio::piped());
        let mut process = Process::start(&mut command);
        write!(process.input.take().unwrap(), "{entries}").unwrap();
        process.end()
    };
    let good = ["10.0.0.7:65535", "[1:2:3:4:5:6:7:8]:1", "[::1]:80", "[fd00::7]:80"];
    let servers = good.map(|address| format!("server {address};"));
    let bad = json!([
        "db:80",
        "10.0.0.7:80800",
        "10.0.0.7:0",
        "10.0.0.256:80",
        "255.255.255.255:80",
        "10.0.7:80",
        "fd00::7:80",
        "[1::2::3]:80",
        "[:::]:80",
        "[1:2]:80",
        "[]:80",
        "10.0.0.7:80\nserver x",
        "",
        80
    ]);
    let mut all = bad.as_array().unwrap().clone();
    all.extend(good.map(Value::from));
    let ended = apply(all.into(), "true");
    assert_eq!(ended.status, Some(0), "{ended:?}");
    assert_eq!(ended.err.matches("skipping").count(), bad.as_array().unwrap().len());
    assert_eq!(lines(&file), servers);

    for (values, status) in [(json!([]), 0), (bad, 0), (json!(["10.0.0.8:80"]), 1)] {
        assert_eq!(apply(values, "false").status, Some(status));
        assert_eq!(lines(&file), servers);
        assert_readable_by_all(&file);
    }
}

/// Counting it twice would look like a split cluster.
#[test]
fn prometheus_gets_one_target_for_a_member_that_lingers_and_its_successor() {
    if skip_without(&["jq", "-V"]) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let entries = json!([
        {"name": "a-old", "peer": "10.0.0.7:9000", "value": "10.0.0.7:9100"},
        {"name": "a-new", "peer": "10.0.0.7:9000", "value": "10.0.0.7:9100"},
        {"name": "b", "peer": "10.0.0.7:9001", "value": "10.0.0.7:9101"},
        {"name": "c-old", "peer": "10.0.0.8:9000", "value": "web-1:9100"},
        {"name": "c-new", "peer": "10.0.0.9:9000", "value": "web-1:9100"},
    ]);
    let view = folder.path().join("view");
    fs::write(&view, entries.to_string()).unwrap();
    let file = folder.path().join("targets");
    let mut script = Command::new(format!("{RECIPES}/prometheus-targets"));
    assert!(script.arg(&file).stdin(fs::File::open(view).unwrap()).status().unwrap().success());
    let targets: Vec<Value> = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
    let addresses = Value::from_iter(targets.iter().map(|target| target["targets"].clone()));
    assert_eq!(addresses, json!([["10.0.0.7:9100"], ["10.0.0.7:9101"], ["web-1:9100"]]));
}

#[test]
#[ignore = "slow"]
fn prometheus_discovers_and_scrapes_every_member() {
    if skip_without(&["prometheus", "--version"]) || skip_without(&["jq", "-V"]) {
        return;
    }
    let mut monitor = Host::new("monitor", None);
    let token = monitor.file("grapevine.token");
    fs::write(&token, "0123456789abcdef").unwrap();
    crate::keys::set_mode(&token, 0o600);
    let start = |host: &mut Host| {
        let options = ["--http", "127.0.0.1:0", "--http-token-file", token.to_str().unwrap()];
        host.options.extend(options.map(str::to_owned));
        host.start_agent();
        let address = host.agent.as_ref().unwrap().ready["http"].as_str().unwrap();
        host.start(&["announce", "metrics/grapevine/9100", address])
    };
    let [mut staying, mut leaving, mut late] =
        ["staying", "leaving", "late"].map(|name| Host::new(name, Some(&monitor)));
    let _announcers = [&mut monitor, &mut staying, &mut leaving].map(start);
    let _bystander = bystander(&monitor, "metrics/grapevine/");

    let command = format!("umask 077; {}/prometheus-targets grapevine.json", quoted(RECIPES));
    let _watcher = monitor.start(&["watch", "metrics/grapevine/", "--exec", &command]);
    let configuration = recipe("prometheus.yml").replace("15s", "1s");
    fs::write(monitor.file("prometheus.yml"), configuration).unwrap();
    let address = free_server_address().to_string();
    let mut prometheus = Command::new("prometheus");
    prometheus.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
    prometheus.args(["--web.listen-address", &address]).current_dir(monitor.folder.path());
    let _prometheus = Process::start(prometheus.stderr(Stdio::piped()));
    scrapes(&address, &["monitor", "staying", "leaving"]);
    assert_readable_by_all(&monitor.file("grapevine.json"));

    let _announcer = start(&mut late);
    leaving.stop_agent(Signal::TERM);
    scrapes(&address, &["monitor", "staying", "late"]);
}

#[test]
#[ignore = "slow"]
fn dnsmasq_resolves_exactly_the_announced_addresses() {
    if skip_without(&["dnsmasq", "-v"])
        || skip_without(&["jq", "-V"])
        || skip_without(&["dig", "-v"])
    {
        return;
    }
    let mut host = Host::running("resolver", None);
    let _bystander = bystander(&host, "service/web/");
    let [first, second, _ipv6, _other, _bad_address, _bad_name] = [
        ("service/web/80", "10.0.0.7:80"),
        ("service/web", "10.0.0.8"),
        ("service/web/81", "[fd00::7]:81"),
        ("service/webhooks/80", "10.0.0.9:80"),
        ("service/web/typo", "10.0.0.256:80"),
        ("service/example.org web/80", "10.6.6.6:80"),
    ]
    .map(|(key, value)| host.start(&["announce", key, value]));

    let folder = TempDir::new().unwrap();
    crate::keys::set_mode(folder.path(), 0o755);
    let directory = folder.path().to_str().unwrap();
    let configuration = recipe("dnsmasq.conf").replace("/var/lib/grapevine-dns", directory);
    fs::write(host.file("dnsmasq.conf"), configuration).unwrap();
    let address = free_server_address().to_string();
    let (ip, port) = address.split_once(':').unwrap();
    // If root starts dnsmasq, it switches to the user `nobody`.
    let mut dnsmasq = Command::new("dnsmasq");
    dnsmasq.args(["--keep-in-foreground", "--pid-file", "--log-facility=-", "--no-resolv"]);
    dnsmasq.args(["--bind-interfaces", "--listen-address", ip, "--port", port]);
    dnsmasq.arg("-C").arg(host.file("dnsmasq.conf"));
    let _dnsmasq = Process::start(dnsmasq.stderr(Stdio::piped()));
    let resolves = |kind: &str, addresses: &[&str]| {
        until(&format!("the name resolves to {addresses:?}"), || {
            thread::sleep(Duration::from_millis(50));
            let query = [&format!("@{ip}"), "-p", port, "+short", "web.service.internal", kind];
            let answer = Command::new("dig").args(query).output().unwrap().stdout;
            let found: Vec<&str> = str::from_utf8(&answer).unwrap().lines().collect();
            is_same_set(&found, addresses)
        });
    };

    let command = format!("umask 077; {}/dnsmasq-hosts {}", quoted(RECIPES), quoted(directory));
    let watcher = host.start(&["watch", "service/", "--exec", &command]);
    says(&watcher, "skipping service/example.org");
    resolves("A", &["10.0.0.7", "10.0.0.8"]);
    resolves("AAAA", &["fd00::7"]);
    assert_readable_by_all(&folder.path().join("hosts"));

    host.restart_agent(Signal::KILL);
    drop(first);
    resolves("A", &["10.0.0.8"]);
    drop(second);
    resolves("A", &[]);
}

/// Starts a member that has anything but addresses under the prefix.
fn bystander(seed: &Host, prefix: &str) -> Host {
    let values = json!([42, null, {"port": 80}, "", "ready", "é\0", "10.6.6.6:80\n10.6.6.6:80"]);
    let values = values.as_array().unwrap();
    let host = Host::running("bystander", Some(seed));
    let mut talk = host.connect();
    for (number, value) in values.iter().enumerate() {
        talk.done(json!({"do": "set", "key": format!("{prefix}odd{number}"), "value": value}));
    }
    let mut talk = seed.connect();
    until("the odd values have arrived", || {
        let reply = talk.done(json!({"do": "find", "prefix": format!("{prefix}odd")}));
        reply["found"].as_array().unwrap().len() == values.len()
    });
    host
}

fn assert_readable_by_all(file: &Path) {
    assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o644);
}

/// Waits until Prometheus has exactly these targets, and has scraped an agent metric from each.
fn scrapes(prometheus: &str, members: &[&str]) {
    let lists_members = |path: &str, list: &str, labels: &str| {
        let Ok(body) = http_get(prometheus, path) else { return false };
        let reply: Value = serde_json::from_str(&body).unwrap();
        let items = reply["data"][list].as_array().unwrap().iter();
        let names: Vec<&str> = items.map(|it| it[labels]["instance"].as_str().unwrap()).collect();
        is_same_set(&names, members)
    };
    until(&format!("Prometheus scrapes {members:?}"), || {
        thread::sleep(Duration::from_millis(100));
        lists_members("/api/v1/targets", "activeTargets", "labels")
            && lists_members("/api/v1/query?query=grapevine_ready", "result", "metric")
    });
}

/// A web server that answers with its name, on a dedicated host.
struct Backend {
    address: String,
    server: Nginx,
    announcer: Process,
    host: Host,
}

impl Backend {
    fn start(name: &str, seed: &Host) -> Backend {
        let host = Host::running(name, Some(seed));
        let address = free_server_address().to_string();
        let site = format!("server {{ listen {address}; return 200 {name}; }}");
        let server = Nginx::start("master_process off;", &site);
        let check = format!("curl -fsS http://{address}/");
        let announcer = host.start(&["announce", "service/web/80", &address, "--check", &check]);
        Backend { address, server, announcer, host }
    }
}

/// Dropping this kills nginx with its workers.
struct Nginx {
    process: Process,
    folder: TempDir,
}

impl Nginx {
    fn start(directives: &str, site: &str) -> Nginx {
        let folder = TempDir::new().unwrap();
        // The default paths are only writable by root.
        let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let paths = paths.map(|module| format!("{module}_temp_path {module};")).concat();
        let configuration = format!(
            "daemon off; pid nginx.pid; error_log stderr notice; {directives} events {{}}
             http {{ access_log off; {paths}\n{site} }}"
        );
        fs::write(folder.path().join("nginx.conf"), configuration).unwrap();
        let mut command = Command::new("nginx");
        command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(folder.path());
        let process = Process::start(command.stderr(Stdio::piped()).process_group(0));
        Nginx { process, folder }
    }

    /// Waits until nginx has finished this many reloads, and checks that it has begun no more.
    fn reloads(&self, count: usize) {
        let logged = |text: &str| self.process.errors().matches(text).count();
        until(&format!("nginx has reloaded {count} times"), || logged("exited with code") >= count);
        assert_eq!(logged("(SIGHUP) received"), count);
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        let group = Pid::from_raw(self.process.id() as i32).unwrap();
        let _ = kill_process_group(group, Signal::KILL);
    }
}

/// A few clients that send requests until this is dropped.
struct Load {
    answers: Arc<Mutex<Vec<io::Result<String>>>>,
}

impl Load {
    /// Many more requests than a round over all backends takes.
    const SAMPLE: usize = 100;

    fn start(address: &str) -> Load {
        let load = Load { answers: Arc::default() };
        for _ in 0..3 {
            let answers = Arc::downgrade(&load.answers);
            let address = address.to_owned();
            thread::spawn(move || {
                while let Some(answers) = answers.upgrade() {
                    let answer = http_get(&address, "/");
                    answers.lock().push(answer);
                    drop(answers);
                    thread::sleep(Duration::from_millis(10));
                }
            });
        }
        load
    }

    /// Waits until new requests reach exactly these backends. No request may have failed so far.
    fn reaches(&self, backends: &[&str]) {
        let start = self.answers.lock().len();
        until(&format!("the requests reach {backends:?}"), || {
            let answers = self.answers.lock();
            let all: Vec<&str> =
                answers.iter().map(|answer| answer.as_deref().expect("a request")).collect();
            let Some(latest) = all[start..].last_chunk::<{ Load::SAMPLE }>() else { return false };
            let mut names = latest.to_vec();
            names.sort();
            names.dedup();
            is_same_set(&names, backends)
        });
    }
}

fn recipe(name: &str) -> String {
    fs::read_to_string(Path::new(RECIPES).join(name)).unwrap()
}

/// Returns the body of a response with status 200.
fn http_get(address: &str, path: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(LONG))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.split(' ').nth(1) == Some("200") => Ok(body.to_owned()),
        _ => Err(io::Error::other(response)),
    }
}
