//! Requests that start a stream of events, changes or messages. A connection has one at a time.

use std::sync::Arc;
use std::time::Duration;
use std::{io, iter, thread};

use crossbeam_channel::{Receiver, TryRecvError, bounded, select_biased};
use grapevine_cluster::{EventFilter, Topic};
use grapevine_service::Interest;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::agent::requests::requester::Requester;
use crate::agent::running::Agent;
use crate::agent::state::resume::{KnownView, Watched, change_line};
use crate::agent::state::watches::Watches;
use crate::events;
use crate::lines::Writer;
use crate::protocol::reply_line::ReplyLine;
use crate::protocol::{EventLine, Reply, ReplyError, line};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Events {
    prefix: Option<String>,
    #[serde(default)]
    resume: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Watch {
    prefix: String,
    #[serde(default)]
    resume: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharedWatch {
    prefix: Option<String>,
    #[serde(default)]
    resume: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Subscribe {
    pub topic: String,
    #[serde(default)]
    resume: bool,
}

/// A stream that is ready to be written.
pub struct Stream {
    /// Whether the stream itself replies to its request, once the agent has joined.
    pub replies_later: bool,
    write: Box<WriteStream>,
}

type WriteStream = dyn FnOnce(&Agent, &Requester, &Writer) -> io::Result<()> + Send;

impl Stream {
    pub fn new(
        write: impl FnOnce(&Agent, &Requester, &Writer) -> io::Result<()> + Send + 'static,
    ) -> Stream {
        Stream { replies_later: false, write: Box::new(write) }
    }

    pub fn of_events(events: events::Events) -> Stream {
        Stream::new(move |_, client, writer| write_events(&events, client, writer))
    }

    /// Writes lines until the client is gone or the node has stopped.
    pub fn write(self, agent: &Agent, client: &Requester, writer: &Writer) -> io::Result<()> {
        (self.write)(agent, client, writer)
    }
}

impl Events {
    pub fn open(self, agent: &Agent, interest: Interest) -> Result<Stream, ReplyError> {
        agent.node.ensure_running()?;
        if !self.resume {
            // Subscribe before the earlier stream ends. A few events may then be written twice, but
            // none is lost.
            return Ok(Stream::of_events(self.subscribe(agent, interest)));
        }
        Ok(Stream::new(move |agent, client, writer| {
            if !wait_until_settled(agent, client) {
                return Ok(());
            }
            let events = self.subscribe(agent, interest);
            // This tells the reader to replace what it knows with the state that follows.
            writer.write(&line(&EventLine::Missed { count: 0 }))?;
            write_events(&events, client, writer)
        }))
    }

    fn subscribe(self, agent: &Agent, interest: Interest) -> events::Events {
        let mut filter = EventFilter::all().with_current_state();
        if let Some(prefix) = self.prefix {
            filter = filter.key_prefix(prefix);
        }
        events::Events::with_interest(agent.node.subscribe(filter), &agent.service, interest)
    }
}

impl Watch {
    pub fn open(
        self,
        agent: &Agent,
        known: KnownView,
        watches: &Arc<Watches>,
    ) -> Result<Stream, ReplyError> {
        let is_complete = agent.has_joined() && !agent.is_restoring();
        let watches = watches.clone();
        watch(agent, self.resume.then_some(known), is_complete, wait_until_settled, move |agent| {
            watches.add(agent.node.watch(&self.prefix))
        })
    }
}

impl SharedWatch {
    pub fn open(
        self,
        agent: &Agent,
        known: KnownView,
        watches: &Arc<Watches>,
    ) -> Result<Stream, ReplyError> {
        let prefix = self.prefix.unwrap_or_default();
        let has_earlier_keys = !known.is_empty();
        let wait = move |agent: &Agent, client: &Requester| {
            client.wait_for_newer_keys(agent, has_earlier_keys)
        };
        let is_complete = agent.shared.wait_readable(Duration::ZERO).is_ok();
        let watches = watches.clone();
        watch(agent, self.resume.then_some(known), is_complete, wait, move |agent| {
            watches.add(agent.shared.watch(&prefix))
        })
    }
}

impl Subscribe {
    pub fn open(&self, agent: &Agent, topic: &Topic, id: &RawValue) -> Stream {
        let messages = topic.subscribe();
        let is_resumed = self.resume;
        let replies_later = !is_resumed && !agent.has_joined();
        let unconfirmed = replies_later.then(|| id.to_owned());
        let stream = Stream::new(move |agent, client, writer| {
            let joined = client.wait_for_join(agent, Duration::MAX);
            let has_joined = joined.is_ok();
            if let Some(id) = unconfirmed {
                let reply = joined.map(|()| Reply::Done {}).map_err(ReplyError::from);
                writer.write_json(&ReplyLine::new(&id, reply), ())?;
            }
            if !has_joined {
                return Ok(());
            }
            if is_resumed {
                // Nobody knows how many messages were published while the agent was down.
                writer.write(&line(&EventLine::Missed { count: 0 }))?;
            }
            write_lines(client.gone(), writer, messages.readable(), || {
                messages.try_recv().map(|next| line(&next))
            })
        });
        Stream { replies_later, ..stream }
    }
}

/// Opens a watch. `wait` returns once the agent's view is complete, unless it already is. A watch
/// that resumes from a `known` view is silent until then, and starts with the differences.
fn watch<E: Watched + Send + 'static>(
    agent: &Agent,
    known: Option<KnownView>,
    is_complete: bool,
    wait: impl FnOnce(&Agent, &Requester) -> bool + Send + 'static,
    start: impl FnOnce(&Agent) -> Arc<grapevine_cluster::Watch<E>> + Send + 'static,
) -> Result<Stream, ReplyError> {
    agent.node.ensure_running()?;
    let Some(known) = known else {
        let watch = start(agent);
        return Ok(Stream::new(move |agent, client, writer| {
            if is_complete || write_while_syncing(&watch, writer, || wait(agent, client))? {
                write_synced(&watch, client, writer)?;
            }
            Ok(())
        }));
    };
    Ok(Stream::new(move |agent, client, writer| {
        if !wait(agent, client) {
            return Ok(());
        }
        let watch = start(agent);
        // An agent that has left no longer knows who is alive.
        if agent.node.ensure_running().is_err() {
            return Ok(());
        }
        writer.write_all(known.catch_up(&watch, &agent.shared))?;
        write_synced(&watch, client, writer)
    }))
}

/// Waits until the agent has joined and other clients have had time to restore their keys. Before
/// that, the agent would report entries as gone when they are merely late. Returns `false` if the
/// client is gone or the node stops first.
fn wait_until_settled(agent: &Agent, client: &Requester) -> bool {
    client.wait_for_join(agent, Duration::MAX).is_ok()
        && select_biased! {
            recv(client.gone()) -> _ => false,
            recv(agent.restored) -> _ => true,
        }
}

/// Writes events until the client is gone, and then those that are still queued.
fn write_events(events: &events::Events, client: &Requester, writer: &Writer) -> io::Result<()> {
    while let Some(event) = events.next(client.gone()) {
        let queued = iter::from_fn(|| events.try_next());
        writer.write_batch(line(&event), queued.map(|event| line(&event)))?;
    }
    writer.write_all(events.waiting().iter().map(line))
}

/// Writes the entries of an incomplete view, and then its changes while `wait` runs. Returns the
/// result of `wait`.
fn write_while_syncing<E: Watched>(
    watch: &grapevine_cluster::Watch<E>,
    writer: &Writer,
    wait: impl FnOnce() -> bool + Send,
) -> io::Result<bool> {
    write_found(watch, writer, "syncing")?;
    thread::scope(|scope| {
        let (waiting, done) = bounded(0);
        let waiter =
            thread::Builder::new().name("syncing".to_owned()).spawn_scoped(scope, || {
                let _waiting = waiting;
                wait()
            })?;
        write_lines(&done, writer, watch.readable(), || watch.try_recv().map(change_line))?;
        watch.find_all();
        Ok(waiter.join().unwrap_or(false))
    })
}

/// Completes the initial state, and writes changes until the client is gone or the node stops.
fn write_synced<E: Watched>(
    watch: &grapevine_cluster::Watch<E>,
    client: &Requester,
    writer: &Writer,
) -> io::Result<()> {
    write_found(watch, writer, "synced")?;
    write_lines(client.gone(), writer, watch.readable(), || watch.try_recv().map(change_line))
}

/// Writes the changes that a watch has already found, and an event to mark their end.
fn write_found<E: Watched>(
    watch: &grapevine_cluster::Watch<E>,
    writer: &Writer,
    event: &str,
) -> io::Result<()> {
    let found = iter::from_fn(|| watch.next_found()).map(change_line);
    writer.write_all(found.chain([line(&serde_json::json!({"event": event}))]))
}

/// Writes the lines from `next` until `end` disconnects or there are no more.
fn write_lines(
    end: &Receiver<()>,
    writer: &Writer,
    readable: &Receiver<()>,
    next: impl Fn() -> Result<String, TryRecvError>,
) -> io::Result<()> {
    loop {
        select_biased! {
            recv(end) -> _ => return Ok(()),
            recv(readable) -> _ => match next() {
                Ok(text) => writer.write_batch(text, iter::from_fn(|| next().ok()))?,
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => return Ok(()),
            },
        }
    }
}
