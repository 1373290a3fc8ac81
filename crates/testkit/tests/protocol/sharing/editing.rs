//! Several people change the same settings: versions, conditions, lost writes and the history.

use std::collections::BTreeMap;

use grapevine_cluster::sim::Sim;
use grapevine_cluster::support::PastKind;
use grapevine_cluster::{Error, Limits, Removal, SetOptions, Value};
use grapevine_testkit::nodes::start_all;
use grapevine_testkit::{checked_sim, secs, unchecked_sim};

use super::{Member, addrs, builder, cluster, converge, each_seed, set_and_delete, value_of_size};

fn version(member: &Member, key: &str) -> String {
    member.shared.entry(key).unwrap().unwrap().version
}

fn ttl(seconds: u64) -> SetOptions {
    SetOptions::new().ttl(secs(seconds))
}

fn losses(members: &[Member]) -> Vec<u64> {
    members.iter().map(|member| member.node.stats().shared_writes_lost).collect()
}

/// The changes as `Set VALUE`, `Deleted` and so on, with a `!` after a lost one.
fn history(member: &Member, key: &str) -> Vec<String> {
    let changes = member.shared.history(key).unwrap().changes;
    let describe = |it: &grapevine_cluster::support::PastChange| {
        let value = it.value.as_ref().map(|value| format!(" {value}")).unwrap_or_default();
        format!("{:?}{value}{}", it.change, if it.lost { "!" } else { "" })
    };
    changes.iter().map(describe).collect()
}

fn cluster_with_history(sim: &Sim, size: u8) -> Vec<Member> {
    let members = cluster(sim, size);
    for member in &members {
        member.shared.keep_history().unwrap();
    }
    members
}

#[test]
fn version_is_the_same_everywhere_and_changes_with_every_write() {
    let sim = &checked_sim(1);
    let members = cluster(sim, 3);
    let mut versions = Vec::new();
    for options in [SetOptions::new(), SetOptions::new(), ttl(60), ttl(60)] {
        let write = members[0].shared.edit("k").note("why").set_with("same", options).unwrap();
        sim.run_for(secs(1));
        let written = write.version().unwrap().to_owned();
        assert!(members.iter().all(|it| version(it, "k") == written));
        assert!(!versions.contains(&written));
        versions.push(written);
    }
    assert_eq!(members[2].shared.entry("k").unwrap().unwrap().note.as_deref(), Some("why"));
}

#[test]
fn write_that_is_lost_in_a_crash_does_not_share_its_version_with_the_next() {
    for clock_ms in [0, 20_000, 86_400_000] {
        let sim = &checked_sim(1);
        let ahead = Member::new(sim.start_with_clock(builder(0), clock_ms).unwrap());
        ahead.shared.set("k", "base").unwrap();
        let crashing = Member::join(sim, builder(1));
        sim.isolate(crashing.node.addr());
        let lost = crashing.shared.set("k", "lost").unwrap();
        sim.run_for(secs(1));
        sim.cut_power(&crashing.node);
        sim.heal();
        let restarted = Member::join(sim, builder(1));
        assert_eq!(restarted.get("k").as_deref(), Some("base"));
        assert_ne!(restarted.shared.set("k", "next").unwrap().version(), lost.version());
    }
}

#[test]
fn write_whose_condition_fails_changes_nothing() {
    let sim = &checked_sim(1);
    let members = cluster(sim, 1);
    let shared = &members[0].shared;
    let current_at_conflict = |result| match result {
        Err(Error::Conflict { version, .. }) => version,
        other => panic!("{other:?}"),
    };
    assert_eq!(current_at_conflict(shared.edit("k").if_version("").set("a")), None);
    shared.edit("k").if_absent().set("a").unwrap();
    let first = version(&members[0], "k");
    assert_eq!(current_at_conflict(shared.edit("k").if_absent().set("b")), Some(first.clone()));
    shared.edit("k").if_version(&first).set("b").unwrap();
    let before = shared.entry("k").unwrap();
    current_at_conflict(shared.edit("k").if_version(&first).set("c"));
    current_at_conflict(shared.edit("k").if_version(&first).delete());
    let refusal = shared.edit("k").note(&"é".repeat(65)).delete().unwrap_err();
    assert_eq!(refusal.code(), "note_too_long");
    assert_eq!(shared.entry("k").unwrap(), before);

    shared.edit("k").if_version(&version(&members[0], "k")).delete().unwrap();
    let brief = shared.edit("k").if_absent().set_with("d", ttl(1)).unwrap();
    sim.run_for(secs(1));
    assert_eq!(
        current_at_conflict(shared.edit("k").if_version(brief.version().unwrap()).set(1)),
        None
    );
    shared.edit("k").if_absent().set("e").unwrap();
}

