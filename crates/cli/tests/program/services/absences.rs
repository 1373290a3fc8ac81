//! Workers that stop, and operators who retire their patterns.

use serde_json::json;

use super::{calling, failure, knows, result, serve, serving};
use crate::harness::until;

const PURGE: &str = "cmd:purge=echo '[\"general\"]'";
const DRY: &str = "cmd:purge,dry:true";

#[test]
fn pattern_of_a_disconnected_worker_is_absent_until_it_is_retired() {
    let host = serving(&[PURGE], &[]);
    let mut worker = host.connect();
    serve(&mut worker, DRY);
    let caller = calling(&host, &["cmd:purge", DRY]);
    drop(worker);
    knows(&caller, &host.peer, &["cmd:purge"]);
    for agent in [&host, &caller] {
        let error = agent.run(&["act", DRY]).failed();
        assert!(error.contains(&format!("{DRY:?}")) && error.contains("retire"), "{error}");
        assert_eq!(agent.connect().done(json!({"do": "services"}))["absent"], json!([DRY]));
        assert!(agent.run(&["services"]).done().contains("(absent)"));
    }

    assert!(caller.run(&["retire", "cmd:prune"]).err.contains("no such pattern"));
    assert_eq!(caller.run(&["retire", "dry:true,cmd:purge"]).done(), "");
    for agent in [&host, &caller] {
        agent.logs("no longer absent, because they were retired");
        assert_eq!(result(&mut agent.connect(), DRY), json!(["general"]));
    }
}

#[test]
fn only_the_withdrawal_of_one_pattern_retires_it() {
    let host = serving(&[PURGE], &[]);
    let (mut worker, mut caller) = (host.connect(), host.connect());
    serve(&mut worker, DRY);
    worker.done(json!({"do": "withdraw", "pattern": DRY}));
    assert_eq!(result(&mut caller, DRY), json!(["general"]));

    serve(&mut worker, DRY);
    worker.done(json!({"do": "withdraw"}));
    assert_eq!(failure(&mut caller, DRY).0, "act_not_found");
    drop(worker);
    assert_eq!(failure(&mut caller, DRY).0, "act_not_found");

    // An application may have a connection for each pattern, and another for its requests.
    caller.done(json!({"do": "withdraw", "pattern": DRY}));
    assert_eq!(result(&mut caller, DRY), json!(["general"]));
}

#[test]
fn withdrawal_before_a_disconnection_is_part_of_the_stop() {
    let host = serving(&[PURGE], &[]);
    let mut worker = host.connect();
    serve(&mut worker, DRY);
    // The linger makes sure that the disconnection comes in time.
    worker.done(json!({"do": "withdraw", "pattern": DRY, "linger_ms": 2_000}));
    drop(worker);
    let mut caller = host.connect();
    until("it is absent", || caller.done(json!({"do": "services"}))["absent"] == json!([DRY]));
    assert_eq!(failure(&mut caller, DRY).0, "act_not_found");
}
