//! One join: from the first contact with the seeds until this node has the state of their cluster.
//!
//! This node knows all members once a heartbeat has the same fingerprint of them. Its sender must
//! have joined itself, or two newcomers would take each other for the cluster. The join ends when
//! the maps of these members have arrived.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::Peer;
use crate::protocol::context::{Answer, Context, Notice};
use crate::protocol::wire::{Heartbeat, Message, Probe};

/// The back-off after the first attempt. It doubles up to one interval.
const FIRST_BACKOFF: Duration = Duration::from_millis(50);
/// The number of addresses of a seed that are contacted at first. It doubles with each attempt.
const FIRST_CONTACTS: usize = 3;
const MAX_CONTACTS: usize = 48;
/// The most addresses that are kept for one seed. They are drawn anew when it is resolved.
const MAX_ADDRESSES: usize = 1_024;
/// The most addresses of one seed that a report names.
const REPORTED: usize = 5;

/// A seed with its addresses, in the order of their turns.
#[derive(Debug)]
pub(super) struct Seed {
    /// `HOST:PORT`.
    pub(super) name: String,
    /// Whether the name is an address, and needs no resolving.
    pub(super) is_addr: bool,
    addrs: VecDeque<(SocketAddr, Answer)>,
    /// Why the name did not resolve the last time.
    problem: Option<String>,
}

impl Seed {
    fn new(cx: &mut Context, name: String) -> Seed {
        let addr = name.parse::<SocketAddr>().ok();
        let mut seed =
            Seed { name, is_addr: addr.is_some(), addrs: VecDeque::new(), problem: None };
        seed.resolved(cx, Ok(addr.as_slice()));
        seed
    }

    /// Returns whether there are new addresses. They have the next turns.
    fn resolved(&mut self, cx: &mut Context, result: Result<&[SocketAddr], &str>) -> bool {
        self.problem = result.err().map(str::to_owned);
        let Ok(addrs) = result else { return false };
        // The system sorts them, with those of this host's subnet first.
        let mut addrs = addrs.to_vec();
        cx.rng.shuffle(&mut addrs);
        addrs.truncate(MAX_ADDRESSES);
        self.addrs.retain(|(addr, _)| addrs.contains(addr));
        let known = self.addrs.len();
        for addr in addrs {
            if self.addrs.iter().any(|(other, _)| *other == addr) {
                continue;
            }
            let answer = match Peer::from(addr).unreachable_because() {
                _ if Peer::from(addr) == cx.me() => Answer::Itself,
                Some(reason) => Answer::NotSent(reason.to_owned()),
                None => Answer::NotAsked,
            };
            self.addrs.push_front((addr, answer));
        }
        self.addrs.len() > known
    }

    /// Contacts the next `count` addresses at which this node knows no live member.
    pub(super) fn contact(&mut self, cx: &mut Context, mut count: usize) {
        for _ in 0..self.addrs.len() {
            let Some((addr, answer)) = self.addrs.front_mut().filter(|_| count > 0) else { return };
            match answer {
                Answer::Itself => {}
                _ if Peer::from(*addr).unreachable_because().is_some() => {}
                _ if cx.members.is_alive((*addr).into()) => {
                    *answer = Answer::Member((*addr).into())
                }
                Answer::Member(peer) if cx.members.is_alive(*peer) => {}
                _ => {
                    if *answer == Answer::NotAsked {
                        *answer = Answer::Pending;
                    }
                    cx.notify(Notice::Contact(*addr));
                    count -= 1;
                }
            }
            self.addrs.rotate_left(1);
        }
    }

    fn is_itself(&self) -> bool {
        !self.addrs.is_empty() && self.addrs.iter().all(|(_, answer)| *answer == Answer::Itself)
    }

