//! Calls from a node that hasn't joined yet.

use std::time::Duration;

use grapevine_service::{ActError, Service};
use serde_json::{Value, json};

#[test]
fn only_calls_that_depend_on_other_members_wait_for_the_join() {
    let gossip = grapevine::Node::builder().seed("127.0.0.1:1");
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
