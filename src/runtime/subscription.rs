//! Bounded queues of events. A slow subscriber loses events, but never delays gossip.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, TryRecvError};

use crate::event::{Event, EventFilter};
use crate::protocol::Core;
use crate::runtime::pollable::{PollSignal, Pollable};
use crate::runtime::wakeup::{Waker, Wakeup};
use crate::sync::{AtomicU64, Mutex, Ordering, Receiver, Sender, unbounded};

/// The default limit for the [bytes](Published::bytes) in one queue.
const QUEUE_BYTES: usize = 16 << 20;

/// An event type that a [`Subscription`] can deliver, from a node, a topic or a service.
pub trait Published: Clone + Send + 'static {
    /// Selects events for one subscription.
    type Filter: fmt::Debug + Send;

    /// Whether the filter selects this event.
    fn passes(&self, filter: &Self::Filter) -> bool;

    /// Whether this is the last event.
    fn is_last(&self) -> bool;

    /// The event that reports `count` lost events.
    fn missed(count: u64) -> Self;

    /// The number of events that are lost if this one is dropped.
    fn count(&self) -> u64 {
        1
    }

    /// The size of the event's contents, if that varies.
    fn bytes(&self) -> usize {
        0
    }

    /// The copy that goes into the queue of a subscription with this filter.
    fn copy_for(&self, _filter: &Self::Filter) -> Self {
        self.clone()
    }

    /// Whether a reader with this filter loses nothing when its queue overflows.
    fn catches_up(_filter: &Self::Filter) -> bool {
        false
    }
}

#[doc(hidden)]
impl Published for Event {
    type Filter = EventFilter;

    fn passes(&self, filter: &EventFilter) -> bool {
        filter.selects(self)
    }

    fn is_last(&self) -> bool {
        matches!(self, Event::Stopped { .. })
    }

    fn missed(count: u64) -> Self {
        Event::Missed { count }
    }

    fn bytes(&self) -> usize {
        match self {
            Event::Update { key, value, .. } | Event::Expire { key, value, .. } => {
                key.len() + value.as_msgpack().len()
            }
            _ => self.key().map_or(0, str::len),
        }
    }

    fn catches_up(filter: &EventFilter) -> bool {
        filter.is_for_watch()
    }

    fn copy_for(&self, filter: &EventFilter) -> Event {
        match self.clone() {
            // A watch only reads the member and the key, and must not keep old values in memory.
            Event::Update { peer, name, generation, key, version, .. }
            | Event::Expire { peer, name, generation, key, version, .. }
                if filter.is_for_watch() =>
            {
                Event::Delete { peer, name, generation, key, version }
            }
            event => event,
        }
    }
}

impl Subscribers {
    /// Subscribes to a node's events. The core must be locked, so that the subscription gets
    /// [`Event::Ready`] exactly once.
    pub(crate) fn subscribe_to(
        this: &Arc<Mutex<Self>>,
        core: &Core,
        filter: EventFilter,
    ) -> Subscription {
        let starts_ready = core.has_joined(None) && filter.selects(&Event::Ready);
        let events = Subscribers::subscribe(this, filter, core.config().limits.events);
        let is_new = |it: &&mut Subscriber<Event>| Arc::ptr_eq(&it.missed, &events.missed);
        if starts_ready && let Some(subscriber) = this.lock().list.iter_mut().find(is_new) {
            subscriber.push(Event::Ready);
        }
        events
    }
}

/// All subscriptions to one source of events.
#[derive(Debug)]
pub struct Subscribers<E: Published = Event> {
    list: Vec<Subscriber<E>>,
    max_bytes: usize,
    missed: u64,
    closed: bool,
    overflow: Option<Overflow>,
}

/// The size of a queue when it overflowed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Overflow {
    len: usize,
    bytes: usize,
}

impl fmt::Display for Overflow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Overflow { len, bytes } = self;
        write!(
            f,
            "they come faster than it reads, and its queue is full ({len} waiting, {bytes} bytes)"
        )
    }
}

