//! `grapevine agent`: one node in the foreground, and its clients.

mod announcements;
mod answer;
mod calls;
mod control;
mod hook;
mod import;
mod jobs;
mod joining;
mod keyring;
mod offers;
mod order;
mod output;
mod quota;
mod renewals;
mod request;
mod resume;
mod serve;
mod services;
mod session;
mod configuration;
mod shared;
mod system;
mod waits;

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Once, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Sender, bounded, never, select};
use grapevine::{Builder, Error, EventFilter, Node, SharedKeys};
use grapevine_embed::settings::Settings;
use grapevine_service::{Service, json};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::agent::announcements::Announcements;
use crate::agent::configuration::Configuration;
use crate::agent::control::{Control, ControlGroup, Socket};
use crate::agent::keyring::Keys;
use crate::agent::quota::Quotas;
use crate::agent::serve::Commands;
use crate::args::AgentArgs;
use crate::events::Events;
use crate::failure::Failure;
use crate::http::HttpServer;
use crate::logging;
use crate::place;
use crate::plain;
use crate::protocol::{EventLine, Ready, line};
use crate::shell::{FINISH_TIME, Groups, is_ignored};
use crate::variables;

/// The default leave time is one interval, but at least 5 s and at most 30 s. Many supervisors kill
/// a process after 30 s.
const LEAVE_TIMEOUT: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(5)..=Duration::from_secs(30);
const MAX_LEAVE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How long to wait at shutdown for output that is still being written.
const FLUSH_TIME: Duration = Duration::from_secs(1);

/// The allowance for everything in a request other than its message or result.
const LINE_SLACK: usize = 64 << 10;
/// Requests such as `restore` may be this long even if messages have a lower limit.
const MIN_LINE_BYTES: usize = 1 << 20;

/// Signals within this time count as one.
const SAME_SIGNAL: Duration = Duration::from_millis(250);

/// The state that the parts of a running agent share.
pub struct Agent {
    pub node: Node,
    pub service: Service,
    shared: SharedKeys,
    http: Option<HttpServer>,
    pub control: Option<PathBuf>,
    leave_timeout: Duration,
    /// How long calls in progress get to finish at shutdown.
    finish_time: Duration,
    /// The timeout of calls that don't specify one.
    call_timeout: Duration,
    /// Set once a request has found that the node has joined.
    joined: AtomicBool,
    /// Set once a request has found that the node has the cluster's shared keys.
    got_shared_keys: AtomicBool,
    end: Sender<End>,
    /// Threads with output to write hold a clone. At shutdown, `run` drops this one and waits for
    /// them.
    writing: Mutex<Option<Sender<()>>>,
    started: Instant,
    /// The maximum request length.
    max_line_bytes: usize,
    quotas: Quotas,
    /// Also locked during every other write to the agent's map, so that neither an announced key
    /// nor a value that is newer than a `restore` is overwritten.
    announcements: parking_lot::Mutex<Announcements>,
    /// Set once the agent stops accepting new calls from its clients.
    is_leaving: AtomicBool,
    finishing: Once,
    /// With `--follow-parent`: whether a signal has arrived that will probably terminate the
    /// parent.
    parent_was_signaled: Arc<AtomicBool>,
    commands: Commands,
    keys: Keys,
}

