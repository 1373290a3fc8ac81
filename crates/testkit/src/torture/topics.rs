//! The checks of topics.
//!
//! Every payload is unique, so it tells which message has arrived. `Delivery::Missed` doesn't say
//! whose messages it stands for, so it covers all that were published before it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use grapevine_cluster::internals::Instant;
use grapevine_cluster::{Delivery, Error, Subscription, Topic, TopicMessage};

use crate::checker::{Checks, Rule};
use crate::torture::coverage::Operation;
use crate::torture::excuse::Excuse;
use crate::torture::plan::{Fault, SuspendedClock};
use crate::torture::run::{Process, Run};
use crate::torture::sharing::{STORED_OVERHEAD_BYTES, number_of, numbered};

pub(super) const TOPICS: [&str; 2] = ["deploys", "кэш"];
pub(super) const RETENTION: Duration = Duration::from_secs(60);
/// No message is replaced before this time.
const MIN_RETENTION: Duration = Duration::from_secs(3);
/// An outage that is shorter than this leaves time to catch up on the retained messages.
pub(super) const LONG_OUTAGE: Duration = Duration::from_secs(55);
/// The time that a subscriber may take to report a loss once the publisher is gone.
const NOTICE_DELAY: Duration = Duration::from_secs(10);
/// At most this many bytes are added to a payload.
const OVERHEAD_BYTES: usize = 100;

/// One attempt to publish a message. Its index is its id, and part of its payload.
pub(super) struct Publication {
    topic: usize,
    publisher: usize,
    at: Instant,
    bytes: usize,
    was_accepted: bool,
}

/// The part of an application that uses one topic.
pub(super) struct TopicUser {
    handle: Topic,
    subscription: Subscription<Delivery>,
    /// The subscription began at some point in this period. `None` until the node has joined.
    began: Option<Range<Instant>>,
    received: BTreeSet<usize>,
    /// The last message that has arrived from each publisher.
    last: BTreeMap<usize, usize>,
    last_missed: Option<Instant>,
}

