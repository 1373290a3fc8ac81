//! Seeds that the application looks up.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use grapevine_cluster::sim::{DnsFaults, Sim};
use grapevine_cluster::{Builder, Node};
use grapevine_testkit::nodes::{MINUTE, addr, at, each_seed, is_whole, live_peers, start_all};
use grapevine_testkit::{checked_sim, ms, secs};

/// A list of hosts that counts its queries.
#[derive(Clone, Default)]
struct Inventory(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    listed: Vec<SocketAddr>,
    error: Option<&'static str>,
    queries: usize,
}

impl Inventory {
    fn of(numbers: &[u8]) -> Inventory {
        let inventory = Inventory::default();
        inventory.list(numbers);
        inventory
    }

    fn list(&self, numbers: &[u8]) {
        self.0.lock().unwrap().listed = numbers.iter().copied().map(addr).collect();
    }

    fn fail_with(&self, error: Option<&'static str>) {
        self.0.lock().unwrap().error = error;
    }

    fn queries_in(&self, sim: &Sim, minutes: u32) -> usize {
        self.0.lock().unwrap().queries = 0;
        sim.run_for(MINUTE * minutes);
        self.0.lock().unwrap().queries
    }

    fn node(&self, number: u8) -> Builder {
        self.node_of("hosts", number)
    }

    fn node_of(&self, name: &str, number: u8) -> Builder {
        let inventory = self.clone();
        at(number).seed_lookup(name, move || {
            let mut state = inventory.0.lock().unwrap();
            state.queries += 1;
            state.error.map_or(Ok(state.listed.clone()), |error| Err(io::Error::other(error)))
        })
    }
}

fn warnings(sim: &Sim) -> Vec<String> {
    let engine = sim.engine();
    engine.recorded().lines().filter(|line| line.contains("WARN")).map(str::to_owned).collect()
}

fn error_of(node: &Node) -> String {
    node.wait_joined(secs(40)).unwrap_err().to_string()
}

#[test]
fn cluster_outlives_all_of_its_first_hosts() {
    each_seed(|sim| {
        let inventory = Inventory::of(&[0, 1, 2]);
        let mut nodes = start_all(sim, 3, |number| inventory.node(number));
        nodes[0].shared().set("mode", "live").unwrap();
        for new in 3..6 {
            sim.run_for(secs(5));
            nodes.remove(0).stop();
            inventory.list(&[new - 2, new - 1, new]);
            nodes.push(sim.start(inventory.node(new)).unwrap());
            nodes[2].wait_joined(secs(10)).unwrap();
            assert!(nodes[2].shared().value("mode").unwrap().is_some());
        }
    });
}

#[test]
fn only_seed_is_found_even_if_it_starts_as_soon_as_it_is_listed() {
    for delay in 0..6 {
        let sim = &checked_sim(delay);
        let inventory = Inventory::of(&[0]);
        let nodes = start_all(sim, 2, |number| inventory.node(number));
        nodes[1].shared().set("mode", "live").unwrap();
        nodes[0].stop();
        sim.run_for(secs(30 + delay));
        inventory.list(&[2]);
        let seed = sim.start(inventory.node(2)).unwrap();
        seed.wait_joined(secs(20)).unwrap();
        assert!(seed.shared().value("mode").unwrap().is_some(), "after {delay} s");
    }
}

#[test]
fn cold_start_with_a_slow_lookup_is_quiet_and_fits_within_the_default_wait() {
    for (lookup, stagger) in [(0, 0), (1_500, 1_000), (3_000, 0), (3_000, 300), (3_000, 2_700)] {
        let sim = &checked_sim(stagger);
        sim.engine().record();
        sim.set_dns_faults(DnsFaults::NONE.with_delay(ms(lookup)));
        // The second node isn't listed.
        let inventory = Inventory::of(&[0, 2, 3]);
        let mut nodes = vec![sim.start(inventory.node(0)).unwrap()];
        for number in 1..4 {
            sim.run_for(ms(stagger));
            nodes.push(sim.start(inventory.node(number)).unwrap());
        }
        sim.run_for(ms(9_500 - 3 * stagger));
        for node in &nodes {
            assert!(node.health().is_ready(), "{}: {lookup} ms, {stagger} ms", node.addr());
            sim.run_for(ms(stagger));
        }
        sim.run_for(secs(5));
        assert!(is_whole(&nodes));
        assert_eq!(warnings(sim), [""; 0]);
    }
}

#[test]
fn only_seed_is_found_despite_a_slow_lookup() {
    for interval in [ms(200), secs(1)] {
        for phase in 0..20 {
            let sim = &checked_sim(phase);
            let inventory = Inventory::of(&[0]);
            let nodes = start_all(sim, 2, |number| inventory.node(number).interval(interval));
            nodes[1].shared().set("mode", "live").unwrap();
            sim.set_dns_faults(DnsFaults::NONE.with_delay(secs(3)));
            nodes[0].stop();
            sim.run_for(ms(700 * phase));
            let seed = sim.start(inventory.node(2).interval(interval)).unwrap();
            // Every lookup that began before the seed's own misses it.
            sim.run_for(ms(2_999));
            inventory.list(&[2]);
            seed.wait_joined(secs(20)).unwrap();
            assert!(seed.shared().value("mode").unwrap().is_some(), "{interval:?} {phase}");
        }
    }
}

