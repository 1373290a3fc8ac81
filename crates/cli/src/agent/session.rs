//! A conversation in the line protocol, over a connection or over standard input and output.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, TryRecvError, bounded};
use grapevine::{Topic, Watch};
use rustix::process::{Pid, getppid};
use serde_json::value::RawValue;

use crate::agent::answer::{self, Asked, Subscribe};
use crate::agent::calls::{Act, CallKind};
use crate::agent::import::{Import, PendingImport};
use crate::agent::offers::{Offers, Withdrawn};
use crate::agent::order::Order;
use crate::agent::quota::{Client, SMALL_BYTES, Share};
use crate::agent::request::Request;
use crate::agent::resume::{self, KnownView, Watched, change_line};
use crate::agent::shared;
use crate::agent::waits::{Requester, Wait};
use crate::agent::{Agent, End};
use crate::events::Events;
use crate::lines::{Lines, Writer, has_hung_up, wait_for_hang_up};
use crate::protocol::{EventLine, Problem, Reply, line, partial_reply_line, reply_line};

/// How long a crashed process may still exist after its files were closed.
const ORPHAN_TIME: Duration = Duration::from_millis(100);
/// How often to check whether a half-closed client is still waiting for replies.
const LOOK: Duration = Duration::from_millis(100);
/// The reason a `--stdio` agent gives for stopping when its output is closed.
const NOBODY_READS: &str = "the output was closed";

/// The state of a conversation.
struct Session {
    agent: Arc<Agent>,
    client: Client,
    writer: Writer,
    following: Option<Following>,
    /// The entries for the next `watch` that resumes.
    known: KnownView,
    import: PendingImport,
    /// Whether the client has outlived an earlier agent.
    is_resumed: bool,
    /// Requests stop waiting when this is dropped.
    connection: Arc<()>,
    /// Cloned by threads that reply later.
    replying: Sender<()>,
    replied: Receiver<()>,
    offers: Offers,
    /// The order of the requests about shared keys and topics.
    order: Arc<Order>,
}

/// A thread that writes events.
struct Following {
    /// Dropping this stops the thread.
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

/// Serves a client of the control socket until it disconnects.
pub fn over_socket(agent: &Arc<Agent>, client: Client, stream: UnixStream) -> io::Result<()> {
    let stream = Arc::new(stream);
    let writer = Writer::new(SharedStream(stream.clone()));
    let mut session = Session::new(agent, client, writer);
    let result = session.run(&*stream);
    if result.is_ok() {
        session.wait_for_replies(|| has_hung_up(&*stream));
    }
    // This unblocks the thread that writes events.
    let _ = stream.shutdown(Shutdown::Both);
    result
}

/// Shares one descriptor for reading and writing, because descriptors are limited.
struct SharedStream(Arc<UnixStream>);

impl Write for SharedStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&*self.0).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        (&*self.0).flush()
    }
}

/// Serves the line protocol over standard input and output, with all events from the first one on.
pub fn over_stdio(agent: &Arc<Agent>, events: Events) -> io::Result<()> {
    let agent = agent.clone();
    let parent = getppid();
    let writing = agent.writing();
    let watcher = agent.clone();
    thread::Builder::new().name("hang-up".to_owned()).spawn(move || {
        // Watch the output, because another process may hold the input open after the parent
        // crashes.
        wait_for_hang_up(&io::stdout());
        let _ = watcher.end.try_send(end_after(&watcher, parent, NOBODY_READS));
    })?;
    thread::Builder::new().name("stdio".to_owned()).spawn(move || {
        let mut session = Session::new(&agent, Client::new(None), Writer::new(io::stdout()));
        let ready = session.write(&line(&agent.ready()));
        let talked = ready
            .and_then(|()| {
                session.follow(writing, move |stop, out| write_events(&events, stop, out))
            })
            .and_then(|()| session.run(io::stdin()));
        if let Err(error) = talked {
            log::warn!("the session on standard input and output failed: {error}");
        }
        let _ = agent.end.try_send(end_after(&agent, parent, "the input was closed"));
        // Keep the session, which still has to write the last events.
        loop {
            thread::park();
        }
    })?;
    Ok(())
}

