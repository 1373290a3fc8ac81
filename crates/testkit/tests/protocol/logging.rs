//! A node explains its decisions, and says nothing while there are none.

use grapevine_cluster::Node;
use grapevine_cluster::keyring::{Keyring, SecretKey};
use grapevine_cluster::sim::{DiskFaults, Faults, Link, Sim};
use grapevine_testkit::nodes::{addr, at, cluster, member};
use grapevine_testkit::{ms, secs, unchecked_sim};

#[test]
fn failure_comes_with_its_evidence_in_two_lines_per_node() {
    let (sim, nodes) = recorded_cluster(8);
    nodes[7].stop();
    sim.run_for(secs(5));
    assert_says(
        &sim,
        &["INFO", "m7 (", "this node's report", "silent for", "probes", "last heard"],
    );
    assert_says(&sim, &["INFO", "m7 (", "secondhand"]);
    assert_eq!(count(&sim, &["INFO"]), 2 * 7);
    for decision in
        ["probing m7", "asking", "second opinion on m7", "reporting m7", "suspecting m7"]
    {
        assert_says(&sim, &["DEBUG grapevine::detector", decision]);
    }
}

#[test]
fn survivor_of_two_says_that_nobody_could_confirm_the_failure() {
    let (sim, nodes) = recorded_cluster(2);
    nodes[1].stop();
    sim.run_for(secs(5));
    assert_says(&sim, &["INFO", "m1 (", "silent for", "nobody else was asked"]);
}

#[test]
fn each_second_opinion_is_logged_once() {
    let (sim, nodes) = recorded_cluster(3);
    nodes[2].stop();
    sim.run_for(secs(5));
    assert_eq!(count(&sim, &["second opinion on m2", "m1 last heard"]), 1);
}

#[test]
fn restart_that_comes_before_the_failure_is_logged() {
    let (sim, nodes) = recorded_cluster(3);
    nodes[2].stop();
    sim.run_for(ms(100));
    sim.start(member("m2", 2)).unwrap().wait_joined(secs(5)).unwrap();
    sim.run_for(secs(1));
    assert_eq!(count(&sim, &["INFO", "m2 (", "has restarted without leaving"]), 2);
}

#[test]
fn many_short_pauses_cause_one_warning() {
    let (sim, nodes) = recorded_cluster(3);
    for _ in 0..50 {
        sim.pause(nodes[2].addr());
        sim.run_for(ms(700));
        sim.resume(nodes[2].addr());
        sim.run_for(ms(10));
    }
    assert_eq!(count(&sim, &["WARN", "more CPU time"]), 1);
}

#[test]
fn name_conflict_says_who_is_hidden() {
    // In some runs, the first heartbeat arrives before the name is settled.
    for seed in 0..40 {
        let sim = unchecked_sim(seed);
        let _nodes = cluster(&sim, 3);
        sim.engine().record();
        let _twin = sim.start(member("m2", 3)).unwrap();
        sim.run_for(secs(5));
        assert_says(&sim, &[&format!("{} has the same name", addr(2)), "this node came later"]);
        assert_says(&sim, &[&format!("{} has the same name", addr(3)), "that member came later"]);
    }
}

#[test]
fn name_conflict_after_a_merge_does_not_blame_the_older_member() {
    let (sim, _nodes) = recorded_cluster(3);
    let twin = sim.start(at(3).name("m2")).unwrap();
    sim.run_for(secs(15));
    assert!(twin.health().is_ready());
    twin.join([addr(0)], secs(10)).unwrap();
    sim.run_for(secs(20));
    let conflict = format!("{} has the same name", addr(2));
    assert_says(&sim, &[&conflict]);
    assert_eq!(count(&sim, &[&conflict, "that member came later"]), 0);
}

#[test]
fn value_that_is_too_large_for_a_reader_is_named() {
    let (sim, nodes) = recorded_cluster(2);
    let mut limits = grapevine_cluster::Limits::default();
    limits.value_bytes = 2_000;
    let _reader = sim.start(member("m2", 2).limits(limits)).unwrap();
    sim.run_for(secs(5));
    nodes[1].set("report", "x".repeat(5_000)).unwrap();
    sim.run_for(secs(5));
    assert_says(&sim, &["WARN", "\"report\" of m1", "5003 bytes"]);
}

