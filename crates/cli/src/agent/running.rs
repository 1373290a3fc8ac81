//! The running agent, which all of its sessions and threads share.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, after, never};
use grapevine_cluster::support::{DRAIN_TIME, log_lost_writes};
use grapevine_cluster::{Error, Node, SharedKeys};
use grapevine_embed::host::Crew;
use grapevine_embed::settings::Settings;
use grapevine_service::Service;

use crate::agent::configuration::Configuration;
use crate::agent::mode::Mode;
use crate::agent::serve::Commands;
use crate::agent::services::{self, HttpSettings};
use crate::agent::state::key_file::Keys;
use crate::agent::state::ledger::Ledger;
use crate::agent::state::own_keys::{Awaited, OwnKeys};
use crate::agent::state::quota::Quotas;
use crate::agent::state::resume::{KnownPool, SETTLE_TIME};
use crate::agent::state::write_log::WriteLog;
use crate::agent::state::writing::{Replies, Writing};
use crate::failure::Failure;
use crate::http::HttpServer;
use crate::protocol::{EventLine, Started};

/// The allowance for everything in a request other than its message or result.
const LINE_SLACK: usize = 64 << 10;
/// Requests such as `restore` may be this long even if messages have a lower limit.
const MIN_LINE_BYTES: usize = 1 << 20;

/// The state that the parts of a running agent share.
pub struct Agent {
    pub node: Node,
    pub service: Service,
    pub shared: SharedKeys,
    http: Option<HttpServer>,
    pub control: Option<PathBuf>,
    leave_timeout: Option<Duration>,
    /// Applies if there is no `leave_timeout`.
    leave_patience: Duration,
    /// The timeout of calls that don't specify one.
    pub call_timeout: Duration,
    /// Set once a request has found that the node has joined.
    joined: AtomicBool,
    /// Whether the stop has dropped calls or messages.
    has_dropped_work: AtomicBool,
    pub end: Sender<End>,
    writing: Writing,
    /// The connections whose clients will carry on with the next agent.
    resuming: parking_lot::Mutex<Vec<Weak<Replies>>>,
    pub started: Instant,
    /// The maximum request length.
    pub max_line_bytes: usize,
    pub quotas: Quotas,
    /// The threads for calls, and for other requests that wait.
    pub crew: Crew,
    pub write_log: Option<WriteLog>,
    pub known: KnownPool,
    pub own_keys: parking_lot::Mutex<OwnKeys>,
    /// Disconnects once the previous agent's clients have restored their keys, or are overdue.
    pub restored: Receiver<()>,
    /// With `--follow-parent`: whether a signal has arrived that will probably terminate the
    /// parent.
    pub parent_was_signaled: Arc<AtomicBool>,
    pub commands: Commands,
    pub keys: Keys,
}