/// Determines why the agent is stopping: either its parent crashed, or `reason` applies.
fn end_after(agent: &Agent, parent: Option<Pid>, reason: &'static str) -> End {
    // The system closes the files of a crashed process a moment before the process disappears, and
    // the signal that killed the parent may reach the agent a moment later.
    let deadline = Instant::now() + ORPHAN_TIME;
    while Instant::now() < deadline {
        if agent.parent_was_signaled.load(Ordering::SeqCst) {
            return End::Gone(reason);
        }
        thread::sleep(Duration::from_millis(5));
    }
    if getppid() == parent { End::Gone(reason) } else { End::Orphaned }
}

impl Session {
    fn new(agent: &Arc<Agent>, client: Client, writer: Writer) -> Session {
        let (replying, replied) = bounded(0);
        Session {
            agent: agent.clone(),
            client,
            offers: Offers::new(agent, &writer),
            writer,
            following: None,
            known: KnownView::default(),
            import: PendingImport::default(),
            is_resumed: false,
            connection: Arc::default(),
            replying,
            replied,
            order: Arc::default(),
        }
    }

    /// Answers requests in order until the input ends. Calls and requests that wait are answered
    /// when they are done.
    fn run(&mut self, input: impl Read) -> io::Result<()> {
        let mut lines = Lines::new(input, self.agent.max_line_bytes);
        let end = loop {
            match self.answer_next(&mut lines) {
                Ok(true) => {}
                end => break end,
            }
        };
        self.agent.announcements.lock().withdraw_all(&self.agent.node, self.client);
        self.offers.close();
        end.map(drop)
    }

    /// Reads and answers a request. Returns `false` at the end of the input.
    fn answer_next(&mut self, lines: &mut Lines<impl Read>) -> io::Result<bool> {
        let mut memory = Vec::new();
        let mut refusal = None;
        let has_room = |length: usize| {
            if length > (memory.len() + 1) * SMALL_BYTES {
                match self.agent.quotas.line_bytes.take(self.client, SMALL_BYTES) {
                    Ok(share) => memory.push(share),
                    Err(problem) => refusal = Some(problem),
                }
            }
            refusal.is_none()
        };
        let Some(line) = lines.next_within(has_room)? else { return Ok(false) };
        let limit = self.agent.max_line_bytes;
        let too_long = |name: &str| {
            let code =
                if CallKind::of(name).is_some() { "message_too_large" } else { "bad_request" };
            Problem::new(code, format!("the line is longer than {limit} bytes"))
        };
        match self.answer(Request::parse(line, |name| refusal.unwrap_or_else(|| too_long(name)))) {
            Err(error) if !has_disconnected(&error) => Err(error),
            // A client may disconnect without reading replies. Its requests still take effect.
            _ => Ok(true),
        }
    }

    /// Waits until all requests are answered, or until the client disconnects.
    fn wait_for_replies(self, has_gone: impl Fn() -> bool) {
        drop(self.replying);
        while !has_gone() && self.replied.recv_timeout(LOOK) == Err(RecvTimeoutError::Timeout) {}
    }

