//! The process on a host: a node that reads orders from standard input, and writes answers and
//! events to standard output.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use grapevine_cluster::keyring::{Keyring, SecretKey};
use grapevine_cluster::{
    Builder, Config, Delivery, DetectorConfig, EventFilter, MemberFilter, Node, Subscription,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The first argument of a node process.
pub const ARGUMENT: &str = "--node";
/// The prefix of a line with an event.
pub const EVENT: &str = "event ";
/// The prefix of a line with an answer.
pub const ANSWER: &str = "answer ";
/// The only topic.
const TOPIC: &str = "news";
/// The length of every message.
const MESSAGE_BYTES: usize = 100;

/// The settings of a node. The process receives them as JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Setup {
    pub bind: SocketAddr,
    pub advertise: Option<SocketAddr>,
    pub seeds: Vec<String>,
    pub interval: Duration,
    pub grace: Duration,
    pub pause: f64,
    /// Whether the cluster has a key and requires encryption.
    pub keyed: bool,
    /// Whether the node takes the largest values, and sends them at full speed.
    pub is_for_bulk: bool,
    pub initial: BTreeMap<String, String>,
}

/// An order to a node process.
#[derive(Debug, Serialize, Deserialize)]
pub enum Order {
    Set(String, String),
    Delete(String),
    /// Writes these shared keys.
    Import(BTreeMap<String, String>),
    /// Starts counting the topic's messages.
    Subscribe,
    /// Publishes this many messages.
    Publish(u64),
    /// Answered with an [`Inbox`].
    Inbox,
    /// Answered with a [`Dump`].
    Dump,
    /// Answered with [`Figures`].
    Figures,
    /// Answered with a word like `joining`.
    Health,
    /// Leaves, and starts again in the same process, with the same keys and socket address, but
    /// with this advertised address.
    Advertise(SocketAddr),
}

/// An event that a node reported.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReportedEvent {
    pub kind: String,
    /// Empty if the event is not about a peer.
    pub peer: String,
}

/// All members that a node lists, itself included, with their maps.
pub type Dump = BTreeMap<String, MemberState>;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MemberState {
    pub state: String,
    pub generation: u64,
    pub version: u64,
    pub entries: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Figures {
    pub sent: u64,
    pub received: u64,
    pub send_errors: u64,
    pub receive_errors: u64,
    pub pauses: u64,
    pub bytes_sent: u64,
    pub shared_keys: usize,
}

/// The messages that a subscriber has received, and those that it was told it had missed.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Inbox {
    pub received: u64,
    pub missed: u64,
}

/// Runs a node until the input ends.
pub fn run(args: &[String]) {
    env_logger::init();
    let setup: Setup = serde_json::from_str(&args[0]).expect("a setup");
    let mut node = start(&setup);
    let inbox = Arc::new(Mutex::new(Inbox::default()));
    for line in std::io::stdin().lines().map_while(Result::ok) {
        match serde_json::from_str(&line).expect("an order") {
            Order::Set(key, value) => answer(&node.set(&key, &value).unwrap()),
            Order::Delete(key) => answer(&node.delete(&key).unwrap()),
            Order::Import(entries) => {
                let shared = node.shared();
                for (key, value) in &entries {
                    shared.set(key, value).unwrap();
                }
                answer(&());
            }
            Order::Subscribe => {
                let deliveries = node.topic(TOPIC).unwrap().subscribe();
                let inbox = inbox.clone();
                std::thread::spawn(move || count_deliveries(&deliveries, &inbox));
                answer(&());
            }
            Order::Publish(count) => {
                let topic = node.topic(TOPIC).unwrap();
                let message = "x".repeat(MESSAGE_BYTES);
                for _ in 0..count {
                    topic.publish(&message).unwrap();
                }
                answer(&());
            }
            Order::Inbox => answer(&*inbox.lock()),
            Order::Dump => answer(&dump(&node)),
            Order::Figures => answer(&figures(&node)),
            Order::Health => answer(&node.health()),
            Order::Advertise(addr) => {
                let initial =
                    dump(&node).remove(&node.addr().to_string()).expect("its own map").entries;
                // Peers that miss the message report a failure instead.
                let left = node.leave(Duration::from_secs(5)).is_ok();
                drop(node);
                node = start(&Setup { advertise: Some(addr), initial, ..setup.clone() });
                answer(&left);
            }
        }
    }
}

fn start(setup: &Setup) -> Node {
    let mut builder = Builder::from({
        let mut config = Config::default();
        config.advertise = setup.advertise;
        if setup.is_for_bulk {
            config.send_budget = 1 << 30;
            config.limits.value_bytes = 16 << 20;
        }
        config
    })
    .bind(setup.bind)
    .allow_plaintext(true)
    .seeds(&setup.seeds)
    .interval(setup.interval)
    .grace(setup.grace)
    .detector({
        let mut detector_config = DetectorConfig::default();
        detector_config.tolerance = setup.pause;
        detector_config
    });
    if setup.keyed {
        builder = builder.keyring(Keyring::new(SecretKey::from_bytes(&[0x5a; 32])));
    }
    for (key, value) in &setup.initial {
        builder = builder.initial(key, value);
    }
    let (node, events) =
        builder.start_with(|node| Ok(node.subscribe(EventFilter::all()))).expect("the node starts");
    std::thread::spawn(move || forward_events(&events));
    node
}

/// Reports everything except key events.
fn forward_events(events: &Subscription) {
    for event in events.iter().filter(|event| event.key().is_none()) {
        let peer = event.peer().map(|peer| peer.to_string());
        write_line(
            EVENT,
            &ReportedEvent { kind: format!("{:?}", event.kind()), peer: peer.unwrap_or_default() },
        );
    }
}

fn count_deliveries(deliveries: &Subscription<Delivery>, inbox: &Mutex<Inbox>) {
    for delivery in deliveries {
        match delivery {
            Delivery::Message(_) => inbox.lock().received += 1,
            Delivery::Missed { count, .. } => inbox.lock().missed += count.unwrap_or(0),
        }
    }
}

fn dump(node: &Node) -> Dump {
    let peers = node.members(MemberFilter::all()).into_iter().map(|info| {
        let entries = node.entries(info.peer);
        let entries = entries
            .iter()
            .map(|entry| (entry.key.to_string(), entry.value.decode().expect("a string")));
        let held = MemberState {
            state: info.state.to_string(),
            generation: info.generation,
            version: info.version,
            entries: entries.collect(),
        };
        (info.peer.to_string(), held)
    });
    peers.collect()
}

fn figures(node: &Node) -> Figures {
    let stats = node.stats();
    Figures {
        sent: stats.datagrams_sent,
        received: stats.datagrams_received,
        send_errors: stats.send_errors,
        receive_errors: stats.receive_errors,
        pauses: stats.pauses,
        bytes_sent: stats.bytes_sent,
        shared_keys: stats.shared_keys,
    }
}

fn answer<T: Serialize>(what: &T) {
    write_line(ANSWER, what);
}

fn write_line<T: Serialize>(mark: &str, what: &T) {
    let line = format!("{mark}{}\n", serde_json::to_string(what).expect("as JSON"));
    // The pipe is closed when the test has ended.
    let _ = std::io::stdout().lock().write_all(line.as_bytes());
}
