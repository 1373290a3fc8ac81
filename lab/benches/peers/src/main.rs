//! Measures a cluster of Grapevine or of chitchat nodes in this process, over UDP on 127.0.0.1, and
//! prints a JSON object.
//!
//! `cargo bench -p grapevine-lab --bench cluster` runs this program for each figure of its table.
//! Both libraries are measured by the same code ([`scenarios`]).

#![forbid(unsafe_code)]

mod chitchat_cluster;
mod grapevine_cluster;
mod scenarios;
mod seal;
mod sustained;
mod usage;

use std::process::ExitCode;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use chitchat::ProtocolVersion;
use clap::{Parser, ValueEnum};
use serde_json::Value;

use crate::chitchat_cluster::ChitchatCluster;
use crate::grapevine_cluster::GrapevineCluster;
use crate::scenarios::Cluster;

/// A result whose error is printed before the process exits.
type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

/// While this is set, the transports of both libraries lose whatever a node sends.
static IS_NETWORK_DOWN: AtomicBool = AtomicBool::new(false);

/// Measures a cluster in this process, and prints a JSON object.
#[derive(Parser)]
struct Settings {
    library: Library,
    scenario: Scenario,
    #[arg(long, default_value_t = 100)]
    nodes: usize,
    /// Gossip interval in milliseconds
    #[arg(long, default_value_t = 100)]
    interval_ms: u64,
    /// Batch period in milliseconds (Grapevine only)
    #[arg(long)]
    batch_ms: Option<u64>,
    /// Keys per node (for `newcomer`, on the seed only)
    #[arg(long, default_value_t = 10)]
    keys: usize,
    #[arg(long, default_value_t = 32)]
    value_bytes: usize,
    #[arg(long, default_value_t = 10)]
    samples: usize,
    /// How long to measure (for `detect`, how long to wait before stopping the first node)
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Percentage of received datagrams to drop
    #[arg(long, default_value_t = 0.0)]
    loss: f64,
    /// Start the nodes without seeds
    #[arg(long)]
    alone: bool,
    /// Enable encryption (Grapevine only)
    #[arg(long)]
    keyed: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Library {
    Grapevine,
    Chitchat,
    /// With the compressed wire format
    ChitchatV1,
}

#[derive(Clone, Copy, ValueEnum)]
enum Scenario {
    /// The time until nodes that are released together list each other
    Start,
    /// A cluster's idle cost
    Idle,
    /// The cost and the delay while each node writes once a second
    Busy,
    /// The time until all nodes have a new value
    Spread,
    /// The time until a new node has all keys
    Newcomer,
    /// The time until no node lists a stopped one as alive
    Detect,
    /// The time to encrypt and decrypt a Grapevine datagram
    Seal,
    /// The rate at which one Grapevine node can keep writing shared keys
    SharedKeys,
    /// The rate at which one Grapevine node can keep publishing
    Topic,
}

impl Settings {
    fn interval(&self) -> Duration {
        Duration::from_millis(self.interval_ms)
    }
}

fn main() -> ExitCode {
    let settings = Settings::parse();
    let report = match settings.library {
        Library::Grapevine => measure(&settings, GrapevineCluster::new),
        Library::Chitchat => measure(&settings, |s| ChitchatCluster::new(s, ProtocolVersion::V0)),
        Library::ChitchatV1 => measure(&settings, |s| ChitchatCluster::new(s, ProtocolVersion::V1)),
    };
    match report {
        Ok(report) => {
            println!("{report}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("peers: {error}");
            ExitCode::FAILURE
        }
    }
}

fn measure<C: Cluster>(
    settings: &Settings,
    create: impl Fn(&Settings) -> Outcome<C>,
) -> Outcome<Value> {
    // Stopping a large cluster node by node would take longer than measuring it.
    let leaked = || create(settings).map(|cluster| Box::leak(Box::new(cluster)));
    match settings.scenario {
        Scenario::Start => scenarios::start(settings, leaked()?),
        Scenario::Idle => scenarios::idle(settings, leaked()?),
        Scenario::Busy => scenarios::busy(settings, create(settings)?),
        Scenario::Spread => scenarios::spread(settings, create(settings)?),
        Scenario::Newcomer => scenarios::newcomer(settings, create),
        Scenario::Detect => scenarios::detect(settings, create(settings)?),
        Scenario::Seal => seal::seal(settings.samples),
        Scenario::SharedKeys => sustained::shared_keys(settings),
        Scenario::Topic => sustained::topic(settings),
    }
}