#[test]
fn only_seed_is_found_although_its_own_lookup_is_quicker() {
    for phase in 0..20 {
        let sim = &checked_sim(phase);
        let inventory = Inventory::of(&[0]);
        let nodes = start_all(sim, 2, |number| inventory.node(number));
        nodes[1].shared().set("mode", "live").unwrap();
        let slow = DnsFaults::NONE.with_delay(secs(3));
        sim.set_dns_faults(slow.clone());
        nodes[0].stop();
        sim.run_for(ms(700 * phase));
        sim.set_dns_faults(DnsFaults::NONE);
        inventory.list(&[2]);
        let seed = sim.start(inventory.node(2)).unwrap();
        sim.run_for(ms(1));
        sim.set_dns_faults(slow);
        // A lookup that has just begun ends after three seconds, and can miss the seed.
        inventory.list(&[0]);
        sim.run_for(ms(2_998));
        inventory.list(&[2]);
        seed.wait_joined(secs(20)).unwrap();
        assert!(seed.shared().value("mode").unwrap().is_some(), "{phase}");
    }
}

#[test]
fn sides_that_have_forgotten_each_other_meet_again() {
    let sim = &checked_sim(1);
    let inventory = Inventory::of(&[0, 1, 2, 3]);
    let nodes = start_all(sim, 4, |number| inventory.node(number).grace(secs(10)));
    sim.cut(&[addr(0).into(), addr(1).into()], &[addr(2).into(), addr(3).into()]);
    sim.run_for(2 * MINUTE);
    sim.heal();
    assert!(sim.run_until(3 * MINUTE, || is_whole(&nodes)));
}

#[test]
fn lookup_that_goes_wrong_says_why_and_starts_no_cluster() {
    let sim = &checked_sim(1);
    let inventory = Inventory::of(&[]);
    let node = sim.start(inventory.node(0)).unwrap();
    assert!(
        error_of(&node).contains("the seed lookup \"hosts\" has failed (it found no addresses)")
    );
    inventory.list(&[0]);
    inventory.fail_with(Some("the token has expired"));
    assert!(error_of(&node).contains("(the token has expired)"));
    inventory.fail_with(None);
    node.wait_joined(secs(20)).unwrap();

    let panicking = sim.start(at(1).seed_lookup("bad", || panic!("on purpose"))).unwrap();
    assert!(error_of(&panicking).contains("(it panicked)"));
    sim.set_dns_faults(DnsFaults::NONE.with_delay(10 * MINUTE));
    let hanging = sim.start(inventory.node(2)).unwrap();
    // That is as of the node's last step before the timeout.
    let error = error_of(&hanging);
    assert!(error.contains("has been running for 39 s"), "{error}");
}

#[test]
fn fixed_seed_beside_an_empty_lookup_starts_the_cluster() {
    let sim = &checked_sim(1);
    let node = sim.start(Inventory::of(&[]).node(0).seed(addr(0))).unwrap();
    node.wait_joined(secs(10)).unwrap();
}

#[test]
fn lookup_that_fails_after_the_join_is_logged_once_a_minute() {
    let sim = &checked_sim(1);
    let inventory = Inventory::of(&[0, 1]);
    let _nodes = start_all(sim, 2, |number| inventory.node(number));
    sim.engine().record();
    inventory.fail_with(Some("the token has expired"));
    sim.run_for(5 * MINUTE);
    let warnings = warnings(sim);
    assert!((2 * 3..=2 * 5).contains(&warnings.len()), "{warnings:?}");
    assert!(warnings.iter().all(|line| line.contains("the token has expired")), "{warnings:?}");
}

#[test]
fn lookups_are_sparing_at_any_interval() {
    for (interval, in_ten_minutes) in [(ms(200), 14..=20), (secs(1), 7..=14)] {
        let sim = &checked_sim(1);
        let inventory = Inventory::of(&[0]);
        let node = sim.start(inventory.node(1).interval(interval)).unwrap();
        assert!((15..=20).contains(&inventory.queries_in(sim, 1)));
        assert!((15..=19).contains(&inventory.queries_in(sim, 1)));
        let _seed = sim.start(at(0).interval(interval)).unwrap();
        node.wait_joined(secs(10)).unwrap();
        assert!(in_ten_minutes.contains(&inventory.queries_in(sim, 10)));
    }
}

#[test]
fn clusters_with_different_lookups_stay_apart_when_an_address_is_reused() {
    let sim = &checked_sim(1);
    let ours = Inventory::of(&[0]);
    let nodes = start_all(sim, 3, |number| ours.node_of("ours", number));
    nodes[2].stop();
    let stranger = sim.start(Inventory::of(&[2]).node_of("theirs", 2)).unwrap();
    sim.run_for(2 * MINUTE);
    assert!(stranger.health().is_ready() && live_peers(&stranger).is_empty());
}

#[test]
fn name_may_look_like_an_address_but_must_be_unique() {
    let sim = &checked_sim(1);
    let _seed = sim.start(at(0)).unwrap();
    let node = sim.start(Inventory::of(&[0]).node_of("10.9.9.9:9000", 1)).unwrap();
    node.wait_joined(secs(10)).unwrap();
    for name in ["hosts", " "] {
        let builder = Inventory::default().node(2).seed_lookup(name, || Ok(Vec::new()));
        assert_eq!(sim.start(builder).unwrap_err().code(), "config");
    }
}

#[test]
fn lookup_that_uses_the_simulation_fails_instead_of_deadlocking() {
    let sim = checked_sim(1);
    let seed = sim.start(at(0)).unwrap();
    let same = seed.clone();
    let builder = at(1).seed_lookup("seed", move || Ok(vec![same.addr().socket_addr()]));
    assert!(error_of(&sim.start(builder).unwrap()).contains("it panicked"));
}
