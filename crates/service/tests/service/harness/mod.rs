//! Helpers for the tests of services: clusters, gates, and raw clients and providers.

mod fake;
mod relay;
mod wire;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use grapevine_cluster::keyring::{Encryption, Keyring, SecretKey};
use grapevine_cluster::{Builder, DetectorConfig, MemberFilter, MemberState, Node};
use grapevine_service::{Service, ServiceBuilder, ServiceInfo, ServiceStats};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use serde_json::{Value, json};

pub use fake::{Fake, Unresponsive, refusing};
pub use relay::{Relay, Way};
pub use wire::{Client, request};

pub use crate::common::{LONG, is_keyed, until};
use crate::common::{ms, skip};

/// Most tests hold a read lock. Tests that examine the whole process hold the write lock.
static PROCESS: RwLock<()> = RwLock::new(());

/// If the process has few descriptors, the tests run one at a time, because some need over 100.
pub fn with_others() -> (Option<MutexGuard<'static, ()>>, RwLockReadGuard<'static, ()>) {
    static TURN: Mutex<()> = Mutex::new(());
    ((!skip::has_descriptors()).then(|| TURN.lock()), PROCESS.read())
}

pub fn alone() -> RwLockWriteGuard<'static, ()> {
    PROCESS.write()
}

/// Sets a flag even if the test fails, because a scope would otherwise wait for its threads forever.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Returns the same key for the same byte.
pub fn key(byte: u8) -> SecretKey {
    SecretKey::from_bytes(&[byte; 32])
}

/// Changes the keyring of a node that has one.
pub fn change_keyring(node: &Node, change: impl FnOnce(&mut Keyring)) {
    let mut keyring = node.security().keyring().unwrap();
    change(&mut keyring);
    node.security().set_keyring(Some(keyring)).unwrap();
}

pub fn set_encryption(node: &Node, encryption: Encryption) {
    change_keyring(node, |keyring| *keyring = keyring.clone().with_encryption(encryption));
}

/// Adds the keyring of this test run, if it has one.
fn keyed(node: Builder) -> Builder {
    if is_keyed() { node.keyring(Keyring::new(key(0x5a))) } else { node }
}

/// A node that tolerates pauses of up to ten seconds, so a busy machine causes no false alarms.
pub fn calm() -> Builder {
    keyed(without_keys())
}

/// Like `calm`, but without encryption keys, for tests that set their own.
pub fn without_keys() -> Builder {
    let node = Node::builder().interval(ms(50));
    node.detector({
        let mut detector_config = DetectorConfig::default();
        detector_config.tolerance = 200.0;
        detector_config
    })
}

/// A node that detects failures within a fraction of a second.
pub fn alert() -> Builder {
    let node = Node::builder().interval(ms(20));
    keyed(node.detector({
        let mut detector_config = DetectorConfig::default();
        detector_config.tolerance = 20.0;
        detector_config
    }))
}

/// A builder for a service that accepts calls. If encryption is on, it also accepts plain calls
/// from [`Client`]s.
pub fn server() -> ServiceBuilder {
    let settings = Service::builder().listen("127.0.0.1:0");
    if is_keyed() { settings.listen_plain("127.0.0.1:0") } else { settings }
}

/// A builder for a caller whose handshakes succeed even while other tests take all the CPU.
pub fn patient() -> ServiceBuilder {
    Service::builder().connect_timeout(LONG)
}

/// Returns the address for plain calls.
pub fn plain_addr(service: &Service) -> SocketAddr {
    service.local_plain_addr().or(service.local_addr()).unwrap()
}

/// Starts the first service of a cluster.
pub fn first(settings: ServiceBuilder) -> Service {
    settings.gossip(calm()).start().unwrap()
}

/// Starts a service that joins the cluster through `seed`.
pub fn join(seed: &Service, settings: ServiceBuilder) -> Service {
    settings.gossip(calm().seed(seed.node().addr())).start().unwrap()
}