#[derive(Debug)]
struct Subscriber<E: Published> {
    filter: E::Filter,
    capacity: usize,
    max_bytes: usize,
    sender: Sender<E>,
    /// Removes the oldest event when the queue is full.
    receiver: Receiver<E>,
    missed: Arc<AtomicU64>,
    /// Dropped after `sender`, so that a reader that wakes up finds the queue disconnected.
    waker: Waker,
    sizes: Sizes,
}

/// The sizes of the events in a queue, oldest first.
#[derive(Debug, Default)]
struct Sizes {
    each: VecDeque<usize>,
    total: usize,
}

impl<E: Published> Subscriber<E> {
    fn has_room_for(&mut self, event: &E) -> bool {
        let queued = self.sender.len();
        // Events only ever leave at the front, so the length tells which ones are gone.
        while self.sizes.each.len() > queued {
            self.sizes.total -= self.sizes.each.pop_front().unwrap_or(0);
        }
        queued == 0
            || (queued < self.capacity && self.sizes.total + event.bytes() <= self.max_bytes)
    }

    fn push(&mut self, event: E) {
        self.sizes.each.push_back(event.bytes());
        self.sizes.total += event.bytes();
        let _ = self.sender.try_send(event);
        self.waker.wake();
    }
}

impl<E: Published> Default for Subscribers<E> {
    fn default() -> Self {
        Subscribers {
            list: Vec::new(),
            max_bytes: QUEUE_BYTES,
            missed: 0,
            closed: false,
            overflow: None,
        }
    }
}

impl<E: Published> Subscribers<E> {
    /// Limits the [bytes](Published::bytes) in each queue. A single larger event is still accepted.
    pub(crate) fn with_max_bytes(max_bytes: usize) -> Self {
        Subscribers { max_bytes, ..Subscribers::default() }
    }

    /// Adds a subscription that buffers up to `capacity` events.
    pub fn subscribe(
        this: &Arc<Mutex<Self>>,
        filter: E::Filter,
        capacity: usize,
    ) -> Subscription<E> {
        // `publish` bounds the queue. A bounded channel would allocate 104 bytes per event up
        // front.
        let (sender, receiver) = unbounded();
        let missed = Arc::new(AtomicU64::new(0));
        let wakeup = Arc::new(Wakeup::default());
        let waker = Waker(wakeup.clone());
        let mut subscribers = this.lock();
        if !subscribers.closed {
            let max_bytes = subscribers.max_bytes;
            subscribers.list.push(Subscriber {
                filter,
                capacity,
                max_bytes,
                sender,
                receiver: receiver.clone(),
                missed: missed.clone(),
                waker,
                sizes: Sizes::default(),
            });
        }
        Subscription {
            receiver,
            missed,
            wakeup,
            readable: OnceLock::new(),
            subscribers: Arc::<Mutex<Self>>::downgrade(this),
            missed_event: E::missed,
            count_of: E::count,
            process: std::process::id(),
            state: None,
            virtual_time: None,
        }
    }

