//! Replaces keys, and turns encryption on and off, in a running cluster. No datagram may be refused
//! in the meantime.

use grapevine_cluster::internals::{Engine, Faults};
use grapevine_cluster::keyring::{Encryption, Keyring, SecretKey};
use grapevine_cluster::{Config, Event, PeerAddr, Refusal};
use grapevine_testkit::checker::Checks;
use grapevine_testkit::keyed::ENCRYPTION_STEPS;
use grapevine_testkit::{checked_engine, ms, secs, with};

const NODES: usize = 8;

fn key(byte: u8) -> SecretKey {
    SecretKey::from_bytes(&[byte; 32])
}

/// A cluster in which a node writes a key about once a second.
struct Cluster {
    sim: Engine,
    nodes: Vec<PeerAddr>,
    written: u64,
}

impl Cluster {
    fn new(seed: u64, keyring: Option<Keyring>) -> Cluster {
        let mut sim = checked_engine(seed);
        let config = with!(Config { keyring, ..Config::default() });
        let nodes = sim.cluster(NODES, config).unwrap();
        sim.settle(secs(30)).unwrap();
        *sim.faults() = Faults::NONE.with_delay(ms(1)..ms(40));
        Cluster { sim, nodes, written: 0 }
    }

    /// Changes the keyring of one node after the other, in this order, and runs the cluster after
    /// each change.
    fn step(&mut self, order: &[usize], change: impl Fn(Option<Keyring>) -> Option<Keyring>) {
        for n in order {
            let at = self.nodes[*n];
            let keyring = self.sim.core(at).unwrap().keyring().cloned();
            self.sim.act(at, |node, _, _| node.set_keyring(change(keyring))).unwrap();
            self.run();
        }
    }

    /// Writes a key, runs for one and a half intervals, and checks that all nodes have the value.
    fn run(&mut self) {
        self.written += 1;
        let (at, written) = (self.nodes[self.written as usize % NODES], self.written);
        self.sim.set(at, "n", &written).unwrap();
        self.sim.run_for(ms(1_500)).unwrap();
        for reader in &self.nodes {
            assert_eq!(
                self.sim.get(*reader, at, "n").as_deref(),
                Some(&*written.to_string()),
                "at {reader}"
            );
        }
    }

    /// Checks that no datagram was refused, no failure reported, and that all nodes agree.
    fn nothing_was_lost(&self) {
        for at in &self.nodes {
            let stats = self.sim.core(*at).unwrap().stats();
            let lost = [
                Refusal::UnknownKey,
                Refusal::AuthenticationFailed,
                Refusal::Unencrypted,
                Refusal::Checksum,
            ];
            assert!(
                lost.iter().all(|reason| stats.refused.get(*reason) == 0),
                "{at}: {:?}",
                stats.refused
            );
            let failed = self
                .sim
                .events(*at)
                .iter()
                .any(|(_, event)| matches!(event, Event::PeerFailed { .. }));
            assert!(!failed, "{at}");
        }
        assert!(self.sim.disagreement().is_none(), "{:?}", self.sim.disagreement());
    }
}

/// Turns a change of a keyring into an argument of [`Cluster::step`].
fn changed(change: impl Fn(&mut Keyring)) -> impl Fn(Option<Keyring>) -> Option<Keyring> {
    move |mut keyring| {
        keyring.iter_mut().for_each(&change);
        keyring
    }
}

fn orders() -> [Vec<usize>; 3] {
    let odd_first = (0..NODES).filter(|n| n % 2 == 1).chain((0..NODES).filter(|n| n % 2 == 0));
    [(0..NODES).collect(), (0..NODES).rev().collect(), odd_first.collect()]
}

/// The steps are add, use and remove. Each is complete on all nodes before the next one begins.
#[test]
#[ignore = "slow"]
fn key_is_replaced_without_a_refused_datagram() {
    for (seed, order) in (1..).zip(orders()) {
        let (old, new) = (key(1), key(2));
        let mut cluster = Cluster::new(seed, Some(Keyring::new(old.clone())));
        cluster.step(&order, changed(|keyring| assert!(keyring.add(new.clone()).unwrap())));
        cluster.step(&order, changed(|keyring| assert!(keyring.use_key(new.id()).unwrap())));
        let decrypted = |cluster: &Cluster, n: usize| {
            let node = cluster.sim.core(cluster.nodes[n]).unwrap();
            node.secret_keys().map(|key| (key.id, key.decrypted)).collect::<Vec<_>>()
        };
        cluster.run();
        let before = decrypted(&cluster, 0);
        cluster.run();
        let after = decrypted(&cluster, 0);
        assert!(
            before[0].0 == new.id() && after[0].1 > before[0].1,
            "the new key is used: {before:?} {after:?}"
        );
        assert_eq!(before[1], after[1], "the old key is not used");
        cluster.step(&order, changed(|keyring| keyring.remove(old.id()).unwrap()));
        cluster.run();
        cluster.nothing_was_lost();
    }
}

