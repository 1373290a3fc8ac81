//! Patterns that outlive their providers, fallbacks, and operators who retire patterns.

use std::{fs, thread};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{calling, failure, knows, result, send, serve, serving};
use crate::backups::import;
use crate::harness::agent::free_address;
use crate::harness::conversation::refusal;
use crate::harness::{Agent, all_alive, until};

const PURGE: &str = "cmd:purge=echo '[\"general\"]'";
const DRY: &str = "cmd:purge,dry:true";
const ROUTES: &str = "grapevine/.routes/";
const RECORD: &str = "grapevine/.routes/cmd:purge,dry:true";

#[test]
fn pattern_of_a_disconnected_worker_is_absent_until_it_is_retired() {
    let host = with_absent_pattern();
    let caller = calling(&host, &["cmd:purge"]);
    for agent in [&host, &caller] {
        let error = agent.run(&["act", DRY]).failed();
        assert!(error.contains(&format!("{DRY:?}")), "{error}");
        assert!(error.contains("retire") && error.contains("fallback"), "{error}");
        assert_eq!(services(agent)["absent"], json!([DRY]));
        assert!(line_of(agent, DRY).contains("(absent)"));
    }

    let error = caller.run(&["retire", "cmd:purge,dry:ture"]).failed();
    assert!(error.contains(DRY), "{error}");
    let expected = format!("Calls for {DRY} now go to cmd:purge.\n  Providers: {}\n", host.peer);
    for _ in 0..2 {
        assert_eq!(caller.run(&["retire", "dry:true,cmd:purge"]).done(), expected);
    }
    for agent in [&host, &caller] {
        until("it is retired", || services(agent)["retired"] == json!([DRY]));
        assert_eq!(services(agent).get("absent"), None);
        assert!(line_of(agent, DRY).contains("(retired)"));
        assert_eq!(result(&mut agent.connect(), DRY), json!(["general"]));
    }
}

#[test]
fn retire_says_what_may_take_the_calls_while_the_pattern_has_a_provider() {
    let host = serving(&[], &[]);
    let mut worker = host.connect();
    for pattern in [DRY, "cmd:purge,scope:all", "cmd:mail", "cmd:purge,dry:true,x:1"] {
        serve(&mut worker, pattern);
    }
    let said = host.run(&["retire", DRY]).done();
    assert!(said.starts_with("Once its providers") && said.contains("private action"), "{said}");
    assert!(said.ends_with("one of these:\n  cmd:purge,scope:all\n"), "{said}");

    serve(&mut worker, "cmd:purge");
    let ended = host.run(&["retire", DRY, "--json"]);
    assert!(ended.err.contains("go to cmd:purge."), "{ended:?}");
    let reply: Value = serde_json::from_slice(&ended.out).unwrap();
    assert_eq!(reply, json!({"ok": true, "known": true}));
}

#[test]
fn retire_names_the_general_action_even_while_that_is_absent() {
    let host = serving(&["{}=true"], &[]);
    let mut worker = host.connect();
    for pattern in ["cmd:purge", DRY] {
        serve(&mut worker, pattern);
    }
    until("both are recorded", || host.run(&["shared", "list", ROUTES]).done().contains(DRY));
    drop(worker);
    until("both are absent", || services(&host)["absent"] == json!(["cmd:purge", DRY]));
    let said = host.run(&["retire", DRY]).done();
    assert!(said.contains("go to cmd:purge whenever that has a provider"), "{said}");
}

#[test]
fn import_prints_a_command_that_works_for_an_unprintable_pattern() {
    let host = serving(&[PURGE], &[]);
    let record = json!({"pattern": "cmd:purge,x:\"a\u{2028}b\"", "hides": "cmd:purge"});
    let added = import(&host, &json!({"entries": [], "records": [record]}).to_string(), &[]).done();
    let quoted = added.lines().find_map(|line| line.split_once("grapevine retire ")).unwrap().1;
    assert!(quoted.is_ascii(), "{quoted}");
    host.run(&["retire", quoted.trim_matches('\'')]).done();
    assert_eq!(services(&host).get("absent"), None);
}

