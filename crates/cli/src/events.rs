//! Node events and service events, merged into one stream.

use std::time::Duration;

use crossbeam_channel::{Receiver, Select, TryRecvError};
use grapevine_cluster::{Event, Subscription};
use grapevine_service::{Interest, Service, ServiceEvent};
use parking_lot::Mutex;

use crate::protocol::EventLine;

/// How long to wait for the last service events after the node has stopped.
const END_TIME: Duration = Duration::from_secs(1);

/// A subscription to node and service events. Several threads can read it.
pub struct Events {
    of_node: Subscription,
    of_services: Option<Subscription<ServiceEvent>>,
    /// The node's `Stopped` event, held back until every other event has been returned.
    last: Mutex<Option<Event>>,
}

impl Events {
    /// Adds the events of `service` if it is given.
    pub fn new(of_node: Subscription, service: Option<&Service>) -> Events {
        Events { of_node, of_services: service.map(Service::subscribe), last: Mutex::default() }
    }

    /// Like [`Events::new`], with a choice of the service's events.
    pub fn with_interest(of_node: Subscription, service: &Service, interest: Interest) -> Events {
        Events { of_services: Some(service.subscribe_to(interest)), ..Events::new(of_node, None) }
    }

    /// Waits for the next event. Returns `None` after the last one, or when `stop` is closed.
    pub fn next(&self, stop: &Receiver<()>) -> Option<EventLine> {
        while stop.try_recv() == Err(TryRecvError::Empty) {
            let mut signals = vec![self.of_node.readable(), stop];
            // Service events are rare, so they can't starve node events.
            match self.of_services.as_ref().map(|events| (events, events.try_recv())) {
                Some((_, Ok(ServiceEvent::Stopped) | Err(TryRecvError::Disconnected))) | None => {}
                Some((_, Ok(event))) => return EventLine::of_service(event),
                Some((events, Err(TryRecvError::Empty))) => signals.push(events.readable()),
            }
            match self.of_node.try_recv() {
                Ok(event) => {
                    if let Some(event) = self.unless_last(event) {
                        return Some(event);
                    }
                }
                Err(TryRecvError::Disconnected) => return self.after_the_node(),
                Err(TryRecvError::Empty) => wait_for_any(&signals),
            }
        }
        None
    }

    /// Returns the next event if one is queued, but leaves the end of the stream to [`Events::next`].
    pub fn try_next(&self) -> Option<EventLine> {
        let of_service = self.of_services.as_ref().and_then(|events| events.try_recv().ok());
        if let Some(event) = of_service.and_then(EventLine::of_service) {
            return Some(event);
        }
        self.unless_last(self.of_node.try_recv().ok()?)
    }

    /// Returns the events that are queued now.
    pub fn waiting(&self) -> Vec<EventLine> {
        let of_services = self.of_services.iter().flat_map(Subscription::take_queued);
        let of_node = self.of_node.take_queued().chain(self.last.lock().take());
        of_services
            .filter_map(EventLine::of_service)
            .chain(of_node.map(EventLine::of_node))
            .collect()
    }

    /// Holds back the node's `Stopped` event.
    fn unless_last(&self, event: Event) -> Option<EventLine> {
        if let Event::Stopped { .. } = event {
            *self.last.lock() = Some(event);
            return None;
        }
        Some(EventLine::of_node(event))
    }

    /// Returns the remaining service events, and then `Stopped`.
    fn after_the_node(&self) -> Option<EventLine> {
        let next = self.of_services.as_ref().and_then(|events| events.recv_timeout(END_TIME).ok());
        next.and_then(EventLine::of_service)
            .or_else(|| self.last.lock().take().map(EventLine::Node))
    }
}

/// Sleeps until a channel has a signal or is closed, and takes that signal. `Select::ready` would
/// yield the CPU first, which on a busy host puts this thread behind all others.
pub fn wait_for_any(signals: &[&Receiver<()>]) {
    let mut select = Select::new();
    for signal in signals {
        select.recv(signal);
    }
    let ready = select.select();
    let signal = signals[ready.index()];
    let _ = ready.recv(signal);
}