    /// Sends an event to the subscribers that select it. A full queue loses its oldest event.
    pub fn publish(&mut self, event: &E) {
        for subscriber in &mut self.list {
            if !event.passes(&subscriber.filter) {
                continue;
            }
            let event = event.copy_for(&subscriber.filter);
            // The last event may exceed the capacity. If it replaced another event, a reader could
            // receive `Missed` after it.
            while !event.is_last() && !subscriber.has_room_for(&event) {
                if let Ok(oldest) = subscriber.receiver.try_recv() {
                    subscriber.missed.fetch_add(oldest.count(), Ordering::Relaxed);
                    self.missed = self.missed.saturating_add(oldest.count());
                    if !E::catches_up(&subscriber.filter) {
                        let Sizes { each, total } = &subscriber.sizes;
                        self.overflow = Some(Overflow { len: each.len(), bytes: *total });
                    }
                }
            }
            subscriber.push(event);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// The latest overflow since the last call, for the log.
    pub(crate) fn take_overflow(&mut self) -> Option<Overflow> {
        self.overflow.take()
    }

    pub(crate) fn missed(&self) -> u64 {
        self.missed
    }

    /// Closes all subscriptions, including any that are created later.
    pub fn close(&mut self) {
        self.closed = true;
        self.end_all();
    }

    /// Closes all current subscriptions. Events that are already queued can still be read.
    pub(crate) fn end_all(&mut self) {
        self.list.clear();
    }
}

/// What a subscription needs from its [`Subscribers`].
trait Source: Send + Sync {
    fn count_missed(&self, count: u64);
    /// Removes the subscriber that shares this counter.
    fn remove(&self, missed: &Arc<AtomicU64>);
}

impl<E: Published> Source for Mutex<Subscribers<E>> {
    fn count_missed(&self, count: u64) {
        let mut subscribers = self.lock();
        subscribers.missed = subscribers.missed.saturating_add(count);
    }

    fn remove(&self, missed: &Arc<AtomicU64>) {
        self.lock().list.retain(|subscriber| !Arc::ptr_eq(&subscriber.missed, missed));
    }
}

/// A stream of events, returned by [`Node::subscribe`](crate::node::Node::subscribe). Drop it to
/// unsubscribe.
///
/// A subscription to a node buffers up to [`Limits::events`](crate::config::Limits::events) events,
/// with up to 16 MiB of keys and values.
///
/// A slow reader never blocks the node: when the buffer is full, the oldest events are dropped, and
/// [`Event::Missed`] tells you how many.
pub struct Subscription<E = Event> {
    receiver: Receiver<E>,
    missed: Arc<AtomicU64>,
    wakeup: Arc<Wakeup>,
    readable: OnceLock<Receiver<()>>,
    subscribers: Weak<dyn Source>,
    // These stand in for the bound `E: Published`, which applications couldn't name.
    missed_event: fn(u64) -> E,
    count_of: fn(&E) -> u64,
    /// The process that subscribed.
    process: u32,
    pub(crate) state: Option<State<E>>,
    pub(crate) virtual_time: Option<VirtualTime>,
}

/// Runs a simulation until a condition holds or a timeout elapses.
pub(crate) type VirtualTime = Arc<dyn Fn(Duration, &mut dyn FnMut() -> bool) + Send + Sync>;

/// The current state, expressed as events that are delivered ahead of the channel.
pub(crate) struct State<E> {
    pub(crate) events: Mutex<VecDeque<E>>,
    pub(crate) read: ReadState<E>,
}

/// Returns whether the reader wants an event, and the part of the state that has to follow it.
type ReadState<E> = Box<dyn Fn(&E) -> (bool, Vec<E>) + Send + Sync>;

impl<E> Subscription<E> {
    /// Blocks until the next event. Returns `None` once the source has stopped and every event has
    /// been read.
    pub fn recv(&self) -> Option<E> {
        self.recv_timeout(Duration::MAX).ok()
    }

    /// Waits up to `timeout` for the next event.
    ///
    /// # Errors
    /// Returns `Timeout` if no event arrived in time, or `Disconnected` after the last event.
    pub fn recv_timeout(&self, timeout: Duration) -> Result<E, RecvTimeoutError> {
        if let Some(found) = self.simulate(timeout, || self.try_recv()) {
            return found;
        }
        // `try_recv` also resets the descriptor.
        if let Ok(event) = self.try_recv() {
            return Ok(event);
        }
        let began = crate::sync::now();
        self.next(|| {
            let left = timeout.saturating_sub(crate::sync::now() - began);
            crate::sync::receive(&self.receiver, left)
        })
    }

    /// Returns the next event without blocking.
    ///
    /// # Errors
    /// Returns `Empty` if no event is ready, or `Disconnected` after the last event.
    pub fn try_recv(&self) -> Result<E, TryRecvError> {
        self.check_thread();
        let mut found = self.next(|| self.receiver.try_recv());
        if matches!(found, Err(TryRecvError::Empty))
            && let Some(signal) = self.wakeup.descriptor.get()
        {
            signal.clear();
            found = self.next(|| self.receiver.try_recv());
            if !matches!(found, Err(TryRecvError::Empty)) {
                signal.set();
            }
        }
        if let Some(readable) = self.readable.get() {
            // Clear the signal before checking, or an event that arrives in between would lose it.
            let _ = readable.try_recv();
            match found {
                Err(TryRecvError::Disconnected) => self.wakeup.close_channel(),
                _ => self.wake_if_pending(),
            }
        }
        found
    }

    /// Lets a simulation check which thread is reading. This takes no virtual time.
    fn check_thread(&self) {
        if let Some(run_until) = &self.virtual_time {
            run_until(Duration::ZERO, &mut || true);
        }
    }

    pub(crate) fn wake_if_pending(&self) {
        let has_state = self.state.as_ref().is_some_and(|state| !state.events.lock().is_empty());
        let has_missed = self.missed.load(Ordering::Relaxed) > 0;
        if has_state || has_missed || self.queued() > 0 || self.wakeup.has_source_ended() {
            self.wake();
        }
    }

    fn next<Failed>(&self, receive: impl Fn() -> Result<E, Failed>) -> Result<E, Failed> {
        loop {
            let waiting = self.state.as_ref().and_then(|state| state.events.lock().pop_front());
            if let Some(event) = waiting {
                return Ok(event);
            }
            let event = match self.take_missed() {
                0 => receive()?,
                count if self.state.is_some() => (self.missed_event)(count + self.skip_waiting()),
                count => (self.missed_event)(count),
            };
            let Some(state) = &self.state else { return Ok(event) };
            let (is_wanted, following) = (state.read)(&event);
            if !following.is_empty() {
                state.events.lock().extend(following);
                // Another thread may have found nothing and cleared the descriptor in the meantime.
                self.wake();
            }
            if is_wanted {
                return Ok(event);
            }
        }
    }

    /// Wakes a reader that waits in an event loop or in `select!`.
    pub(crate) fn wake(&self) {
        self.wakeup.wake();
    }

    /// Wakes an edge-triggered loop even if the descriptor is already readable.
    pub(crate) fn wake_again(&self) {
        if let Some(signal) = self.wakeup.descriptor.get() {
            signal.clear();
            signal.set();
        }
    }

    /// Waits on virtual time until `poll` has a result. `None` for a real node.
    pub(crate) fn simulate<T>(
        &self,
        timeout: Duration,
        mut poll: impl FnMut() -> Result<T, TryRecvError>,
    ) -> Option<Result<T, RecvTimeoutError>> {
        let run_until = self.virtual_time.as_ref()?;
        let mut found = Err(RecvTimeoutError::Timeout);
        run_until(timeout, &mut || {
            found = match poll() {
                Ok(item) => Ok(item),
                Err(TryRecvError::Disconnected) => Err(RecvTimeoutError::Disconnected),
                Err(TryRecvError::Empty) => return false,
            };
            true
        });
        Some(found)
    }

    /// Adds a file descriptor so that you can use this subscription in an event loop.
    ///
    /// The descriptor is readable while events are pending, and stays readable after the last one.
    ///
    /// # Errors
    /// Returns an I/O error if the descriptor can't be created, for example because the process has
    /// too many open files.
    pub fn pollable(self) -> std::io::Result<Pollable<Self>> {
        let signal = self.poll_signal()?;
        Ok(Pollable::new(self, signal))
    }

    pub(crate) fn poll_signal(&self) -> std::io::Result<Arc<PollSignal>> {
        let new = Arc::new(PollSignal::new()?);
        Ok(self.wakeup.descriptor.get_or_init(|| new).clone())
    }

    /// Discards all queued events but the newest, which may be the final one, and returns how many
    /// were lost.
    ///
    /// Call this after [`Event::Missed`], before you reread the state. Otherwise the queue stays
    /// full and overflows again with the next event.
    #[doc(hidden)]
    pub fn skip_waiting(&self) -> u64 {
        let mut skipped: u64 = 0;
        // The loop is bounded, or a busy publisher could keep it from ending.
        for _ in 0..self.receiver.len() {
            if self.receiver.len() <= 1 {
                break;
            }
            let Ok(event) = self.receiver.try_recv() else { break };
            skipped = skipped.saturating_add((self.count_of)(&event));
        }
        if let Some(subscribers) = self.subscribers.upgrade() {
            subscribers.count_missed(skipped);
        }
        skipped.saturating_add(self.take_missed())
    }

    /// Returns a blocking iterator that ends after the last event.
    pub fn iter(&self) -> impl Iterator<Item = E> + '_ {
        std::iter::from_fn(|| self.recv())
    }

    /// Returns an iterator over the events that are ready, which never blocks.
    pub fn try_iter(&self) -> impl Iterator<Item = E> + '_ {
        std::iter::from_fn(|| self.try_recv().ok())
    }