/// Why the agent is stopping.
#[derive(Debug)]
pub enum End {
    /// The process received the signal with this name.
    Signal(&'static str),
    /// The client on standard input and output has disconnected, for this reason.
    Gone(&'static str),
    /// The parent process that runs this agent over standard input and output has crashed.
    Orphaned,
    /// The node has stopped: a client requested it, or one of its threads panicked.
    Stopped,
}

/// What the process has prepared before it starts the node.
pub struct Setup {
    pub ledger: Ledger,
    pub awaited: Awaited,
    pub restored: Receiver<()>,
    pub control: Option<PathBuf>,
    pub leave_patience: Duration,
    pub end: Sender<End>,
    pub parent_was_signaled: Arc<AtomicBool>,
}

/// Everything that runs on top of the node. These start before the node contacts other members, so
/// that an agent which fails to start is never seen.
pub struct Parts {
    pub service: Service,
    shared: SharedKeys,
    keys: Keys,
    commands: Commands,
    http: Option<HttpServer>,
}

impl Parts {
    pub fn start(
        node: &Node,
        settings: &Settings,
        commands: Commands,
        http: Option<HttpSettings>,
        mode: Mode,
    ) -> Result<Parts, Error> {
        let keys = Keys::start(settings.key_file.as_ref(), node)?;
        let shared = node.shared();
        shared.keep_history()?;
        let service = services::start(settings.service.clone(), &commands, node, mode)?;
        let http = http.filter(|_| mode == Mode::Start);
        let http = http.map(|http| HttpServer::start(http.listen, http.token_file, &service));
        Ok(Parts { http: http.transpose()?, service, shared, keys, commands })
    }
}

impl Agent {
    pub fn new(node: Node, parts: Parts, configuration: &Configuration, setup: Setup) -> Agent {
        let Configuration { args, settings, .. } = configuration;
        // The largest string has to fit, even if each of its bytes needs an escape like `\u0000`.
        let min_line_bytes = settings.node.limits.value_bytes.saturating_mul(6).max(MIN_LINE_BYTES);
        let max_line_bytes = settings.service.message_bytes.max(min_line_bytes) + LINE_SLACK;
        let own_keys =
            parking_lot::Mutex::new(OwnKeys::new(node.clone(), setup.ledger, setup.awaited));
        Agent {
            node,
            service: parts.service,
            shared: parts.shared,
            http: parts.http,
            control: setup.control,
            leave_timeout: args.leave_timeout,
            leave_patience: setup.leave_patience,
            call_timeout: settings.service.timeout,
            joined: AtomicBool::new(false),
            has_dropped_work: AtomicBool::new(false),
            end: setup.end,
            writing: Writing::new(),
            resuming: parking_lot::Mutex::default(),
            started: Instant::now(),
            max_line_bytes,
            write_log: args.log_shared_writes.then(WriteLog::default),
            known: KnownPool::default(),
            quotas: Quotas::new(max_line_bytes, settings.node.limits.map_bytes),
            crew: Crew::default(),
            own_keys,
            restored: setup.restored,
            parent_was_signaled: setup.parent_was_signaled,
            commands: parts.commands,
            keys: parts.keys,
        }
    }

    pub fn is_restoring(&self) -> bool {
        self.restored.try_recv().is_err_and(|error| error.is_empty())
    }

    /// Returns a timer for the end of the wait for the previous agent's clients.
    pub fn restore_timer(&self) -> Receiver<Instant> {
        if self.is_restoring() { after(SETTLE_TIME) } else { never() }
    }

    /// Whether the agent has the cluster state. Once it does, this only reads a flag.
    pub fn has_joined(&self) -> bool {
        self.wait_for_join(Duration::ZERO).is_ok()
    }

    /// Waits until the agent has received the cluster state, including the members' actions.
    pub fn wait_for_join(&self, timeout: Duration) -> Result<(), Error> {
        if !self.joined.load(Ordering::Acquire) {
            self.service.wait_joined(timeout)?;
            // A client that has waited expects to find what it has announced.
            self.own_keys.lock().review_drain();
            self.joined.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Returns the `started` event, which always comes first and means that the sockets are bound.
    pub fn started_event(&self) -> EventLine {
        let [listen, plain] = self.listens();
        let http = self.http.as_ref().map(HttpServer::local_addr);
        let addrs = [("listen", listen), ("listen_plain", plain), ("http", http)].into_iter();
        let addrs = addrs.filter_map(|(name, addr)| Some((name, addr?.to_string())));
        let control = self.control.iter().map(|path| ("control", path.display().to_string()));
        EventLine::Started(Started {
            peer: self.node.addr(),
            name: self.node.name(),
            generation: self.node.generation(),
            cluster: self.node.cluster(),
            sockets: addrs.chain(control).collect(),
        })
    }

    /// The addresses of `--listen` and `--listen-plain`.
    fn listens(&self) -> [Option<SocketAddr>; 2] {
        [self.service.local_addr(), self.service.local_plain_addr()]
    }

    /// Returns a token for a thread that has output to write. At shutdown, the agent waits until
    /// all tokens are dropped, for up to a second.
    pub fn writing(&self) -> Option<Sender<()>> {
        self.writing.token()
    }

    /// Makes sure that a connection gets the `goodbye` event.
    pub fn add_resuming(&self, replies: &Arc<Replies>) {
        let replies = Arc::downgrade(replies);
        let mut resuming = self.resuming.lock();
        resuming.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&replies));
        resuming.push(replies);
    }

    /// Lets calls in progress finish, and then leaves the cluster.
    pub fn leave(&self) -> Result<(), Error> {
        self.finish_calls();
        let left = match self.leave_timeout {
            Some(timeout) => self.node.leave(timeout),
            None => self.node.leave_patiently(self.leave_patience),
        };
        log_lost_writes(&left);
        left
    }

    /// Withdraws all actions, and waits for calls in progress.
    pub fn finish_calls(&self) {
        self.drain(self.leave_timeout.unwrap_or(DRAIN_TIME));
    }

    /// Begins to leave, and waits up to `timeout` for calls in progress.
    pub fn drain(&self, timeout: Duration) {
        let dropped_messages = || self.service.stats().refused.get("message_dropped").copied();
        let before = dropped_messages();
        self.node.begin_leaving();
        let is_cut_short = self.node.ensure_running().is_ok() && !self.service.drain(timeout);
        if is_cut_short || dropped_messages() != before {
            self.has_dropped_work.store(true, Ordering::SeqCst);
        }
        if is_cut_short {
            self.kill_commands();
        }
    }

    pub fn has_dropped_work(&self) -> bool {
        self.has_dropped_work.load(Ordering::SeqCst)
    }

    /// Reads the key file and the configuration file again.
    pub fn reload(&self, configuration: &mut Configuration) {
        self.keys.reload(&self.node);
        if configuration.args.config.is_some() {
            if let Err(Failure::Usage(problem) | Failure::Failed(problem)) =
                configuration.reload(&mut self.own_keys.lock())
            {
                log::warn!("cannot reload the settings, keeping the current ones: {problem}");
            }
        } else if !self.keys.have_file() {
            log::warn!("SIGHUP: nothing to reload, because there is no --key-file and no --config");
        }
    }

    /// Fails the calls that are still in progress, and waits until all output is written.
    pub fn close(&self) {
        if let Some(log) = &self.write_log {
            log.report_skipped();
        }
        if let Some(http) = &self.http {
            http.close();
        }
        self.service.close();
        self.kill_commands();
        for replies in self.resuming.lock().iter().filter_map(Weak::upgrade) {
            replies.say_goodbye(self.writing());
        }
        self.writing.flush();
    }

    fn kill_commands(&self) {
        let killed = self.commands.kill();
        if killed > 0 {
            log::warn!("killed {killed} --serve commands that did not finish in time");
        }
    }
}