#[test]
fn deletion_with_the_longest_name_and_note_spreads() {
    let sim = &checked_sim(1);
    let named = |number| builder(number).name(format!("{number}{}", "n".repeat(252)));
    let members = Vec::from_iter(start_all(sim, 2, named).into_iter().map(Member::new));
    sim.run_for(secs(5));
    members[0].shared.set("k", "a").unwrap();
    converge(sim, &members, "k", Some("a"));
    members[0].shared.edit("k").note(&"n".repeat(128)).delete().unwrap();
    converge(sim, &members, "k", None);
}

#[test]
fn each_side_of_a_healed_partition_finds_its_lost_edit() {
    each_seed(|sim| {
        let members = cluster_with_history(sim, 4);
        let left = &members[0];
        let right = &members[2];
        left.shared.set("a", "old").unwrap();
        converge(sim, &members, "a", Some("old"));
        sim.cut(&addrs(&members[..2]), &addrs(&members[2..]));
        left.shared.set("a", "left").unwrap();
        right.shared.set("b", "right").unwrap();
        sim.run_for(secs(10));
        right.shared.delete("a").unwrap();
        left.shared.set("b", "left").unwrap();
        sim.run_for(secs(1));
        sim.heal();
        converge(sim, &members, "a", None);
        converge(sim, &members, "b", Some("left"));
        assert_eq!(losses(&members), [1, 0, 1, 0]);
        assert_eq!(history(left, "a"), [r#"Set "old""#, r#"Set "left"!"#, "Deleted"]);
        assert_eq!(history(right, "b"), [r#"Set "right"!"#, r#"Set "left""#]);
    });
}

#[test]
fn skipped_values_equal_values_and_ttls_are_no_conflicts() {
    each_seed(|sim| {
        let members = cluster(sim, 2);
        let [first, second] = [&members[0].shared, &members[1].shared];
        first.set("skipped", "1").unwrap();
        converge(sim, &members, "skipped", Some("1"));
        sim.isolate(members[0].node.addr());
        first.set("equal", &BTreeMap::from([("a", 1)])).unwrap();
        first.delete("deleted").unwrap();
        first.set_with("ttl/1", 1, ttl(600)).unwrap();
        first.set("ttl/2", 1).unwrap();
        first.set_with("ttl/3", 1, ttl(600)).unwrap();
        first.delete("ttl/3").unwrap();
        sim.run_for(secs(5));
        second.set("equal", &BTreeMap::from([("a", 1.0)])).unwrap();
        second.delete("deleted").unwrap();
        second.set("ttl/1", 2).unwrap();
        second.set("ttl/3", 2).unwrap();
        second.set_with("ttl/2", 2, ttl(600)).unwrap();
        second.set("skipped", "2").unwrap();
        second.set("skipped", "3").unwrap();
        sim.heal();
        converge(sim, &members, "skipped", Some("3"));
        sim.run_for(secs(10));
        assert_eq!(first.get("ttl/2").unwrap(), Some(2));
        assert_eq!(losses(&members), [0, 0]);
    });
}

#[test]
fn restart_does_not_report_a_loss_again() {
    let sim = &checked_sim(1);
    let with_disk = |number| builder(number).data_dir(format!("/{number}")).cluster("edits");
    let mut members = Vec::from_iter(start_all(sim, 2, with_disk).into_iter().map(Member::new));
    sim.run_for(secs(5));
    sim.isolate(members[1].node.addr());
    members[1].shared.set("k", "lost").unwrap();
    sim.run_for(secs(5));
    members[0].shared.set("k", "won").unwrap();
    sim.heal();
    converge(sim, &members, "k", Some("won"));
    sim.run_for(secs(5));
    assert_eq!(losses(&members), [0, 1]);
    sim.cut_power(&members[1].node);
    members[1] = Member::join(sim, with_disk(1));
    sim.run_for(secs(5));
    assert_eq!(losses(&members), [0, 0]);
}

#[test]
fn watch_and_history_tell_a_deletion_from_an_expiry() {
    let sim = &checked_sim(1);
    let members = cluster_with_history(sim, 3);
    let [writer, deleter, reader] = [0, 1, 2].map(|number| &members[number]);
    for key in ["deleted", "expired"] {
        writer.shared.set_with(key, 1, ttl(5)).unwrap();
    }
    sim.run_for(secs(1));
    let watch = reader.shared.watch("");
    assert_eq!(watch.try_iter().count(), 2);
    writer.shared.set_with("expired", 1, ttl(5)).unwrap();
    deleter.shared.edit("deleted").note("done").delete().unwrap();
    sim.run_for(secs(10));
    let mut removed: Vec<_> = watch.try_iter().map(|change| change.entry().clone()).collect();
    removed.sort_by_key(|entry| entry.key.clone());
    let Some(Removal::Deleted { writer: name, note, .. }) = &removed[0].removal else {
        panic!("{removed:?}");
    };
    assert_eq!((name, note.as_deref()), (&deleter.node.name(), Some("done")));
    assert_eq!(removed[0].writer, writer.node.name());
    assert_eq!(removed[1].removal, Some(Removal::Expired));
    assert_eq!(history(reader, "deleted"), ["Set 1", "Deleted"]);
    assert_eq!(history(reader, "expired"), ["Set 1", "Expired"]);
}

#[test]
fn history_is_bounded_and_is_not_crowded_out() {
    let sim = &unchecked_sim(1);
    let members = cluster_with_history(sim, 1);
    let shared = &members[0].shared;
    shared.set("flag", 1).unwrap();
    shared.set("flag", 2).unwrap();
    let start = shared.history("flag").unwrap().since;
    sim.run_for(secs(60));
    set_and_delete(&members[0], "brief", 3_000, Some(secs(60)));
    for number in 0..700 {
        shared.set("busy", number).unwrap();
        shared.set("large", value_of_size(60_000 + number)).unwrap();
    }
    assert_eq!(history(&members[0], "flag"), ["Set 1", "Set 2"]);
    assert_eq!(shared.history("flag").unwrap().since, start);
    for (key, len) in [("busy", 100), ("large", 68), ("brief/0", 1)] {
        let history = shared.history(key).unwrap();
        assert_eq!(history.changes.len(), len, "{key}");
        assert!(history.since >= start + secs(60), "{key}");
    }
    assert_eq!(shared.history("brief/0").unwrap().changes[0].change, PastKind::Deleted);
}

#[test]
fn renewal_with_a_condition_is_no_change() {
    let sim = &checked_sim(1);
    let members = cluster_with_history(sim, 1);
    let shared = &members[0].shared;
    let first = shared.edit("lease").if_absent().set_with(1, ttl(60)).unwrap();
    shared.edit("lease").if_version(first.version().unwrap()).set_with(1, ttl(60)).unwrap();
    assert_eq!(history(&members[0], "lease"), ["Set 1"]);
}

#[test]
fn renewal_does_not_hide_who_set_a_key() {
    let sim = &checked_sim(1);
    let members = cluster_with_history(sim, 1);
    let shared = &members[0].shared;
    let set = |note| shared.edit("drain").note(note).set_with(true, ttl(60)).unwrap();
    let writes = ["ana", "ana", "cron", "cron"].map(set);
    let changes = shared.history("drain").unwrap().changes;
    let versions = Vec::from_iter(changes.iter().map(|it| Some(it.version.as_str())));
    assert_eq!(versions, [writes[0].version(), writes[2].version()]);
}

#[test]
fn key_that_once_had_no_ttl_does_not_crowd_out_others_or_claim_a_whole_history() {
    let sim = &unchecked_sim(1);
    let members = cluster_with_history(sim, 1);
    let shared = &members[0].shared;
    shared.set("flag", 1).unwrap();
    shared.set("flag", 2).unwrap();
    let start = shared.history("flag").unwrap().since;
    sim.run_for(secs(60));
    for key in (0..10).map(|number| format!("cache/{number}")) {
        shared.set(&key, 0).unwrap();
        for number in 0..60 {
            shared.set_with(&key, value_of_size(60_000 + number), ttl(60)).unwrap();
        }
        shared.set(&key, 1).unwrap();
    }
    assert_eq!(history(&members[0], "flag"), ["Set 1", "Set 2"]);
    assert_eq!(history(&members[0], "cache/0"), ["Set 0", "Set 1"]);
    assert!(shared.history("cache/0").unwrap().since > start);
}

#[test]
fn keys_with_a_ttl_leave_a_tenth_of_the_table_free() {
    let mut few_keys = Limits::default();
    few_keys.keys = 400;
    let mut few_bytes = Limits::default();
    few_bytes.map_bytes = 400_000;
    for limits in [few_keys, few_bytes] {
        let sim = &checked_sim(1);
        let shared = Member::join(sim, builder(0).limits(limits)).shared;
        let count =
            |number| shared.set_with(&format!("usage/{number:02}"), value_of_size(792), ttl(60));
        assert!((0..90).all(|number| count(number).is_ok()));
        assert!(matches!(count(90), Err(Error::SharedKeysFull { .. })));
        count(0).unwrap();
        shared.set("kill_switch", true).unwrap();
        shared.import([("usage/90", Value::encode(&1).unwrap(), Some(secs(60)))]).unwrap();
    }
}