impl Run<'_> {
    /// Subscribes a process to all topics, unless it has done so already.
    pub(super) fn subscribe_to_topics(&mut self, id: usize) {
        let now = self.now();
        let process = &mut self.processes[id];
        if !process.topics.is_empty() {
            return;
        }
        let handles = TOPICS.iter().flat_map(|name| process.node.topic(name));
        let users = handles.map(|handle| TopicUser {
            subscription: handle.subscribe(),
            handle,
            began: process.ready.map(|_| now..now),
            received: BTreeSet::new(),
            last: BTreeMap::new(),
            last_missed: None,
        });
        process.topics = users.collect();
        self.count(Operation::SubscribeToTopic);
    }

    /// Notes that a process has joined, which starts its subscriptions.
    pub(super) fn begin_subscriptions(&mut self, id: usize) {
        let began = self.unobserved_since.unwrap_or(self.now())..self.now();
        for user in &mut self.processes[id].topics {
            user.began = Some(began.clone());
        }
    }

    pub(super) fn note_known_publishers(&mut self, id: usize) {
        let process = &self.processes[id];
        if process.topics.iter().any(|user| user.began.is_some()) {
            let mut known = self.running();
            known.retain(|other| {
                let other = &self.processes[*other];
                let count = process.node.entry(other.peer, "grapevine/message/count");
                process.lists_as_alive(other) && count.is_some_and(|count| !count.stale)
            });
            self.processes[id].known_while_listening.extend(known);
        }
    }

    pub(super) fn publish(&mut self, id: usize, topic: usize, bytes: usize) {
        let Some(user) = self.processes[id].topics.get(topic) else { return };
        let number = self.publications.len();
        let result = user.handle.publish_timeout(numbered(number, bytes), Duration::ZERO);
        let was_accepted = result.is_ok();
        let publication = Publication { topic, publisher: id, at: self.now(), bytes, was_accepted };
        self.note(format_args!("sees {publication}, number {number}: {result:?}"));
        self.publications.push(publication);
        self.count(Operation::Publish);
        let Err(error) = result else { return };
        let is_justified = match error {
            Error::MapFull { bytes: used, .. } => {
                let limits = self.torture.deployment.config.limits;
                self.processes[id].live_keys() >= limits.keys
                    || used + bytes + STORED_OVERHEAD_BYTES > limits.map_bytes
            }
            Error::Overloaded { .. } => {
                self.count(Operation::PublishTooFast);
                self.has_published_much(id) || self.would_replace_a_new_message(number)
            }
            _ => false,
        };
        self.check(Rule::RejectionsAreJustified, id, (!is_justified).then(|| error.to_string()));
    }

    /// Whether the retained messages of a process add up to a burst: half of its room, or a second
    /// of its send budget, or a mix of both.
    fn has_published_much(&self, id: usize) -> bool {
        let since = self.now() - RETENTION - self.engine().ttl_tolerance(RETENTION);
        let is_retained =
            |it: &&Publication| it.was_accepted && it.publisher == id && it.at >= since;
        let retained = || self.publications.iter().filter(is_retained);
        let bytes: usize = retained().map(|sent| sent.bytes + OVERHEAD_BYTES).sum();
        let share_of_room: f64 = retained().map(|sent| self.share_of_room(sent)).sum();
        share_of_room * 2.0 + bytes as f64 / self.processes[id].budget() >= 1.0
    }

    /// Whether a refused message doesn't fit beside those that may not be replaced yet.
    fn would_replace_a_new_message(&self, number: usize) -> bool {
        let refused = &self.publications[number];
        let since = refused.at - MIN_RETENTION - self.engine().ttl_tolerance(MIN_RETENTION);
        let is_new = |it: &&Publication| {
            it.was_accepted && it.publisher == refused.publisher && it.at >= since
        };
        let taken: f64 =
            self.publications.iter().filter(is_new).map(|it| self.share_of_room(it)).sum();
        taken > 0.0 && taken + self.share_of_room(refused) > 1.0
    }

    /// How much a message uses of the quarter of a map that is for messages, in keys or in bytes.
    fn share_of_room(&self, sent: &Publication) -> f64 {
        let limits = self.torture.deployment.config.limits;
        let of_bytes = (sent.bytes + STORED_OVERHEAD_BYTES) as f64 / limits.map_bytes as f64;
        4.0 * of_bytes.max(1.0 / limits.keys as f64)
    }

    /// Lets an application read its subscriptions, and checks what has arrived.
    pub(super) fn read_messages(&mut self, id: usize) {
        for topic in 0..self.processes[id].topics.len() {
            while let Ok(delivery) = self.processes[id].topics[topic].subscription.try_recv() {
                match delivery {
                    Delivery::Message(message) => self.check_message(id, topic, &message),
                    Delivery::Missed { .. } => {
                        self.note(format_args!("sees that process {id} may have missed messages"));
                        self.count(Operation::MissMessages);
                        self.processes[id].topics[topic].last_missed = Some(self.now());
                        self.check_reason_for_warning(id);
                    }
                }
            }
        }
    }

    /// Checks that every message has arrived, or that its loss has a reason and was reported.
    pub(super) fn check_topics_at_rest(&mut self) {
        for id in self.running() {
            self.read_messages(id);
            for topic in 0..self.processes[id].topics.len() {
                for number in self.lost_messages(id, topic, 0..self.publications.len()) {
                    self.check_loss(id, number, self.report_due_after(id, number));
                }
            }
        }
    }

    fn check_message(&mut self, id: usize, topic: usize, message: &TopicMessage) {
        let is_genuine = |number: &usize| {
            self.publications.get(*number).is_some_and(|sent| {
                let publisher = &self.processes[sent.publisher];
                (sent.was_accepted && sent.topic == topic && *message.topic == *TOPICS[topic])
                    && (message.peer == publisher.peer && message.name == publisher.name)
                    && message.value.as_str() == Some(&numbered(*number, sent.bytes))
            })
        };
        let Some(number) = number_of(&message.value).filter(is_genuine) else {
            let TopicMessage { peer, name, value, .. } = message;
            let problem = format!("{name} at {peer} hasn't published {:.20}", value.to_string());
            return self.check(Rule::MessagesArriveInOrder, id, Some(problem));
        };
        let sent = &self.publications[number];
        let publisher = sent.publisher;
        let replayed = self.is_old(&self.processes[id].topics[topic], sent);
        let replayed = replayed.then(|| format!("{sent} is from before the subscription"));
        let user = &mut self.processes[id].topics[topic];
        let last = user.last.insert(publisher, number);
        let disorder = last.filter(|last| *last >= number);
        let disorder =
            disorder.map(|last| format!("{sent} arrives after {}", self.publications[last]));
        user.received.insert(number);
        self.check(Rule::MessagesArriveInOrder, id, disorder);
        self.check(Rule::OldMessagesAreNotReplayed, id, replayed);
        for skipped in self.lost_messages(id, topic, last.unwrap_or(0)..number) {
            let sent = &self.publications[skipped];
            // A node learns that its clock has stood still only when it hears that it was
            // suspected, so that notice may follow later messages. It is checked at the end of the
            // run.
            let may_report_later =
                self.may_seem_old(&self.processes[id].topics[topic], sent, stops_a_clock);
            if sent.publisher == publisher && !may_report_later {
                self.check_loss(id, skipped, Some(sent.at));
            }
        }
    }

    /// The messages among these that a subscriber should have received, but hasn't.
    fn lost_messages(&self, id: usize, topic: usize, numbers: Range<usize>) -> Vec<usize> {
        let user = &self.processes[id].topics[topic];
        let is_lost = |number: &usize| {
            let sent = &self.publications[*number];
            let is_missing =
                sent.was_accepted && sent.topic == topic && !user.received.contains(number);
            is_missing && user.began.as_ref().is_some_and(|began| sent.at > began.end)
        };
        numbers.filter(is_lost).collect()
    }

    /// The time after which a subscriber must have been warned about a lost message. If everyone
    /// who saw the message is gone, all that it can notice is the failure of a publisher it knew,
    /// and later that the publisher is not coming back.
    fn report_due_after(&self, id: usize, number: usize) -> Option<Instant> {
        let sent = &self.publications[number];
        let publisher = &self.processes[sent.publisher];
        let is_witness = |it: &Process| {
            it.is_running() && it.topics.iter().any(|user| user.received.contains(&number))
        };
        let knew_it = self.processes[id].known_while_listening.contains(&sent.publisher);
        let forgotten = self.processes[id].forgotten.get(&sent.publisher);
        let has_given_up = knew_it
            && forgotten.is_some_and(|at| (sent.at..self.now() - NOTICE_DELAY).contains(at));
        if has_given_up || publisher.is_running() || self.processes.iter().any(is_witness) {
            return Some(sent.at);
        }
        knew_it.then_some(publisher.started)
    }

    fn check_loss(&mut self, id: usize, number: usize, report_due_after: Option<Instant>) {
        let sent = &self.publications[number];
        let user = &self.processes[id].topics[sent.topic];
        let seems_old = self.may_seem_old(user, sent, |fault| matches!(fault, Fault::Drift(..)));
        let early = seems_old.then_some(Excuse::EarlyMessage);
        let unheard = (user.last_missed >= report_due_after).then_some(Excuse::UnheardMessage);
        let was_frozen = self.processes[id].was_frozen_before_known
            && self.may_seem_old(user, sent, stops_a_clock);
        let frozen = was_frozen.then_some(Excuse::FrozenBeforeKnown);
        let silent = (user.last_missed < Some(sent.at)).then(|| format!("it has lost {sent}"));

        // A subscriber stops waiting for a large payload when it forgets the publisher.
        let has_forgotten = self.processes[id].forgotten.get(&sent.publisher) >= Some(&sent.at);
        let publisher = &self.processes[sent.publisher];
        let is_cut_short =
            !publisher.left_in_sync && publisher.ended.is_some_and(|it| it < sent.at + RETENTION);
        let links = self.torture.links.between(publisher.member, self.processes[id].member);
        let catching_up = links.time_for(sent.bytes);
        let has_reason = is_cut_short
            || self.outages.longest(sent.at, self.now()) + catching_up > LONG_OUTAGE
            || has_forgotten
            || self.was_displaced_on_its_way(number, catching_up)
            || self.may_seem_old(user, sent, stops_a_clock);
        let needless = (!has_reason).then(|| format!("it was within reach, but has lost {sent}"));
        self.check_unless(unheard.or(early).or(frozen), Rule::NoMessageIsLostSilently, id, silent);
        self.check_unless(early, Rule::MessagesAreRarelyMissed, id, needless);
    }

    /// Whether later messages took this one's slot while a fault held it up, or before the links
    /// could have carried it.
    fn was_displaced_on_its_way(&self, number: usize, transit: Duration) -> bool {
        let sent = &self.publications[number];
        let is_later = |it: &&Publication| it.was_accepted && it.publisher == sent.publisher;
        let mut used = 0.0;
        let successor = self.publications[number..].iter().filter(is_later).find(|it| {
            used += self.share_of_room(it);
            used > 1.0
        });
        let is_healthy = self.is_network_healthy(sent.at) && self.outages.are_absent(sent.at);
        let under_way = if is_healthy { transit } else { RETENTION };
        successor.is_some_and(|it| it.at < sent.at + under_way)
    }

    /// Checks that something has gone wrong before a subscriber gets `Missed`.
    fn check_reason_for_warning(&mut self, id: usize) {
        let since = self.now() - RETENTION - self.intervals(70);
        // A node whose clock is behind takes a new generation, which looks like a crash.
        let has_wrong_clocks = self.torture.plan.has_wrong_clocks();
        let has_new_generation = self.generations.iter().any(|((_, generation), owner)| {
            let owner = &self.processes[*owner];
            owner.started >= since && owner.node.generation() > *generation
        });
        let mut forgotten = self.processes.iter().flat_map(|it| &it.forgotten);
        let has_given_up =
            forgotten.any(|(other, at)| *at >= since && !self.processes[*other].left_in_sync);
        // After an isolation, only the clocks show that it was the peers who were away.
        let may_have_been_away =
            has_wrong_clocks && self.processes[id].own_events.has_reconnected_since(since);
        let is_uneventful = self.is_network_healthy(since)
            && !has_given_up
            && !may_have_been_away
            && self.outages.are_absent(since)
            && self
                .processes
                .iter()
                .all(|it| it.left_in_sync && !it.has_junk() || it.ended < Some(since));
        let problem =
            is_uneventful.then(|| "it gets `Missed` although nothing went wrong".to_owned());
        let excuse = (has_wrong_clocks && has_new_generation).then_some(Excuse::ClockBehind);
        self.check_unless(excuse, Rule::MessagesAreRarelyMissed, id, problem);
    }

    /// Whether a subscriber can tell that a message was published before it began to listen.
    ///
    /// It gets the age from the TTL, which doesn't run while the message is in transit.
    fn is_old(&self, user: &TopicUser, sent: &Publication) -> bool {
        let tolerance = self.error_of_ages_since(sent.at);
        user.began.as_ref().is_none_or(|began| sent.at + tolerance < began.start)
    }

    /// Whether a faulty clock may make a message look as if it predated the subscription.
    fn may_seem_old(
        &self,
        user: &TopicUser,
        sent: &Publication,
        distorts_ages: fn(&Fault) -> bool,
    ) -> bool {
        user.began.as_ref().is_some_and(|began| {
            self.faults_since(began.start).any(distorts_ages)
                && sent.at <= began.end + self.error_of_ages_since(began.start)
        })
    }

    fn error_of_ages_since(&self, since: Instant) -> Duration {
        let age = self.now() - since;
        self.engine().ttl_tolerance(age)
    }
}

impl fmt::Display for Publication {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Publication { topic, publisher, at, bytes, .. } = self;
        write!(f, "a message of {bytes} bytes to topic {topic} (process {publisher}, {at:?})")
    }
}

fn stops_a_clock(fault: &Fault) -> bool {
    matches!(fault, Fault::Suspend(_, SuspendedClock::Stops))
}