/// A client with its own router would give the pattern's calls to a more general action.
#[test]
fn recorded_pattern_is_always_listed_as_offered_or_absent() {
    let host = with_absent_pattern();
    let mut worker = host.connect();
    let mut reader = host.connect();
    thread::scope(|scope| {
        let changing = scope.spawn(|| {
            for _ in 0..500 {
                serve(&mut worker, DRY);
                worker.done(json!({"do": "withdraw", "pattern": DRY}));
            }
        });
        while !changing.is_finished() {
            let listed = reader.done(json!({"do": "services"}));
            assert!(listed.to_string().contains(DRY), "{listed}");
        }
    });
}

#[test]
fn pattern_is_not_listed_as_absent_while_a_fallback_takes_its_calls() {
    let host = with_absent_pattern();
    let fallback = serving(&[PURGE], &["--seed", &host.peer, "--fallback", "cmd:purge"]);
    until("the fallback stands in", || line_of(&host, DRY).contains("(goes to a fallback)"));
    assert_eq!(result(&mut host.connect(), DRY), json!(["general"]));
    fallback.terminate();
    until("nothing stands in", || line_of(&host, DRY).contains("(absent)"));
}

#[test]
fn no_kind_of_withdrawal_retires_a_pattern() {
    let host = serving(&[PURGE], &[]);
    let mut worker = host.connect();
    let mut caller = host.connect();
    for withdrawal in [
        json!({"do": "withdraw", "pattern": DRY}),
        json!({"do": "withdraw", "pattern": DRY, "stop": true}),
        json!({"do": "withdraw"}),
    ] {
        serve(&mut worker, DRY);
        worker.done(withdrawal);
        assert_eq!(failure(&mut caller, DRY).0, "act_not_found");
    }
    drop(worker);
    caller.done(json!({"do": "withdraw", "pattern": DRY}));
    assert_eq!(failure(&mut caller, DRY).0, "act_not_found");
}

#[test]
fn option_variable_and_file_declare_fallbacks() {
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("agent.toml");
    fs::write(&file, "fallback = ['cmd:other', 'cmd:purge']\n").unwrap();
    let args = ["--listen", "127.0.0.1:0", "--serve", PURGE];
    for host in [
        serving(&[PURGE], &["--fallback", "cmd:purge", "--fallback", "cmd:other"]),
        serving(&[PURGE], &["--config", file.to_str().unwrap()]),
        Agent::start_after(&args, |it| _ = it.env("GRAPEVINE_FALLBACK", "cmd:other;cmd:purge")),
    ] {
        let mut worker = host.connect();
        serve(&mut worker, DRY);
        serve(&mut worker, "cmd:other");
        assert_eq!(services(&host)["services"][0]["fallbacks"], json!(["cmd:other", "cmd:purge"]));
        assert!(line_of(&host, "cmd:other").ends_with("(fallback)"));
        assert!(line_of(&host, DRY).ends_with(DRY));
        worker.done(json!({"do": "withdraw", "linger_ms": 60_000}));
        assert_eq!(result(&mut host.connect(), DRY), json!(["general"]));
    }
}

#[test]
fn key_called_fallback_is_still_published() {
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("agent.toml");
    fs::write(&file, "[set]\nfallback = 'cmd:purge'\n").unwrap();
    let host = serving(&[PURGE], &["--config", file.to_str().unwrap()]);
    assert_eq!(host.run(&["get", "fallback"]).done(), "cmd:purge\n");
    assert_eq!(services(&host)["services"][0].get("fallbacks"), None);
    host.logs("publishing `fallback`");
}

