//! What an agent answers before it has joined its cluster.

use std::collections::{BTreeMap, VecDeque};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::agent::free_address;
use crate::harness::closing::free_port;
use crate::harness::{Agent, Process, all_alive, program, run};

const NOBODY: &str = "127.0.0.1:1";

fn lost_agent(args: &[&str]) -> Agent {
    Agent::start(&[&["--seed", NOBODY, "--name", "lost"], args].concat())
}

/// The requests that depend on the whole cluster, by the IDs that the tests give them.
fn cluster_requests() -> BTreeMap<&'static str, Value> {
    BTreeMap::from([
        ("find", json!({"do": "find", "prefix": "role"})),
        ("owners", json!({"do": "owners", "key": "a", "count": 2})),
        ("services", json!({"do": "services"})),
        ("get", json!({"do": "get", "peer": "web", "key": "role"})),
        ("keys", json!({"do": "keys", "peer": "web"})),
        ("members", json!({"do": "members", "filter": {"with_values": {"role": "web"}}})),
        ("zone", json!({"do": "members", "filter": {"zone": "eu"}})),
        ("key", json!({"do": "find", "key": "role"})),
        ("forget", json!({"do": "forget", "peer": "web"})),
        ("keyring", json!({"do": "keyring"})),
        ("step", json!({"do": "keyring_use", "key_id": "0a1b2c3d"})),
        ("act", json!({"do": "act", "message": "cmd:remote"})),
        ("all", json!({"do": "tell_all", "message": "cmd:both"})),
        ("shard", json!({"do": "act", "message": "cmd:both", "shard": "a"})),
        ("to", json!({"do": "act", "message": "cmd:both", "to": "web"})),
    ])
}

#[test]
fn requests_about_the_cluster_wait_for_the_join_without_blocking_others() {
    let serve = ["--serve", "cmd:remote=echo [1]", "--serve", "cmd:both=echo [2]"];
    let about = ["--name", "web", "--set", "role=web", "--listen", "127.0.0.1:0"];
    let seed = Agent::start(&[&serve[..], &about].concat());
    seed.process.pause();
    let agent = Agent::join(&seed, &["--serve", "cmd:both=echo [3]"]);
    let mut talk = agent.connect();
    let requests = cluster_requests();
    for (id, request) in &requests {
        let mut request = request.clone();
        request["id"] = json!(id);
        talk.send(format!("{request}\n"));
    }
    // `done` checks that the next reply belongs to its own request.
    talk.done(json!({"do": "set", "key": "own", "value": 1}));
    assert_eq!(talk.done(json!({"do": "health"}))["health"], "joining");

    seed.process.signal(Signal::CONT);
    let mut replies = json!({});
    for _ in &requests {
        let reply = talk.reply();
        assert_eq!(reply.get("joining"), None, "{reply}");
        replies[reply["id"].as_str().unwrap()] = reply.clone();
    }
    assert_eq!(replies["find"]["found"][0]["name"], "web", "{replies}");
    assert_eq!(replies["owners"]["members"].as_array().unwrap().len(), 2);
    assert_eq!(replies["services"]["services"][0]["name"], "web");
    assert_eq!(replies["get"]["value"], "web");
    assert_eq!(replies["keys"]["keys"], json!(["role"]));
    assert_eq!(replies["members"]["members"][0]["name"], "web");
    assert_eq!(replies["forget"]["error"]["code"], "still_alive");
    assert_eq!(replies["keyring"]["alive"], 2);
    assert_eq!(replies["step"]["error"]["code"], "keyring");
    assert_eq!(replies["act"]["result"], json!([1]));
    assert_eq!(replies["all"]["sent"], 2);
    assert_eq!(replies["shard"]["ok"], true);
    assert_eq!(replies["to"]["result"], json!([2]));
    assert_eq!(agent.run(&["members"]).err, "");
}

#[test]
fn requests_about_the_cluster_fail_with_what_happened_at_each_seed() {
    let agent = lost_agent(&["--serve", "cmd:both=true"]);
    let mut talk = agent.connect();
    for mut request in cluster_requests().into_values() {
        request["timeout_ms"] = json!(20);
        let error = talk.ask(request.clone())["error"].take();
        assert_eq!(error["code"], "not_joined", "{request}");
        assert!(error["message"].as_str().unwrap().contains(NOBODY), "{error}");
        let is_call = request["do"] == "act" || request["do"] == "tell_all";
        assert_eq!(error["not_run"] == true, is_call, "{error}");
    }
}

#[test]
#[ignore = "slow"]
fn find_command_outlasts_the_wait_of_the_agent() {
    let error = lost_agent(&[]).run(&["find", "service/"]).failed();
    assert!(error.contains("cannot join the cluster") && error.contains(NOBODY), "{error}");
}

#[test]
fn wait_joined_waits_for_the_seeds_of_the_agent() {
    let error = lost_agent(&[]).run(&["wait-joined", "--timeout", "20ms"]).failed();
    assert!(error.contains("cannot join the cluster") && error.contains(NOBODY), "{error}");
    let seed = Agent::start(&[]);
    let agent = Agent::join(&seed, &[]);
    assert_eq!(agent.run(&["wait-joined", "--timeout", "1m"]).done(), "joined: 2 alive\n");
}