#[test]
fn silent_seed_may_have_another_cluster_name_if_both_are_encrypted() {
    let sim = unchecked_sim(1);
    let keyring = Keyring::new(SecretKey::generate().unwrap());
    let _seed = sim.start(at(0).keyring(keyring.clone()).cluster("shop")).unwrap();
    let node = sim.start(member("m1", 1).keyring(keyring).cluster("shops")).unwrap();
    let error = node.wait_joined(secs(10)).unwrap_err().to_string();
    assert!(error.contains("does not answer") && error.contains("cluster names differ"), "{error}");
}

#[test]
fn loss_after_a_long_partition_names_no_publisher_if_none_is_known() {
    let (sim, nodes) = recorded_cluster(3);
    let _subscriber = nodes[0].topic("news").unwrap().subscribe();
    nodes[2].topic("news").unwrap().publish("hello").unwrap();
    sim.isolate(nodes[2].addr());
    sim.run_for(secs(300));
    sim.heal();
    sim.run_for(secs(30));
    assert_says(&sim, &["may have missed messages: members were out of touch"]);
    assert_eq!(count(&sim, &["[::]:0"]), 0);
}

#[test]
fn phi_is_rounded_in_the_metrics() {
    let (sim, nodes) = recorded_cluster(2);
    for _ in 0..20 {
        sim.run_for(ms(100));
        let metrics = nodes[0].metrics();
        let line = metrics.lines().find(|it| it.starts_with("grapevine_member_phi{")).unwrap();
        assert!(line.len() < 40, "{line}");
    }
}

#[test]
fn members_that_list_only_each_other_are_told_the_remedy() {
    let (sim, _others) = recorded_cluster(2);
    let start = |(own, seed)| sim.start(Node::builder().bind(addr(own)).seed(addr(seed))).unwrap();
    let _pair = [(5, 6), (6, 5)].map(start);
    sim.run_for(secs(20));
    assert_says(&sim, &["WARN", "give every member the same list"]);
}

#[test]
fn refutation_is_logged() {
    let (sim, nodes) = recorded_cluster(3);
    sim.pause(nodes[2].addr());
    assert!(sim.run_until(secs(5), || count(&sim, &["suspecting m2"]) > 0));
    sim.resume(nodes[2].addr());
    sim.run_for(secs(1));
    assert_says(&sim, &["DEBUG", "m2 (", "has refuted the suspicion"]);
}

#[test]
fn join_says_what_it_is_waiting_for() {
    let (sim, _nodes) = recorded_cluster(3);
    sim.cut(&[addr(3).into()], &[addr(2).into()]);
    let newcomer = sim.start(at(3).seed("seed.test:9000")).unwrap();
    sim.run_for(ms(10));
    sim.set_hostname("seed.test", [addr(0).ip()]);
    newcomer.wait_joined(secs(10)).unwrap();
    for text in [
        "does not resolve",
        "resolves to",
        "has answered",
        "sign of life from m2",
        "Fetching to Ready (",
        "this node isn't a seed, so it can only join",
    ] {
        assert_says(&sim, &["DEBUG grapevine::join", text]);
    }
}

#[test]
fn slow_link_shows_in_the_path_and_the_link() {
    let (sim, nodes) = recorded_cluster(2);
    sim.set_links(addr(0).into(), Link::UNLIMITED.with_bytes_per_second(32_000), Link::UNLIMITED);
    for key in 0..1_000 {
        nodes[0].set(&key.to_string(), "x".repeat(200)).unwrap();
        sim.run_for(ms(5));
    }
    sim.run_for(secs(30));
    nodes[0].set("last", 1).unwrap();
    for text in ["is congested", "is clear again", "is lazy", "is eager again"] {
        assert_says(&sim, &["DEBUG", text, "RTT"]);
    }
}