/// Why the agent is stopping.
#[derive(Debug)]
enum End {
    /// The process received the signal with this name.
    Signal(&'static str),
    /// The client on standard input and output has disconnected, for this reason.
    Gone(&'static str),
    /// The parent process that runs this agent over standard input and output has crashed.
    Orphaned,
    /// The node has stopped: a client requested it, or one of its threads panicked.
    Stopped,
}

/// How the agent responds to a termination signal.
enum OnSignal {
    End(Sender<End>),
    /// It only sets this flag. Supervisors and terminals signal a whole process group, and the
    /// parent needs its agent until it has answered its last calls.
    Note(Arc<AtomicBool>),
}

/// Runs a node until a signal, a client or an error stops it.
pub fn run() -> Result<(), Failure> {
    let mut configuration = Configuration::load()?;
    run_with(&mut configuration).map_err(|failure| configuration.locate(failure))
}

fn run_with(configuration: &mut Configuration) -> Result<(), Failure> {
    let args = &configuration.args;
    let Settings { node: mut config, service: service_config, key_file, .. } =
        configuration.settings.clone();
    logging::set_level(args.log);
    variables::check()?;
    system::allow_open_files();
    let (end, ends) = bounded(8);
    let (reload, reloads) = bounded(1);
    let (for_calls, for_events) = (Groups::default(), Groups::default());
    let all_commands = [for_calls.clone(), for_events.clone()];
    let parent_was_signaled = Arc::new(AtomicBool::new(false));
    let on_signal = if args.follow_parent {
        OnSignal::Note(parent_was_signaled.clone())
    } else {
        OnSignal::End(end.clone())
    };
    watch_signals(on_signal, reload, all_commands)
        .map_err(|error| Failure::Failed(format!("cannot handle signals: {error}")))?;
    let hook = args.on_event.as_ref().map(|command| hook::Hook::new(command, args)).transpose()?;
    let leave_timeout = leave_timeout(args, config.interval)?;
    services::check_addresses(&service_config)?;
    let call_timeout = service_config.timeout;
    // An import must be able to carry the largest value in Base64.
    let min_line_bytes = config.limits.value_bytes.saturating_mul(2).max(MIN_LINE_BYTES);
    let max_line_bytes = service_config.message_bytes.max(min_line_bytes) + LINE_SLACK;
    config.keyring = key_file.as_ref().map(keyring::load).transpose()?;
    let control = bind_control(args, config.bind.port())?;
    let path = control.as_ref().map(|control| control.path.clone());
    let commands = Commands::new(args, path.clone(), for_calls)?;
    // Subscribe before the node starts: a seed on the same network answers within a millisecond.
    let mut refused = None;
    let prepare = |node: &Node| {
        let start = || -> Result<_, Failure> {
            let keys = Keys::start(key_file.as_ref(), node)?;
            let shared = SharedKeys::new(node)?;
            let service = services::start(service_config, &commands, node)?;
            let http = services::start_http(args, &service)?;
            Ok((http, service, shared, keys))
        };
        // If the service or the encryption keys can't be set up, stop the node before it contacts
        // other members.
        let (http, service, shared, keys) = start()
            .map_err(|failure| refused = Some(failure))
            .inspect_err(|()| node.stop())
            .ok()?;
        let hook_events = hook.as_ref().map(|hook| hook.subscribe(node, &service));
        let events = Events::new(node.subscribe(EventFilter::all()), Some(&service));
        let stopped = node.subscribe(EventFilter::all().kinds([]));
        Some((http, service, shared, keys, events, hook_events, stopped))
    };
    let started = Builder::from(config).start_with(prepare);
    if let Some(failure) = refused {
        return Err(failure);
    }
    let (node, prepared) = started?;
    let (http, service, shared, keys, events, hook_events, stopped) =
        prepared.ok_or(Error::Stopped)?;
    let (writing, written) = bounded(0);
    let agent = Arc::new(Agent {
        node,
        service,
        shared,
        http,
        control: path,
        leave_timeout,
        finish_time: args.leave_timeout.unwrap_or_default().max(FINISH_TIME),
        call_timeout,
        joined: AtomicBool::new(false),
        got_shared_keys: AtomicBool::new(false),
        end,
        writing: Mutex::new(Some(writing)),
        started: Instant::now(),
        max_line_bytes,
        quotas: Quotas::new(max_line_bytes),
        announcements: parking_lot::Mutex::default(),
        is_leaving: AtomicBool::new(false),
        finishing: Once::new(),
        parent_was_signaled,
        commands,
        keys,
    });
    let running = match hook.zip(hook_events) {
        Some((hook, events)) => {
            Some(hook.start(&agent, events, for_events).map_err(thread_failed)?)
        }
        None => None,
    };
    let control =
        control.map(|control| control.serve(&agent)).transpose().map_err(thread_failed)?;
    let output = if args.stdio {
        session::over_stdio(&agent, events)
    } else {
        print_events(&agent, events, args.json)
    };
    output.map_err(thread_failed)?;
    system::notify(system::READY);
    // This loop does not depend on the threads that write events, because a reader may block them.
    let end = loop {
        select! {
            recv(ends) -> end => break end.unwrap_or(End::Stopped),
            recv(stopped.receiver()) -> _ => break End::Stopped,
            recv(reloads) -> _ => agent.reload(configuration),
        }
    };
    system::notify(system::STOPPING);
    let ended = leave(&agent, &end, control);
    // Any calls still in progress now fail.
    agent.service.close();
    agent.kill_commands();
    drop(agent.writing.lock().unwrap_or_else(PoisonError::into_inner).take());
    // Wait until all output is written. A client that does not read may prevent that.
    let _ = written.recv_timeout(FLUSH_TIME);
    if let Some(running) = running {
        running.finish();
    }
    ended
}

fn thread_failed(error: io::Error) -> Failure {
    Failure::Failed(format!("cannot start a thread: {error}"))
}

fn leave_timeout(args: &AgentArgs, interval: Duration) -> Result<Duration, Failure> {
    match args.leave_timeout {
        Some(time) if time > MAX_LEAVE_TIMEOUT => {
            Err(Failure::Usage(format!("--leave-timeout {time:?}: the maximum is 1 h")))
        }
        Some(time) => Ok(time),
        None => Ok(interval.clamp(*LEAVE_TIMEOUT.start(), *LEAVE_TIMEOUT.end())),
    }
}

/// Binds the requested control socket, or the default one if there is a place for it.
fn bind_control(args: &AgentArgs, port: u16) -> Result<Option<Control>, Failure> {
    if let Some(path) = args.control.clone() {
        let group = args.control_group.as_deref().map(ControlGroup::find).transpose()?;
        return Control::bind(path, group.as_ref()).map(Some).map_err(Failure::failed);
    }
    if args.stdio || port == 0 {
        return Ok(None);
    }
    let path = place::default_control(Some(port));
    let prepared = place::prepare_default(&path).map_err(control::Refusal::NoPlace);
    match prepared.and_then(|()| Control::bind(path, None)) {
        Ok(control) => Ok(Some(control)),
        // Otherwise commands for the default socket would reach the other agent.
        Err(problem @ control::Refusal::Taken(_)) => Err(Failure::failed(problem)),
        Err(problem) => {
            // The user did not request this socket, and a container may have no place for it.
            log::warn!("there is no control socket: {problem}");
            Ok(None)
        }
    }
}

/// Handles signals. The first one starts a graceful shutdown, and a second one kills these commands
/// and exits immediately.
///
/// SIGHUP reloads the keys and settings, unless it means that the agent's terminal was closed. It
/// never counts as the second signal, because both the shell and the kernel send it then. Nor does
/// a signal right after the first one: Ctrl-C reaches the agent, and the script that started it may
/// then signal it, too.
fn watch_signals(on_signal: OnSignal, reload: Sender<()>, commands: [Groups; 2]) -> io::Result<()> {
    // The terminal can only be opened before it is closed. `nohup` makes a process ignore SIGHUP.
    let hangup_ends = File::open("/dev/tty").is_ok() && !is_ignored(SIGHUP);
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGHUP])?;
    thread::Builder::new().name("signals".to_owned()).spawn(move || {
        let mut ending: Option<Instant> = None;
        for signal in signals.forever() {
            if let OnSignal::Note(was_signaled) = &on_signal {
                was_signaled.store(true, Ordering::SeqCst);
            }
            if signal == SIGHUP && !hangup_ends {
                // If the channel is full, a reload is already pending.
                let _ = reload.try_send(());
                continue;
            }
            let OnSignal::End(end) = &on_signal else { continue };
            if ending.is_some_and(|since| signal == SIGHUP || since.elapsed() < SAME_SIGNAL) {
                continue;
            }
            if ending.replace(Instant::now()).is_some() {
                for commands in &commands {
                    commands.kill_all();
                }
                std::process::exit(128 + signal);
            }
            let name = signal_hook::low_level::signal_name(signal).unwrap_or("a signal");
            let _ = end.try_send(End::Signal(name));
        }
    })?;
    Ok(())
}

