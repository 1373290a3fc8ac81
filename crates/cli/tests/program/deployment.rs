//! Names, joins, owners, updates and filters, as an operator uses them.

use serde_json::json;

use crate::harness::agent::agent_command;
use crate::harness::{Agent, Process, all_alive, lines, quoted, until};

fn named(name: &str, role: &str, more: &[&str]) -> Agent {
    Agent::start(&[&["--name", name, "--set", &format!("role={role}")], more].concat())
}

/// The first word of each line after the heading.
fn first_column(table: &str) -> Vec<&str> {
    let mut words: Vec<_> = table.lines().skip(1).flat_map(|it| it.split(' ').next()).collect();
    words.sort_unstable();
    words
}

#[test]
fn commands_take_names_and_show_them() {
    let mut db = named("db", "db", &[]);
    let serving = ["--seed", &db.peer, "--listen", "127.0.0.1:0", "--serve", "a:1=echo [7]"];
    let web = named("web-1", "web", &serving);
    db.stdio.event(json!({"event": "peer_alive", "name": "web-1", "peer": web.peer}));
    until("it offers", || db.run(&["services"]).done().contains("\nweb-1 "));
    db.logs(&format!("web-1 ({}) is alive", web.peer));
    assert_eq!(db.run(&["get", "web-1", "role"]).done(), "web\n");
    assert_eq!(db.run(&["keys", "web-1"]).done(), "role\n");
    assert!(db.run(&["find", "role"]).done().contains("web-1  role  web"));
    assert_eq!(db.run(&["act", "a:1", "--to", "web-1"]).done(), "[7]\n");
    assert!(db.run(&["get", "web-2", "role"]).failed().contains("unknown peer web-2"));
    web.crash();
    db.stdio.event(json!({"event": "peer_failed", "name": "web-1"}));
    db.run(&["forget", "web-1"]).done();
    db.stdio.event(json!({"event": "peer_forgotten", "name": "web-1"}));
}

#[test]
fn members_are_filtered_by_state_and_by_key() {
    let db = named("db", "db", &["--set", "port=5432"]);
    let [one, two] = ["web-1", "web-2"].map(|name| named(name, "web", &["--seed", &db.peer]));
    all_alive(&[&db, &one, &two]);
    let peer = two.peer.clone();
    two.terminate();
    db.sees(&peer, json!({"state": "left"}));
    let members = |args: &[&str]| db.run(&[&["members"], args].concat()).done();
    assert_eq!(first_column(&members(&["role=web"])), ["web-1", "web-2"]);
    assert_eq!(first_column(&members(&["role=web", "--state", "alive"])), ["web-1"]);
    let table = members(&["port=5432", "--keys", "role,zone"]);
    let last = |line: &str| line.split_whitespace().rev().take(3).collect::<Vec<_>>().join(" ");
    assert_eq!(table.lines().map(last).collect::<Vec<_>>(), ["port zone role", "5432 - db"]);
}

#[test]
fn zones_are_listed_and_spread_owners() {
    let first = named("a-1", "db", &["--zone", "eu-a"]);
    let in_zone = |name, zone| named(name, "db", &["--seed", &first.peer, "--zone", zone]);
    let [second, third] = [in_zone("a-2", "eu-a"), in_zone("b-1", "eu-b")];
    let other = named("web", "web", &["--seed", &first.peer]);
    all_alive(&[&first, &second, &third, &other]);
    let table = first.run(&["members"]).done();
    let zone_of = |name: &str| {
        let line = table.lines().find(|line| line.starts_with(name)).unwrap();
        line.split_whitespace().nth(2).unwrap()
    };
    assert_eq!(["NAME", "a-2", "b-1", "web"].map(zone_of), ["ZONE", "eu-a", "eu-b", "-"]);
    let has_both_zones = |key: &str, options: &[&str]| {
        let owners = first.run(&[&["owners", key, "role=db", "-n", "2"], options].concat()).done();
        owners.contains("b-1")
    };
    let mut keys = (0..).map(|number| format!("key-{number}"));
    let key = keys.find(|key| !has_both_zones(key, &[])).unwrap();
    assert!(has_both_zones(&key, &["--spread"]));
}

#[test]
fn ping_prints_the_round_trip_or_says_why_not() {
    let db = named("db", "db", &[]);
    let web = named("web", "web", &["--seed", &db.peer]);
    all_alive(&[&db, &web]);
    let answer = db.run(&["ping", "web", "--timeout", "1m"]).done();
    assert!(answer.starts_with("web answered in ") && answer.ends_with(" ms\n"), "{answer}");
    let reply = db.connect().done(json!({"do": "ping", "peer": web.peer, "timeout_ms": 60_000}));
    assert!(reply["round_trip_ms"].as_f64().unwrap() > 0.0, "{reply}");
    assert!(db.run(&["ping", "mail"]).failed().contains("unknown peer mail"));
    web.crash();
    let error = db.run(&["ping", "web", "--timeout", "50ms"]).failed();
    assert!(error.contains("web did not answer within 50ms"), "{error}");
}

