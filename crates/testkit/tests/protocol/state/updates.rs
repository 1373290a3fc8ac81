//! No member sees a partial `update`, regardless of its settings or network.

use std::net::{Ipv6Addr, SocketAddr};

use grapevine_cluster::sim::{Faults, Scope, Sim};
use grapevine_cluster::{Builder, Config, Node, SetOptions, Update, Value};
use grapevine_testkit::checked_sim;
use grapevine_testkit::world::{distant, secs};

/// The lengths of the texts in an update: two halves, one value that exceeds a small datagram, and
/// many small keys. The last two are at the limit of 800 bytes.
const SHAPES: [&[usize]; 3] = [&[300, 300], &[758, 4], &[10; 27]];

#[test]
#[ignore = "slow"]
fn update_is_whole_with_any_mix_of_datagram_sizes() {
    for sizes in [[1_400, 1_400, 576], [1_400, 576, 1_400], [576, 1_400, 900], [576; 3]] {
        updates_stay_whole(sizes, &Faults::NONE, |builder| builder);
    }
}

#[test]
#[ignore = "slow"]
fn update_is_whole_despite_loss_and_reordering() {
    let faults = distant(0.02, 0.2)
        .with_duplication(0.1)
        .with_reordering(0.2)
        .with_reordering_delay(secs(0.2));
    for sizes in [[1_400, 576, 1_400], [576, 700, 576]] {
        updates_stay_whole(sizes, &faults, |builder| builder);
    }
}

#[test]
fn update_is_whole_in_small_encrypted_datagrams() {
    use grapevine_cluster::keyring::{Keyring, SecretKey};

    let keyring = Keyring::new(SecretKey::from_bytes(&[7; 32]));
    updates_stay_whole([1_400, 576, 576], &Faults::NONE, |it| it.keyring(keyring.clone()));
}

/// Each answer has many deltas in pieces, and the requests name the gaps between them.
#[test]
fn many_updates_stay_whole_while_a_member_catches_up() {
    let sim = checked_sim(1);
    let owner = join(&sim, 0, config(1_400));
    let reader = join(&sim, 1, config(576));
    sim.isolate(reader.addr());
    for n in 0..100 {
        let keys = [format!("u/{n}/a"), format!("u/{n}/b")];
        owner
            .update(Update::from_iter([(&*keys[0], text(n, 7 * n)), (&*keys[1], text(n, 50))]))
            .unwrap();
    }
    sim.run_for(secs(1.0));
    sim.heal();
    sim.set_faults(distant(0.05, 0.2).with_largest(576));
    let has_arrived = sim.run_until(secs(60.0), || {
        let count = reader.entries(owner.addr()).len();
        assert_eq!(count % 2, 0);
        count == 200
    });
    assert!(has_arrived);
}

#[test]
fn member_with_lower_limits_skips_a_whole_update_and_passes_on_no_part_of_it() {
    let sim = checked_sim(1);
    let mut strict = config(1_400);
    strict.limits.value_bytes = 200;
    let [owner, relay, reader] =
        [(0, config(1_400)), (1, strict), (2, config(1_400))].map(|(n, it)| join(&sim, n, it));
    sim.cut(&[owner.addr()], &[reader.addr()]);
    write(&owner, 1, &[10, 10, 10]);
    assert!(sim.run_until(secs(10.0), || round_at(&reader, 3) == Some(1)));

    write(&owner, 2, &[20, 300, 20]);
    sim.run_for(secs(10.0));
    assert_eq!(round_at(&relay, 3), None);
    assert_eq!(round_at(&reader, 3), Some(1));
    sim.heal();
    assert!(sim.run_until(secs(10.0), || round_at(&reader, 3) == Some(2)));
}

#[test]
fn values_of_an_update_stay_together_after_its_tombstones_are_collected() {
    let sim = checked_sim(1);
    let mut forgetful = config(1_400);
    forgetful.grace = secs(10.0);
    let owner = join(&sim, 0, forgetful);
    let reader = join(&sim, 1, config(576));
    // The deleted key lies between two values that shrink.
    owner.set("u/00-old", 0).unwrap();
    owner.update(Update::from_iter([("u/00", text(1, 320)), ("u/01", text(1, 320))])).unwrap();
    sim.run_for(secs(1.0));
    sim.pause(reader.addr());
    sim.isolate(reader.addr());
    owner
        .update(Update::from_iter([
            ("u/00", text(2, 250)),
            ("u/00-old", None),
            ("u/01", text(2, 250)),
        ]))
        .unwrap();
    sim.run_for(secs(30.0));
    sim.heal();
    // Without jitter the deltas arrive in order, so none of them waits for another.
    sim.set_faults(Faults::NONE.with_delay(secs(0.05)..secs(0.05)));
    let has_arrived = sim.run_until(secs(60.0), || {
        let rounds = ["u/00", "u/01"].map(|key| stored_round(&reader, &owner, key));
        assert_eq!(rounds[0], rounds[1]);
        rounds[0] == Some(2)
    });
    assert!(has_arrived);
}

