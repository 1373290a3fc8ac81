//! The checks of topics.
//!
//! Every payload is unique, so it tells which message has arrived. `Delivery::Missed` doesn't say
//! whose messages it stands for, so its counts are checked as a total.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use grapevine::internals::Instant;
use grapevine::{Delivery, Error, Message, Subscription, Topic};

use crate::checker::{Checks, Rule};
use crate::torture::coverage::Operation;
use crate::torture::plan::{Fault, SuspendedClock};
use crate::torture::run::{Process, Run};
use crate::torture::sharing::{number_of, numbered};

pub(super) const TOPICS: [&str; 2] = ["deploys", "кэш"];
const RETENTION: Duration = Duration::from_secs(60);
/// An outage that is shorter than this leaves time to catch up on the retained messages.
pub(super) const LONG_OUTAGE: Duration = Duration::from_secs(55);

/// One attempt to publish a message. Its index is its id, and part of its payload.
pub(super) struct Publication {
    topic: usize,
    publisher: usize,
    at: Instant,
    bytes: usize,
    was_accepted: bool,
    /// Whether its publisher may have dropped the marker by which subscribers count it.
    is_uncountable: bool,
}

/// The part of an application that uses one topic.
pub(super) struct TopicUser {
    handle: Topic,
    subscription: Subscription<Delivery>,
    /// The subscription began at some point in this period. `None` until the node has joined.
    began: Option<Range<Instant>>,
    received: BTreeSet<usize>,
    /// The first and the last message that has arrived from each publisher.
    ends: BTreeMap<usize, (usize, usize)>,
    missed: u64,
}

/// Whether a message that hasn't arrived has to be counted as missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Debt {
    MustCount,
    MayCount,
    /// It was published before the subscription began.
    Old,
}

