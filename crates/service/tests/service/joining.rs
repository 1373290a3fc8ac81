//! Calls from a node that hasn't joined yet.

use std::time::Duration;

use grapevine_service::{ActError, Service};
use serde_json::{Value, json};

use crate::harness::{LONG, by, calm, echo, first, server, with_others};

#[test]
fn only_calls_that_depend_on_other_members_wait_for_an_overdue_join() {
    let gossip = calm().seed("127.0.0.1:1");
    let service = Service::builder().gossip(gossip).start().unwrap();
    service.add("cmd:here", |_: Value| Ok([1])).unwrap();
    assert_eq!(service.act("cmd:here"), Ok([1]));
    let call = |pattern| service.call(pattern).timeout(Duration::from_millis(20));
    for error in [
        call("cmd:there").default(json!({})).send::<Value>().unwrap_err(),
        call("cmd:here").shard("anna").send::<Value>().unwrap_err(),
        call("cmd:here").to("other").send::<Value>().unwrap_err(),
        call("cmd:here").tell_all().unwrap_err(),
    ] {
        assert!(matches!(error, ActError::NotJoined(_)) && error.is_not_run(), "{error}");
    }
}

#[test]
fn local_action_does_not_answer_before_the_cluster_is_known() {
    let _others = with_others();
    let specific = first(server());
    echo(&specific, "cmd:tax,country:de", "specific");
    let gossip = calm().interval(Duration::from_secs(5)).seed("127.0.0.1:1");
    let general = Service::builder().gossip(gossip).start().unwrap();
    echo(&general, "cmd:tax", "general");
    let call = |timeout| general.call("cmd:tax,country:de").timeout(timeout).send::<Value>();
    std::thread::scope(|scope| {
        let patient = scope.spawn(|| call(LONG));
        assert!(matches!(call(Duration::from_millis(50)), Err(ActError::NotJoined(_))));
        general.node().join([specific.node().addr()], LONG).unwrap();
        assert_eq!(by(&patient.join().unwrap().unwrap()), "specific");
    });
}
