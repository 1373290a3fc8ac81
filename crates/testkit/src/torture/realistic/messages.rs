//! The topic of a realistic run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use grapevine_cluster::{Delivery, Node, Subscription, Topic};

use crate::checker::Rule;
use crate::secs;
use crate::torture::coverage::Item;
use crate::torture::excuse::Excuse;
use crate::torture::plan::pick;
use crate::torture::realistic::cluster::{Cluster, Played, TICK};
use crate::torture::realistic::keys::OVERHEAD_BYTES;
use crate::torture::sharing::{number_of, numbered};
use crate::torture::topics::RETENTION;

/// Once the cluster is whole, a subscriber must not wait for a lost message to expire.
const REPORT_WITHIN: Duration = secs(20);
/// The size of a steady publisher's messages, including their headers.
const SMALL_MESSAGE_BYTES: f64 = 100.0;

/// An accepted message. Its index is part of its payload.
#[derive(Debug)]
pub(super) struct Publication {
    publisher: usize,
    at: Duration,
    /// Whether an incident may have kept it from some subscribers.
    may_be_lost: bool,
}

/// The part of an application that uses the topic.
pub(super) struct Subscriber {
    topic: Topic,
    subscription: Subscription<Delivery>,
    received: BTreeSet<usize>,
    /// The last message from each publisher.
    last: BTreeMap<usize, usize>,
    last_missed: Option<Duration>,
}

impl Subscriber {
    pub(super) fn new(node: &Node) -> Subscriber {
        let topic = node.topic("cache/flush").expect("the node is running");
        Subscriber {
            subscription: topic.subscribe(),
            topic,
            received: BTreeSet::new(),
            last: BTreeMap::new(),
            last_missed: None,
        }
    }
}

impl Cluster {
    pub(super) fn publish(&mut self, id: usize) {
        let bytes = if self.rng.u8(..50) == 0 { 3_000 } else { self.rng.usize(..100) };
        self.publish_bytes(id, bytes);
    }

    /// Every message has to be accepted at once, and to reach everyone.
    pub(super) fn publish_for_minutes(&mut self) -> Played {
        let users = self.select(|it| it.subscriber.is_some());
        let wanted = pick(&mut self.rng, [300.0, 400.0, 1_000.0]);
        let publisher = self.processes[&users[1]].host;
        let peers = self.select(|_| true).len() - 1;
        let per_second =
            wanted * self.links.share_of_messages(wanted * SMALL_MESSAGE_BYTES, publisher, peers);
        let length = secs(self.rng.u64(120..180));
        let start = self.now();
        let mut restarts_at = Some(start + length.mul_f64(self.rng.f64()));
        let mut due = 0.0;
        while self.now() < start + length {
            due += per_second * TICK.as_secs_f64();
            while due >= 1.0 {
                due -= 1.0;
                let bytes = if self.rng.u16(..1_000) == 0 { 3_000 } else { self.rng.usize(..40) };
                self.publish_bytes(users[1], bytes);
            }
            self.work_for(TICK)?;
            if restarts_at.take_if(|at| *at <= self.now()).is_some() {
                let host = self.processes[&users[2]].host;
                self.leave(users[2]);
                self.let_messages_spread()?;
                self.start(host)?;
            }
        }
        self.settle()?;
        self.work_for(RETENTION)
    }

    /// A restart replaces the map that holds a member's last messages, so on slow links a rollout
    /// has to give them time to spread.
    pub(super) fn let_messages_spread(&mut self) -> Played {
        if self.links.is_empty() {
            return Ok(());
        }
        self.coverage.count(Item::Excuse(Excuse::RestartBeforeMessages));
        self.work_for(self.spread())
    }

    fn publish_bytes(&mut self, id: usize, bytes: usize) {
        let Some(subscriber) = &self.processes[&id].subscriber else { return };
        self.bytes_written += bytes + OVERHEAD_BYTES;
        let payload = numbered(self.publications.len(), bytes);
        let error = subscriber.topic.publish_timeout(&payload, Duration::ZERO).err();
        if error.is_none() {
            let at = self.now();
            self.publications.push(Publication { publisher: id, at, may_be_lost: false });
        }
        self.note(format_args!("sees process {id} publish {bytes} bytes"));
        let problem = error.map(|error| format!("process {id} can't publish: {error}"));
        self.check(Rule::RejectionsAreJustified, problem);
    }