/// Prints events on a separate thread, because standard output may block.
fn print_events(agent: &Arc<Agent>, events: Events, json: bool) -> io::Result<()> {
    let (ready, writing) = (agent.ready(), agent.writing());
    thread::Builder::new().name("printer".to_owned()).spawn(move || {
        let _writing = writing;
        let (mut is_open, mut has_warned) = (true, false);
        let mut event = Some(ready);
        while let Some(next) = event {
            if is_open && let Err(error) = print(&next, json) {
                // A full disk may have space again, but a closed pipe stays closed.
                is_open = error.kind() != io::ErrorKind::BrokenPipe;
                if !std::mem::replace(&mut has_warned, true) {
                    log::warn!("cannot print events: {error}");
                }
            }
            event = events.next(&never());
        }
    })?;
    Ok(())
}

fn print(event: &EventLine, json: bool) -> io::Result<()> {
    let mut text = line(event);
    if !json {
        let mut fields = json::parse(text.as_bytes()).unwrap_or_default();
        // An unattended agent's output ends up in a log, and members' values may be secret.
        if !io::stdout().is_terminal()
            && let Some(fields) = fields.as_object_mut()
        {
            fields.remove("value");
        }
        text = plain::event(&fields) + "\n";
    }
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush())
}

impl Agent {
    /// Returns the `ready` event, which always comes first and means that the sockets are bound.
    fn ready(&self) -> EventLine {
        let [listen, plain] = self.listens();
        let http = self.http.as_ref().map(HttpServer::local_addr);
        let addrs = [("listen", listen), ("listen_plain", plain), ("http", http)].into_iter();
        let addrs = addrs.filter_map(|(name, addr)| Some((name, addr?.to_string())));
        let control = self.control.iter().map(|path| ("control", path.display().to_string()));
        let (peer, generation, cluster) =
            (self.node.addr(), self.node.generation(), self.node.cluster());
        EventLine::Ready(Ready {
            peer,
            name: self.node.name(),
            generation,
            cluster,
            sockets: addrs.chain(control).collect(),
        })
    }

