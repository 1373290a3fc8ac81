//! A private hook passes its call on to all, and only its own record stops protecting that call.

use grapevine_cluster::Health;
use grapevine_cluster::transport::MemoryNetwork;
use grapevine_service::Service;
use serde_json::{Value, json};

use crate::absences::{DRY, PURGE, records};
use crate::harness::{
    Gate, LONG, calm, echo, finds_offers, first, join, patient, server, until, with_others,
};
use crate::joining::{fill_shared_keys, too_small};
use crate::to_all::outcomes;

const EU: &str = "cmd:purge,dry:true,zone:eu";
const LACKS_DRY: &str = "lacks cmd:purge,dry:true";

#[test]
fn private_hook_passes_its_call_on_to_every_general_action() {
    let _others = with_others();
    let general = general_member();
    let other = join(&general, server());
    echo(&other, PURGE, "other");
    let host = host_beside(&general, 2);
    add_hook(&host, DRY, |host, message| json!(outcomes(host.call(message).prior())));
    is_recorded_for_host(&host, DRY);
    assert_eq!(host.act::<Value>(DRY).unwrap(), json!(["general", "other"]));
    host.close();
}

#[test]
fn private_hook_passes_a_message_on_to_all() {
    let _others = with_others();
    let general = first(server());
    let handler = Gate::new(&general, PURGE);
    let host = host_beside(&general, 1);
    add_hook(&host, DRY, |host, message| json!([host.call(message).prior().tell_all().ok()]));
    is_recorded_for_host(&host, DRY);
    assert_eq!(host.act::<Value>(DRY).unwrap(), json!([1]));
    assert_eq!(handler.begun()["dry"], true);
    handler.open();
    host.close();
}

#[test]
fn nested_call_that_is_no_prior_stays_protected() {
    let _others = with_others();
    let general = general_member();
    let host = host_beside(&general, 1);
    // The first hook's turn doesn't carry over to a new call by its prior.
    add_hook(&host, EU, |host, message| {
        if message["again"] == true {
            return json!({"by": "hook"});
        }
        host.call(message).prior().send().unwrap()
    });
    add_hook(&host, "cmd:purge,zone:eu", |host, mut message| {
        message["again"] = json!(true);
        json!(outcomes(host.call(message)))
    });
    is_recorded_for_host(&host, EU);
    assert_eq!(host.act::<Value>(EU).unwrap(), json!(["hook", format!("lacks {EU}")]));
    host.close();
}

#[test]
fn prior_stops_at_another_private_pattern_until_that_has_had_its_turn() {
    let _others = with_others();
    let general = general_member();
    let host = host_beside(&general, 1);
    add_hook(&host, EU, |host, message| json!(outcomes(host.call(message).prior())));
    echo(&host, DRY, "private");
    is_recorded_for_host(&host, EU);
    is_recorded_for_host(&host, DRY);
    assert_eq!(host.act::<Value>(EU).unwrap(), json!([LACKS_DRY, "private"]));
    host.remove(DRY).unwrap();
    assert_eq!(host.act::<Value>(EU).unwrap(), json!([LACKS_DRY]));

    host.remove(EU).unwrap();
    add_hook(&host, EU, |host, message| host.call(message).prior().send().unwrap());
    add_hook(&host, DRY, |host, message| json!(outcomes(host.call(message).prior())));
    assert_eq!(host.act::<Value>(EU).unwrap(), json!(["general"]));
    host.close();
}

#[test]
fn joining_provider_gets_the_record_that_the_cluster_has_of_the_hooks_pattern() {
    let _others = with_others();
    let network = MemoryNetwork::new();
    let on_network = || calm().transport(network.bind(([127, 0, 0, 1], 0).into()).unwrap());
    let general = server().gossip(on_network()).start().unwrap();
    echo(&general, PURGE, "general");
    fill_shared_keys(&general);
    let node = || on_network().seed(general.node().addr());
    let host = patient().gossip(node()).start().unwrap();
    host.wait_joined(LONG).unwrap();
    add_hook(&host, DRY, |host, message| json!(outcomes(host.call(message).prior())));
    let newcomer = server().gossip(node().limits(too_small())).start().unwrap();
    echo(&newcomer, PURGE, "newcomer");
    finds_offers(&host, PURGE, 2);

    // Calls still reach the newcomer, but the record doesn't.
    for member in [&general, &host] {
        network.cut(member.node().addr().into(), newcomer.node().addr().into());
    }
    let record = serde_json::from_value(json!({"pattern": DRY})).unwrap();
    host.import_records(&[record], "").unwrap();
    until("it applies", || host.act::<Value>(DRY).unwrap()[0] == LACKS_DRY);
    assert_eq!(host.act::<Value>(DRY).unwrap(), json!([LACKS_DRY, LACKS_DRY]));
    assert_eq!(newcomer.node().health(), Health::Joining);
    host.close();
}

fn general_member() -> Service {
    let general = first(server());
    echo(&general, PURGE, "general");
    general
}

/// Starts a member that others can't call, and waits until it knows the general action's providers.
fn host_beside(seed: &Service, providers: usize) -> Service {
    let node = calm().name("host").seed(seed.node().addr());
    let host = patient().gossip(node).start().unwrap();
    host.wait_joined(LONG).unwrap();
    finds_offers(&host, PURGE, providers);
    host
}

fn add_hook(host: &Service, pattern: &str, hook: fn(&Service, Value) -> Value) {
    let inner = host.clone();
    host.add(pattern, move |message: Value| Ok(hook(&inner, message))).unwrap();
}

fn is_recorded_for_host(host: &Service, pattern: &str) {
    until("it is recorded", || records(host).contains(&format!("{pattern} on host")));
}
