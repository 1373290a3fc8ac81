//! `grapevine agent`: one node in the foreground, and its clients.

// Each module uses only those before it; a test checks that.
mod system;
mod mode;
mod seed_command;
mod state;
mod serve;
mod services;
mod appended;
mod configuration;
mod running;
mod outlet;
mod requests;
mod session;
mod control;
mod hook;

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Sender, after, bounded, never, select};
use grapevine_cluster::support::{ROUTES_PREFIX, SeedLookup};
use grapevine_cluster::{Builder, Error, EventFilter, EventKind, Node, Subscription};
use grapevine_service::Service;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::Signals;

use crate::agent::configuration::Configuration;
use crate::agent::control::{Control, ControlGroup, Socket};
use crate::agent::hook::Hook;
use crate::agent::mode::Mode;
use crate::agent::requests::joining::JOIN_WAIT;
use crate::agent::running::{Agent, End, Parts, Setup};
use crate::agent::serve::Commands;
use crate::agent::state::ledger::Ledger;
use crate::agent::state::own_keys::Awaited;
use crate::args::AgentArgs;
use crate::events::Events;
use crate::failure::{DROPPED_WORK, Failure};
use crate::json_text::Object;
use crate::lines::has_hung_up;
use crate::logging;
use crate::place;
use crate::plain;
use crate::private_options;
use crate::protocol::{EventLine, line};
use crate::shell::{Groups, is_ignored};
use crate::variables;

/// By default, a leave waits one interval for peers that don't answer, but at least 5 s and at most
/// 30 s. Many supervisors kill a process after 30 s.
const LEAVE_PATIENCE: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(5)..=Duration::from_secs(30);
const MAX_LEAVE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// A file watcher restarts a program without waiting for its agent, so the next agent waits this
/// long for its addresses and files. That covers a leave that tries to hand over shared keys.
const PREDECESSOR_TIME: Duration = Duration::from_secs(3);
const PREDECESSOR_PAUSE: Duration = Duration::from_millis(50);

/// Signals within this time count as one.
const SAME_SIGNAL: Duration = Duration::from_millis(250);
/// Only the parent knows what these mean, so they are no sign that it is about to stop.
const PARENTS_SIGNALS: [i32; 3] = [SIGQUIT, SIGUSR1, SIGUSR2];

/// The agent subscribes before its node starts, because a seed on the same network answers within a
/// millisecond.
struct Subscriptions {
    /// For standard output.
    events: Events,
    hook_events: Option<Events>,
    stopped: Subscription,
}

impl Subscriptions {
    fn new(node: &Node, service: &Service, hook: Option<&Hook>, args: &AgentArgs) -> Subscriptions {
        Subscriptions {
            events: Events::new(node.subscribe(printed_events(args)), Some(service)),
            hook_events: hook.map(|hook| hook.subscribe(node, service)),
            stopped: node.subscribe(EventFilter::all().kinds([])),
        }
    }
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
    let settings = &configuration.settings;
    // The parent may crash as soon as other members can see this one.
    let parent = rustix::process::getppid();
    logging::set_filter(args.log.as_deref());
    variables::check()?;
    system::allow_open_files();
    let (end, ends) = bounded(8);
    let (reload, reloads) = bounded(1);
    let for_calls = Groups::default();
    let for_events = Groups::default();
    let all_commands = [for_calls.clone(), for_events.clone()];
    let parent_was_signaled = Arc::new(AtomicBool::new(false));
    let on_signal = if args.follow_parent {
        OnSignal::Note(parent_was_signaled.clone())
    } else {
        OnSignal::End(end.clone())
    };
    watch_signals(on_signal, reload, all_commands)
        .map_err(|error| Failure::Failed(format!("cannot handle signals: {error}")))?;
    let hook = args.on_event.as_ref().map(|command| Hook::new(command, args)).transpose()?;
    if let Some(time) = args.leave_timeout.filter(|time| *time > MAX_LEAVE_TIMEOUT) {
        return Err(Failure::Usage(format!("--leave-timeout {time:?}: the maximum is 1 h")));
    }
    let leave_patience =
        settings.node.interval.clamp(*LEAVE_PATIENCE.start(), *LEAVE_PATIENCE.end());
    let http = services::http_settings(args)?;
    let mut config = settings.node.clone();
    config.keyring = if args.key_from_stdin {
        Some(private_options::keyring()?)
    } else {
        settings.key_file.as_ref().map(state::key_file::load).transpose()?
    };
    let mode = if args.check { Mode::Check } else { Mode::Start };
    if let Some(command) = &args.seed_command {
        config.seed_lookups.push(match mode {
            Mode::Start => seed_command::lookup(command, &settings.node),
            Mode::Check => SeedLookup::new("check", "seed command".to_owned(), || Ok(Vec::new())),
        });
    }
    let deadline = args.follow_parent.then(|| Instant::now() + PREDECESSOR_TIME);
    retry_if_in_use(deadline, || {
        services::check_addresses(&settings.service, http.as_ref(), mode)
    })?;
    let control = retry_if_in_use(deadline, || bind_control(args, config.bind.port(), mode))?;
    let path = control.as_ref().map(|control| control.path.clone());
    let commands = Commands::new(args, path.clone(), for_calls)?;
    let ledger = Ledger::open(path.as_deref(), config.limits.keys);
    let (waiting, restored) = bounded(0);
    let awaited = Awaited::new(&ledger, &mut config.initial, waiting);