#[test]
fn join_returns_with_the_keys_or_says_why_not() {
    let (db, web) = (named("db", "db", &[]), named("web", "web", &[]));
    db.run(&["set", "large", &"x".repeat(50_000)]).done();
    let other = Agent::start(&["--cluster", "test"]);
    let error = web.run(&["join", &other.peer, "127.0.0.1:1", "--timeout", "300ms"]).failed();
    assert!(error.contains(&other.peer) && error.contains(":1 does not answer"), "{error}");
    assert_eq!(web.run(&["join", &db.peer, "--timeout", "1m"]).done(), "joined: 2 alive\n");
    assert_eq!(web.run(&["get", "db", "large"]).done().len(), 50_001);
}

#[test]
fn shards_of_a_service_are_the_owners_of_their_keys() {
    let caller = named("caller", "none", &[]);
    let providers = ["a", "b", "c"].map(|name| {
        let action = format!("cmd:who=echo '[\"{name}\"]'");
        named(name, "web", &["--seed", &caller.peer, "--listen", "127.0.0.1:0", "--serve", &action])
    });
    let mut talk = caller.connect();
    until("all offer", || talk.done(json!({"do": "services"}))["services"][2].is_object());
    for key in ["anna", "ben", "carl", "dora", "emil", "fay"] {
        let owner = caller.run(&["owners", key, "role=web"]).done();
        for agent in [&caller, &providers[0]] {
            let act = json!({"do": "act", "message": "cmd:who", "shard": key});
            until("the owner answers", || {
                agent.connect().ask(act.clone())["result"][0] == owner.trim()
            });
        }
    }
    assert_eq!(caller.run(&["owners", "anna", "-n", "9"]).done().lines().count(), 4);
}

#[test]
fn update_changes_all_keys_or_none() {
    let agent = named("db", "db", &[]);
    agent.run(&["update", "host=db.example", "port=5432", "--delete", "role"]).done();
    let long = format!("host={}", "x".repeat(800));
    assert!(agent.run(&["update", &long, "port=1"]).failed().contains("the limit is 800"));
    for empty in ["=5", "--delete="] {
        assert!(agent.run(&["update", "port=1", empty]).err.contains("the key is empty"));
    }
    assert_eq!(agent.run(&["find", ""]).done(), "db  host  db.example\ndb  port  5432\n");
}

#[test]
fn hook_reads_the_initial_keys_of_a_newcomer() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("roles");
    let program = quoted(crate::harness::PROGRAM);
    let hook = format!("{program} get $GRAPEVINE_EVENT_PEER_NAME role >> {}", quoted(&file));
    let first = Agent::start(&["--on-event-names", "peer_alive", "--on-event", &hook]);
    let _others = ["a", "b", "c"].map(|name| named(name, "web", &["--seed", &first.peer]));
    until("all roles are read", || lines(&file) == ["web"; 3]);
}

#[test]
fn second_member_with_a_name_is_reported() {
    let mut first = named("web", "web", &[]);
    let mut second = named("web", "web", &["--seed", &first.peer]);
    first.stdio.event(json!({"event": "name_conflict", "name": "web", "peer": second.peer}));
    second.stdio.event(json!({"event": "name_conflict", "name": "web", "peer": first.peer}));
    first.logs("give one of them a different `name`");
}

#[test]
fn bind_to_all_addresses_advertises_the_one_that_leads_to_the_seed() {
    let seed = Agent::start(&[]);
    let agent = Agent::join(&seed, &["--allow-plaintext", "--bind", "0.0.0.0:0"]);
    agent.logs(&format!("advertising {}, which has a route to the seeds", agent.peer));
    all_alive(&[&seed, &agent]);
    let mut command =
        agent_command(&["--allow-plaintext", "--bind", "0.0.0.0:0", "--interface", "none0"]);
    let error = Process::start(&mut command).end().misused();
    assert!(error.contains("this host has 127.0.0.1 (lo"), "{error}");
}

#[test]
#[ignore = "slow"]
fn unreachable_advertised_address_is_logged() {
    let seed = Agent::start(&[]);
    let agent = Agent::join(&seed, &["--advertise", "127.0.0.1:1"]);
    agent.logs("cannot reach it at its advertised address 127.0.0.1:1");
    assert!(!seed.process.errors().contains("advertised address 1"));
}