#[test]
fn backups_leave_routes_out_of_their_entries() {
    let host = with_absent_pattern();
    host.run(&["shared", "set", "grapevine/mine", "1"]).done();
    for argument in ["", "grapevine/", "--allow-stale"] {
        let backup = host.run(&["shared", "export", argument]).done();
        assert!(backup.contains("grapevine/mine") && !backup.contains(ROUTES), "{backup}");
    }
    let error = host.run(&["shared", "export", ROUTES, "--allow-stale"]).failed();
    assert!(error.contains("backups leave out"), "{error}");
    let reply = host.connect().done(json!({"do": "shared_export", "prefix": ROUTES}));
    assert_eq!(reply["entries"], json!([]));
}

#[test]
fn backup_without_a_prefix_carries_records_but_no_retirements_or_drains() {
    let host = with_absent_pattern();
    host.run(&["drain", &host.peer]).done();
    let backup = host.run(&["shared", "export"]).done();
    assert!(!backup.contains(r#""key""#), "{backup}");
    let records = json!([{"pattern": DRY, "hides": "cmd:purge"}]);
    assert_eq!(backup.parse::<Value>().unwrap()["records"], records);
    host.run(&["shared", "set", "flag", "1"]).done();
    assert!(!host.run(&["shared", "export", "f"]).done().contains("records"));
    host.run(&["retire", DRY]).done();
    assert!(!host.run(&["shared", "export"]).done().contains("records"));
}

#[test]
fn import_adds_a_record_unless_the_cluster_has_a_value_or_a_deletion() {
    let backup = with_absent_pattern().run(&["shared", "export"]).done();
    let host = serving(&[PURGE], &[]);
    let added = import(&host, &backup, &[]).done();
    assert!(added.contains(&format!("grapevine retire '{DRY}'")), "{added}");
    assert_eq!(failure(&mut host.connect(), DRY).0, "act_not_found");
    for removal in [&["retire", DRY][..], &["shared", "delete", RECORD]] {
        host.run(removal).done();
        let skipped = import(&host, &backup, &[]).done();
        assert!(skipped.contains("skipped 1") && !skipped.contains("retire"), "{skipped}");
        assert_eq!(result(&mut host.connect(), DRY), json!(["general"]));
    }
}

#[test]
fn records_that_do_not_fit_leave_the_keys_alone() {
    let host = serving(&[PURGE], &[]);
    let record = |number| json!({"pattern": format!("cmd:purge,n:{number}"), "hides": "cmd:purge"});
    let records: Value = (0..1_030).map(record).collect();
    let backup = json!({"entries": [{"key": "flag", "value": 1}], "records": records});
    let ended = import(&host, &backup.to_string(), &["--json"]);
    assert!(ended.status == Some(0) && ended.err.contains("no room for 6"), "{ended:?}");
    let reply: Value = serde_json::from_slice(&ended.out).unwrap();
    assert_eq!(reply["records"]["added"].as_array().unwrap().len(), 1_024);
    assert_eq!(host.run(&["shared", "get", "flag"]).done(), "1\n");
}

#[test]
fn backup_with_a_bad_record_changes_nothing() {
    let host = serving(&[PURGE], &[]);
    for record in [json!({"pattern": DRY, "retired": true}), json!({"pattern": "a:"}), json!(1)] {
        let backup = json!({"entries": [{"key": "flag", "value": 1}], "records": [record]});
        assert!(import(&host, &backup.to_string(), &[]).failed().contains("nothing was imported"));
    }
    assert_eq!(host.run(&["shared", "list"]).done(), "");
}

#[test]
fn client_cannot_set_a_route() {
    let set = json!({"do": "shared_set", "key": RECORD, "value": 1});
    let reply = serving(&[PURGE], &[]).connect().ask(set);
    refusal("reserved_key", &reply);
    assert_eq!(reply["error"]["not_run"], true);
}

#[test]
fn import_neither_restores_nor_counts_records() {
    let host = with_absent_pattern();
    let listed = host.run(&["shared", "list", ROUTES, "--json"]).done();
    let mut backup: Value = listed.parse().unwrap();
    assert_eq!(backup["entries"][0]["key"], RECORD);
    backup["entries"].as_array_mut().unwrap().push(json!({"key": "flag", "value": 1}));
    let file = host.folder.path().join("backup.json");
    fs::write(&file, backup.to_string()).unwrap();

    host.run(&["retire", DRY]).done();
    let ended = host.run(&["shared", "import", file.to_str().unwrap()]);
    assert!(ended.err.contains(ROUTES), "{ended:?}");
    let expected = "imported 1 key\nskipped 1 record that the cluster has or has removed\n";
    assert_eq!((ended.status, &*ended.out), (Some(0), expected.as_bytes()));
    assert_eq!(services(&host)["retired"], json!([DRY]));
}

#[test]
fn operator_can_delete_a_record() {
    let host = with_absent_pattern();
    host.run(&["retire", DRY]).done();
    host.run(&["shared", "delete", RECORD]).done();
    assert_eq!(services(&host).get("retired"), None);
    assert_eq!(result(&mut host.connect(), DRY), json!(["general"]));
}

#[test]
fn stats_count_unrecorded_patterns() {
    let stats = serving(&[PURGE], &[]).run(&["stats"]).done();
    assert!(stats.contains("service unrecorded_patterns"), "{stats}");
}

#[test]
fn retirement_does_not_start_after_its_deadline() {
    let host = with_absent_pattern();
    let reply = host.connect().ask(json!({"do": "retire", "pattern": DRY, "deadline_ms": 1}));
    refusal("timed_out", &reply);
    assert_eq!(reply["error"]["not_run"], true);
    assert_eq!(services(&host)["absent"], json!([DRY]));
}

#[test]
fn canceled_retirement_does_not_start_after_the_join() {
    let host = with_absent_pattern();
    let joining = Agent::start(&["--seed", &free_address()]);
    let mut talk = joining.connect();
    send(&mut talk, "r", json!({"do": "retire", "pattern": DRY, "timeout_ms": 600_000}));
    send(&mut talk, "c", json!({"do": "cancel", "request": "r"}));
    let replies = [talk.reply(), talk.reply()];
    let reply = replies.iter().find(|reply| reply["id"] == "r").unwrap();
    assert_eq!(reply["error"]["not_run"], true);
    talk.done(json!({"do": "join", "seeds": [host.peer]}));
    assert_eq!(services(&joining)["absent"], json!([DRY]));
}

#[test]
#[ignore = "slow"]
fn retire_fails_without_a_confirmation() {
    // An agent that has noticed the failure of its only peer needs no confirmation.
    until("the retirement comes first", || {
        let host = with_absent_pattern();
        let peer = Agent::join(&host, &[]);
        all_alive(&[&host, &peer]);
        peer.process.pause();
        let ended = host.run(&["retire", DRY, "--json"]);
        assert_eq!(services(&host)["retired"], json!([DRY]));
        if ended.status == Some(0) {
            return false;
        }
        refusal("not_replicated", &serde_json::from_slice(&ended.out).unwrap());
        true
    });
}

/// Starts an agent that serves `cmd:purge`, and has recorded [`DRY`] before its worker went.
fn with_absent_pattern() -> Agent {
    let host = serving(&[PURGE], &[]);
    let mut worker = host.connect();
    serve(&mut worker, DRY);
    until("it is recorded", || {
        worker.ask(json!({"do": "shared_get", "key": RECORD}))["ok"] == true
    });
    drop(worker);
    knows(&host, &host.peer, &["cmd:purge"]);
    host
}

fn services(agent: &Agent) -> Value {
    agent.run(&["services", "--json"]).done().parse().unwrap()
}

/// The line for a pattern in the output of `services`.
fn line_of(agent: &Agent, pattern: &str) -> String {
    let table = agent.run(&["services"]).done();
    table.lines().find(|line| line.contains(pattern)).expect(&table).to_owned()
}