    let prepare = |node: &Node| {
        let parts = Parts::start(node, settings, commands.clone(), http.clone(), mode)?;
        let subscriptions = Subscriptions::new(node, &parts.service, hook.as_ref(), args);
        Ok((parts, subscriptions))
    };
    // Anything that can refuse a setting belongs above this point, or in `prepare`.
    if mode == Mode::Check {
        // The node would report addresses that it doesn't listen on.
        log::set_max_level(log::max_level().min(log::LevelFilter::Warn));
        if let Some(path) = &config.data_dir {
            mode::check_data_dir(path)?;
        }
        return Ok(Builder::from(config).rehearse(|node| prepare(node).map(drop))?);
    }
    // This consumes `config`, so that its encryption keys are wiped once they are rotated out.
    let start = move || Ok(Builder::from(config.clone()).start_with(prepare)?);
    let (node, (parts, subscriptions)) = retry_if_in_use(deadline, start)?;
    configuration.log_differences();
    if path.is_none() && !args.stdio && settings.node.bind.port() == 0 {
        log::warn!(
            "there is no control socket, because the gossip port isn't fixed; for the CLI and \
             attached applications, set --bind to an address with a port, or set --control"
        );
    }
    let Subscriptions { events, hook_events, stopped } = subscriptions;
    let setup = Setup {
        ledger,
        awaited,
        restored,
        control: path,
        leave_patience,
        end,
        parent_was_signaled,
    };
    let agent = Arc::new(Agent::new(node, parts, configuration, setup));
    let running = match hook.zip(hook_events) {
        Some((hook, events)) => {
            Some(hook.start(&agent, events, for_events).map_err(thread_failed)?)
        }
        None => None,
    };
    let control =
        control.map(|control| control.serve(&agent)).transpose().map_err(thread_failed)?;
    let output = if args.stdio {
        session::over_stdio(&agent, events, parent)
    } else {
        print_events(&agent, events, args.json)
    };
    output.map_err(thread_failed)?;
    // A child agent inherits its application's `NOTIFY_SOCKET`, but must not speak for it.
    let is_service = !args.stdio;
    if is_service {
        system::notify(system::READY);
    }
    let restore_timer = agent.restore_timer();
    let routes = agent.shared.watch(ROUTES_PREFIX);
    let ready = agent.node.subscribe(EventFilter::all().kinds([EventKind::Ready]));
    let join_timer = after(JOIN_WAIT);
    agent.own_keys.lock().review_drain();
    // This loop does not depend on the threads that write events, because a reader may block them.
    let end = loop {
        select! {
            recv(ends) -> end => break end.unwrap_or(End::Stopped),
            recv(stopped.readable()) -> _ => break End::Stopped,
            recv(reloads) -> _ => agent.reload(configuration),
            recv(restore_timer) -> _ => agent.own_keys.lock().stop_waiting(),
            recv(join_timer) -> _ => agent.own_keys.lock().decide_duty(),
            recv(ready.readable()) -> _ => {
                ready.try_iter().for_each(drop);
                agent.own_keys.lock().review_drain();
            }
            recv(routes.readable()) -> _ => {
                routes.try_iter().for_each(drop);
                agent.own_keys.lock().review_drain();
            }
        }
    };
    if is_service {
        system::notify(system::STOPPING);
    }
    let ended = leave(&agent, &end, control);
    agent.close();
    if let Some(running) = running {
        running.finish();
    }
    ended
}

/// Repeats a step of the start while another process holds what it needs, if there is a deadline.
fn retry_if_in_use<T>(
    deadline: Option<Instant>,
    step: impl Fn() -> Result<T, Failure>,
) -> Result<T, Failure> {
    loop {
        // An orphan would take the place of its parent's successor, and then be reported as failed.
        if deadline.is_some() && has_hung_up(&io::stdout()) {
            return Err(Failure::failed("the parent process has ended"));
        }
        let has_time = deadline.is_some_and(|deadline| Instant::now() < deadline);
        match step() {
            Err(Failure::InUse(problem)) if has_time => log::debug!("trying again: {problem}"),
            result => return result,
        }
        thread::sleep(PREDECESSOR_PAUSE);
    }
}