/// Starts a service that only calls, and another one that accepts calls.
pub fn caller_and_provider(settings: ServiceBuilder) -> (Service, Service) {
    let caller = first(Service::builder());
    let provider = join(&caller, settings);
    (caller, provider)
}

/// Waits until `caller` knows a provider of this action. It then also knows the actions that the
/// provider added earlier, but maybe not the later ones.
pub fn finds(caller: &Service, pattern: &str) {
    assert!(caller.wait_for(pattern, LONG).is_ok(), "{pattern}: {:?}", caller.services());
}

/// Waits until `caller` knows `number` live providers of exactly this pattern.
pub fn finds_offers(caller: &Service, pattern: &str, number: usize) {
    let pattern = pattern.parse().unwrap();
    let is_alive = |info: &ServiceInfo| {
        info.peer.is_none_or(|peer| {
            caller.node().member(peer).is_some_and(|info| info.state == MemberState::Alive)
        })
    };
    let offers = || -> Vec<bool> {
        caller
            .services()
            .iter()
            .filter(|info| info.patterns.contains(&pattern))
            .map(is_alive)
            .collect()
    };
    let deadline = Instant::now() + LONG;
    while offers() != vec![true; number] {
        assert!(
            Instant::now() < deadline,
            "not {number} live providers of {pattern:?}: {:#?} {:#?}",
            caller.services(),
            caller.node().members(MemberFilter::all().without_self())
        );
        thread::sleep(ms(2));
    }
}

/// Waits until each provider gets calls. Providers that are known to be alive are preferred.
pub fn all_are_called(caller: &Service, providers: &[&Service]) {
    for (n, provider) in providers.iter().enumerate() {
        echo(provider, "ready:1", &n.to_string());
    }
    finds_offers(caller, "ready:1", providers.len());
    let called = || {
        (0..20 * providers.len())
            .map(|_| by(&caller.act::<Value>("ready:1").unwrap()).to_owned())
            .collect::<BTreeSet<_>>()
    };
    until("all are called", || called().len() == providers.len());
}

/// Adds an action that returns this name and the message.
pub fn echo(service: &Service, pattern: &str, name: &str) {
    let name = name.to_owned();
    service
        .add(pattern, move |message: Value| Ok(json!({"by": name, "message": message})))
        .unwrap();
}

/// Returns the name of the provider.
pub fn by(result: &Value) -> &str {
    result["by"].as_str().unwrap()
}

/// An action whose handlers wait until the test lets them return.
pub struct Gate {
    begun: Receiver<Value>,
    end: Sender<()>,
}

impl Gate {
    /// Adds a gated action that returns the message.
    pub fn new(service: &Service, pattern: &str) -> Gate {
        Gate::named(service, pattern, "")
    }

    /// Adds a gated action that returns this name and the message.
    pub fn named(service: &Service, pattern: &str, name: &str) -> Gate {
        let (started, begun) = unbounded();
        let (end, may_end) = bounded::<()>(0);
        let name = name.to_owned();
        let handler = move |message: Value| {
            let _ = started.send(message.clone());
            let _ = may_end.recv();
            Ok(json!({"by": name, "message": message}))
        };
        service.add(pattern, handler).unwrap();
        Gate { begun, end }
    }

    /// Waits until one more handler runs, and returns its message.
    pub fn begun(&self) -> Value {
        self.begun.recv_timeout(LONG).expect("a handler runs")
    }

    /// Returns the number of started handlers that `begun` has not returned yet.
    pub fn more_begun(&self) -> usize {
        self.begun.len()
    }

    /// Lets one handler return.
    pub fn let_one_end(&self) {
        self.end.send_timeout((), LONG).expect("a handler waits");
    }

    /// Lets one handler return if one waits.
    pub fn let_any_end(&self) {
        let _ = self.end.try_send(());
    }

    /// Lets all handlers return, now and later.
    pub fn open(self) {
        drop(self.end);
    }
}

/// Returns how often something was refused for this reason.
pub fn refused(stats: &ServiceStats, reason: &str) -> u64 {
    stats.refused.get(reason).copied().unwrap_or(0)
}