#[test]
fn transfer_says_when_it_times_out_moves_and_gives_up() {
    let (sim, nodes) = recorded_cluster(3);
    nodes[0].set("large", "x".repeat(30_000)).unwrap();
    nodes[0].stop();
    sim.run_for(secs(60));
    assert_says(&sim, &["request to m0", "timed out", "nothing has come back"]);
    assert_says(&sim, &["path to m0", "is silent"]);
    assert_eq!(count(&sim, &["is silent", "% loss"]), 0);
    assert_says(&sim, &["a large value of m0", "moves to"]);
    assert_says(&sim, &["giving up on a large value of m0"]);
}

#[test]
fn comparison_says_what_the_rumors_have_missed() {
    let (sim, nodes) = recorded_cluster(2);
    sim.isolate(nodes[1].addr());
    sim.run_for(secs(10));
    write_everything(&sim, &nodes[0], 1);
    sim.heal();
    sim.run_for(secs(10));
    assert_says(&sim, &["comparing with m0", "news of m0"]);
    assert_says(&sim, &["comparing with m0", "1 shared keys"]);
}

#[test]
fn healthy_cluster_logs_datagrams_but_no_values_and_hardly_any_decisions() {
    let (sim, nodes) = recorded_cluster(4);
    let datagrams = || {
        nodes
            .iter()
            .map(Node::stats)
            .map(|it| it.datagrams_sent + it.datagrams_received)
            .sum::<u64>()
    };
    let before = datagrams();
    sim.run_for(secs(60));
    assert_eq!(count(&sim, &["DEBUG"]), 0);
    write_everything(&sim, &nodes[0], 100);
    assert!(count(&sim, &["DEBUG"]) < 10);
    assert_eq!(count(&sim, &["TRACE"]) as u64, datagrams() - before);
    assert_eq!(count(&sim, &["grapevine::", "secret"]), 0);
}

#[test]
fn timeouts_on_a_lossy_path_do_not_crowd_out_other_lines() {
    let (sim, nodes) = recorded_cluster(2);
    sim.set_faults(Faults::NONE.with_loss(0.05));
    write_everything(&sim, &nodes[0], 300);
    assert!(nodes[1].stats().retries > 50);
    assert!((1..=12).contains(&count(&sim, &["request to m0", "timed out"])));
    assert_eq!(count(&sim, &["earlier lines skipped"]), 0);
}

#[test]
fn flood_of_decisions_is_cut_short_and_counted() {
    let (sim, _nodes) = recorded_cluster(2);
    // Each of these seeds gets a line when it doesn't resolve.
    let seeds = (0..300).map(|number| format!("seed{number}.test"));
    let _newcomer = sim.start(at(2).seeds(seeds)).unwrap();
    sim.run_for(secs(10));
    let subject = "DEBUG grapevine::join";
    assert!(count(&sim, &[subject]) <= 200 + 10);
    assert_says(&sim, &[subject, "earlier lines skipped"]);
}

#[test]
fn logging_changes_nothing() {
    let [quiet, recorded] = [false, true].map(|is_recorded| {
        let sim = unchecked_sim(1);
        if is_recorded {
            sim.engine().record();
        }
        let nodes = cluster(&sim, 5);
        sim.set_faults(Faults::NONE.with_loss(0.2));
        nodes[4].stop();
        let _newcomer = sim.start(member("new", 5)).unwrap();
        write_everything(&sim, &nodes[0], 50);
        sim.engine().trace_hash()
    });
    assert_eq!(quiet, recorded);
}

#[test]
fn limits_that_refuse_writes_are_logged_sparingly() {
    let (sim, nodes) = recorded_cluster(1);
    let large = "secret".repeat(20_000);
    nodes[0].set(&"k".repeat(300), 1).unwrap_err();
    assert_eq!(count(&sim, &["refused"]), 0);
    for _ in 0..10 {
        nodes[0].set("own", &large).unwrap_err();
        nodes[0].shared().set("flag", &large).unwrap_err();
        nodes[0].topic("news").unwrap().publish(&large).unwrap_err();
    }
    for target in ["own", "flag", "news"] {
        assert_eq!(count(&sim, &["WARN", target, "limits.value_bytes"]), 1);
    }
    assert_eq!(count(&sim, &["secret"]), 0);
}

