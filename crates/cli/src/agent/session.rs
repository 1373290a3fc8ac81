//! A conversation in the line protocol, over a connection or over standard input and output.

use std::io::{self, Read};
use std::mem::take;
use std::os::unix::net::UnixStream;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::Sender;
use grapevine_cluster::support::hang_up;
use grapevine_service::log_limited;
use log::Level;
use rustix::process::{Pid, getppid};
use serde_json::value::RawValue;

use crate::agent::outlet::Outlet;
use crate::agent::requests::answer;
use crate::agent::requests::calls::Act;
use crate::agent::requests::copy::{ClientCopy, SharedCopy};
use crate::agent::requests::import::{Import, PendingImport};
use crate::agent::requests::joining::wait_time;
use crate::agent::requests::offers::Offers;
use crate::agent::requests::order::{Lane, Order};
use crate::agent::requests::request::{Drain, Request, RequestLine};
use crate::agent::requests::requester::Interest;
use crate::agent::requests::routes;
use crate::agent::requests::shared::{Attempt, Started, Task};
use crate::agent::requests::streams::{Stream, Subscribe};
use crate::agent::requests::waits::{Outcome, Wait};
use crate::agent::requests::withheld;
use crate::agent::running::{Agent, End};
use crate::agent::state::quota::{Client, SMALL_BYTES, Share};
use crate::agent::state::resume::{Known, KnownView, Resume};
use crate::agent::state::watches::Watches;
use crate::agent::state::writing::Replies;
use crate::events::Events;
use crate::lines::{Lines, Writer, wait_for_hang_up};
use crate::protocol::reply_line::ReplyLine;
use crate::protocol::{Reply, ReplyError, line};

/// How long a crashed process may still exist after its files were closed.
const ORPHAN_TIME: Duration = Duration::from_millis(100);
/// The reason a `--stdio` agent gives for stopping when its output is closed.
const NOBODY_READS: &str = "the output was closed";

/// The state of a conversation.
struct Session {
    agent: Arc<Agent>,
    client: Client,
    writer: Writer,
    replies: Arc<Replies>,
    following: Option<Following>,
    watches: Arc<Watches>,
    /// Alive for as long as its stream is.
    copy: Weak<ClientCopy>,
    /// The entries for the next `watch` that resumes.
    known: KnownView,
    import: PendingImport,
    /// Whether the client has outlived an earlier agent.
    is_resumed: bool,
    /// Whether the client will carry on with the next agent.
    will_resume: bool,
    /// Whether the client has begun the leave with `drain`, and has yet to send `leave`.
    owes_leave: bool,
    /// Requests stop waiting when this is dropped.
    interest: Interest,
    /// Cloned by threads that reply later. `None` on standard input and output.
    keep_open: Option<Arc<KeepOpen>>,
    offers: Offers,
    /// The order of the requests about shared keys and topics.
    order: Arc<Order>,
}

/// A thread that writes events.
struct Following {
    /// Dropping this stops the thread.
    interest: Interest,
    thread: JoinHandle<()>,
}

/// Serves a client of the control socket until it disconnects.
pub fn over_socket(agent: &Arc<Agent>, client: Client, stream: UnixStream) -> io::Result<()> {
    let stream = Arc::new(stream);
    let mut session = Session::new(agent, client, Some(stream.clone()));
    session.keep_open = Some(Arc::new(KeepOpen(stream.clone())));
    let result = session.run(&*stream);
    if result.is_ok() {
        // A client that has only closed its side still gets its replies. Either it hangs up, or the
        // last thread to reply does.
        session.keep_open = None;
        wait_for_hang_up(&*stream);
    }
    // This unblocks the thread that writes events.
    hang_up(&stream);
    result
}

/// Shuts the connection down when it is dropped.
struct KeepOpen(Arc<UnixStream>);

impl Drop for KeepOpen {
    fn drop(&mut self) {
        hang_up(&self.0);
    }
}