    fn report(&self, cx: &Context) -> String {
        let (silent, mut addrs): (Vec<_>, Vec<_>) =
            self.addrs.iter().partition(|(_, answer)| *answer == Answer::Pending);
        addrs.extend(silent);
        let outcome = |(addr, answer): &&(SocketAddr, Answer)| {
            let is_loopback = cx.me().addr().ip().is_loopback() && !cx.is_provisional;
            let loopbacks = (is_loopback, addr.ip().is_loopback());
            let text = match (answer, loopbacks) {
                (Answer::Itself, _) => "is this node itself",
                (Answer::Member(_), _) => "has answered",
                (Answer::OtherCluster(name), _) => &format!("belongs to the cluster {name:?}"),
                (_, (true, false)) => {
                    "cannot reach the loopback address of this node (set `bind` to 0.0.0.0)"
                }
                (Answer::NotSent(why), _) => &format!("cannot be reached ({why})"),
                (_, (false, true)) => "is a loopback address, and this node has another one",
                (Answer::NotAsked, _) => "was not asked yet",
                (Answer::Pending, _) => "does not answer",
            };
            format!("{addr} {text}")
        };
        let mut parts: Vec<String> = addrs.iter().take(REPORTED).map(outcome).collect();
        parts.extend((addrs.len() > REPORTED).then(|| format!("{} more", addrs.len() - REPORTED)));
        match (&self.problem, parts.join(", ")) {
            (Some(problem), _) => format!("seed {} does not resolve ({problem})", self.name),
            (None, text) if self.is_addr => format!("seed {text}"),
            (None, text) if text.is_empty() => format!("seed {} is not resolved yet", self.name),
            (None, text) => format!("seed {}: {text}", self.name),
        }
    }
}

/// The progress of a join.
#[derive(Debug)]
pub(super) struct Join {
    pub(super) seeds: Vec<Seed>,
    /// Whether this is the first join of the node, which any cluster ends.
    is_first: bool,
    began: Instant,
    next_attempt: Instant,
    backoff: Duration,
    contacts: usize,
    /// The time from which this node assumes that no member has joined before it.
    patient_until: Instant,
    /// The time at which this node knew all members.
    agreed: Option<Instant>,
    pub(super) is_done: bool,
}

impl Join {
    /// `seeds` are `HOST:PORT`.
    pub(super) fn new(cx: &mut Context, seeds: Vec<String>, is_first: bool) -> Join {
        Join {
            is_done: seeds.is_empty(),
            seeds: seeds.into_iter().map(|name| Seed::new(cx, name)).collect(),
            is_first,
            began: cx.now,
            next_attempt: cx.now,
            backoff: FIRST_BACKOFF.min(cx.config.interval / 2),
            contacts: FIRST_CONTACTS,
            patient_until: cx.now + patience(cx),
            agreed: None,
        }
    }

    fn answers(&self) -> impl Iterator<Item = &Answer> {
        self.seeds.iter().flat_map(|seed| &seed.addrs).map(|(_, answer)| answer)
    }

