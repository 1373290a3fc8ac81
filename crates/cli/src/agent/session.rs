//! A conversation in the line protocol, over a connection or over standard input and output.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, TryRecvError, bounded};
use grapevine::{Change, Watch};
use rustix::process::{Pid, getppid};
use serde_json::value::RawValue;

use crate::agent::answer::{self, Asked, Wait};
use crate::agent::calls;
use crate::agent::handled::InFlight;
use crate::agent::offers::Offers;
use crate::agent::{Agent, End};
use crate::events::Events;
use crate::lines::{Line, Lines, MAX_REQUEST_BYTES, Writer, has_hung_up, wait_for_hang_up};
use crate::protocol::{Problem, Reply, line, partial_reply_line, reply_line};

/// How long a crashed process may still exist after its files were closed.
const ORPHAN_TIME: Duration = Duration::from_millis(100);
/// The time between two checks whether a client that closed its side still waits for replies.
const LOOK: Duration = Duration::from_millis(100);
/// How many requests of all clients may wait at once, for a join or in `wait_for`.
const WAITS: usize = 256;
/// Why an agent with `--stdio` ends when its output was closed.
const NOBODY_READS: &str = "the output was closed";

/// The state of a conversation.
struct Session {
    agent: Arc<Agent>,
    writer: Writer,
    following: Option<Following>,
    calls: InFlight,
    /// Cloned by threads that reply later.
    replying: Sender<()>,
    replied: Receiver<()>,
    offers: Offers,
}

/// A thread that writes events.
struct Following {
    /// Dropping this ends the thread.
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

/// Serves a client of the control socket until it disconnects.
pub fn over_socket(agent: &Arc<Agent>, stream: UnixStream) -> io::Result<()> {
    let stream = Arc::new(stream);
    let writer = Writer::new(SharedStream(stream.clone()));
    let mut session = Session::new(agent, writer);
    let result = session.run(&*stream);
    if result.is_ok() {
        session.wait_for_replies(|| has_hung_up(&*stream));
    }
    // This unblocks the thread that writes events.
    let _ = stream.shutdown(Shutdown::Both);
    result
}

/// Shares one descriptor for reading and writing, because their number is limited.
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
    let (agent, parent, writing) = (agent.clone(), getppid(), agent.writing());
    let end = agent.end.clone();
    thread::Builder::new().name("hang-up".to_owned()).spawn(move || {
        // Watch the output, because another process may hold the input open after a crash of the
        // program.
        wait_for_hang_up(&io::stdout());
        let _ = end.try_send(end_after(parent, NOBODY_READS));
    })?;
    thread::Builder::new().name("stdio".to_owned()).spawn(move || {
        let mut session = Session::new(&agent, Writer::new(io::stdout()));
        let ready = session.write(&line(&agent.ready()));
        let talked = ready
            .and_then(|()| session.follow(events, write_events, writing))
            .and_then(|()| session.run(io::stdin()));
        if let Err(error) = talked {
            log::warn!("the conversation over standard input and output failed: {error}");
        }
        let _ = agent.end.try_send(end_after(parent, "the input has ended"));
        // Keep the session, which still has to write the last events.
        loop {
            thread::park();
        }
    })?;
    Ok(())
}

/// Returns why the agent ends: because the program that started it has crashed, or else for the
/// given reason.
fn end_after(parent: Option<Pid>, reason: &'static str) -> End {
    // The system closes the files of a crashed process a moment before the process disappears.
    let deadline = Instant::now() + ORPHAN_TIME;
    while Instant::now() < deadline {
        if getppid() != parent {
            return End::Orphaned;
        }
        thread::sleep(Duration::from_millis(5));
    }
    End::Gone(reason)
}

impl Session {
    fn new(agent: &Arc<Agent>, writer: Writer) -> Session {
        let offers = Offers::new(agent, &writer);
        let (replying, replied) = bounded(0);
        let (agent, calls) = (agent.clone(), InFlight::default());
        Session { agent, writer, following: None, calls, replying, replied, offers }
    }

    /// Answers requests in their order until the input ends. Calls and requests that wait are
    /// answered when they are done.
    fn run(&mut self, input: impl Read) -> io::Result<()> {
        let mut lines = Lines::new(input, MAX_REQUEST_BYTES);
        let mut end = lines.next();
        while let Ok(Some(request)) = end {
            end = match self.answer(request) {
                Err(error) if !has_disconnected(&error) => Err(error),
                // A client may disconnect without reading replies. The requests that it sent count.
                _ => lines.next(),
            };
        }
        self.offers.close();
        end.map(drop)
    }

    /// Waits until all requests are answered, or until the client has gone.
    fn wait_for_replies(self, has_gone: impl Fn() -> bool) {
        drop(self.replying);
        while !has_gone() && self.replied.recv_timeout(LOOK) == Err(RecvTimeoutError::Timeout) {}
    }