    fn answer(&mut self, request: Request<'_>) -> io::Result<()> {
        // Shutdown waits until this is dropped, after the reply or after the last event.
        let writing = self.agent.writing();
        let Request { id, name, replies_to, fields } = request;
        let asked =
            fields.and_then(|fields| answer::carry_out(&self.agent, self.client, &name, fields));
        // `None` if another thread will reply.
        let outcome = match asked {
            Ok(Asked::Partial(reply)) => return self.write(&partial_reply_line(&id, reply)),
            Ok(Asked::Events(subscribe)) => return self.subscribe(&id, &subscribe, writing),
            Ok(Asked::Watch(answer::Watch { prefix, resume })) => {
                return self.watch(&id, resume, writing, move |agent| agent.node.watch(&prefix));
            }
            Ok(Asked::SharedWatch(shared::SharedWatch { prefix, resume })) => {
                let prefix = prefix.unwrap_or_default();
                return self.watch(&id, resume, writing, move |agent| agent.shared.watch(&prefix));
            }
            Ok(Asked::Messages { topic, resume }) => {
                return self.subscribe_topic(&id, &topic, resume, writing);
            }
            Ok(Asked::Shared(request)) => self.shared(&id, request),
            Ok(Asked::Import(part)) => self.import(&id, part),
            Ok(Asked::Done(reply)) => Ok(Some(reply)),
            Ok(Asked::Known(known)) => {
                let memory = self.agent.quotas.held_bytes.take(self.client, known.bytes());
                let added = memory.and_then(|memory| self.known.add(known, memory));
                added.map(|()| Some(Reply::Done {}))
            }
            Ok(Asked::Resume) => {
                self.is_resumed = true;
                Ok(Some(Reply::Done {}))
            }
            Ok(Asked::Act(act)) => self.call(&id, *act).map(|()| None),
            Ok(Asked::Wait(wait)) => self.wait(&id, wait).map(|()| None),
            Ok(Asked::Withdraw(withdraw)) => match self.offers.withdraw(withdraw) {
                Withdrawn::Done(reply) => Ok(Some(reply)),
                Withdrawn::Draining(wait) => self.wait(&id, wait).map(|()| None),
            },
            Ok(Asked::Serve(serve)) => self.offers.serve(serve).map(Some),
            Ok(Asked::Reply(reply)) => self.offers.reply(reply).map(Some),
            Ok(Asked::Leave) => self.leave(&id).map(|()| None),
            Err(problem) => Err(problem),
        };
        match outcome {
            Ok(None) => Ok(()),
            Ok(Some(reply)) => self.write(&reply_line(&id, Ok(reply))),
            Err(mut problem) => {
                if let Some(call) = replies_to {
                    self.offers.reject_reply(call, &problem);
                }
                // A call that is refused here has never reached the service.
                problem.not_run |= CallKind::of(&name).is_some();
                self.write(&reply_line(&id, Err(problem)))
            }
        }
    }

    /// Starts a call. Calls beyond the limits are refused rather than left unread, because the
    /// client may answer calls over the same connection.
    fn call(&self, id: &RawValue, mut act: Act) -> Result<(), Problem> {
        let quotas = &self.agent.quotas;
        let quota = if act.is_nested() { &quotas.nested_calls } else { &quotas.calls };
        // This comes before the check below, so that a leave either waits for the call or stops it.
        let share = quota.take(self.client, 1)?;
        let may_be_of_handler = || act.is_nested() || self.offers.waiting() > 0;
        if self.agent.is_leaving.load(Ordering::SeqCst) && !may_be_of_handler() {
            return Err(Problem::new("stopped", "the agent is leaving and accepts no new calls"));
        }
        let memory = quotas.held_bytes.take_if_large(self.client, act.bytes)?;
        act.is_resumed = self.is_resumed;
        act.set_default_worker(self.offers.worker());
        act.find_context(&self.agent);
        self.reply_later("call", id, Some(share), move |agent| {
            let _memory = memory;
            act.call(agent)
        })
    }

    fn wait(&self, id: &RawValue, wait: Wait) -> Result<(), Problem> {
        let share = self.agent.quotas.waits.take(self.client, 1)?;
        let requester = Requester::new(&self.connection);
        self.reply_later("wait", id, Some(share), move |agent| wait(agent, &requester))
    }

    /// Carries out a request about shared keys or topics. Returns `None` if it has to wait.
    fn shared(&self, id: &RawValue, request: shared::Request) -> Result<Option<Reply>, Problem> {
        let request = match request.attempt(&self.agent, &self.order)? {
            shared::Attempt::Done(reply) => return Ok(Some(reply)),
            shared::Attempt::HasToWait(request) => request,
        };
        let requester = Requester::new(&self.connection);
        // This comes first, so that a write which is refused here has no effect.
        let share = match self.agent.quotas.waits.take(self.client, 1) {
            Ok(share) => share,
            Err(_) if request.is_ready(&self.agent) && !request.awaits_copy() => {
                // A client that sends a flood of messages is slowed down by not reading from it.
                let wait = request.start(&self.agent, &self.order)?;
                return wait(&self.agent, &requester).map(Some);
            }
            Err(problem) => return Err(problem),
        };
        let memory = self.agent.quotas.held_bytes.take_if_large(self.client, request.bytes)?;
        let wait = request.start(&self.agent, &self.order)?;
        let waiting = self.reply_later("wait", id, Some(share), move |agent| {
            let _memory = memory;
            wait(agent, &requester)
        });
        waiting.map(|()| None).map_err(|problem| Problem { not_run: false, ..problem })
    }

