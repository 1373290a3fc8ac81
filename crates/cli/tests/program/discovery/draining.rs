//! `drain` and `undrain`, and the keys that they withdraw.

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Host, says};
use crate::harness::agent::free_address;
use crate::harness::{Agent, Conversation, until};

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
    until("it is forgotten", || operator.start(&["forget", "web-1"]).end().status == Some(0));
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
