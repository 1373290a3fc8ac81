//! A cluster of chitchat nodes, on tokio's multi-thread runtime with its default number of workers.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use async_trait::async_trait;
use chitchat::transport::{RecvOutcome, SendOutcome, Socket, Transport, UdpTransport};
use chitchat::{
    ChitchatConfig, ChitchatEnvelope, ChitchatHandle, ChitchatId, FailureDetectorConfig,
    KeyChangeEvent, NodeState, ProtocolVersion, spawn_chitchat,
};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::scenarios::{Cluster, Content};
use crate::{IS_NETWORK_DOWN, Outcome, Settings};

/// How long chitchat keeps deleted keys. It has no default, and the benchmarks delete nothing.
const TOMBSTONE_GRACE: Duration = Duration::from_secs(15 * 60);

pub struct ChitchatCluster {
    runtime: Runtime,
    interval: Duration,
    wire: ProtocolVersion,
    transport: MeteredUdp,
    /// The generation of the latest node.
    generation: u64,
    nodes: Vec<Member>,
    failures: Arc<Failures>,
    last_value: Arc<Mutex<LastValue>>,
}

struct Member {
    id: ChitchatId,
    handle: ChitchatHandle,
    /// The nodes that this one lists as live, including itself. Reading it doesn't lock the node.
    live: watch::Receiver<BTreeMap<ChitchatId, NodeState>>,
}

#[derive(Default)]
struct Failures {
    /// The runs that were stopped on purpose.
    stopped: Mutex<HashSet<ChitchatId>>,
    false_failures: AtomicU64,
}

#[derive(Default)]
struct LastValue {
    value: String,
    /// The nodes that have not yet received it.
    waiting: HashSet<ChitchatId>,
}

impl ChitchatCluster {
    pub fn new(settings: &Settings, wire: ProtocolVersion) -> Outcome<ChitchatCluster> {
        Ok(ChitchatCluster {
            runtime: Runtime::new()?,
            interval: settings.interval(),
            wire,
            transport: MeteredUdp { sent: Arc::default(), loss: settings.loss / 100.0 },
            generation: 0,
            nodes: Vec::new(),
            failures: Arc::default(),
            last_value: Arc::default(),
        })
    }

    fn start_at(&mut self, addr: SocketAddr, content: Content) -> Outcome<()> {
        // chitchat suggests using the start time, which must increase with every restart. Each node
        // gets a different one, as separate processes would, since that affects digest compression.
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
        self.generation = u64::try_from(now)?.max(self.generation + 1);
        let id = ChitchatId::new(format!("node-{}", addr.port()), self.generation, addr);
        let seed = self.nodes.first().map(|seed| seed.id.gossip_advertise_addr.to_string());
        let config = ChitchatConfig {
            chitchat_id: id.clone(),
            cluster_id: "bench".to_owned(),
            gossip_interval: self.interval,
            listen_addr: addr,
            seed_nodes: seed.into_iter().collect(),
            failure_detector_config: FailureDetectorConfig::default(),
            marked_for_deletion_grace_period: TOMBSTONE_GRACE,
            catchup_callback: None,
            extra_liveness_predicate: None,
            protocol_version: self.wire,
        };
        let (handle, live) = self.runtime.block_on(async {
            let handle = spawn_chitchat(config, content, &self.transport).await?;
            let live = handle.with_chitchat(|chitchat| chitchat.live_nodes_watcher()).await;
            anyhow::Ok((handle, live))
        })?;
        self.nodes.push(Member { id, handle, live });
        Ok(())
    }

    /// Counts the false failures that a node reports from now on.
    fn watch(&self, node: &Member) {
        let mut live = node.live.clone();
        let failures = self.failures.clone();
        let mut before: BTreeSet<_> = live.borrow_and_update().keys().cloned().collect();
        self.runtime.spawn(async move {
            // An error means that the node has stopped.
            while live.changed().await.is_ok() {
                let now = live.borrow_and_update().keys().cloned().collect();
                let stopped = lock(&failures.stopped);
                let lost = before.difference(&now).filter(|id| !stopped.contains(id)).count();
                failures.false_failures.fetch_add(lost as u64, Ordering::Relaxed);
                before = now;
            }
        });
    }
}

impl Cluster for ChitchatCluster {
    type Run = ChitchatId;

    fn start(&mut self, content: Content) -> Outcome<()> {
        // A node has to know its address before chitchat opens its socket.
        let free = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        self.start_at(free, content)
    }

    fn stop(&mut self, node: usize) -> Outcome<ChitchatId> {
        let Member { id, handle, .. } = self.nodes.remove(node);
        lock(&self.failures.stopped).insert(id.clone());
        let ended = handle.termination_watcher();
        handle.abort();
        // The result is an error, because the task was aborted.
        let _ = self.runtime.block_on(ended);
        Ok(id)
    }