#[test]
fn lost_conflict_is_logged_but_no_overwrite() {
    for ahead_ms in [0, 120_000] {
        let (sim, nodes) = recorded_cluster(2);
        let rival = sim.start_with_clock(member("rival", 2), ahead_ms).unwrap();
        let [loser, winner] = [&nodes[1], &rival].map(|node| node.shared());
        loser.set("earlier", 1).unwrap();
        sim.run_for(secs(10));
        sim.isolate(nodes[1].addr());
        sim.run_for(secs(3));
        loser.set("flag", 1).unwrap();
        loser.set("later", 1).unwrap();
        sim.run_for(secs(10));
        winner.set("earlier", 2).unwrap();
        winner.set("flag", 2).unwrap();
        sim.run_for(secs(1));
        sim.heal();
        sim.run_for(secs(20));
        winner.set("later", 2).unwrap();
        sim.run_for(secs(1));
        assert_says(&sim, &["WARN", "flag", "was lost: rival"]);
        assert_eq!(count(&sim, &["was lost"]), 1);
    }
}

#[test]
fn timeouts_and_lost_messages_name_the_peer() {
    let (sim, nodes) = recorded_cluster(2);
    let topics = [0, 1].map(|index| nodes[index].topic("news").unwrap());
    topics[1].publish(1).unwrap();
    sim.run_for(secs(1));
    nodes[1].stop();
    let write = nodes[0].shared().set("flag", 1).unwrap();
    write.wait_replicated(secs(1)).unwrap_err();
    nodes[0].ping("m1", secs(1)).unwrap_err();
    sim.start(member("m1", 1)).unwrap().wait_until(secs(20), |_| false);
    assert_says(&sim, &["WARN", "no other member has a copy", "last asked m1"]);
    assert_says(&sim, &["DEBUG", "a ping got no answer", "m1"]);
    assert_says(&sim, &["WARN", "missed messages", "m1"]);
}

#[test]
fn zone_and_slow_disk_are_logged() {
    let (sim, _nodes) = recorded_cluster(1);
    sim.set_disk_faults("disk", DiskFaults::NONE.with_delay(secs(3)));
    let _node = sim.start(member("m1", 1).zone("eu").data_dir("disk")).unwrap();
    sim.run_for(secs(10));
    assert_says(&sim, &["INFO", "m1 (", "is alive, in the zone eu"]);
    assert_says(&sim, &["WARN", "bytes to the data directory disk took 3.0s"]);
}

#[test]
fn leave_says_when_its_messages_have_held_it_up() {
    for (delay, warnings) in [(ms(1), 0), (ms(200), 1)] {
        let (sim, nodes) = recorded_cluster(3);
        sim.set_faults(Faults::NONE.with_delay(delay..delay + ms(1)));
        write_everything(&sim, &nodes[2], 100);
        nodes[2].leave(secs(20)).unwrap();
        assert_eq!(count(&sim, &["WARN", "last messages to spread"]), warnings, "{delay:?}");
    }
}

fn recorded_cluster(size: u8) -> (Sim, Vec<Node>) {
    let sim = unchecked_sim(1);
    let nodes = cluster(&sim, size);
    sim.engine().record();
    (sim, nodes)
}

/// Writes a large key, a shared key and a message, ten times a second.
fn write_everything(sim: &Sim, node: &Node, rounds: usize) {
    for round in 0..rounds {
        node.set(&format!("key/{round}"), "secret".repeat(1_000)).unwrap();
        node.shared().set("token", "secret").unwrap();
        node.topic("news").unwrap().publish("secret").unwrap();
        sim.run_for(ms(100));
    }
}

/// The number of recorded lines that contain all of these parts.
fn count(sim: &Sim, parts: &[&str]) -> usize {
    let has_all = |line: &&str| parts.iter().all(|part| line.contains(part));
    sim.engine().recorded().lines().filter(has_all).count()
}

#[track_caller]
fn assert_says(sim: &Sim, parts: &[&str]) {
    assert!(count(sim, parts) > 0, "no line has {parts:?}");
}