#[test]
fn only_the_join_command_needs_a_seed() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    assert_eq!(talk.ask(json!({"do": "join", "seeds": []}))["alive"], 1);
    talk.refused("bad_request", json!({"do": "wait_joined", "seeds": [NOBODY]}));
    assert_eq!(agent.run(&["join"]).status, Some(2));
}

#[test]
fn joining_agent_answers_about_itself() {
    let agent = lost_agent(&["--set", "own=1", "--serve", "cmd:local=echo [1]"]);
    let mut talk = agent.connect();
    for request in [
        json!({"do": "get", "key": "own"}),
        json!({"do": "get", "key": "own", "peer": "lost"}),
        json!({"do": "keys", "peer": agent.peer}),
        json!({"do": "keys"}),
        json!({"do": "stats"}),
        json!({"do": "metrics"}),
        json!({"do": "act", "message": "cmd:local"}),
        json!({"do": "act", "message": "cmd:local", "to": "lost"}),
        json!({"do": "watch", "prefix": ""}),
    ] {
        assert_eq!(talk.done(request).get("joining"), None);
    }
    talk.refused("not_found", json!({"do": "get", "key": "missing"}));
    talk.refused("bad_request", json!({"do": "find"}));
    talk.refused("bad_request", json!({"do": "find", "prefix": "", "partial": "yes"}));
}

#[test]
fn incomplete_answers_say_that_the_agent_is_joining() {
    let agent = lost_agent(&["--set", "own=1"]);
    let mut talk = agent.connect();
    let found = talk.done(json!({"do": "find", "prefix": "", "partial": true}));
    assert_eq!(found["joining"], true);
    assert_eq!(found["found"][0]["key"], "own");
    for command in [&["members"][..], &["members", "--json"], &["keyring", "--partial"]] {
        let ended = agent.run(command);
        assert_eq!(ended.status, Some(0), "{ended:?}");
        assert!(ended.err.contains("still joining"), "{ended:?}");
    }
}

#[test]
fn keys_of_a_joining_agent_can_be_repaired() {
    let agent = lost_agent(&[]);
    let mut talk = agent.connect();
    let key = String::from_utf8(run(&["keygen"]).out).unwrap();
    let added = talk.done(json!({"do": "keyring_add", "secret_keys": [key.trim()]}));
    assert_eq!(added["joining"], true);
    let id = &added["keyring"].as_array().unwrap().last().unwrap()["key_id"];
    talk.done(json!({"do": "keyring_use", "key_id": id, "force": true}));
}

#[test]
fn waiting_request_is_answered_when_the_agent_ends() {
    let agent = lost_agent(&[]);
    let mut talk = agent.connect();
    talk.send("{\"do\": \"find\", \"prefix\": \"\", \"timeout_ms\": 3600000}\n");
    talk.done(json!({"do": "health"}));
    agent.terminate();
    assert_eq!(talk.reply()["error"]["code"], "stopped");
}

#[test]
fn joining_through_another_seed_ends_the_wait() {
    let other = Agent::start(&["--set", "role=web"]);
    let agent = lost_agent(&[]);
    let mut talk = agent.connect();
    talk.done(json!({"do": "join", "seeds": [other.peer], "timeout_ms": 60_000}));
    assert_eq!(talk.done(json!({"do": "find", "prefix": "role"}))["found"][0]["value"], "web");
}

/// The procedure in docs/operations/DEPLOYMENT.md: restart one member at a time, and continue once
/// it is ready.
#[test]
#[ignore = "slow"]
fn upgrade_with_a_hostname_as_the_only_seed_never_yields_a_member_that_lacks_the_others() {
    let addresses = [format!("127.0.0.1:{}", free_port()), free_address(), free_address()];
    let seed = addresses[0].replace("127.0.0.1", "localhost");
    let start = |number: usize| {
        // The seed waits for three intervals, which must be enough on a busy machine.
        Agent::start(&["--bind", &addresses[number], "--seed", &seed, "--interval", "1s"])
    };
    let mut agents: VecDeque<Agent> = (0..3).map(start).collect();
    all_alive(&agents.iter().collect::<Vec<_>>());
    for number in [0, 1, 2, 0] {
        agents.pop_front().unwrap().terminate();
        let agent = start(number);
        let mut talk = agent.connect();
        let joined = talk.ask(json!({"do": "wait_joined", "timeout_ms": 60_000}));
        assert_eq!(joined["alive"], 3, "member {number}: {joined}");
        agents.push_back(agent);
    }
}

#[test]
fn wait_joined_waits_for_an_agent_that_has_not_started_yet() {
    let directory = tempfile::tempdir().unwrap();
    let control = directory.path().join("control");
    let control = control.to_str().unwrap();
    let wait = |timeout| {
        Process::start(&mut program(&["wait-joined", "--control", control, "--timeout", timeout]))
    };
    let patient = wait("1min");
    assert!(wait("200ms").end().failed().contains("there is no control socket"));
    let _agent = Agent::start(&["--control", control]);
    assert_eq!(patient.end().done(), "joined: 1 alive\n");
}