#[test]
#[ignore = "slow"]
fn update_deletes_a_key_from_before_a_restart_together_with_its_other_changes() {
    let sim = checked_sim(1);
    let reader = join(&sim, 0, config(1_400));
    let owner = join(&sim, 1, config(1_400));
    owner.update(Update::from_iter([("u/error", text(1, 10)), ("u/state", text(1, 10))])).unwrap();
    sim.run_for(secs(1.0));
    owner.stop();

    sim.set_faults(distant(0.1, 0.0));
    let owner = sim.start(member(1, config(1_400))).unwrap();
    owner.update(Update::from_iter([("u/error", None), ("u/state", text(2, 10))])).unwrap();
    for n in 0..500 {
        owner.set(&format!("later/{n}"), "x".repeat(500)).unwrap();
    }
    assert!(sim.run_until(secs(10.0), || stored_round(&reader, &owner, "u/state") == Some(2)));
    assert_eq!(stored_round(&reader, &owner, "u/error"), None);
}

/// Runs an owner, a relay and a reader with these values of `max_datagram`. The reader gets the
/// updates through the relay.
fn updates_stay_whole(sizes: [usize; 3], faults: &Faults, adjust: impl Fn(Builder) -> Builder) {
    for (seed, shape) in (1..).zip(SHAPES) {
        let sim = checked_sim(seed);
        let nodes = [0, 1, 2].map(|n| sim.start(adjust(member(n, config(sizes[n])))).unwrap());
        let [owner, relay, reader] = &nodes;
        sim.run_for(secs(10.0));
        let rounds = || [relay, reader].map(|node| round_at(node, shape.len()));
        for round in 1..=20 {
            sim.heal();
            sim.set_faults(faults.clone());
            sim.cut(&[owner.addr()], &[reader.addr()]);
            limit_paths(&sim, &nodes, sizes);
            // Other entries move the update to different places in a datagram.
            owner
                .set_with("before", "x".repeat(round * 15), SetOptions::new().ttl(secs(600.0)))
                .unwrap();
            write(owner, round, shape);
            owner.set("after", round).unwrap();
            let has_arrived = sim.run_until(secs(120.0), || rounds() == [Some(round); 2]);
            assert!(has_arrived, "round {round} of {shape:?} with {sizes:?}: {:?}", rounds());
        }
    }
}

/// Drops every datagram that is too large for its sender or for its receiver.
fn limit_paths(sim: &Sim, nodes: &[Node], sizes: [usize; 3]) {
    for (node, size) in nodes.iter().zip(sizes) {
        sim.add_faults(Scope::Node(node.addr()), Faults::NONE.with_largest(size));
    }
}

/// The longest cluster name leaves the least room in a datagram.
fn config(max_datagram: usize) -> Config {
    let mut config = Config::default();
    config.max_datagram = max_datagram;
    config.cluster = "c".repeat(64);
    config
}

fn addr(n: usize) -> SocketAddr {
    (Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1 + n as u16), 9_000).into()
}

fn member(n: usize, config: Config) -> Builder {
    Builder::from(config).bind(addr(n)).seed(addr(0))
}

fn join(sim: &Sim, n: usize, config: Config) -> Node {
    let node = sim.start(member(n, config)).unwrap();
    node.wait_joined(secs(10.0)).unwrap();
    node
}

/// A text of this length that spells the number of the round.
fn text(round: usize, len: usize) -> Option<Value> {
    Some(Value::encode(&format!("{round:0len$}")).unwrap())
}

fn write(owner: &Node, round: usize, shape: &[usize]) {
    let keys: Vec<String> = (0..shape.len()).map(|n| format!("u/{n:02}")).collect();
    let values = shape.iter().map(|len| text(round, *len));
    owner.update(Update::from_iter(keys.iter().map(String::as_str).zip(values))).unwrap();
}

fn round_of(value: &Value) -> usize {
    value.as_str().unwrap().parse().unwrap()
}

/// The round of the update that a member sees. Panics if it sees a part of one.
#[track_caller]
fn round_at(node: &Node, keys: usize) -> Option<usize> {
    let rounds: Vec<usize> = node.find("u/").iter().map(|entry| round_of(&entry.value)).collect();
    let first = *rounds.first()?;
    assert_eq!(rounds, vec![first; keys], "{} sees a part of an update", node.addr());
    Some(first)
}

/// Unlike `find`, this also reads the map of a member that is joining or has failed.
fn stored_round(reader: &Node, owner: &Node, key: &str) -> Option<usize> {
    reader.value(owner.addr(), key).as_ref().map(round_of)
}