    /// The addresses of `--listen` and `--listen-plain`.
    fn listens(&self) -> [Option<SocketAddr>; 2] {
        [self.service.local_addr(), self.service.local_plain_addr()]
    }

    /// Returns a token for a thread that has output to write. At shutdown, the agent waits until
    /// all tokens are dropped, for up to `FLUSH_TIME`.
    pub fn writing(&self) -> Option<Sender<()>> {
        self.writing.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Lets calls in progress finish, and then leaves the cluster.
    pub fn leave(&self) -> Result<(), Error> {
        self.finish_calls();
        let left = self.node.leave(self.leave_timeout);
        if let Err(error @ (Error::NotReplicated { .. } | Error::NotSaved { .. })) = &left {
            log::warn!("while leaving: {error}");
        }
        left
    }

    /// Withdraws all actions, and waits up to `finish_time` for calls in progress.
    fn finish_calls(&self) {
        self.is_leaving.store(true, Ordering::SeqCst);
        self.finishing.call_once(|| {
            let needs_drain = self.node.ensure_running().is_ok() && self.may_have_calls();
            if needs_drain && !self.service.drain(self.finish_time) {
                log::warn!(
                    "calls or messages were still in progress after {:?}, and were dropped; raise \
                     --leave-timeout to give them longer",
                    self.finish_time
                );
                self.kill_commands();
            }
        });
    }

    /// Whether calls are in progress, or may be on their way from other members.
    fn may_have_calls(&self) -> bool {
        let listens = self.listens().iter().any(Option::is_some);
        let is_provider = listens && !self.service.patterns().is_empty();
        let is_caller = self.quotas.calls.is_used() || self.quotas.nested_calls.is_used();
        is_provider || is_caller || self.service.has_calls()
    }

    /// Reads the key file and the configuration file again.
    fn reload(&self, configuration: &mut Configuration) {
        self.keys.reload(&self.node);
        if configuration.args.config.is_some() {
            if let Err(Failure::Usage(problem) | Failure::Failed(problem)) =
                configuration.reload(&self.node, &self.announcements.lock())
            {
                log::warn!("cannot reload the settings, keeping the current ones: {problem}");
            }
        } else if !self.keys.have_file() {
            log::warn!("SIGHUP: nothing to reload, because there is no --key-file and no --config");
        }
    }

    fn kill_commands(&self) {
        let killed = self.commands.kill();
        if killed > 0 {
            log::warn!("killed {killed} --serve commands that did not finish in time");
        }
    }
}

fn leave(agent: &Agent, end: &End, control: Option<Socket>) -> Result<(), Failure> {
    match end {
        End::Orphaned => {
            log::warn!(
                "the agent's parent process has crashed; stopping without leaving the cluster"
            );
            agent.node.stop();
        }
        End::Signal(name) => log::info!("{name}: leaving"),
        End::Gone(why) => log::info!("{why}: leaving"),
        End::Stopped => {}
    }
    // The commands that answer calls may be clients of this agent.
    agent.finish_calls();
    // From now on, clients cannot find this agent.
    drop(control);
    let left = agent.leave();
    // If a client has made the node leave, its last save may still be in progress.
    agent.node.stop();
    match left {
        Ok(()) | Err(Error::Stopped | Error::NotReplicated { .. } | Error::NotSaved { .. }) => {
            Ok(())
        }
        Err(error @ Error::LeaveUnconfirmed(_)) => {
            log::warn!("{error}: --leave-timeout");
            Ok(())
        }
        Err(error) => Err(Failure::failed(error)),
    }
}
