//! Selecting members with filters, and entries by their exact key.

use serde_json::{Value, json};

use crate::harness::{Agent, all_alive, until};

/// Starts the members `web` and `db`, and returns them in this order.
fn pair() -> (Agent, Agent) {
    let web = Agent::start(&["--name=web", "--zone=eu", "--set=port=80", "--set=ports=[80]"]);
    let db = Agent::join(&web, &["--name=db", "--zone=us", "--set=port=\"80\""]);
    all_alive(&[&web, &db]);
    (web, db)
}

fn names(agent: &Agent, request: Value) -> Vec<String> {
    let reply = agent.connect().done(request);
    let members = reply["members"].as_array().unwrap().iter();
    let mut names: Vec<String> = members.map(|it| it["name"].as_str().unwrap().into()).collect();
    names.sort();
    names
}

#[test]
fn members_and_owners_take_the_same_filter() {
    let (web, _db) = pair();
    for (filter, expected) in [
        (json!({}), &["db", "web"][..]),
        (json!({"states": ["failed", "alive"]}), &["db", "web"]),
        (json!({"states": ["failed", "left"]}), &[]),
        (json!({"zone": "us"}), &["db"]),
        (json!({"with_keys": ["port", "ports"]}), &["web"]),
        (json!({"with_values": {"port": 80, "ports": [80]}}), &["web"]),
        (json!({"with_values": {"port": "80"}}), &["db"]),
        (json!({"with_text": {"port": "80"}}), &["db", "web"]),
        (json!({"without_self": true}), &["db"]),
        (json!({"without_self": true, "zone": "eu"}), &[]),
    ] {
        assert_eq!(names(&web, json!({"do": "members", "filter": filter})), expected, "{filter}");
        let owners = json!({"do": "owners", "key": "job", "count": 2, "filter": filter});
        assert_eq!(names(&web, owners), expected, "{filter}");
    }
}

#[test]
fn typed_filter_matches_an_equal_value() {
    let values = [r#"--set=web={"path":"/","port":80}"#, "--set=weight:=2.0", "--set=release=1.1"];
    let agent = Agent::start(&[&["--name=web-1"], &values[..]].concat());
    let matches = |filter| agent.run(&["members", filter]).done().contains("web-1");
    assert!([r#"web={"port":80.0,"path":"/"}"#, "weight=2", "weight=2.0"].into_iter().all(matches));
    assert!(![r#"web={"port":80}"#, r#"weight="2""#, "release=1.10"].into_iter().any(matches));
}

#[test]
fn member_that_has_left_is_listed_but_owns_nothing() {
    let (web, db) = pair();
    db.terminate();
    let filter = json!({"states": ["failed", "left"]});
    until("db has left", || names(&web, json!({"do": "members", "filter": filter})) == ["db"]);
    assert!(names(&web, json!({"do": "owners", "key": "job", "filter": filter})).is_empty());
}

#[test]
fn invalid_filters_are_refused() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    for filter in [json!({"zones": ["eu"]}), json!({"states": ["up"]}), json!("role=web")] {
        talk.refused("bad_request", json!({"do": "members", "filter": filter}));
        talk.refused("bad_request", json!({"do": "owners", "key": "job", "filter": filter}));
    }
    for filter in ["role!=web", "!role", "role==web", "port>80", "=web", "", "port=81"] {
        for command in [&["members"][..], &["owners", "job"]] {
            let error = agent.run(&[command, &["port=80", filter]].concat()).misused();
            assert!(error.contains("KEY=VALUE"), "{filter}: {error}");
        }
    }
}

#[test]
fn commands_select_members_by_zone() {
    let (web, _db) = pair();
    assert_eq!(web.run(&["owners", "job", "port=80", "-n", "2", "--zone", "us"]).done(), "db\n");
    let table = web.run(&["members", "--zone", "us"]).done();
    let rows: Vec<&str> = table.lines().skip(1).collect();
    assert!(rows.len() == 1 && rows[0].starts_with("db "), "{table}");
}

#[test]
fn find_takes_either_a_prefix_or_a_key() {
    let (web, _db) = pair();
    assert_eq!(web.run(&["find", "port"]).done().lines().count(), 3);
    assert_eq!(web.run(&["find", "--key", "port"]).done().lines().count(), 2);
    assert_eq!(web.run(&["find"]).done(), web.run(&["find", ""]).done());
    assert_eq!(web.run(&["find", "port", "--key", "port"]).status, Some(2));
    web.connect().refused("bad_request", json!({"do": "find", "prefix": "p", "key": "port"}));
}
