//! Which cluster a host joins with its data directory, and what it does while it finds none.

use std::net::IpAddr;

use grapevine_cluster::{DetectorConfig, Health, MemberFilter};
use grapevine_testkit::{ms, with};

use super::disk::{confirm, cut_power, host};
use super::*;

#[test]
fn copy_of_a_disk_does_not_lead_back_to_its_cluster() {
    // The copy runs at a new address or at the original's.
    for number in [9, 2] {
        each_seed(|sim| {
            let seeds = |number| (number > 0).then(|| addr(0));
            let mut members = with_setting(sim, |number| host(number).seeds(seeds(number)));
            sim.cut_power(&members.pop().unwrap().node);
            let error = sim.start(at(number).data_dir("2")).unwrap_err().to_string();
            assert!(error.contains("same `seed` again"), "{error}");
            assert!(error.contains(&format!("its own address, {}", addr(number))), "{error}");

            let copy = at(number).data_dir("2").seed(addr(number));
            let staging = Member::start(sim, copy);
            staging.shared.set("mode", "staging").unwrap();
            assert_stays(sim, &members, "mode", Some("production"), TIMEOUT);
            cut_power(sim, &members);
            let members = [0, 1].map(|it| Member::start(sim, host(it).seeds(seeds(it))));
            assert_stays(sim, &members, "mode", Some("production"), TIMEOUT);
        });
    }
}

#[test]
fn member_that_lost_its_seeds_rejoins_once_it_has_them_again() {
    let sim = &checked_sim(1);
    let seeds = |number| (number > 0).then(|| addr(0));
    let members = with_setting(sim, |number| host(number).seeds(seeds(number)));
    cut_power(sim, &members);
    assert_eq!(sim.start(host(1)).unwrap_err().code(), "data_dir");
    // The first node has never had any.
    let members = [0, 1].map(|it| Member::start(sim, host(it).seeds(seeds(it))));
    assert_stays(sim, &members, "mode", Some("production"), TIMEOUT);
}

#[test]
fn members_that_restart_together_find_a_survivor_that_has_not_noticed() {
    each_seed(|sim| {
        let detector = with!(DetectorConfig { tolerance: 20.0, ..DetectorConfig::default() });
        let patient = |number| at(number).seed("all.example").detector(detector);
        sim.set_hostname("all.example", [0, 1, 2].map(|number| addr(number).ip()));
        let nodes = start_all(sim, 3, patient);
        nodes[2].shared().set("mode", "production").unwrap();
        sim.run_for(secs(100));
        sim.set_hostname("all.example", [addr(0).ip(), addr(1).ip()]);
        nodes[0].stop();
        nodes[1].stop();
        let [seed, _other] = [0, 1].map(|number| Member::start(sim, patient(number)));
        seed.node.wait_joined(TIMEOUT).unwrap();
        assert_eq!(seed.get("mode").as_deref(), Some("production"));
    });
}

#[test]
fn address_that_a_seed_used_to_have_does_not_lead_to_another_cluster() {
    let sim = &checked_sim(1);
    sim.set_hostname("seed.example", [addr(0).ip()]);
    let waiting = Member::start(sim, host(1).seed("seed.example"));
    sim.run_for(secs(5));
    sim.set_hostname("seed.example", []);
    sim.run_for(secs(5));
    let _stranger = Member::join(sim, builder(0));
    waiting.node.wait_joined(TIMEOUT).unwrap_err();
}

#[test]
fn members_that_were_joined_by_hand_find_each_other_after_a_power_cut() {
    each_seed(|sim| {
        let members = [0, 1].map(|number| Member::start(sim, host(number)));
        members[1].node.join([addr(0)], TIMEOUT).unwrap();
        sim.run_for(secs(5));
        cut_power(sim, &members);
        let files = sim.engine().files("1").clone();
        *sim.engine().files("9") = files;
        let members = [0, 1, 9].map(|number| Member::join(sim, host(number)));
        sim.run_for(TIMEOUT);
        assert_eq!(
            members.each_ref().map(|it| it.node.members(MemberFilter::alive()).len()),
            [2, 2, 1]
        );
    });
}

