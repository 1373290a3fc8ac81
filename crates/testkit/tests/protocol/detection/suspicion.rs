//! Tests of the time between a report and a failure, of isolation, and of members that were away.

use grapevine_cluster::internals::{Message, Record};
use grapevine_cluster::{Config, DetectorConfig, Event, EventKind, MemberState, PeerAddr};
use grapevine_testkit::forge::Forger;
use grapevine_testkit::{Net, config, ms, secs, with};

fn settled(size: usize, config: Config) -> (Net, Vec<PeerAddr>) {
    let mut net = Net::new(32);
    let nodes = net.cluster(size, config);
    net.run_for(secs(30));
    nodes.iter().for_each(|at| drop(net.take_events(*at)));
    (net, nodes)
}

fn is_suspected(net: &Net, at: PeerAddr, peer: PeerAddr) -> bool {
    net.core(at).peer(net.local(at), peer).unwrap().suspected
}

fn report(net: &mut Net, at: PeerAddr, suspect: PeerAddr) {
    let own = net.core(suspect).members().own_record();
    let record = Record { status: own.status.with(MemberState::Failed), ..own };
    net.inject(at, Forger::new().addr(), &Forger::new().rumor(&[record]));
}

#[test]
fn false_report_shows_in_the_list_and_causes_no_event() {
    let (mut net, nodes) = settled(10, config());
    report(&mut net, nodes[1], nodes[0]);
    assert!(is_suspected(&net, nodes[1], nodes[0]));
    net.run_for(secs(1));
    assert!(
        nodes.iter().all(|at| net.events(*at).is_empty() && !is_suspected(&net, *at, nodes[0]))
    );
}

#[test]
#[ignore = "slow"]
fn few_members_ask_a_suspect() {
    let (mut net, nodes) = settled(120, config());
    net.crash(nodes[7]);
    net.tap();
    net.run_for(secs(3));
    assert!(net.agrees());
    let mut sent = net.tapped();
    sent.retain(|(_, to, bytes)| {
        *to == nodes[7].socket_addr()
            && matches!(Message::decode(bytes), Ok((_, Message::Records(_))))
    });
    assert!((30..100).contains(&sent.len()), "{} datagrams", sent.len());
}

/// Each of them reaches only the suspect, so no rumor brings the refutation.
#[test]
#[ignore = "slow"]
fn member_without_neighbors_asks_the_suspect_itself() {
    let (mut net, nodes) = settled(120, config());
    for (at, suspect) in nodes.iter().zip(&nodes[100..110]) {
        let others: Vec<PeerAddr> =
            nodes.iter().copied().filter(|other| other != suspect).collect();
        net.cut(&[*at], &others);
        report(&mut net, *at, *suspect);
        net.run_for(ms(600));
        assert_eq!(net.take_events(*at), []);
        net.heal();
        net.run_for(secs(2));
    }
}

#[test]
fn member_that_refutes_again_and_again_is_reported_less_often() {
    let (mut net, nodes) = settled(6, config());
    for _ in 0..12 {
        net.pause(nodes[5]);
        net.run_for(secs(3));
        net.resume(nodes[5]);
        net.run_for(secs(1));
    }
    let failures = net.count(nodes[0], |event| event.kind() == EventKind::PeerFailed);
    assert!((1..=6).contains(&failures), "{failures}");
    net.run_for(secs(140));
    net.crash(nodes[5]);
    assert!(net.run_until(secs(4), Net::agrees).is_some(), "the observers have forgotten it");
}

