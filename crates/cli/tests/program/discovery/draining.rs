//! `drain` and `undrain`, and the keys that they withdraw.

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Host, says};
use crate::harness::agent::free_address;
use crate::harness::{Agent, Conversation, all_alive, skip_without, until};

fn announce(host: &Host, key: &str, value: &str) -> Conversation {
    let mut talk = host.connect();
    talk.done(json!({"do": "announce", "key": key, "value": value}));
    talk
}

/// Starts an operator's host, and `web-1`, which it knows.
fn operator_and_web() -> (Host, Host) {
    let operator = Host::running("operator", None);
    let web = Host::running("web-1", Some(&operator));
    operator.agent.as_ref().unwrap().sees(&web.peer, json!({"state": "alive"}));
    for host in [&operator, &web] {
        run(host, &["wait-joined"]);
    }
    (operator, web)
}

fn run(host: &Host, args: &[&str]) -> String {
    host.start(args).end().done()
}

fn forget_by_request(host: &Host, peer: &str) {
    let mut talk = host.connect();
    until("it is forgotten", || talk.ask(json!({"do": "forget", "peer": peer}))["ok"] == true);
}

fn run_json(host: &Host, args: &[&str]) -> Value {
    run(host, &[args, &["--json"]].concat()).parse().unwrap()
}

/// Returns an operator's host, and `web-1`, which was drained and has left.
fn operator_and_departed_web() -> (Host, Host) {
    let (operator, mut web) = operator_and_web();
    run(&operator, &["drain", "web-1", "--note", "old\u{1b}disk"]);
    web.stop_agent(Signal::TERM);
    let agent = operator.agent.as_ref().unwrap();
    until("it is gone", || agent.sees(&web.peer, json!({"name": "web-1"}))["state"] != "alive");
    (operator, web)
}

#[test]
fn drain_withdraws_announced_services_and_names_what_remains() {
    let (operator, web) = operator_and_web();
    let _announcers = [
        announce(&web, "service/web", "web"),
        announce(&web, "service/mail", "mail"),
        announce(&web, "metrics/web", "metrics"),
        announce(&operator, "service/web", "spare"),
    ];
    run(&web, &["set", "service/fixed", "fixed"]);
    operator.finds("service/", &["web", "mail", "spare", "fixed"]);

    let ended = operator.start(&["drain", &web.peer, "--note", "kernel", "--ttl", "2h"]).end();
    let out = String::from_utf8(ended.out).unwrap();
    assert!(out.starts_with("web-1 is drained\n") && out.contains("\n  service/fixed\n"), "{out}");
    assert!(ended.err.contains("`service/mail`") && !ended.err.contains("`service/web`"));
    operator.finds("", &["spare", "fixed", "metrics"]);
    let members = run(&operator, &["members"]);
    let line = members.lines().find(|line| line.starts_with("web-1")).unwrap();
    assert!(line.contains(" alive ") && line.contains("drained for another"), "{members}");
    assert!(!line.contains("another 1 h (") && out.contains("RUNNING"), "{members}{out}");
    assert!(line.ends_with(": kernel)"), "{members}");
    assert_eq!(run(&web, &["health"]), "joined\n");
    assert!(!run(&operator, &["shared", "export"]).contains("drain"));

    let _late = announce(&web, "service/late", "late");
    assert_eq!(run(&web, &["keys"]), "metrics/web\nservice/fixed\n");
    run(&operator, &["undrain", "web-1"]);
    operator.finds("service/", &["web", "mail", "spare", "fixed", "late"]);
    assert!(!run(&operator, &["members"]).contains("DRAIN"));
}

#[test]
fn announcement_survives_the_restart_of_a_drained_agent() {
    let (operator, mut web) = operator_and_web();
    let announcer = web.start(&["announce", "service/web", "web"]);
    operator.finds("service/", &["web"]);
    assert_eq!(operator.start(&["drain", "web-1"]).end().status, Some(0));
    operator.finds("service/", &[]);
    // This many writes make the agent drop what it knows of keys that are gone.
    let mut writer = web.connect();
    for number in 0..1_100 {
        writer.done(json!({"do": "set", "key": "load", "value": number}));
    }
    web.restart_agent(Signal::TERM);
    until("its clients are back", || {
        let health = web.connect().done(json!({"do": "health"}));
        health["ready"] == true && health.get("restoring").is_none()
    });
    assert_eq!(run(&web, &["keys"]), "");
    run(&operator, &["undrain", "web-1"]);
    operator.finds("service/", &["web"]);
    says(&announcer, "is announced");
}

