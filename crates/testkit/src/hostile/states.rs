//! The states in which a node receives a datagram. Each comes from a simulated cluster, together
//! with the inputs that followed there.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use grapevine_cluster::internals::{
    DeltaMessage, End, Faults, Fragment, Handover, Instant, Intruder, Message, Outbox, Ping, Report,
};
use grapevine_cluster::sim::Link;
use grapevine_cluster::{Config, Limits, PeerAddr, Value};

use super::peer;
use super::structure::{Collection, Structure};
use super::subject::{Act, Script, Subject, start, start_at};
use crate::forge::Forger;
use crate::{Net, ms, secs, with};

/// Small limits, so that a few datagrams reach them. Only the number of peers exceeds what fits
/// into a datagram. `State::Full` has fewer.
fn small_limits() -> Limits {
    with!(Limits {
        peers: 48,
        keys: 24,
        value_bytes: 4_000,
        map_bytes: 16_000,
        total_bytes: 100_000,
        transfer_datagrams: 8,
        events: 16,
        ..Limits::default()
    })
}

/// The delay of every datagram.
const DELAY: Duration = Duration::from_micros(300);

const SLOW_UPLINK: Link = Link::UNLIMITED.with_bytes_per_second(8_000).with_delay(ms(30));

/// Half the default, so that a full map takes more datagrams than one request may have in flight.
const MAX_DATAGRAM: usize = 700;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The node has just started, and knows no member.
    Fresh,
    /// It knows three peers. Their maps have values, TTLs and tombstones.
    Busy,
    /// A peer has restarted. Its old entries are stale, and a large value of the new run is
    /// missing.
    InTransfer,
    /// It is leaving the cluster.
    Leaving,
    /// The peer limit is reached, with a mix of live, failed and departed peers.
    Full,
    /// It was paused for a minute.
    Resumed,
    /// Its uplink is slow, and its peers are fetching large values from it.
    SlowLink,
}

pub const STATES: [State; 7] = [
    State::Fresh,
    State::Busy,
    State::InTransfer,
    State::Leaving,
    State::Full,
    State::Resumed,
    State::SlowLink,
];

/// A state, and the inputs that followed.
pub struct Scene {
    pub state: State,
    pub script: Script,
    /// The inputs after the state was reached.
    pub sequel: Vec<(Instant, Act)>,
}

impl Scene {
    pub fn all() -> Vec<Scene> {
        STATES.into_iter().map(Scene::new).collect()
    }

    pub fn new(state: State) -> Scene {
        let mut stage = Stage::new(state);
        stage.prepare(state);
        let end = stage.net.now();
        let reached = stage.net.summary(stage.me);
        if state == State::SlowLink {
            // This comes last, because the recorded arrival times don't allow for that link.
            stage.net.set_links(peer(7), SLOW_UPLINK, Link::UNLIMITED);
            let remote = stage.start(7);
            stage.net.run_for(secs(3));
            stage.overload_uplink(remote);
        }
        stage.sequel();
        let mut acts = std::mem::take(&mut *stage.acts.lock());
        // Datagrams are recorded when they are sent, and calls when they are made.
        acts.sort_by_key(|(at, _)| *at);
        let sequel = acts.split_off(acts.partition_point(|(at, _)| *at <= end));
        let scene = Scene { state, script: Script { config: stage.config, acts, end }, sequel };
        assert_eq!(scene.subject().net.summary(stage.me), reached, "the replay of {state:?}");
        scene
    }

    /// All datagrams that arrived in these scenes, decoded.
    pub fn structures(scenes: &[Scene]) -> Collection {
        let acts = scenes.iter().flat_map(|scene| scene.script.acts.iter().chain(&scene.sequel));
        let datagrams: BTreeSet<&Vec<u8>> = acts.filter_map(|(_, act)| act.datagram()).collect();
        Collection::new(
            datagrams
                .into_iter()
                .map(|bytes| Structure::of(bytes).expect("a node's own datagram").for_anybody()),
        )
    }

    /// Creates a node in this state.
    pub fn subject(&self) -> Subject {
        Subject::replay(&self.script)
    }
}

/// The inputs of the node, in the order in which they were recorded.
type Acts = Arc<parking_lot::Mutex<Vec<(Instant, Act)>>>;