    fn restart(&mut self, stopped: ChitchatId, content: Content) -> Outcome<()> {
        self.start_at(stopped.gossip_advertise_addr, content)?;
        self.nodes.last().into_iter().for_each(|node| self.watch(node));
        Ok(())
    }

    fn sees_all(&self, node: usize) -> bool {
        let live = self.nodes[node].live.borrow();
        live.len() >= self.nodes.len() && self.nodes.iter().all(|node| live.contains_key(&node.id))
    }

    fn anyone_lists(&self, run: &ChitchatId) -> bool {
        self.nodes.iter().any(|node| node.live.borrow().contains_key(run))
    }

    fn write(&self, node: usize, key: &str, value: &str) -> Outcome<()> {
        let writer = &self.nodes[node].handle;
        self.runtime
            .block_on(writer.with_chitchat(|chitchat| chitchat.self_node_state().set(key, value)));
        Ok(())
    }

    fn read(&self, node: usize, owner: usize, key: &str) -> Option<String> {
        self.runtime.block_on(self.nodes[node].handle.with_chitchat(|chitchat| {
            chitchat.node_state(&self.nodes[owner].id)?.get(key).map(str::to_owned)
        }))
    }

    fn set(&mut self, node: usize, key: &str, value: &str) -> Outcome<()> {
        let is_first = lock(&self.last_value).value.is_empty();
        *lock(&self.last_value) = LastValue {
            value: value.to_owned(),
            waiting: self.nodes.iter().map(|node| node.id.clone()).collect(),
        };
        self.runtime.block_on(async {
            for Member { id, handle, .. } in self.nodes.iter().filter(|_| is_first) {
                let id = id.clone();
                let last_value = self.last_value.clone();
                let listener = move |event: KeyChangeEvent<'_>| {
                    let mut last = lock(&last_value);
                    if event.value == last.value {
                        last.waiting.remove(&id);
                    }
                };
                handle.chitchat().lock().await.subscribe_event("", listener).forever();
            }
        });
        self.write(node, key, value)
    }

    fn all_have_value(&mut self) -> bool {
        lock(&self.last_value).waiting.is_empty()
    }

    fn has_keys_of_first(&self, node: usize, keys: usize) -> bool {
        let first = &self.nodes[0].id;
        self.runtime.block_on(self.nodes[node].handle.with_chitchat(|chitchat| {
            chitchat.node_state(first).is_some_and(|state| state.num_key_values() >= keys)
        }))
    }

    fn watch_failures(&mut self) {
        self.nodes.iter().for_each(|node| self.watch(node));
    }

    fn false_failures(&mut self) -> u64 {
        self.failures.false_failures.load(Ordering::Relaxed)
    }

    fn sent(&self) -> (u64, u64) {
        let Sent { datagrams, bytes } = &*self.transport.sent;
        (datagrams.load(Ordering::Relaxed), bytes.load(Ordering::Relaxed))
    }

    fn dropped_by_kernel(&self) -> Option<u64> {
        None
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Wraps chitchat's UDP transport to count sent datagrams and drop received ones at random.
struct MeteredUdp {
    sent: Arc<Sent>,
    /// The probability that a datagram is lost.
    loss: f64,
}

#[derive(Default)]
struct Sent {
    datagrams: AtomicU64,
    bytes: AtomicU64,
}

struct MeteredSocket {
    inner: Box<dyn Socket>,
    sent: Arc<Sent>,
    loss: f64,
}

#[async_trait]
impl Transport for MeteredUdp {
    async fn open(&self, listen_addr: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let inner = UdpTransport.open(listen_addr).await?;
        Ok(Box::new(MeteredSocket { inner, sent: self.sent.clone(), loss: self.loss }))
    }
}

#[async_trait]
impl Socket for MeteredSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        self.inner.local_addr()
    }

    async fn send(
        &mut self,
        to: SocketAddr,
        envelope: ChitchatEnvelope,
    ) -> anyhow::Result<SendOutcome> {
        if IS_NETWORK_DOWN.load(Ordering::Relaxed) {
            return Ok(SendOutcome { num_bytes_sent: 0 });
        }
        let outcome = self.inner.send(to, envelope).await?;
        self.sent.datagrams.fetch_add(1, Ordering::Relaxed);
        self.sent.bytes.fetch_add(outcome.num_bytes_sent as u64, Ordering::Relaxed);
        Ok(outcome)
    }

    /// This is cancel safe, as chitchat requires, because the only await is the inner one.
    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        loop {
            let outcome = self.inner.recv().await?;
            if self.loss == 0.0 || fastrand::f64() >= self.loss {
                return Ok(outcome);
            }
        }
    }
}