    /// The number of messages whose retention has ended since then.
    pub(super) fn messages_expired_since(&self, since: Duration) -> usize {
        let period = since..self.now();
        self.publications.iter().filter(|sent| period.contains(&(sent.at + RETENTION))).count()
    }

    /// Notes that subscribers may get `Missed` instead of the messages since then.
    pub(super) fn doubt_messages(&mut self, since: Duration) {
        for sent in self.publications.iter_mut().filter(|sent| sent.at >= since) {
            sent.may_be_lost = true;
        }
    }

    pub(super) fn read_messages(&mut self) {
        let now = self.now();
        // The age of a message doesn't include its time in transit.
        let transit = self.links.loaded_round_trip();
        let mut checks = Vec::new();
        for (id, process) in &mut self.processes {
            let Some(subscriber) = &mut process.subscriber else { continue };
            while let Ok(delivery) = subscriber.subscription.try_recv() {
                let Delivery::Message(message) = delivery else {
                    subscriber.last_missed = Some(now);
                    let problem = (now > self.troubled_until)
                        .then(|| format!("process {id} gets `Missed` although nothing went wrong"));
                    checks.push((Rule::MessagesAreRarelyMissed, problem));
                    continue;
                };
                let number = number_of(&message.value).expect("every payload has a number");
                let sent = &self.publications[number];
                let describe = || format!("process {id} receives {sent:?}");
                subscriber.received.insert(number);
                if sent.publisher != *id {
                    self.heard_publishers.insert(sent.publisher);
                }
                let is_late = subscriber.last.insert(sent.publisher, number) >= Some(number);
                checks.push((Rule::MessagesArriveInOrder, is_late.then(describe)));
                let is_old = sent.at + secs(1) + transit < process.started;
                checks.push((Rule::OldMessagesAreNotReplayed, is_old.then(describe)));
            }
        }
        for (rule, problem) in checks {
            self.check(rule, problem);
        }
    }

    /// Checks that every message arrives, or that its loss has a reason and is reported.
    pub(super) fn account_for_messages(&mut self) -> Played {
        // A member's very first messages may be lost with it, if nobody has heard of them.
        let mut known = self.heard_publishers.clone();
        known.extend(self.processes.keys());
        let is_silent = |it: &Subscriber, sent: &Publication| {
            it.last_missed < Some(sent.at) && known.contains(&sent.publisher)
        };
        let is_needless = |_: &Subscriber, sent: &Publication| !sent.may_be_lost;
        let end = self.now() + REPORT_WITHIN + self.links.time_for(0);
        while self.now() < end && self.loss(is_silent).or(self.loss(is_needless)).is_some() {
            self.work_for(secs(3))?;
        }
        if self.loss(|it, sent| it.last_missed < Some(sent.at) && !is_silent(it, sent)).is_some() {
            self.coverage.count(Item::Excuse(Excuse::UnheardMessage));
        }
        self.check(Rule::NoMessageIsLostSilently, self.loss(is_silent));
        self.check(Rule::MessagesAreRarelyMissed, self.loss(is_needless));
        Ok(())
    }

    /// Describes a message that hasn't reached a subscriber, and that meets a condition.
    fn loss(&self, holds: impl Fn(&Subscriber, &Publication) -> bool) -> Option<String> {
        self.processes.iter().find_map(|(id, process)| {
            let subscriber = process.subscriber.as_ref()?;
            let ready = process.ready?;
            let (_, lost) = self.publications.iter().enumerate().find(|(number, sent)| {
                sent.at >= ready && !subscriber.received.contains(number) && holds(subscriber, sent)
            })?;
            Some(format!("process {id} never receives {lost:?}"))
        })
    }
}