/// Records all datagrams that are sent to a node, with the times of their arrival.
struct Wire(SocketAddr, Acts);

impl Intruder for Wire {
    fn receive(&mut self, _: Instant, _: SocketAddr, _: &[u8], _: &mut Outbox) {}

    fn overhear(&mut self, now: Instant, from: SocketAddr, to: SocketAddr, datagram: &[u8]) {
        if to == self.0 {
            self.1.lock().push((now + DELAY, Act::Datagram(from, datagram.to_vec())));
        }
    }

    fn act(&mut self, _: Instant, _: &mut Outbox) {}

    fn next(&self) -> Instant {
        Instant::MAX
    }
}

/// The cluster behind a scene. `me` is node 2, because it has peers before and after it in the
/// order of addresses.
struct Stage {
    net: Net,
    config: Config,
    me: PeerAddr,
    others: Vec<PeerAddr>,
    acts: Acts,
}

impl Stage {
    fn new(state: State) -> Stage {
        let limits = if state == State::Full {
            with!(Limits { peers: 5, ..small_limits() })
        } else {
            small_limits()
        };
        let config = with!(Config {
            limits,
            grace: secs(60),
            max_datagram: MAX_DATAGRAM,
            ..Config::default()
        });
        let (mut net, me) = start(&config);
        let acts = Acts::default();
        net.intrude(peer(200).socket_addr(), Wire(me.socket_addr(), acts.clone()));
        *net.faults() = Faults::NONE.with_delay(DELAY..DELAY);
        if state == State::SlowLink {
            net.set_links(me, SLOW_UPLINK, Link::UNLIMITED);
        }
        let mut stage = Stage { net, config, me, others: Vec::new(), acts };
        if state != State::Fresh {
            stage.others = [1, 3, 4].map(|at| stage.start(at)).to_vec();
        }
        stage
    }

    /// Starts another node, in place of an earlier one at this address.
    fn start(&mut self, at: u8) -> PeerAddr {
        let zone = (at == 3).then(|| "eu-west-1a".to_owned());
        start_at(
            &mut self.net,
            at,
            &with!(Config { limits: small_limits(), zone, ..self.config.clone() }),
        )
    }

    fn act(&mut self, at: PeerAddr, act: Act) {
        act.perform(&mut self.net, at);
        if at == self.me {
            self.acts.lock().push((self.net.now(), act));
        }
    }

    fn set(&mut self, at: PeerAddr, key: &str, value: Value) {
        self.act(at, Act::Set(key.to_owned(), value, None));
    }

    fn set_with_ttl(&mut self, at: PeerAddr, key: &str, value: u8, ttl: Duration) {
        self.act(at, Act::Set(key.to_owned(), encoded(&value), Some(ttl)));
    }

    fn prepare(&mut self, state: State) {
        if state == State::Fresh {
            return;
        }
        self.net.run_for(ms(1_300));
        self.write();
        self.net.run_for(ms(1_600));
        assert_eq!(self.net.disagreement(), None);
        match state {
            State::Fresh | State::Busy => {}
            State::InTransfer => self.begin_transfer(),
            State::Leaving => self.act(self.me, Act::Leave),
            State::Full => self.fill(),
            State::Resumed => self.pause(),
            State::SlowLink => self.overload_uplink(self.me),
        }
    }

    /// Writes entries of every type at all nodes.
    fn write(&mut self) {
        // Too large for one datagram.
        self.set(self.me, "all", Value::from_msgpack(vec![0xc3; 1_000]));
        for at in self.others.clone().into_iter().chain([self.me]) {
            self.set(at, "text", encoded("some words"));
            self.set(at, "list", encoded(&(1, -2.5, [true; 3], "é")));
            self.set(at, "gone", encoded(&()));
            self.set_with_ttl(at, "short", 7, secs(1));
            self.set_with_ttl(at, "long", 8, secs(60));
            self.net.run_for(ms(10));
            self.act(at, Act::Delete("gone".to_owned()));
        }
    }