/// Serves the line protocol over standard input and output, with all events from the first one on.
pub fn over_stdio(agent: &Arc<Agent>, events: Events, parent: Option<Pid>) -> io::Result<()> {
    let agent = agent.clone();
    let writing = agent.writing();
    let watcher = agent.clone();
    thread::Builder::new().name("hang-up".to_owned()).spawn(move || {
        // Watch the output, because another process may hold the input open after the parent
        // crashes.
        wait_for_hang_up(&io::stdout());
        let _ = watcher.end.try_send(end_after(&watcher, parent, NOBODY_READS));
    })?;
    thread::Builder::new().name("stdio".to_owned()).spawn(move || {
        let client = Client::new(None);
        let mut session = Session::new(&agent, client, None);
        let greeted = session.writer.write(&line(&agent.started_event()));
        let talked = greeted
            .and_then(|()| session.follow(writing, Stream::of_events(events), None))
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
    /// Without a socket, it writes to standard output.
    fn new(agent: &Arc<Agent>, client: Client, socket: Option<Arc<UnixStream>>) -> Session {
        let watches = Arc::default();
        let writer = Writer::new(Outlet::new(socket, agent, client, &watches));
        Session {
            agent: agent.clone(),
            client,
            offers: Offers::new(agent, &writer),
            replies: Replies::new(writer.clone()),
            writer,
            following: None,
            watches,
            copy: Weak::new(),
            known: KnownView::default(),
            import: PendingImport::default(),
            is_resumed: false,
            will_resume: false,
            owes_leave: false,
            interest: Interest::new(agent),
            keep_open: None,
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
        self.agent.own_keys.lock().withdraw_all(self.client);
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
        let too_long = |code| {
            log_limited!(
                target: module_path!(),
                Level::Warn,
                self.client.process_id(),
                "refusing a request from {}, because it is longer than {limit} bytes",
                self.client
            );
            ReplyError::new(code, format!("the line is longer than {limit} bytes"))
        };
        let mut reserve = |bytes| {
            memory.extend(self.agent.quotas.line_bytes.take_if_large(self.client, bytes)?);
            Ok(())
        };
        let too_long = |code| refusal.unwrap_or_else(|| too_long(code));
        let line = RequestLine::parse(line, too_long, &mut reserve);
        match self.answer(line) {
            Err(error) if !has_disconnected(&error) => Err(error),
            // A client may disconnect without reading replies. Its requests still take effect.
            _ => Ok(true),
        }
    }

    fn answer(&mut self, line: RequestLine) -> io::Result<()> {
        // Shutdown waits until this is dropped, after the reply or after the last event.
        let writing = self.agent.writing();
        let _replying = self.replies.writing.token();
        let RequestLine { id, is_call, is_shared_write, replies_to, request, bytes } = line;
        match request.and_then(|request| self.dispatch(&id, request, bytes)) {
            Ok(Outcome::Reply(reply)) => self.reply_now(&id, ReplyLine::new(&id, Ok(reply))),
            Ok(Outcome::Partial(reply)) => self.reply_now(&id, ReplyLine::partial(&id, reply)),
            Ok(Outcome::Wait(wait)) => {
                self.wait(&id, wait, bytes).or_else(|problem| self.reply_error(&id, problem))
            }
            Ok(Outcome::Started) => Ok(()),
            Ok(Outcome::Unconfirmed(problem)) => self.reply_error(&id, problem),
            Ok(Outcome::Stream(stream)) => {
                let memory = match self.agent.quotas.held_bytes.take_if_large(self.client, bytes) {
                    Ok(memory) => memory,
                    Err(problem) => return self.reply_error(&id, problem),
                };
                self.stop_following();
                if !stream.replies_later {
                    self.writer.write_json(&ReplyLine::new(&id, Ok(Reply::Done {})), ())?;
                }
                self.follow(writing, stream, memory)
            }
            Err(mut problem) => {
                if let Some(call) = replies_to {
                    self.offers.reject_reply(call, &problem);
                }
                // A call that is refused here has never reached the service.
                problem.not_run |= is_call;
                if is_shared_write {
                    problem = problem.unwritten();
                }
                self.reply_error(&id, problem)
            }
        }
    }

    /// `bytes` is the memory that the request takes. An error means that no shared key was written.
    fn dispatch(
        &mut self,
        id: &RawValue,
        request: Request,
        bytes: usize,
    ) -> Result<Outcome, ReplyError> {
        let agent = &*self.agent;
        let client = self.client;
        Ok(match request {
            Request::Set(set) => Outcome::Reply(answer::set(agent, client, set)?),
            Request::Update(update) => Outcome::Reply(answer::update(agent, client, update)?),
            Request::Delete(delete) => Outcome::Reply(answer::delete(agent, client, delete)?),
            Request::Get(query) => query.answer(agent)?,
            Request::Find(query) => query.answer(agent)?,
            Request::Keys(query) => query.answer(agent)?,
            Request::Members(query) => query.answer(agent)?,
            Request::Owners(query) => query.answer(agent)?,
            Request::Ping(ping) => answer::ping(ping),
            Request::Join(join) => answer::join(join),
            Request::WaitJoined(wait) => answer::wait_joined(wait),
            Request::Services(query) => query.answer(agent)?,
            Request::Retire(retire) => routes::retire(retire),
            Request::Route(query) => query.answer(agent)?,
            Request::DrainMember(drain) => routes::drain(drain),
            Request::UndrainMember(undrain) => routes::undrain(undrain),
            Request::Stats => Outcome::Reply(answer::stats(agent)),
            Request::Health => Outcome::Reply(answer::health(agent)),
            Request::Metrics => Outcome::Reply(answer::metrics(agent)),
            Request::Events(events) => Outcome::Stream(events.open(agent, self.offers.interest())?),
            Request::Watch(watch) => {
                Outcome::Stream(watch.open(agent, take(&mut self.known), &self.watches)?)
            }
            Request::Act(act) | Request::ActAll(act) | Request::TellAll(act) => {
                self.call(id, *act, bytes)?
            }
            Request::WaitFor(wait) => answer::wait_for(wait),
            Request::Serve(serve) => Outcome::Reply(self.offers.serve(serve)?),
            Request::Private(private) => Outcome::Reply(self.offers.add_private(private)?),
            Request::Withdraw(withdraw) => self.offers.withdraw(withdraw),
            Request::Reply(reply) => Outcome::Reply(self.offers.reply(reply)?),
            Request::Announce(announce) => {
                Outcome::Reply(answer::announce(agent, client, announce)?)
            }
            Request::Resume(resume) => self.resume(resume),
            Request::Restore(restore) => Outcome::Reply(agent.own_keys.lock().restore(
                &agent.quotas.held_bytes,
                client,
                restore,
            )?),
            Request::Known(known) => self.add_known(known)?,
            Request::SharedSet(set) => self.in_order(id, Task::set(agent, set, client)?)?,
            Request::SharedDelete(delete) => self.in_order(id, Task::delete(delete, client))?,
            Request::SharedGet(get) => self.in_order(id, Task::get(get))?,
            Request::SharedList(list) => self.in_order(id, Task::list(list))?,
            Request::SharedHistory(get) => self.in_order(id, Task::history(get))?,
            Request::SharedLost(list) => self.in_order(id, Task::lost(list))?,
            Request::SharedCopy(request) => self.keep_copy(&request)?,
            Request::SharedWatch(watch) => {
                Outcome::Stream(watch.open(agent, take(&mut self.known), &self.watches)?)
            }
            Request::SharedExport(export) => self.in_order(id, Task::export(export))?,
            Request::SharedImportRecords(import) => routes::import_records(import),
            Request::SharedImport(part) => self.import(id, part)?,
            Request::SharedWithheld => Outcome::Reply(withheld::list(agent)),
            Request::SharedWithheldKeep(decision) => Outcome::Reply(decision.keep(agent)?),
            Request::SharedWithheldDrop(decision) => Outcome::Reply(decision.discard(agent)?),
            Request::Publish(publish) => self.in_order(id, Task::publish(agent, publish)?)?,
            Request::Subscribe(subscribe) => self.subscribe(id, &subscribe)?,
            Request::Forget(query) => query.answer(agent)?,
            Request::Keyring(query) => query.answer(agent)?,
            Request::KeyringAdd(query)
            | Request::KeyringUse(query)
            | Request::KeyringRemove(query)
            | Request::KeyringEncryption(query)
            | Request::KeyringOff(query) => query.answer(agent)?,
            Request::Cancel(cancel) => {
                self.interest.cancel(&cancel.request);
                Outcome::DONE
            }
            Request::Drain(drain) => self.drain(id, &drain)?,
            Request::Leave => self.leave(id)?,
        })
    }

    fn resume(&mut self, Resume { waited_ms, first }: Resume) -> Outcome {
        self.is_resumed = !first;
        self.will_resume = true;
        self.agent.add_resuming(&self.replies);
        self.interest.waiting_since =
            waited_ms.and_then(|_| Instant::now().checked_sub(wait_time(waited_ms)));
        Outcome::DONE
    }

    fn keep_copy(&mut self, request: &SharedCopy) -> Result<Outcome, ReplyError> {
        self.agent.node.ensure_running()?;
        self.stop_following();
        let copy = Arc::new(ClientCopy::new(request, self.writer.clone(), self.watches.clone()));
        self.copy = Arc::downgrade(&copy);
        Ok(Outcome::Stream(copy.open()))
    }

    fn add_known(&mut self, known: Known) -> Result<Outcome, ReplyError> {
        let memory = self.agent.quotas.held_bytes.take(self.client, known.bytes())?;
        self.known.add(known, memory, &self.agent.known)?;
        Ok(Outcome::DONE)
    }

    /// Starts a call. Calls beyond the limits are refused rather than left unread, because the
    /// client may answer calls over the same connection.
    fn call(&self, id: &RawValue, mut act: Act, bytes: usize) -> Result<Outcome, ReplyError> {
        let quotas = &self.agent.quotas;
        let quota = if act.is_nested() { &quotas.nested_calls } else { &quotas.calls };
        let shares = quota
            .take(self.client, 1)
            .and_then(|share| Ok((share, quotas.held_bytes.take_if_large(self.client, bytes)?)));
        let (share, memory) = match shares {
            Ok(shares) => shares,
            Err(refusal) => {
                act.count_as_refused(&self.agent);
                return Err(refusal);
            }
        };
        act.is_resumed = self.is_resumed;
        act.set_default_worker(self.offers.worker());
        if self.will_resume {
            act.mark_as_bystander();
        }
        act.accept(&self.agent);
        self.reply_later(id, Some(share), move |agent| {
            let _memory = memory;
            act.call(agent)
        })
    }

    fn wait(&mut self, id: &RawValue, wait: Wait, bytes: usize) -> Result<(), ReplyError> {
        let share = self.agent.quotas.waits.take(self.client, 1)?;
        let memory = self.agent.quotas.held_bytes.take_if_large(self.client, bytes)?;
        let requester = self.interest.requester_of(id);
        let waiting = self.reply_later(id, Some(share), move |agent| {
            let _memory = memory;
            wait(agent, &requester)
        });
        waiting.map(drop)
    }

    /// Runs a task once it has its turn on this connection.
    fn in_order(&mut self, id: &RawValue, task: Task) -> Result<Outcome, ReplyError> {
        if task.is_partial && !self.agent.has_joined() {
            return task.answer(&self.agent).map(Outcome::Partial);
        }
        if let (Some(key), Some(copy)) = (task.read_key(), self.copy.upgrade()) {
            if copy.is_resumed(key) {
                // Until the join, the client is better off with its copy.
                self.agent.wait_for_join(Duration::ZERO)?;
            }
            copy.add_family_of(key);
        }
        let copy = self.copy.clone();
        let flush_copy = move |agent: &Agent| {
            if let Some(copy) = copy.upgrade() {
                copy.flush(agent);
            }
        };
        let attempt = task.attempt(&self.agent, &self.order);
        flush_copy(&self.agent);
        let task = match attempt? {
            Attempt::Done(reply) => return Ok(Outcome::Reply(reply)),
            Attempt::HasToWait(task) => task,
        };
        let requester = self.interest.requester_of(id);
        let quota = match task.lane() {
            Lane::Keys => &self.agent.quotas.waits,
            Lane::Messages => &self.agent.quotas.messages,
        };
        // This comes first, so that a write which is refused here has no effect.
        let share = match quota.take(self.client, 1) {
            Ok(share) => share,
            Err(_) if self.agent.has_joined() && !task.awaits_copy() => {
                // A client that sends a flood of messages is slowed down by not reading from it.
                let wait = task.start(&self.agent, &self.order)?.wait;
                return wait(&self.agent, &requester).map(Outcome::Reply);
            }
            Err(problem) => return Err(problem),
        };
        let memory = self.agent.quotas.held_bytes.take_if_large(self.client, task.bytes())?;
        let Started { wait, has_written } = task.start(&self.agent, &self.order)?;
        let waiting = self.reply_later(id, Some(share), move |agent| {
            let _memory = memory;
            let reply = wait(agent, &requester);
            flush_copy(agent);
            reply
        });
        match waiting {
            Err(ReplyError { message, .. }) if has_written => {
                let text = format!("the write was made, but cannot be confirmed: {message}");
                Ok(Outcome::Unconfirmed(ReplyError::new("not_replicated", text)))
            }
            waiting => waiting,
        }
    }

    fn import(&mut self, id: &RawValue, part: Import) -> Result<Outcome, ReplyError> {
        match self.import.add(part, &self.agent.quotas.held_bytes, self.client)? {
            Some(import) => self.in_order(id, Task::import(import, self.client)),
            None => Ok(Outcome::DONE),
        }
    }

    fn drain(&mut self, id: &RawValue, drain: &Drain) -> Result<Outcome, ReplyError> {
        let timeout = Duration::from_millis(drain.timeout_ms);
        let share = self.begin_leaving()?;
        self.owes_leave |= share.is_none();
        self.reply_later(id, share, move |agent| {
            agent.drain(timeout);
            Ok(Reply::Done {})
        })
    }

    /// The first request to stop needs no share, so it gets through however many others wait.
    fn begin_leaving(&self) -> Result<Option<Share>, ReplyError> {
        let is_repeated = !self.agent.node.begin_leaving();
        is_repeated.then(|| self.agent.quotas.waits.take(self.client, 1)).transpose()
    }

    /// Leaves on a separate thread, because the client may have to answer calls in the meantime.
    fn leave(&mut self, id: &RawValue) -> Result<Outcome, ReplyError> {
        let share = if take(&mut self.owes_leave) { None } else { self.begin_leaving()? };
        self.reply_later(id, share, |agent| {
            log::info!("leaving on request");
            agent.leave()?;
            Ok(if agent.has_dropped_work() {
                Reply::Left { dropped: true }
            } else {
                Reply::Done {}
            })
        })
    }

    /// Writes a reply, unless too much memory is taken up by those that clients haven't read.
    fn reply_now(&self, id: &RawValue, reply: ReplyLine<'_>) -> io::Result<()> {
        match self.agent.quotas.hold_reply(self.client, reply.bytes()) {
            Ok(_memory) => self.writer.write_json(&reply, ()),
            Err(problem) => {
                drop(reply);
                self.reply_error(id, ReplyError { not_run: false, ..problem })
            }
        }
    }

    fn reply_error(&self, id: &RawValue, problem: ReplyError) -> io::Result<()> {
        self.writer.write_json(&ReplyLine::new(id, Err(problem)), ())
    }

    /// Does some work on another thread, so that other requests don't wait, and then replies. A
    /// client that doesn't read its replies keeps `share`, and so only runs into its own limits.
    fn reply_later(
        &self,
        id: &RawValue,
        share: Option<Share>,
        work: impl FnOnce(&Agent) -> Result<Reply, ReplyError> + Send + 'static,
    ) -> Result<Outcome, ReplyError> {
        let agent = self.agent.clone();
        let client = self.client;
        let writer = self.writer.clone();
        let id_memory = agent.quotas.held_bytes.take_if_large(client, id.get().len())?;
        let id = id.to_owned();
        // Keep both the agent and the connection alive until the reply is written.
        let pending = (agent.writing(), self.replies.writing.token(), self.keep_open.clone());
        let reply = move || {
            let _held = (pending, id_memory);
            let mut reply = ReplyLine::new(&id, work(&agent));
            let memory = agent.quotas.hold_reply(client, reply.bytes());
            if let Err(problem) = &memory {
                let why = format!("the result was dropped, because {}", problem.message);
                reply = ReplyLine::new(&id, Err(ReplyError::new("result_too_large", why)));
            }
            // The client may have closed the connection.
            let _ = writer.write_json(&reply, share);
        };
        let started = self.agent.crew.run(reply);
        started.map(|()| Outcome::Started).map_err(|error| ReplyError::no_thread(&error))
    }

    fn subscribe(&mut self, id: &RawValue, request: &Subscribe) -> Result<Outcome, ReplyError> {
        self.agent.node.ensure_running()?;
        let topic = self.agent.node.topic(&request.topic)?;
        // If the old and the new stream overlapped, a message could be written twice.
        self.stop_following();
        Ok(Outcome::Stream(request.open(&self.agent, &topic, id)))
    }

    /// Ends the current stream, and waits for its last line.
    fn stop_following(&mut self) {
        if let Some(Following { interest, thread }) = self.following.take() {
            drop(interest);
            let _ = thread.join();
        }
    }

    /// Starts a thread that writes the stream.
    fn follow(
        &mut self,
        writing: Option<Sender<()>>,
        stream: Stream,
        memory: Option<Share>,
    ) -> io::Result<()> {
        let agent = self.agent.clone();
        let writer = self.writer.clone();
        let interest = Interest::new(&agent);
        let requester = interest.requester();
        let thread = thread::Builder::new().name("events".to_owned()).spawn(move || {
            let _held = (writing, memory);
            // An error means that the client has disconnected.
            let _ = stream.write(&agent, &requester, &writer);
        })?;
        self.following = Some(Following { interest, thread });
        Ok(())
    }
}

fn has_disconnected(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
}