    /// Returns a channel for `crossbeam_channel::select!` that is ready while there is something to
    /// read.
    ///
    /// When it is selected, call [`try_recv`](Subscription::try_recv), once or until it fails.
    /// Spurious wakeups are possible. The channel disconnects once the source has stopped and you
    /// have read everything. See [`Watch::readable`](crate::node::Watch::readable) for an example.
    #[doc(alias = "receiver", alias = "select")]
    pub fn readable(&self) -> &Receiver<()> {
        self.check_thread();
        let readable = self.wakeup.channel(&self.readable);
        self.wake_if_pending();
        readable
    }

    /// Returns the number of events in the buffer.
    pub(crate) fn queued(&self) -> usize {
        self.receiver.len()
    }

    /// Like [`Subscription::queued`], for a [`State`], which can't borrow its subscription.
    pub(crate) fn queue_gauge(&self) -> impl Fn() -> usize + use<E> {
        let receiver = self.receiver.clone();
        move || receiver.len()
    }

    /// Takes the events that are in the buffer now, for a reader that is about to unsubscribe. Not
    /// public API.
    #[doc(hidden)]
    pub fn take_queued(&self) -> impl Iterator<Item = E> + '_ {
        std::iter::from_fn(|| self.receiver.try_recv().ok()).take(self.queued())
    }

    /// Returns the number of events that were lost since the last call.
    fn take_missed(&self) -> u64 {
        self.missed.swap(0, Ordering::Relaxed)
    }

    /// Returns a subscription whose source has already stopped.
    pub(crate) fn ended() -> Self
    where
        E: Published<Filter: Default>,
    {
        Subscribers::subscribe(&Arc::default(), E::Filter::default(), 1)
    }

    /// Closes the subscription and wakes any threads that are blocked on it.
    pub(crate) fn end(&self) {
        if let Some(subscribers) = self.subscribers.upgrade() {
            subscribers.remove(&self.missed);
        }
    }
}