    fn begin_transfer(&mut self) {
        let owner = self.start(3);
        self.set(owner, "text", encoded("other words"));
        self.set(owner, "large", Value::from_msgpack(vec![0xc0; 3_900]));
        let me = self.me;
        let is_half_way = |net: &Net| {
            let member = net.core(me).members().get(owner);
            member.is_some_and(|member| !member.map().has_all_values())
        };
        assert!(self.net.run_until(secs(10), is_half_way).is_some(), "a transfer begins");
    }

    /// Has a node write more than its link can carry to all of its peers.
    fn overload_uplink(&mut self, at: PeerAddr) {
        for round in 0..16 {
            self.set(at, &format!("bulk{}", round % 3), Value::from_msgpack(vec![round; 3_900]));
            self.net.run_for(ms(250));
        }
    }

    fn fill(&mut self) {
        let [five, six] = [5, 6].map(|at| self.start(at));
        self.net.run_for(secs(5));
        self.act(five, Act::Leave);
        self.net.run_for(secs(2));
        self.net.crash(five);
        self.net.crash(six);
        self.net.run_for(secs(8));
        assert_eq!(self.net.core(self.me).members().len(), 5, "the table is full");
    }

    /// Suspends the node for a minute, during which it loses all datagrams.
    fn pause(&mut self) {
        self.net.isolate(self.me);
        let recorded = self.acts.lock().len();
        // The datagrams in transit arrive.
        self.net.run_for(ms(1));
        let paused_at = self.net.now();
        self.net.pause(self.me);
        self.net.run_for(secs(60));
        self.acts.lock().truncate(recorded);
        self.acts.lock().push((paused_at, Act::Pause));
        self.net.heal();
        self.act(self.me, Act::Resume);
        // Its timers are due immediately.
        self.net.run_for(secs(0));
    }

    /// Records messages that only a waiting application, a late heartbeat or a lost race for a slow
    /// link would cause.
    fn send_rare_kinds(&mut self, sender: PeerAddr) {
        let forger =
            Forger { sender, generation: self.net.core(sender).generation(), ..Forger::new() };
        for message in [
            Message::Handover(Handover { since: 1, changes: 4, table_sum: 7 }),
            Message::Ping(Ping {
                id: 1,
                is_answer: false,
                wants_relay: true,
                failed_ago: Some(crate::secs(1)),
            }),
            Message::Delta(DeltaMessage {
                fragment: Fragment { id: 0, sequence: 0, end: End::Queued },
                deltas: &[],
                referral: Some(peer(1)),
            }),
            Message::Report(Report { peer: peer(1), counter: 9, age: ms(500) }),
        ] {
            let act = Act::Datagram(forger.addr(), forger.encode(&message));
            self.acts.lock().push((self.net.now(), act));
        }
    }

    /// Continues with changes of every type, a newcomer and a restart.
    fn sequel(&mut self) {
        if self.others.is_empty() {
            self.others = [1, 3, 4].map(|at| self.start(at)).to_vec();
            self.net.run_for(ms(300));
            self.write();
        }
        self.net.run_for(ms(1_500));
        let other = self.others[1];
        self.act(other, Act::Publish(encoded("hello")));
        self.net.run_for(ms(100));
        self.set(other, "large", Value::from_msgpack(vec![0xc3; 3_000]));
        self.act(other, Act::Delete("list".to_owned()));
        self.set_with_ttl(other, "brief", 9, secs(1));
        self.act(other, Act::Share("flag", Some(encoded(&true))));
        self.act(other, Act::Share("gone", None));
        for (at, key) in [(other, "theirs"), (self.me, "mine")] {
            self.act(at, Act::Share(key, Some(Value::from_msgpack(vec![0xc3; 1_000]))));
        }
        for key in ["mine", "too"] {
            self.set(self.me, key, Value::from_msgpack(vec![0xc2; 3_800]));
        }
        // More changes than fit into one rumor.
        for n in 0..8 {
            self.set(self.me, &format!("many{n}"), Value::from_msgpack(vec![0xc2; 100]));
        }
        self.net.run_for(secs(2));
        self.send_rare_kinds(other);
        self.start(9);
        self.net.run_for(secs(1));
        let restarted = self.start(4);
        self.set(restarted, "new", encoded("life"));
        self.act(other, Act::Leave);
        self.net.run_for(secs(4));
    }
}

fn encoded<T: serde::Serialize + ?Sized>(value: &T) -> Value {
    Value::encode(value).expect("a value")
}