#[test]
fn joining_agent_holds_its_services_back_until_it_knows_whether_it_is_drained() {
    let (operator, mut web) = operator_and_web();
    run(&operator, &["drain", "web-1"]);
    web.stop_agent(Signal::TERM);
    for (name, expected) in [("web-1", json!([])), ("web-2", json!(["service/web"]))] {
        let joining = Agent::start(&["--name", name, "--seed", &free_address()]);
        let mut talk = joining.connect();
        let keys = |talk: &mut Conversation| talk.done(json!({"do": "keys"}))["keys"].take();
        let reply = talk.done(json!({"do": "announce", "key": "service/web", "value": name}));
        assert!(reply["version"].is_u64(), "{reply}");
        assert_eq!(keys(&mut talk), json!([]));
        talk.refused(
            "key_too_long",
            json!({"do": "announce", "key": "service/".repeat(40), "value": 1}),
        );
        talk.done(json!({"do": "join", "seeds": [operator.peer]}));
        until("it has decided", || keys(&mut talk) == expected);
    }
    operator.finds("service/", &[]);
}

#[test]
fn unknown_name_is_an_error_unless_it_is_drained() {
    let (operator, mut web) = operator_and_web();
    for command in ["drain", "undrain"] {
        let error = operator.start(&[command, "web-l"]).end().failed();
        assert!(error.contains("unknown peer web-l"), "{error}");
    }
    assert_eq!(run(&operator, &["undrain", "web-1"]), "web-1 is not drained\n");
    let reply: Value = run(&operator, &["drain", "web-1", "--json"]).parse().unwrap();
    assert_eq!((&reply["name"], &reply["remaining_keys"]), (&json!("web-1"), &json!([])));
    web.stop_agent(Signal::TERM);
    forget_by_request(&operator, "web-1");
    run(&operator, &["undrain", "web-1"]);
    assert_eq!(run(&operator, &["shared", "list", "grapevine/.routes/"]), "");
}

#[test]
fn drain_does_not_start_after_its_deadline() {
    let host = Host::running("web-1", None);
    run(&host, &["wait-joined"]);
    let request = json!({"do": "drain_member", "peer": "web-1", "deadline_ms": 1});
    host.connect().refused("timed_out", request);
    assert!(!run(&host, &["members"]).contains("DRAIN"));
}

#[test]
fn refused_drain_or_retirement_says_that_nothing_was_written() {
    let host = Host::running("web-1", None);
    let requests = [
        ("unknown_peer", json!({"do": "drain_member", "peer": "web-2"})),
        ("unknown_peer", json!({"do": "undrain_member", "peer": "web-2"})),
        ("note_too_long", json!({"do": "drain_member", "peer": "web-1", "note": "n".repeat(200)})),
        ("unknown_pattern", json!({"do": "retire", "pattern": "cmd:never"})),
        ("bad_request", json!({"do": "retire"})),
    ];
    for (code, request) in requests {
        let error = host.connect().ask(request)["error"].take();
        assert!(error["code"] == code && error["not_run"] == true, "{code}: {error}");
    }
}

#[test]
fn drain_of_a_forgotten_member_is_listed_until_the_cli_forgets_it() {
    let (operator, _web) = operator_and_departed_web();
    assert_eq!(run_json(&operator, &["members"]).get("orphaned_drains"), None);
    forget_by_request(&operator, "web-1");
    let reply = run_json(&operator, &["members"]);
    assert_eq!(reply["members"].as_array().unwrap().len(), 1);
    assert_eq!(reply["orphaned_drains"][0]["name"], "web-1");
    let text = run(&operator, &["members"]);
    assert!(text.contains("\n  web-1  drained (") && text.ends_with("old\\u{1b}disk)\n"), "{text}");
    assert!(!run(&operator, &["members", "--state", "alive"]).contains("web-1"));

    assert_eq!(
        run_json(&operator, &["forget", "web-1"]),
        json!({"ok": true, "undrained": "web-1"})
    );
    assert!(!run(&operator, &["members"]).contains("web-1"));
    assert!(operator.start(&["forget", "web-1"]).end().failed().contains("unknown peer"));
}