impl<E> fmt::Debug for Subscription<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription")
            .field("waiting", &self.receiver.len())
            .finish_non_exhaustive()
    }
}

impl<E> Drop for Subscription<E> {
    fn drop(&mut self) {
        // In a forked child, the lock may be held by a thread that no longer exists.
        if self.process == std::process::id() {
            self.end();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::EventKind;

    fn event(generation: u64) -> Event {
        Event::NewPeer { peer: "127.0.0.1:1".parse().unwrap(), generation }
    }

    #[test]
    fn full_queue_loses_the_oldest_events_and_reports_it() {
        let subscribers: Arc<Mutex<Subscribers>> = Arc::default();
        let slow = Subscribers::subscribe(&subscribers, EventFilter::all(), 3);
        for generation in 1..=5 {
            subscribers.lock().publish(&event(generation));
        }
        subscribers.lock().close();
        let got: Vec<Event> = slow.iter().collect();
        assert_eq!(got, [Event::Missed { count: 2 }, event(3), event(4), event(5)]);
    }

    #[test]
    fn filter_selects_events_and_dropping_ends_the_subscription() {
        let subscribers: Arc<Mutex<Subscribers>> = Arc::default();
        let filter = EventFilter::all().kinds([EventKind::PeerLeft]);
        let subscription = Subscribers::subscribe(&subscribers, filter, 3);
        subscribers.lock().publish(&event(1));
        assert_eq!(subscription.try_recv().ok(), None);
        drop(subscription);
        assert!(subscribers.lock().list.is_empty());
    }

    #[test]
    fn descriptor_is_readable_while_events_wait() {
        use rustix::event::{PollFd, PollFlags, Timespec, poll};

        let subscribers: Arc<Mutex<Subscribers>> = Arc::default();
        let events = Subscribers::subscribe(&subscribers, EventFilter::all(), 2);
        subscribers.lock().publish(&event(1));
        let events = events.pollable().unwrap();
        let is_readable = || {
            // Windows may deliver a datagram on the loopback interface after `send` has returned.
            let wait = Timespec { tv_sec: 0, tv_nsec: if cfg!(unix) { 0 } else { 500_000_000 } };
            poll(&mut [PollFd::new(&events, PollFlags::IN)], Some(&wait)).unwrap() == 1
        };
        assert!(is_readable(), "an event was waiting before");
        assert_eq!((events.try_recv().ok(), events.try_recv().ok()), (Some(event(1)), None));
        assert!(!is_readable());
        for generation in 2..=4 {
            subscribers.lock().publish(&event(generation));
        }
        assert!(is_readable());
        assert_eq!(events.try_recv().ok(), Some(Event::Missed { count: 1 }));
        assert!(is_readable(), "two are left");
        assert_eq!(
            (events.try_recv().ok(), events.try_recv().ok(), events.try_recv().ok()),
            (Some(event(3)), Some(event(4)), None)
        );
        assert!(!is_readable());
        subscribers.lock().publish(&event(5));
        assert!(is_readable());
        assert_eq!((events.try_recv().ok(), events.try_recv().ok()), (Some(event(5)), None));
        subscribers.lock().close();
        assert!(is_readable());
        assert_eq!(events.try_recv().ok(), None);
        assert!(is_readable(), "an event loop must notice the end");
    }

    #[cfg(unix)]
    #[test]
    fn descriptor_is_readable_for_state_that_another_thread_has_queued() {
        use rustix::event::{PollFd, PollFlags, Timespec, poll};

        let subscribers: Arc<Mutex<Subscribers>> = Arc::default();
        let mut events = Subscribers::subscribe(&subscribers, EventFilter::all(), 2);
        let meeting = Arc::new(std::sync::Barrier::new(2));
        let in_reader = meeting.clone();
        let read = move |_: &Event| {
            in_reader.wait();
            in_reader.wait();
            (true, vec![event(2)])
        };
        events.state = Some(State { events: Mutex::default(), read: Box::new(read) });
        let events = events.pollable().unwrap();
        subscribers.lock().publish(&event(1));
        std::thread::scope(|scope| {
            scope.spawn(|| events.recv());
            meeting.wait();
            let found = events.try_recv();
            meeting.wait();
            assert_eq!(found, Err(TryRecvError::Empty));
        });
        let at_once = Timespec::default();
        assert_eq!(poll(&mut [PollFd::new(&events, PollFlags::IN)], Some(&at_once)), Ok(1));
    }

    #[test]
    fn select_delivers_the_loss_and_every_event_before_the_end() {
        let subscribers: Arc<Mutex<Subscribers>> = Arc::default();
        let events = Subscribers::subscribe(&subscribers, EventFilter::all(), 2);
        let readable = events.readable();
        assert_eq!(readable.try_recv(), Err(TryRecvError::Empty));
        for generation in 1..=3 {
            subscribers.lock().publish(&event(generation));
        }
        drop(subscribers);
        let mut got = Vec::new();
        while readable.try_recv().is_ok() {
            got.extend(events.try_recv());
        }
        assert_eq!(got, [Event::Missed { count: 1 }, event(2), event(3)]);
        assert_eq!(readable.try_recv(), Err(TryRecvError::Disconnected));
    }

    #[test]
    fn forked_process_does_not_end_a_subscription() {
        let subscribers: Arc<Mutex<Subscribers>> = Arc::default();
        let mut forked = Subscribers::subscribe(&subscribers, EventFilter::all(), 3);
        forked.process += 1;
        let locked = subscribers.lock();
        drop(forked);
        assert_eq!(locked.list.len(), 1);
    }
}