    fn answer(&mut self, request: Line<'_>) -> io::Result<()> {
        // The end of the agent waits until this is dropped, after the reply or after the last
        // event.
        let writing = self.agent.writing();
        let (id, asked) = answer::answer(&self.agent, request);
        match asked {
            Ok(Asked::Done(reply)) => self.reply(id, Ok(reply)),
            Ok(Asked::Partial(reply)) => self.write(&partial_reply_line(&id, reply)),
            Ok(Asked::Events(filter)) => {
                // Subscribe before the earlier subscription ends. A few events may then be written
                // twice, but none is lost.
                let events = Events::new(
                    self.agent.node.subscribe(filter.with_current_state()),
                    Some(&self.agent.service),
                );
                self.stop_following();
                self.reply(id, Ok(Reply::Done {}))?;
                self.follow(events, write_events, writing)
            }
            Ok(Asked::Watch(watch)) => {
                self.stop_following();
                self.reply(id, Ok(Reply::Done {}))?;
                self.follow(watch, write_changes, writing)
            }
            Ok(Asked::Act(act)) => {
                match calls::start(
                    &self.agent,
                    &self.calls,
                    &self.writer,
                    self.replying.clone(),
                    &id,
                    act,
                ) {
                    Ok(()) => Ok(()),
                    Err(problem) => self.reply(id, Err(problem)),
                }
            }
            Ok(Asked::Wait(wait)) => self.wait(id, wait),
            Ok(Asked::Withdraw(withdraw)) => self.reply(id, Ok(self.offers.withdraw(&withdraw))),
            Ok(Asked::Serve(serve)) => {
                let offered = self.offers.serve(serve);
                self.reply(id, offered)
            }
            Ok(Asked::Reply(reply)) => self.reply(id, self.offers.reply(reply)),
            Ok(Asked::Leave) => self.leave(id, writing),
            Err(problem) => self.reply(id, Err(problem)),
        }
    }

    /// Waits on a separate thread, so that other requests do not wait.
    fn wait(&self, id: Box<RawValue>, wait: Wait) -> io::Result<()> {
        let Some(counted) = self.agent.waits.enter(WAITS) else {
            let text =
                format!("{WAITS} requests are waiting already; try again when one has ended");
            return self.reply(id, Err(Problem::new("overloaded", text)));
        };
        let (agent, writer, replying) =
            (self.agent.clone(), self.writer.clone(), self.replying.clone());
        let work = move || {
            let _held = (agent.writing(), replying);
            let reply = wait(&agent);
            drop(counted);
            let _ = writer.write(&reply_line(&id, reply));
        };
        thread::Builder::new().name("wait".to_owned()).spawn(work).map(drop)
    }

    /// Leaves on a separate thread, because the client may have to answer calls meanwhile.
    fn leave(&self, id: Box<RawValue>, writing: Option<Sender<()>>) -> io::Result<()> {
        let (agent, writer, replying) =
            (self.agent.clone(), self.writer.clone(), self.replying.clone());
        let leave = move || {
            let _writing = (writing, replying);
            log::info!("leaving on request");
            let left = agent.leave().map(|()| Reply::Done {});
            let _ = writer.write(&reply_line(&id, left.map_err(Problem::from)));
        };
        thread::Builder::new().name("leave".to_owned()).spawn(leave).map(drop)
    }

    fn reply(&self, id: Box<RawValue>, carried_out: Result<Reply, Problem>) -> io::Result<()> {
        self.write(&reply_line(&id, carried_out))
    }

    fn write(&self, text: &str) -> io::Result<()> {
        self.writer.write(text)
    }

    /// Ends an earlier subscription once its queued events are written.
    fn stop_following(&mut self) {
        if let Some(Following { stop, thread }) = self.following.take() {
            drop(stop);
            let _ = thread.join();
        }
    }

    /// Writes events or changes from now on.
    fn follow<T: Send + 'static>(
        &mut self,
        source: T,
        write: fn(&T, &Receiver<()>, &Writer) -> io::Result<()>,
        writing: Option<Sender<()>>,
    ) -> io::Result<()> {
        let writer = self.writer.clone();
        let (stop, stopped) = bounded(0);
        let thread = thread::Builder::new().name("events".to_owned()).spawn(move || {
            let _writing = writing;
            // An error means that the client has gone.
            let _ = write(&source, &stopped, &writer);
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
fn write_changes(watch: &Watch, stopped: &Receiver<()>, writer: &Writer) -> io::Result<()> {
    #[derive(serde::Serialize)]
    #[serde(tag = "event", rename = "change")]
    struct ChangeLine {
        #[serde(flatten)]
        change: Change,
    }
    while stopped.try_recv() == Err(TryRecvError::Empty) {
        match watch.recv_timeout(LOOK) {
            Ok(change) => writer.write(&line(&ChangeLine { change }))?,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    Ok(())
}