#[test]
fn drain_of_a_member_with_the_longest_name_is_listed_too() {
    let name = "w".repeat(253);
    let operator = Host::running("operator", None);
    let mut web = Host::running(&name, Some(&operator));
    operator.agent.as_ref().unwrap().sees(&web.peer, json!({"state": "alive"}));
    run(&operator, &["drain", &name]);
    web.stop_agent(Signal::TERM);
    forget_by_request(&operator, &name);
    assert_eq!(run_json(&operator, &["members"])["orphaned_drains"][0]["name"], name);
}

#[test]
fn forgetting_a_member_by_its_address_ends_its_drain() {
    let (operator, web) = operator_and_departed_web();
    let said = run(&operator, &["forget", &web.peer]);
    assert_eq!(said, "web-1 is forgotten, and its drain has ended\n");
    assert!(!run(&operator, &["members"]).contains("web-1"));
}

#[test]
fn forget_leaves_the_drain_of_a_live_member_alone() {
    let (operator, old) = operator_and_departed_web();
    let new = Host::running("web-1", Some(&operator));
    operator.agent.as_ref().unwrap().sees(&new.peer, json!({"state": "alive"}));
    operator.start(&["forget", "web-1"]).end().failed();
    // The new member may already have replaced the old one, so this can fail too.
    operator.start(&["forget", &old.peer]).end();
    assert!(run(&operator, &["members"]).contains("DRAIN"));
}

#[test]
fn announce_says_when_a_drain_holds_its_key_back() {
    let host = Host::running("web-1", None);
    let early = host.start(&["announce", "service/early", "1"]);
    says(&early, "is announced");
    assert_eq!(host.start(&["drain", "web-1"]).end().status, Some(0));
    says(&early, "is held back, because web-1 is drained");
    let late = host.start(&["announce", "service/late", "1"]);
    says(&late, "is held back");
    assert!(!late.errors().contains("is announced"));
    says(&host.start(&["announce", "metrics/web", "1"]), "is announced");
    run(&host, &["undrain", "web-1"]);
    says(&late, "is announced");
}

/// Starts a member with an action, through the command `outer`.
fn provider(outer: &[&str], name: &str, ip: &str, options: &[&str]) -> Agent {
    let address = format!("{ip}:0");
    let own = ["--name", name, "--bind", &address, "--listen", &address, "--serve", "cmd:a=true"];
    Agent::start_within(outer, &[&own, options].concat(), |_| ())
}

fn wait_for_providers(agents: &[&Agent]) {
    all_alive(agents);
    let mut talk = agents[0].connect();
    until("all offer their action", || {
        talk.done(json!({"do": "services"}))["services"].as_array().unwrap().len() == agents.len()
    });
}

fn same_ip_members(agent: &Agent, name: &str) -> Value {
    agent.run(&["drain", name, "--json"]).done().parse::<Value>().unwrap()["same_ip_members"].take()
}

#[test]
fn drain_names_the_providers_at_the_same_ip_address() {
    if skip_without(&["unshare", "--net", "nsenter", "--net=/proc/self/ns/net", "ip", "link"]) {
        return;
    }
    let setup = "ip link set lo up; ip addr add 192.0.2.1/32 dev lo; \
                 ip addr add 192.0.2.2/32 dev lo; exec \"$@\"";
    let unshare = ["unshare", "--net", "sh", "-ec", setup, "sh"];
    let web = provider(&unshare, "web", "192.0.2.1", &["--allow-plaintext"]);
    let namespace = format!("--net=/proc/{}/ns/net", web.process.id());
    let options = ["--allow-plaintext", "--seed", &web.peer];
    let app = provider(&["nsenter", &namespace], "app", "192.0.2.1", &options);
    let far = provider(&["nsenter", &namespace], "far", "192.0.2.2", &options);
    wait_for_providers(&[&web, &app, &far]);
    assert_eq!(same_ip_members(&web, "web"), json!(["app"]));
    assert!(web.run(&["drain", "web"]).done().contains("aren't drained:\n  app\n"));
    assert_eq!(same_ip_members(&web, "app"), json!([]));
}

#[test]
fn drain_names_no_providers_at_a_loopback_address() {
    let web = provider(&[], "web", "127.0.0.1", &[]);
    let app = provider(&[], "app", "127.0.0.1", &["--seed", &web.peer]);
    wait_for_providers(&[&web, &app]);
    assert_eq!(same_ip_members(&web, "web"), json!([]));
}
