//! What `route`, `services`, `stats` and `drain` say about actions.

use serde_json::{Value, json};

use super::{calling, failure, knows, result, serve, serving};
use crate::harness::{Agent, until};

const GENERAL: &str = "cmd:render";
const PDF: &str = "cmd:render,format:pdf";
const ACME: &str = "cmd:render,tenant:acme";
const BOTH: &str = "cmd:render,format:pdf,tenant:acme";

fn route(agent: &Agent, message: &[&str]) -> Value {
    agent.run(&[&["route", "--json"], message].concat()).done().parse().unwrap()
}

fn line_with(text: &str, start: &str) -> Vec<String> {
    let line = text.lines().find(|line| line.starts_with(start)).expect(text);
    line.split_whitespace().map(str::to_owned).collect()
}

#[test]
fn route_says_why_a_tenant_is_passed_over_without_making_the_call() {
    let host = serving(&[], &["--name", "renderer"]);
    let mut worker = host.connect();
    let patterns = ["cmd:*", GENERAL, PDF, ACME, "role:other"];
    for pattern in patterns {
        serve(&mut worker, pattern);
    }
    let caller = calling(&host, &patterns);
    let expected = "\
The call goes to cmd:render,format:pdf.
  Providers: renderer
  Without them, it would fail, because cmd:render,format:pdf is absent.

It doesn't go to cmd:render,tenant:acme.
  Providers: renderer
  Reason: keys are compared in alphabetical order, and `format` comes before `tenant`

It doesn't go to cmd:render.
  Providers: renderer
  Reason: cmd:render,format:pdf has the same pairs, and more

It doesn't go to cmd:*.
  Providers: renderer
  Reason: for the key `cmd`, the value `render` ranks above `*`
";
    for agent in [&host, &caller] {
        until("it is recorded", || agent.run(&["route", BOTH]).done() == expected);
        assert_eq!(agent.connect().done(json!({"do": "stats"}))["stats"]["service"]["calls"], 0);
    }
    assert_eq!(worker.waiting_event(), None);
    let none = caller.run(&["route", "role:nobody"]).done();
    assert_eq!(none, "The call fails, because no action takes it.\n");
    caller.run(&["route", "cmd:{"]).misused();
}

#[test]
fn route_predicts_what_happens_when_the_winner_goes() {
    let general = "cmd:render=echo '[\"general\"]'";
    for (winner, args, stand_in) in [
        (PDF, &[][..], None),
        (PDF, &["--fallback", GENERAL], Some(GENERAL)),
        // It has no key in common with the general action.
        ("audit:true", &[], Some(GENERAL)),
    ] {
        let message = "audit:true,cmd:render,format:pdf";
        let host = serving(&[general], args);
        let mut worker = host.connect();
        serve(&mut worker, winner);
        let before = route(&host, &[message]);
        assert_eq!(before["chosen"]["pattern"], winner);
        assert_eq!(before["without"]["pattern"], stand_in.unwrap_or(winner));
        worker.done(json!({"do": "withdraw", "pattern": winner}));
        until("it has gone", || route(&host, &[message])["chosen"] == before["without"]);
        let reply = host.connect().ask(json!({"do": "act", "message": message}));
        assert_eq!(reply.get("result").is_some(), stand_in.is_some(), "{reply}");
    }
}

