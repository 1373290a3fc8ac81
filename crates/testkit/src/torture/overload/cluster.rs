//! The members of the overload trial, their steady load, and the checks that apply all the time.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::internals::{Draws, Purpose, Violation};
use grapevine_cluster::sim::Sim;
use grapevine_cluster::{
    Delivery, Error, MemberFilter, MemberState, Node, SetOptions, Subscription, Topic,
};

use crate::checker::Rule;
use crate::torture::Outcome;
use crate::torture::coverage::{Coverage, Item};
use crate::torture::deployment::{STEPS_TO_ENCRYPTION, address, keyring};
use crate::torture::excuse::Excuse;
use crate::torture::links::Links;
use crate::torture::sharing::{number_of, numbered};
use crate::{ms, secs};

/// How often the applications act.
const TICK: Duration = ms(50);
/// A key with a TTL that the publisher keeps renewing.
const LEASE: &str = "lease";
pub(super) const LEASE_TTL: Duration = secs(30);
pub(super) const RENEW_EVERY: Duration = secs(10);
/// How long a message may take between two members on the LAN, unless the links are overloaded.
const LAN_DELAY: Duration = ms(200);
/// The trial gives up on a join after this time, plus what the links need.
const JOIN_TIMEOUT: Duration = secs(60);

/// Fails if the trial can't go on. Other violations are collected.
pub(super) type Played<T = ()> = Result<T, Violation>;

pub(super) struct Cluster<'a> {
    pub(super) sim: Sim,
    pub(super) rng: Rng,
    pub(super) links: &'a Links,
    /// The running members, by their numbers.
    pub(super) members: BTreeMap<usize, Member>,
    /// Usually the member with the fastest link, and otherwise the second slowest. It is also the
    /// seed.
    pub(super) publisher: usize,
    pub(super) slowest: usize,
    /// What the publisher is publishing.
    pub(super) stream: Stream,
    /// Whether members may be behind, because the last overload hasn't ended yet.
    pub(super) is_overloaded: bool,
    /// Whether that overload is an outage of the slowest member.
    pub(super) has_outage: bool,
    /// Whether more messages have been published than fit.
    pub(super) is_flooded: bool,
    pub(super) coverage: Coverage,
    has_keys: bool,
    pub(super) has_zones: bool,
    /// When each accepted message was published. Its index is part of its payload.
    published: Vec<Duration>,
    /// The messages that are due, including a fraction of the next one.
    due: f64,
    next_renewal: Duration,
    /// The end of the last call that blocked. No application could read its messages meanwhile.
    unobserved_until: Duration,
    /// Describes the current part of the trial.
    phase: String,
    violations: Vec<Violation>,
}

/// Messages with payloads of one size, at a constant rate.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stream {
    pub(super) size: usize,
    pub(super) per_second: f64,
}

/// A node, and what its application has seen.
pub(super) struct Member {
    pub(super) node: Node,
    /// The number of messages that have arrived.
    pub(super) received: usize,
    topic: Topic,
    subscription: Subscription<Delivery>,
    started: Duration,
    last_message: Option<usize>,
    /// Whether `Missed` has arrived since the last message.
    is_warned: bool,
    has_seen_lease: bool,
    failures: u64,
}