#[test]
fn isolated_node_keeps_its_view_for_the_configured_time() {
    let detector = with!(DetectorConfig { isolation: 20.0, ..DetectorConfig::default() });
    let (mut net, nodes) = settled(3, with!(Config { detector, ..config() }));
    net.isolate(nodes[0]);
    net.run_for(secs(20));
    assert!(net.core(nodes[0]).stats().isolated && is_suspected(&net, nodes[0], nodes[1]));
    net.settle();
    let mut events = net.take_events(nodes[0]);
    // The peers did report it, and may or may not have told it yet.
    events.retain(|event| event.kind() != EventKind::ReportedFailed);
    assert_eq!(events, [Event::Isolated, Event::Reconnected]);
    net.isolate(nodes[0]);
    net.run_for(secs(23));
    assert_eq!(net.listed(nodes[0], MemberState::Failed), nodes[1..]);
}

#[test]
fn single_peer_has_time_to_answer_the_last_probe() {
    let (mut net, nodes) = settled(2, config());
    net.crash(nodes[1]);
    assert!(net.run_until(secs(5), |net| net.core(nodes[0]).stats().isolated).is_some());
    assert_eq!(net.listed(nodes[0], MemberState::Failed), []);
    net.run_for(ms(200));
    assert_eq!(net.listed(nodes[0], MemberState::Failed), [nodes[1]]);
}

/// The node is told of dropped datagrams before each of its decisions.
#[test]
fn dropped_datagrams_delay_a_failure_for_a_limited_time() {
    let (mut net, nodes) = settled(2, config());
    let start = net.now();
    net.crash(nodes[1]);
    while !net.agrees() && net.now() - start < secs(30) {
        net.run_for(ms(200));
        net.act(nodes[0], |node, now, out| {
            node.suspects(now, out);
            node.probe_again();
        });
    }
    assert!((10..13).contains(&(net.now() - start).as_secs()), "{:?}", net.now() - start);
}

#[test]
#[ignore = "slow"]
fn leave_and_forget_reach_members_that_were_away() {
    for (count, time) in [(1, ms(1_500)), (1, secs(30)), (3, secs(30))] {
        let (mut net, nodes) = settled(10, config());
        let (away, others, crashed, leaving) = (&nodes[1..=count], &nodes[4..], nodes[8], nodes[9]);
        net.crash(crashed);
        net.run_for(secs(200));
        let rest: Vec<PeerAddr> = nodes.iter().copied().filter(|at| !away.contains(at)).collect();
        net.cut(away, &rest);
        net.run_for(time / 2);
        net.forget(others[0], crashed).unwrap();
        net.leave(leaving);
        net.run_for(time / 2);
        net.crash(leaving);
        net.heal();
        net.run_for(secs(12));
        for at in away {
            let states = (net.state(*at, crashed), net.state(*at, leaving));
            assert_eq!(states, (None, Some(MemberState::Left)), "{count} for {time:?}");
        }
    }
}

/// The suspect is out of reach of the member that has the report, and no member asks it yet.
#[test]
fn neighbors_pass_a_report_to_the_suspect_at_once() {
    let (mut net, nodes) = settled(3, config());
    net.cut(&nodes[..1], &nodes[1..2]);
    report(&mut net, nodes[1], nodes[0]);
    net.run_for(ms(20));
    assert!(!is_suspected(&net, nodes[1], nodes[0]));
}

/// The cluster has formed on a fast network, and has sent no rumor since.
#[test]
fn suspicion_follows_the_round_trip_in_a_quiet_cluster() {
    let (mut net, nodes) = settled(3, config());
    net.faults().delay = ms(150)..ms(151);
    net.cut(&nodes[..1], &nodes[1..2]);
    net.run_for(secs(60));
    report(&mut net, nodes[1], nodes[0]);
    net.run_for(secs(2));
    assert_eq!(net.take_events(nodes[1]), []);
}

#[test]
fn suspect_is_asked_again_after_the_system_has_dropped_datagrams() {
    let (mut net, nodes) = settled(3, config());
    net.isolate(nodes[1]);
    report(&mut net, nodes[1], nodes[0]);
    net.run_for(ms(280));
    net.act(nodes[1], |node, _, _| node.probe_again());
    net.run_for(ms(50));
    net.heal();
    net.run_for(secs(1));
    assert_eq!(net.take_events(nodes[1]), []);
}