#[test]
fn route_names_an_action_that_only_the_data_matches() {
    let host = serving(&["cmd:render=true", "admin:true=true"], &[]);
    let reply = route(&host, &[GENERAL, r#"{"admin": true}"#]);
    assert_eq!(reply["chosen"]["pattern"], GENERAL);
    assert_eq!(reply["others"][0]["pattern"], "admin:true");
    assert!(reply["others"][0]["reason"].as_str().unwrap().contains("data"), "{reply}");
    assert_eq!(reply.get("without"), None);
}

#[test]
fn services_and_stats_show_the_calls_and_who_offered_a_pattern_last() {
    let host = serving(&["cmd:mail=echo {}", "cmd:bad=false"], &["--name", "mailer"]);
    let caller = calling(&host, &["cmd:bad", "cmd:mail"]);
    let mut talk = caller.connect();
    result(&mut talk, "cmd:mail,to:ann");
    failure(&mut talk, "cmd:bad");
    for command in ["services", "stats"] {
        let made = caller.run(&[command]).done();
        assert_eq!(line_with(&made, "cmd:mail")[1..3], ["1", "0"]);
        assert_eq!(line_with(&made, "cmd:bad")[4..], ["0", "0", "-", "0"]);
        assert_eq!(line_with(&host.run(&[command]).done(), "cmd:bad")[4..6], ["1", "1"]);
    }

    let peer = host.peer.clone();
    host.terminate();
    knows(&caller, &peer, &[]);
    until("it is absent", || {
        failure(&mut talk, "cmd:mail");
        caller.run(&["services"]).done().contains("(absent)  cmd:mail  (last offered by mailer)")
    });
    assert!(!caller.run(&["services"]).done().contains("cmd:bad"));
    let absent = caller.run(&["route", "cmd:mail"]).done();
    assert_eq!(absent, "The call fails, because cmd:mail is absent.\n");
}

#[test]
fn services_shows_the_calls_that_have_moved_to_a_fallback() {
    let stable = serving(&["cmd:render=true"], &["--fallback", GENERAL]);
    let canary = serving(&[], &["--seed", &stable.peer]);
    let mut worker = canary.connect();
    serve(&mut worker, PDF);
    knows(&stable, &canary.peer, &[PDF]);
    std::thread::scope(|scope| {
        scope.spawn(|| stable.run(&["act", PDF]).done());
        let call = worker.next_event().unwrap()["call"].clone();
        let error = json!({"message": "busy", "not_run": true});
        worker.done(json!({"do": "reply", "call": call, "error": error}));
    });
    let shown = stable.run(&["services"]).done();
    let row = shown.lines().find(|line| line.starts_with(PDF));
    assert!(shown.contains("MOVED TO FALLBACK") && row.unwrap().ends_with(" 1"), "{shown}");
}

#[test]
fn drain_names_the_patterns_that_no_member_in_service_offers() {
    let first = serving(&["cmd:both=true", "cmd:only=true"], &["--name", "first"]);
    let second = serving(&["cmd:both=true"], &["--name", "second", "--seed", &first.peer]);
    knows(&second, &first.peer, &["cmd:both", "cmd:only"]);
    for (name, sole) in [("first", "cmd:only"), ("second", "cmd:both")] {
        let reply: Value = second.run(&["drain", name, "--json"]).done().parse().unwrap();
        assert_eq!(reply["sole_patterns"], json!([sole]));
    }
    let shown = second.run(&["route", "cmd:both"]).done();
    assert!(shown.contains("Providers: first (drained), second (drained)"), "{shown}");
}

#[test]
fn drain_names_a_pattern_that_only_its_member_offers_as_a_fallback() {
    let first = serving(&["cmd:both=true"], &["--name", "first", "--fallback", "cmd:both"]);
    let second = serving(&["cmd:both=true"], &["--seed", &first.peer]);
    knows(&second, &first.peer, &["cmd:both"]);
    second.run(&["drain", "first", "--ttl", "0s"]).misused();
    let said = second.run(&["drain", "first"]).done();
    assert!(said.contains("hide them:\n  cmd:both\n") && !said.contains("can take"), "{said}");
    // A more general fallback could take those calls.
    assert!(said.contains("may still get the calls"), "{said}");
}

#[test]
fn route_and_drain_say_that_a_fallback_takes_the_calls_of_a_drained_canary() {
    let stable = serving(&[], &["--name", "stable", "--fallback", GENERAL]);
    let canary = serving(&[], &["--name", "canary", "--seed", &stable.peer]);
    let mut workers = [stable.connect(), canary.connect()];
    serve(&mut workers[0], GENERAL);
    for pattern in [PDF, "cmd:report"] {
        serve(&mut workers[1], pattern);
    }
    let caller = calling(&stable, &[GENERAL]);
    knows(&caller, &canary.peer, &[PDF, "cmd:report"]);
    let drained: Value = caller.run(&["drain", "canary", "--json"]).done().parse().unwrap();
    assert_eq!(drained["sole_patterns"], json!(["cmd:report"]));
    let expected = "\
The call goes to the fallback cmd:render.
  Providers: stable (fallback)
  Without them, it would go to cmd:render,format:pdf.

It doesn't go to cmd:render,format:pdf.
  Providers: canary (drained)
  Reason: it is a better match but is out of service, so the fallback stands in
";
    assert_eq!(caller.run(&["route", PDF]).done(), expected);
}