fn thread_failed(error: io::Error) -> Failure {
    Failure::Failed(format!("cannot start a thread: {error}"))
}

/// Binds the requested control socket, or the default one if there is a place for it.
fn bind_control(args: &AgentArgs, port: u16, mode: Mode) -> Result<Option<Control>, Failure> {
    if let Some(path) = args.control.clone() {
        let group = args.control_group.as_deref().map(ControlGroup::find).transpose()?;
        let bound = match mode {
            Mode::Start => Control::bind(path, group.as_ref()).map(Some),
            Mode::Check => Control::rehearse(&path, group.as_ref()).map(|()| None),
        };
        return match bound {
            Ok(control) => Ok(control),
            Err(control::Refusal::Taken(problem)) => Err(Failure::InUse(problem)),
            Err(problem) => Err(Failure::failed(problem)),
        };
    }
    if args.stdio || port == 0 || mode == Mode::Check {
        return Ok(None);
    }
    let path = place::default_control(Some(port));
    let prepared = place::prepare_default(&path).map_err(control::Refusal::NoPlace);
    match prepared.and_then(|()| Control::bind(path, None)) {
        Ok(control) => Ok(Some(control)),
        // Otherwise commands for the default socket would reach the other agent.
        Err(control::Refusal::Taken(problem)) => Err(Failure::InUse(problem)),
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
    if let OnSignal::Note(_) = on_signal {
        // Catch these rather than ignoring them, which the agent's commands would inherit.
        for signal in PARENTS_SIGNALS {
            signals.add_signal(signal)?;
        }
    }
    thread::Builder::new().name("signals".to_owned()).spawn(move || {
        let mut ending: Option<Instant> = None;
        for signal in signals.forever() {
            if PARENTS_SIGNALS.contains(&signal) {
                continue;
            }
            if signal == SIGHUP && !hangup_ends {
                // If the channel is full, a reload is already pending.
                let _ = reload.try_send(());
                continue;
            }
            let end = match &on_signal {
                OnSignal::End(end) => end,
                OnSignal::Note(was_signaled) => {
                    was_signaled.store(true, Ordering::SeqCst);
                    continue;
                }
            };
            if ending.is_some_and(|since| signal == SIGHUP || since.elapsed() < SAME_SIGNAL) {
                continue;
            }
            if ending.replace(Instant::now()).is_some() {
                for commands in &commands {
                    commands.kill_all();
                }
                logging::flush();
                std::process::exit(128 + signal);
            }
            let name = signal_hook::low_level::signal_name(signal).unwrap_or("a signal");
            let _ = end.try_send(End::Signal(name));
        }
    })?;
    Ok(())
}

/// An unattended agent's output ends up in a log. Key events would fill that, and their values may
/// be secret.
fn printed_events(args: &AgentArgs) -> EventFilter {
    const KEY_EVENTS: [EventKind; 3] = [EventKind::Update, EventKind::Delete, EventKind::Expire];
    if args.stdio || args.json || io::stdout().is_terminal() {
        return EventFilter::all();
    }
    EventFilter::all()
        .kinds(EventKind::ALL.iter().copied().filter(|kind| !KEY_EVENTS.contains(kind)))
}

/// Prints events on a separate thread, because standard output may block.
fn print_events(agent: &Arc<Agent>, events: Events, json: bool) -> io::Result<()> {
    let started = agent.started_event();
    let writing = agent.writing();
    thread::Builder::new().name("printer".to_owned()).spawn(move || {
        let _writing = writing;
        let mut is_open = true;
        let mut has_warned = false;
        let mut event = Some(started);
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
        text = plain::event(&Object::of(text.trim_end())) + "\n";
    }
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush())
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
    agent.own_keys.lock().close();
    let left = thread::scope(|scope| {
        // From now on, clients cannot find this agent. The goodbye must not wait for that, because
        // the socket may be on a disk that hangs.
        let _ = thread::Builder::new().spawn_scoped(scope, || drop(control));
        agent.leave()
    });
    // If a client has made the node leave, its last save may still be in progress.
    agent.node.stop();
    match left {
        Ok(()) | Err(Error::Stopped) => {}
        Err(error @ Error::LeaveUnconfirmed { .. }) => log::warn!("{error}: --leave-timeout"),
        Err(error) => return Err(Failure::failed(error)),
    }
    // A client that has asked for the leave gets the failure, or a supervisor would undo the leave.
    if agent.has_dropped_work() && !matches!(end, End::Stopped) {
        return Err(Failure::failed(DROPPED_WORK));
    }
    Ok(())
}