#[test]
fn seed_with_a_new_disk_waits_for_a_member_that_has_the_keys() {
    for survivor in [1, 2] {
        each_seed(|sim| {
            let host = |number| host(number).seeds([addr(0), addr(1)]);
            cut_power(sim, &with_setting(sim, host));
            sim.engine().files("0").clear();
            // A new host is no help, even once the two remember each other.
            for _ in 0..2 {
                let new = [0, 9].map(|number| Member::start(sim, host(number)));
                let error = new[0].shared.wait_readable(2 * TIMEOUT).unwrap_err().to_string();
                assert!(error.contains("itself as the only seed"), "{error}");
                new[1].shared.wait_readable(Duration::ZERO).unwrap_err();
            }
            let members = [0, survivor].map(|number| Member::start(sim, host(number)));
            members[0].node.wait_joined(TIMEOUT).unwrap();
            assert_all_read(&members, "mode", Some("production"));
        });
    }
}

#[test]
fn seed_that_has_been_ready_starts_alone_even_without_keys() {
    each_seed(|sim| {
        Member::join(sim, host(0).seed(addr(0)));
        let seed = Member::join(sim, host(0).seeds([addr(0), addr(1)]));
        confirm(seed.shared.set("mode", "fast"));
    });
}

#[test]
fn other_addresses_of_its_own_host_are_not_other_seeds() {
    let sim = &checked_sim(1);
    let others = ["127.0.1.1", "fd00::1"].map(|ip| ip.parse::<IpAddr>().unwrap());
    sim.set_hostname("self.example", [addr(0).ip(), others[0], others[1]]);
    Member::join(sim, host(0).seed("self.example"));
}

#[test]
fn members_become_ready_although_the_first_one_leaves_at_once() {
    each_seed(|sim| {
        let members = [0, 1, 2].map(|number| Member::start(sim, builder(number)));
        confirm(members[0].shared.set("mode", "fast"));
        members[0].node.leave(TIMEOUT).unwrap();
        members[1].node.wait_joined(TIMEOUT).unwrap();
    });
}

#[test]
fn host_that_boots_offline_reads_its_saved_keys_but_queues_no_write() {
    each_seed(|sim| {
        let (members, watch) = reboot_after_a_deletion(sim);
        sim.isolate(addr(2).into());
        let Member { node, shared } = &members[2];
        shared.wait_readable(ms(9_990)).unwrap_err();
        assert!(changes(&watch).is_empty());
        let start = sim.elapsed();
        for _ in 0..2 {
            assert_eq!(shared.set("other", "default").unwrap_err().code(), "not_joined");
        }
        assert_eq!(sim.elapsed() - start, ms(10));
        assert_eq!(changes(&watch), ["added mode=production"]);
        assert_eq!(node.health(), Health::Joining);
        sim.heal();
        node.wait_joined(TIMEOUT).unwrap();
        assert_eq!(changes(&watch), ["removed mode"]);
        confirm(shared.set("other", "value"));
    });
}

#[test]
fn watch_shows_nothing_that_the_join_corrects() {
    each_seed(|sim| {
        let (members, watch) = reboot_after_a_deletion(sim);
        members[0].shared.set("other", "value").unwrap();
        sim.run_for(TIMEOUT);
        assert_eq!(changes(&watch), ["added other=value"]);
    });
}

/// Starts three members, which all save a setting.
fn with_setting(sim: &Sim, host: impl Fn(u8) -> Builder) -> Vec<Member> {
    let members: Vec<Member> = (0..3).map(|number| Member::start(sim, host(number))).collect();
    confirm(members[0].shared.set("mode", "production"));
    sim.run_for(secs(5));
    members
}

/// The last member has missed the deletion of the setting, and has just opened the watch.
fn reboot_after_a_deletion(sim: &Sim) -> (Vec<Member>, Watch<SharedEntry>) {
    let host = |number| host(number).seed(addr(0));
    let mut members = with_setting(sim, host);
    sim.cut_power(&members[2].node);
    members[0].shared.delete("mode").unwrap();
    sim.run_for(secs(5));
    members[2] = Member::start(sim, host(2));
    let watch = members[2].shared.watch("");
    (members, watch)
}