impl Run<'_> {
    /// Subscribes a process to all topics, unless it has done so already.
    pub(super) fn subscribe_to_topics(&mut self, id: usize) {
        let now = self.now();
        let process = &mut self.processes[id];
        if !process.topics.is_empty() {
            return;
        }
        let handles = TOPICS.iter().flat_map(|name| Topic::new(&process.node, name));
        let users = handles.map(|handle| TopicUser {
            subscription: handle.subscribe(),
            handle,
            began: process.ready.map(|_| now..now),
            received: BTreeSet::new(),
            ends: BTreeMap::new(),
            missed: 0,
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

    pub(super) fn publish(&mut self, id: usize, topic: usize, bytes: usize) {
        let Some(user) = self.processes[id].topics.get(topic) else { return };
        let number = self.publications.len();
        let result = user.handle.publish(&numbered(number, bytes));
        let was_accepted = result.is_ok();
        let publication = Publication {
            topic,
            publisher: id,
            at: self.now(),
            bytes,
            was_accepted,
            is_uncountable: false,
        };
        self.note(format_args!("sees {publication}, number {number}: {result:?}"));
        self.publications.push(publication);
        self.count(Operation::Publish);
        match result {
            Ok(()) => self.note_dropped_markers(id, topic),
            Err(Error::MapFull { .. }) => {}
            Err(Error::Overloaded { .. }) => self.count(Operation::PublishTooFast),
            Err(error) => self.check(Rule::MessagesArriveInOrder, id, Some(error.to_string())),
        }
    }

    /// A publisher that fills all of its slots with one topic drops the marker of the other.
    fn note_dropped_markers(&mut self, id: usize, topic: usize) {
        let slots = self.torture.deployment.config.limits.keys / 4;
        // Clocks drift by up to 5%.
        let since = self.now() - RETENTION.mul_f64(1.06);
        let is_retained = |it: &&Publication| {
            it.was_accepted && (it.publisher, it.topic) == (id, topic) && it.at >= since
        };
        if self.publications.iter().filter(is_retained).count() >= slots {
            for sent in &mut self.publications {
                sent.is_uncountable |= sent.publisher == id && sent.topic != topic;
            }
        }
    }

    /// Lets an application read its subscriptions, and checks what has arrived.
    pub(super) fn read_messages(&mut self, id: usize) {
        for topic in 0..self.processes[id].topics.len() {
            let missed_before = self.processes[id].topics[topic].missed;
            let mut has_news = false;
            while let Ok(delivery) = self.processes[id].topics[topic].subscription.try_recv() {
                has_news = true;
                match delivery {
                    Delivery::Message(message) => self.check_message(id, topic, &message),
                    Delivery::Missed { count } => {
                        self.note(format_args!("sees that process {id} has missed {count}"));
                        self.count(Operation::MissMessages);
                        self.processes[id].topics[topic].missed += count;
                    }
                }
            }
            if has_news {
                self.check_missed_count(id, topic, |_| false);
            }
            if self.processes[id].topics[topic].missed > missed_before {
                self.check_reason_for_missing(id, topic);
            }
        }
    }

    /// Checks that every message has arrived or been counted, if its publisher is still running or
    /// left while the subscriber was within reach.
    pub(super) fn check_topics_at_rest(&mut self) {
        for id in self.running() {
            self.read_messages(id);
            let ready = self.processes[id].ready;
            let is_complete = |publisher: &Process| match publisher.ended {
                Some(ended) => publisher.left_in_sync && ready < Some(ended),
                None => true,
            };
            for topic in 0..self.processes[id].topics.len() {
                self.check_missed_count(id, topic, is_complete);
            }
        }
    }

    fn check_message(&mut self, id: usize, topic: usize, message: &Message) {
        let is_genuine = |number: &usize| {
            self.publications.get(*number).is_some_and(|sent| {
                let publisher = &self.processes[sent.publisher];
                (sent.was_accepted && sent.topic == topic && *message.topic == *TOPICS[topic])
                    && (message.peer == publisher.peer && message.name == publisher.name)
                    && message.value.as_str() == Some(&numbered(*number, sent.bytes))
            })
        };
        let Some(number) = number_of(&message.value).filter(is_genuine) else {
            let Message { peer, name, value, .. } = message;
            let problem = format!("{name} at {peer} hasn't published {:.20}", value.to_string());
            return self.check(Rule::MessagesArriveInOrder, id, Some(problem));
        };
        let sent = &self.publications[number];
        let replayed = self.is_old(&self.processes[id].topics[topic], sent);
        let replayed = replayed.then(|| format!("{sent} is from before the subscription"));
        let user = &mut self.processes[id].topics[topic];
        let last = user.ends.get(&sent.publisher).map(|(_, last)| *last);
        let disorder = last.filter(|last| *last >= number);
        let disorder =
            disorder.map(|last| format!("{sent} arrives after {}", self.publications[last]));
        user.received.insert(number);
        user.ends.entry(sent.publisher).or_insert((number, number)).1 = number;
        self.check(Rule::MessagesArriveInOrder, id, disorder);
        self.check(Rule::OldMessagesAreNotReplayed, id, replayed);
    }

    /// Checks the sum of the counts in `Delivery::Missed`. The last messages of a publisher have to
    /// be included only if it `is_complete`.
    fn check_missed_count(
        &mut self,
        id: usize,
        topic: usize,
        is_complete: impl Fn(&Process) -> bool,
    ) {
        let user = &self.processes[id].topics[topic];
        let debts: Vec<_> = self.debts(user, topic, &is_complete).collect();
        // A subscriber can't tell how many of the messages before its first gap are old.
        let with_early_gap: BTreeSet<usize> = debts
            .iter()
            .filter(|(number, debt)| *debt != Debt::Old && !user.has_earlier(*number, self))
            .map(|(number, _)| self.publications[*number].publisher)
            .collect();
        let may_count = |(number, debt): &&(usize, Debt)| {
            *debt != Debt::Old || with_early_gap.contains(&self.publications[*number].publisher)
        };
        let required = || debts.iter().filter(|(_, debt)| *debt == Debt::MustCount);
        let fewest = required().count() as u64;
        let most = debts.iter().filter(may_count).count() as u64;
        let problem = (!(fewest..=most).contains(&user.missed)).then(|| {
            let example = required().next_back().map(|(it, _)| self.publications[*it].to_string());
            format!("it has counted {}, not {fewest} to {most}, such as {example:?}", user.missed)
        });
        self.check(Rule::MissedMessagesAreCounted, id, problem);
    }

    /// Checks that there is a reason why a subscriber has just missed messages.
    fn check_reason_for_missing(&mut self, id: usize, topic: usize) {
        let user = &self.processes[id].topics[topic];
        // A subscriber stops waiting for a large payload when it forgets the publisher.
        let long_outage = self.graces().into_iter().fold(LONG_OUTAGE, Duration::min);
        let has_reason = |(number, debt): (usize, Debt)| {
            let sent = &self.publications[number];
            // A large payload can be lost with its publisher, while later ones have got through.
            let is_cut_short =
                self.processes[sent.publisher].ended.is_some_and(|it| it < sent.at + LONG_OUTAGE);
            debt != Debt::Old
                && (is_cut_short || self.outages.longest(sent.at, self.now()) > long_outage)
        };
        let problem = (!self.debts(user, topic, &|_| false).any(has_reason))
            .then(|| "it has missed messages although everyone was within reach".to_owned());
        self.check(Rule::MessagesAreRarelyMissed, id, problem);
    }

    /// The messages to a topic that a subscriber hasn't received.
    fn debts<'s>(
        &'s self,
        user: &'s TopicUser,
        topic: usize,
        is_complete: &'s dyn Fn(&Process) -> bool,
    ) -> impl Iterator<Item = (usize, Debt)> + 's {
        let is_due = move |(number, sent): &(usize, &Publication)| {
            sent.was_accepted && sent.topic == topic && !user.received.contains(number)
        };
        self.publications.iter().enumerate().filter(is_due).map(move |(number, sent)| {
            let has_later = user.ends.get(&sent.publisher).is_some_and(|(_, last)| *last > number);
            let is_known =
                !sent.is_uncountable && (has_later || is_complete(&self.processes[sent.publisher]));
            let debt = if self.is_old(user, sent) {
                Debt::Old
            } else if is_known && (user.has_earlier(number, self) || self.is_new(user, sent)) {
                Debt::MustCount
            } else {
                Debt::MayCount
            };
            (number, debt)
        })
    }

    /// Whether a subscriber can tell that a message was published before it began to listen.
    ///
    /// It gets the age from the TTL, which doesn't run while the message is in transit.
    fn is_old(&self, user: &TopicUser, sent: &Publication) -> bool {
        let tolerance = self.error_of_ages_since(sent.at);
        user.began.as_ref().is_none_or(|began| sent.at + tolerance < began.start)
    }

    /// Whether a subscriber can tell that a message was published after it began to listen.
    fn is_new(&self, user: &TopicUser, sent: &Publication) -> bool {
        let distorts_ages =
            |it: &Fault| matches!(it, Fault::Drift(..) | Fault::Suspend(_, SuspendedClock::Stops));
        let Some(began) = &user.began else { return false };
        let mut tolerance = Duration::ZERO;
        if self.faults_since(began.start).any(distorts_ages) {
            tolerance = self.error_of_ages_since(began.start);
        }
        sent.at > began.end + tolerance
    }

    fn error_of_ages_since(&self, since: Instant) -> Duration {
        let age = self.now() - since;
        self.engine().ttl_tolerance(age)
    }
}

impl TopicUser {
    /// Whether an earlier message has arrived from the publisher of this one.
    fn has_earlier(&self, number: usize, run: &Run<'_>) -> bool {
        self.ends.get(&run.publications[number].publisher).is_some_and(|(first, _)| *first < number)
    }
}

impl fmt::Display for Publication {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Publication { topic, publisher, at, bytes, .. } = self;
        write!(f, "a message of {bytes} bytes to topic {topic} (process {publisher}, {at:?})")
    }
}