    fn import(&mut self, id: &RawValue, part: Import) -> Result<Option<Reply>, Problem> {
        match self.import.add(part, &self.agent.quotas.held_bytes, self.client)? {
            Some(import) => self.shared(id, shared::Request::import(import)),
            None => Ok(Some(Reply::Done {})),
        }
    }

    /// Leaves on a separate thread, because the client may have to answer calls in the meantime.
    fn leave(&self, id: &RawValue) -> Result<(), Problem> {
        // The first request always gets through, however many others are waiting.
        let is_repeated = self.agent.is_leaving.swap(true, Ordering::SeqCst);
        let share = is_repeated.then(|| self.agent.quotas.waits.take(self.client, 1));
        self.reply_later("leave", id, share.transpose()?, |agent| {
            log::info!("leaving on request");
            agent.leave()?;
            Ok(Reply::Done {})
        })
    }

    /// Does some work on a new thread, so that other requests don't wait, and then replies. A
    /// client that doesn't read its replies keeps `share`, and so only runs into its own limits.
    fn reply_later(
        &self,
        thread_name: &str,
        id: &RawValue,
        share: Option<Share>,
        work: impl FnOnce(&Agent) -> Result<Reply, Problem> + Send + 'static,
    ) -> Result<(), Problem> {
        let agent = self.agent.clone();
        let client = self.client;
        let writer = self.writer.clone();
        let id_memory = agent.quotas.held_bytes.take_if_large(client, id.get().len())?;
        let id = id.to_owned();
        // Keep both the agent and the connection alive until the reply is written.
        let pending = (agent.writing(), self.replying.clone());
        let reply = move || {
            let _held = (pending, id_memory);
            let mut text = reply_line(&id, work(&agent));
            let memory = agent.quotas.held_bytes.take_if_large(client, text.len());
            if let Err(problem) = &memory {
                let why = format!("the result was dropped, because {}", problem.message);
                text = reply_line(&id, Err(Problem::new("result_too_large", why)));
            }
            // The client may have closed the connection.
            let _ = writer.write_releasing(&text, share);
        };
        let started = thread::Builder::new().name(thread_name.to_owned()).spawn(reply);
        started.map(drop).map_err(|error| Problem::no_thread(&error))
    }

    fn subscribe(
        &mut self,
        id: &RawValue,
        request: &Subscribe,
        writing: Option<Sender<()>>,
    ) -> io::Result<()> {
        let agent = self.agent.clone();
        let filter = request.filter();
        let subscribe =
            move |agent: &Agent| Events::new(agent.node.subscribe(filter), Some(&agent.service));
        if !request.resume {
            // Subscribe before the earlier subscription ends. A few events may then be written
            // twice, but none is lost.
            let events = subscribe(&agent);
            self.confirm_following(id)?;
            return self.follow(writing, move |stop, out| write_events(&events, stop, out));
        }
        self.confirm_following(id)?;
        self.follow(writing, move |stopped, writer| {
            if !resume::wait_until_settled(&agent, Agent::wait_for_join, stopped) {
                return Ok(());
            }
            let events = subscribe(&agent);
            // This tells the reader to replace what it knows with the state that follows.
            writer.write(&line(&EventLine::Missed { count: 0 }))?;
            write_events(&events, stopped, writer)
        })
    }