    /// The members that have answered as seeds.
    fn members(&self) -> impl Iterator<Item = Peer> + '_ {
        self.answers()
            .filter_map(|it| if let Answer::Member(peer) = it { Some(*peer) } else { None })
    }

    /// Whether there is a seed other than this node.
    pub(super) fn has_other_seeds(&self) -> bool {
        !self.seeds.iter().all(Seed::is_itself)
    }

    /// Whether all seeds have had the time to answer.
    pub(super) fn has_waited(&self, now: Instant) -> bool {
        now >= self.patient_until && self.answers().all(|answer| *answer != Answer::NotAsked)
    }

    pub(super) fn resolved(
        &mut self,
        cx: &mut Context,
        name: &str,
        result: Result<&[SocketAddr], &str>,
    ) {
        for seed in self.seeds.iter_mut().filter(|seed| seed.name == name) {
            let has_new = seed.resolved(cx, result);
            if self.is_done && result.is_ok() {
                // Only now: an address that the name had a minute ago may belong to a node of
                // another cluster.
                seed.contact(cx, 2 * FIRST_CONTACTS);
            } else if has_new {
                seed.contact(cx, FIRST_CONTACTS);
                self.patient_until = cx.now + patience(cx);
            }
        }
    }

    /// Starts the wait for the seeds again, because they could not answer the earlier address.
    pub(super) fn address_changed(&mut self, cx: &Context) {
        self.patient_until = cx.now + patience(cx);
        for (addr, answer) in self.seeds.iter_mut().flat_map(|seed| &mut seed.addrs) {
            if Peer::from(*addr) == cx.me() {
                *answer = Answer::Itself;
            } else if *answer == Answer::Itself {
                *answer = Answer::NotAsked;
            }
        }
    }

    pub(super) fn answered(&mut self, to: Peer, new: &Answer) {
        let addrs = self.seeds.iter_mut().flat_map(|seed| &mut seed.addrs);
        addrs.filter(|(addr, _)| Peer::from(*addr) == to).for_each(|(_, old)| *old = new.clone());
    }

    pub(super) fn next_deadline(&self, cx: &Context) -> Option<Instant> {
        // Many nodes may start together, so the first attempts go on after the join has ended.
        let goes_on = !self.is_done || self.backoff < cx.config.interval && !self.seeds.is_empty();
        goes_on.then_some(self.next_attempt)
    }

    /// Contacts the seeds, compares the members with a peer, and asks for its fingerprint.
    pub(super) fn handle_deadline(&mut self, cx: &mut Context) {
        if self.next_deadline(cx).is_none_or(|due| cx.now < due) {
            return;
        }
        self.next_attempt = cx.now + self.backoff;
        if cx.now < self.patient_until {
            self.next_attempt = self.next_attempt.min(self.patient_until);
        }
        self.backoff = (self.backoff * 2).min(cx.config.interval);
        let any = cx.sample(1).pop();
        any.into_iter().for_each(|peer| cx.notify(Notice::Compare(peer)));
        if self.is_done || self.agreed.is_some() {
            return;
        }
        for seed in &mut self.seeds {
            seed.contact(cx, self.contacts);
            cx.out.resolve.extend((!seed.is_addr).then(|| seed.name.clone()));
        }
        self.contacts = (self.contacts * 2).min(MAX_CONTACTS);
        let answered: Vec<Peer> = self.members().filter(|it| cx.members.is_alive(*it)).collect();
        let seed = cx.rng.choice(answered).filter(|seed| Some(*seed) != any);
        for peer in seed.into_iter().chain(any) {
            cx.send(&cx.path_to(peer).bare(), &Message::Probe(Probe { peer }));
        }
    }

    pub(super) fn handle_heartbeat(&mut self, cx: &Context, peer: Peer, heartbeat: &Heartbeat) {
        // The lower half covers the members, and not their maps.
        let agrees = heartbeat.fingerprint as u32 == cx.members.fingerprint() as u32;
        if self.is_done || self.agreed.is_some() || !agrees {
            return;
        }
        // The peers that this node had before know nothing about the cluster of the seeds.
        let is_new = cx.members.get(peer).is_some_and(|member| member.since() >= self.began);
        let knows_cluster = self.is_first || self.members().any(|seed| is_new || seed == peer);
        if knows_cluster && (!heartbeat.is_joining || self.has_waited(cx.now)) {
            self.agreed = Some(cx.now);
        }
    }

    /// Returns whether the join has ended now. `is_fetching` returns whether entries are on their
    /// way that were missing at a time.
    pub(super) fn finish(&mut self, cx: &Context, is_fetching: impl Fn(Instant) -> bool) -> bool {
        if self.is_done {
            return false;
        }
        if cx.members.alive().is_empty() {
            self.agreed = None;
            let is_seed = self.answers().any(|answer| *answer == Answer::Itself);
            self.is_done = is_seed && self.has_waited(cx.now);
        } else if let Some(agreed) = self.agreed {
            // Members that came later do not count, or a growing cluster could not be joined.
            let counts = |peer: &Peer| cx.members.get(*peer).is_some_and(|it| it.since() <= agreed);
            self.is_done = !cx.members.joining().iter().any(counts) && !is_fetching(agreed);
        }
        self.is_done
    }

    /// Says what has happened at each seed, and what is still missing.
    pub(super) fn report(&self, cx: &Context) -> String {
        let mut parts: Vec<String> = self.seeds.iter().map(|seed| seed.report(cx)).collect();
        if cx.is_provisional {
            let advice = "wait for the network and DNS, or set `interface` or `advertise`";
            parts.push(format!("this node only has a provisional address ({advice})"));
        } else if self.agreed.is_some() {
            let maps = cx.members.joining().len().max(1);
            parts.push(format!("the keys of {maps} members are still on their way"));
        } else if self.members().any(|peer| cx.members.is_alive(peer)) {
            parts.push("no member that has joined has confirmed the list of members".to_owned());
        } else if self.answers().any(|answer| *answer == Answer::Pending) {
            let causes = "no node runs there, a firewall blocks UDP, or the cluster has other keys";
            parts.push(format!("perhaps {causes}"));
        }
        parts.join("; ")
    }
}

/// The time in which a running cluster answers, or contacts its restarted seed.
fn patience(cx: &Context) -> Duration {
    (cx.config.interval * 3).clamp(Duration::from_secs(1), Duration::from_secs(5))
}