/// The steps are accept, send and require, and then all the way back.
#[test]
#[ignore = "slow"]
fn encryption_is_turned_on_and_off_without_a_refused_datagram() {
    for (seed, order) in (11..).zip(orders()) {
        let mut cluster = Cluster::new(seed, None);
        for encryption in ENCRYPTION_STEPS {
            cluster.step(&order, |_| Some(Keyring::new(key(3)).with_encryption(encryption)));
        }
        let encrypted = |cluster: &Cluster| {
            cluster.sim.core(cluster.nodes[0]).unwrap().stats().encrypted_received
        };
        let before = (
            encrypted(&cluster),
            cluster.sim.core(cluster.nodes[0]).unwrap().stats().datagrams_received,
        );
        cluster.run();
        let after = (
            encrypted(&cluster),
            cluster.sim.core(cluster.nodes[0]).unwrap().stats().datagrams_received,
        );
        assert!(
            after.0 > before.0 && after.0 - before.0 == after.1 - before.1,
            "all received datagrams are encrypted"
        );
        for encryption in ENCRYPTION_STEPS.into_iter().rev() {
            cluster.step(&order, |_| Some(Keyring::new(key(3)).with_encryption(encryption)));
        }
        cluster.step(&order, |_| None);
        let before = encrypted(&cluster);
        cluster.run();
        assert_eq!(encrypted(&cluster), before);
        cluster.nothing_was_lost();
    }
}

/// The newcomer is at the same step as the cluster, or at the one before or after.
#[test]
fn newcomers_join_at_every_step() {
    let steps = [None, Some(Encryption::Accept), Some(Encryption::Send), Some(Encryption::Require)];
    let keyring =
        |step: Option<Encryption>| step.map(|step| Keyring::new(key(4)).with_encryption(step));
    for (n, step) in steps.iter().enumerate() {
        for newcomer in &steps[n.saturating_sub(1)..(n + 2).min(steps.len())] {
            let mut sim = checked_engine(21 + n as u64);
            let nodes = sim
                .cluster(3, with!(Config { keyring: keyring(*step), ..Config::default() }))
                .unwrap();
            sim.settle(secs(30)).unwrap();
            sim.join(
                with!(Config { keyring: keyring(*newcomer), ..Config::default() }),
                &nodes[..1],
            )
            .unwrap();
            let took = sim.settle(secs(30)).unwrap();
            assert!(took < secs(5), "{step:?} and {newcomer:?}: {took:?}");
        }
    }
}

/// The strangers have no key, another key, or the right key with another cluster name.
#[test]
fn strangers_cannot_join_and_get_no_reply() {
    let mut sim = checked_engine(31);
    let config = |keyring: Option<Keyring>| with!(Config { keyring, ..Config::default() });
    let nodes = sim.cluster(3, config(Some(Keyring::new(key(5))))).unwrap();
    sim.settle(secs(30)).unwrap();
    let another =
        with!(Config { cluster: "another".to_owned(), ..config(Some(Keyring::new(key(5)))) });
    let strangers: Vec<PeerAddr> = [config(None), config(Some(Keyring::new(key(6)))), another]
        .into_iter()
        .map(|config| sim.join(config, &nodes[..1]).unwrap())
        .collect();
    sim.tap();
    sim.run_for(secs(60)).unwrap();
    let sent = sim.tapped();
    for stranger in &strangers {
        assert!(sim.core(*stranger).unwrap().members().is_empty());
        assert!(sent.iter().filter(|(from, ..)| from == stranger).count() > 20);
        assert!(
            !sent.iter().any(|(_, to, _)| *to == stranger.socket_addr()),
            "they are not answered"
        );
    }
    for node in &nodes {
        assert_eq!(sim.core(*node).unwrap().members().len(), 2);
    }
    let refused = sim.core(nodes[0]).unwrap().stats().refused;
    for reason in [Refusal::Unencrypted, Refusal::UnknownKey, Refusal::AuthenticationFailed] {
        assert!(refused.get(reason) > 20, "{reason:?}: {refused:?}");
    }
}