    fn watch<E: Watched + Send + 'static>(
        &mut self,
        id: &RawValue,
        resume: bool,
        writing: Option<Sender<()>>,
        start: impl FnOnce(&Agent) -> Watch<E> + Send + 'static,
    ) -> io::Result<()> {
        let agent = self.agent.clone();
        let known = std::mem::take(&mut self.known);
        if !resume {
            let watch = start(&agent);
            self.confirm_following(id)?;
            return self.follow(writing, move |stop, out| write_changes(&watch, stop, out));
        }
        self.confirm_following(id)?;
        self.follow(writing, move |stopped, writer| {
            if !resume::wait_until_settled(&agent, E::JOIN, stopped) {
                return Ok(());
            }
            let watch = start(&agent);
            // An agent that has left no longer knows who is alive.
            if agent.node.ensure_running().is_err() {
                return Ok(());
            }
            for text in known.catch_up(&watch) {
                writer.write(&text)?;
            }
            write_changes(&watch, stopped, writer)
        })
    }

    fn subscribe_topic(
        &mut self,
        id: &RawValue,
        topic: &Topic,
        resume: bool,
        writing: Option<Sender<()>>,
    ) -> io::Result<()> {
        let agent = self.agent.clone();
        self.stop_following();
        let messages = topic.subscribe();
        let mut unconfirmed = None;
        if resume || agent.has_joined() {
            self.confirm_following(id)?;
        } else {
            unconfirmed = Some(id.to_owned());
        }
        self.follow(writing, move |stopped, writer| {
            let joined = resume::wait_until_joined(&agent, Agent::wait_for_join, stopped);
            let has_joined = joined.is_ok();
            if let Some(id) = unconfirmed {
                let reply = joined.map(|()| Reply::Done {}).map_err(Problem::from);
                writer.write(&reply_line(&id, reply))?;
            }
            if !has_joined {
                return Ok(());
            }
            if resume {
                // Nobody knows how many messages were published while the agent was down.
                writer.write(&line(&EventLine::Missed { count: 0 }))?;
            }
            write_lines(stopped, writer, || messages.recv_timeout(LOOK).map(|next| line(&next)))
        })
    }

    fn write(&self, text: &str) -> io::Result<()> {
        self.writer.write(text)
    }

    /// Ends an earlier subscription once its queued events are written, and confirms the new one.
    fn confirm_following(&mut self, id: &RawValue) -> io::Result<()> {
        self.stop_following();
        self.write(&reply_line(id, Ok(Reply::Done {})))
    }

    fn stop_following(&mut self) {
        if let Some(Following { stop, thread }) = self.following.take() {
            drop(stop);
            let _ = thread.join();
        }
    }

    /// Writes events or changes from now on. `write` returns when its receiver is closed.
    fn follow(
        &mut self,
        writing: Option<Sender<()>>,
        write: impl FnOnce(&Receiver<()>, &Writer) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let writer = self.writer.clone();
        let (stop, stopped) = bounded(0);
        let thread = thread::Builder::new().name("events".to_owned()).spawn(move || {
            let _writing = writing;
            // An error means that the client has disconnected.
            let _ = write(&stopped, &writer);
        })?;
        self.following = Some(Following { stop, thread });
        Ok(())
    }
}

fn has_disconnected(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
}

/// Writes events until `stopped` is closed, and then those that are still queued.
fn write_events(events: &Events, stopped: &Receiver<()>, writer: &Writer) -> io::Result<()> {
    while let Some(event) = events.next(stopped) {
        writer.write(&line(&event))?;
    }
    events.waiting().iter().try_for_each(|event| writer.write(&line(event)))
}

/// Writes changes until `stopped` is closed or the node has stopped.
fn write_changes<E: Watched>(
    watch: &Watch<E>,
    stopped: &Receiver<()>,
    writer: &Writer,
) -> io::Result<()> {
    write_lines(stopped, writer, || watch.recv_timeout(LOOK).map(change_line))
}

/// Writes the lines from `next` until `stopped` is closed or there are no more.
fn write_lines(
    stopped: &Receiver<()>,
    writer: &Writer,
    next: impl Fn() -> Result<String, RecvTimeoutError>,
) -> io::Result<()> {
    while stopped.try_recv() == Err(TryRecvError::Empty) {
        match next() {
            Ok(text) => writer.write(&text)?,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    Ok(())
}