impl<'a> Cluster<'a> {
    pub(super) fn new(seed: u64, links: &'a Links, has_keys: bool) -> Cluster<'a> {
        let mut rng = Draws::new(seed, [u64::MAX, 6]).rng(Purpose::Plan);
        let mut by_rate: Vec<usize> = (0..links.len()).collect();
        by_rate.sort_by(|one, other| links.of(*one).rate().total_cmp(&links.of(*other).rate()));
        Cluster {
            sim: Sim::new(seed),
            links,
            members: BTreeMap::new(),
            publisher: by_rate[if seed % 4 == 1 { 1 } else { by_rate.len() - 1 }],
            slowest: by_rate[0],
            stream: Stream::default(),
            is_overloaded: false,
            has_outage: false,
            is_flooded: false,
            coverage: Coverage::default(),
            has_keys,
            has_zones: rng.bool(),
            published: Vec::new(),
            due: 0.0,
            next_renewal: Duration::ZERO,
            unobserved_until: Duration::ZERO,
            phase: "the setup".to_owned(),
            violations: Vec::new(),
            rng,
        }
    }

    pub(super) fn add_to(mut self, outcome: &mut Outcome, played: Played) {
        self.violations.extend(played.err());
        outcome.add_trial(&self.sim, &self.coverage, &self.violations);
    }

    // Starting and stopping.

    pub(super) fn start(&mut self, member: usize) -> Played {
        let peer = address(member);
        self.note(format_args!("starts member {member} of the overload trial at {peer}"));
        self.links.connect(&self.sim, Some(member), peer);
        let mut builder = Node::builder()
            .bind(peer.socket_addr())
            .name(format!("m{member}"))
            .seed(address(self.publisher));
        if let Some(keyring) = keyring(STEPS_TO_ENCRYPTION).filter(|_| self.has_keys) {
            builder = builder.keyring(keyring);
        }
        if self.has_zones {
            builder = builder.zone(if self.links.of(member).is_lan() { "lan" } else { "remote" });
        }
        let node = self.sim.start(builder);
        let node = node.map_err(|it| self.violation(Rule::JoinsEnd, member, it.to_string()))?;
        node.shared();
        let topic = node.topic("prices").expect("the node is running");
        let started = Member {
            subscription: topic.subscribe(),
            topic,
            node,
            received: 0,
            started: self.now(),
            last_message: None,
            is_warned: false,
            has_seen_lease: false,
            failures: 0,
        };
        self.members.insert(member, started);
        Ok(())
    }

    /// Waits until a member is ready, and returns the time since its start.
    pub(super) fn await_join(&mut self, member: usize) -> Played<Duration> {
        let started = self.members[&member].started;
        while let Err(error) = self.members[&member].node.wait_joined(Duration::ZERO) {
            let took = self.now() - started;
            if took > JOIN_TIMEOUT + self.links.time_for(0) {
                let has_old_messages = !self.published.is_empty();
                let rule =
                    if has_old_messages { Rule::JoinsSkipOldMessages } else { Rule::JoinsEnd };
                return Err(self.violation(rule, member, format!("after {took:.1?}: {error}")));
            }
            self.work_for(TICK)?;
        }
        Ok(self.now() - started)
    }

    pub(super) fn leave(&mut self, member: usize) {
        let Some(Member { node, .. }) = self.members.remove(&member) else { return };
        let error = node.leave(secs(5) + self.links.time_for(0)).err();
        self.check(Rule::LeavingIsNotFailing, member, error.map(|error| error.to_string()));
        self.unobserved_until = self.now();
    }

    // Time.

    pub(super) fn now(&self) -> Duration {
        self.sim.elapsed()
    }

    pub(super) fn work_for(&mut self, duration: Duration) -> Played {
        let end = self.now() + duration;
        while self.now() < end {
            self.publish();
            self.sim.engine().run_for(TICK)?;
            let members: Vec<usize> = self.members.keys().copied().collect();
            for member in members {
                self.read_messages(member);
                self.check_liveness(member);
            }
        }
        Ok(())
    }

    /// The age of the last message that a member has received.
    pub(super) fn lag(&self, member: usize) -> Duration {
        let last = self.members[&member].last_message;
        self.now() - last.map_or(Duration::ZERO, |number| self.published[number])
    }

    pub(super) fn share_the_lan(&self, one: usize, other: usize) -> bool {
        self.links.of(one).is_lan() && self.links.of(other).is_lan()
    }

    /// Does the publisher's work of one tick.
    fn publish(&mut self) {
        let now = self.now();
        let Some(publisher) = self.members.get(&self.publisher) else { return };
        let mut error = None;
        if now >= self.next_renewal {
            self.next_renewal = now + RENEW_EVERY;
            error = publisher.node.set_with(LEASE, "held", SetOptions::new().ttl(LEASE_TTL)).err();
        }
        self.due += self.stream.per_second * TICK.as_secs_f64();
        while self.due >= 1.0 {
            self.due -= 1.0;
            let mut payload = numbered(self.published.len(), self.stream.size);
            payload.truncate(self.stream.size);
            match publisher.topic.publish_timeout(&payload, Duration::ZERO) {
                Ok(_) => self.published.push(now),
                Err(Error::Overloaded { .. }) if self.may_slow_down() => {}
                Err(rejection) => error = Some(rejection),
            }
        }
        if let Some(error) = error {
            self.check(Rule::RejectionsAreJustified, self.publisher, Some(error.to_string()));
        }
    }

    /// Whether the publisher's messages may have been too many for all of its links.
    fn may_slow_down(&self) -> bool {
        let mut others = self.members.keys().filter(|member| **member != self.publisher);
        self.is_flooded && !others.any(|member| self.share_the_lan(self.publisher, *member))
    }

    fn read_messages(&mut self, member: usize) {
        while let Some(reader) = self.members.get_mut(&member)
            && let Ok(delivery) = reader.subscription.try_recv()
        {
            let Delivery::Message(message) = delivery else {
                reader.is_warned = true;
                continue;
            };
            let number = number_of(&message.value).expect("every payload has a number");
            let expected = reader.last_message.replace(number).map_or(number, |last| last + 1);
            let was_warned = std::mem::take(&mut reader.is_warned);
            reader.received += 1;
            let gap = (number != expected).then(|| format!("it gets {number}, not {expected}"));
            self.check(Rule::NoMessageIsLostSilently, member, gap.clone().filter(|_| !was_warned));
            if !self.is_flooded {
                self.check(Rule::MessagesThatFitArrive, member, gap);
            }
            if !self.is_overloaded && self.share_the_lan(self.publisher, member) {
                let delay = self.lag(member).min(self.now() - self.unobserved_until);
                let problem = (delay > LAN_DELAY).then(|| format!("a message took {delay:.1?}"));
                self.check(Rule::SlowMembersCostOnlyThemselves, member, problem);
            }
        }
    }

    /// Checks that a member keeps seeing the publisher's lease, and reports nobody as failed.
    fn check_liveness(&mut self, member: usize) {
        let Some(reader) = self.members.get_mut(&member) else { return };
        let has_lease = reader.node.value(address(self.publisher), LEASE).is_some();
        let had_lease = std::mem::replace(&mut reader.has_seen_lease, has_lease);
        let failures = reader.node.stats().failures;
        let has_new_failure = std::mem::replace(&mut reader.failures, failures) < failures;
        let was_cut_off = self.has_outage && member == self.slowest;
        let lacks_only_slowest = || {
            let members = reader.node.members(MemberFilter::all());
            let mut failed = members.iter().filter(|it| it.state == MemberState::Failed);
            failed.all(|it| it.peer == address(self.slowest))
        };
        if has_new_failure && (was_cut_off || self.has_outage && lacks_only_slowest()) {
            self.coverage.count(Item::Excuse(Excuse::Unreachable));
        } else if has_new_failure {
            let problem = "it reports a healthy member as failed".to_owned();
            self.check(Rule::NoWrongFailure, member, Some(problem));
        }
        if had_lease && !was_cut_off {
            let problem = (!has_lease).then(|| "the publisher's lease has expired".to_owned());
            self.check(Rule::LeasesOutlastOverloads, member, problem);
        }
    }

    // Reporting.

    pub(super) fn begin(&mut self, phase: impl Display) {
        self.phase = phase.to_string();
        self.note(format_args!("begins {phase}"));
    }

    /// Adds a line to the recording.
    pub(super) fn note(&self, text: impl Display) {
        self.sim.engine().note("operator", text);
    }

    /// Counts a check at a member, and keeps the first problem of each rule.
    pub(super) fn check(&mut self, rule: Rule, member: usize, problem: Option<String>) {
        self.coverage.count(Item::Check(rule));
        let is_first = self.violations.iter().all(|violation| violation.rule != rule.name());
        if let Some(text) = problem.filter(|_| is_first) {
            self.violations.push(self.violation(rule, member, text));
        }
    }

    pub(super) fn violation(&self, rule: Rule, member: usize, text: String) -> Violation {
        let text = format!("in the overload trial ({}), {text}", self.phase);
        let now = self.sim.engine().now();
        let violation = Violation::new(rule.name(), now, Some(address(member)), text);
        self.note(&violation);
        violation
    }
}
