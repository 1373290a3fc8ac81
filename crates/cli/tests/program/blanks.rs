//! A value that is empty or unknown by accident never selects something broader.

use std::fs;

use serde_json::json;
use tempfile::TempDir;

use crate::harness::agent::agent_command;
use crate::harness::{Agent, Ended, Process, program, until};

/// Checks an agent's settings, with this configuration file and these variables.
fn check(file: &str, variables: &[(&str, &str)]) -> Ended {
    let folder = TempDir::new().unwrap();
    fs::write(folder.path().join("agent.toml"), file).unwrap();
    let mut command = program(&["agent", "--check", "--log", "warn", "--config", "agent.toml"]);
    command.args(["--bind", "127.0.0.1:0"]).current_dir(&folder).envs(variables.iter().copied());
    Process::start(&mut command).end()
}

#[test]
fn blank_values_in_a_file_are_refused() {
    for name in ["data_dir", "cluster", "control"] {
        for blank in ["", " "] {
            let error = check(&format!("{name} = {blank:?}"), &[]).misused();
            assert!(error.contains("line 1") && error.contains("it is empty; give"), "{error}");
            assert!(error.contains(&name.replace('_', "-")), "{error}");
        }
    }
    check("data_dir = []", &[]).done();
}

#[test]
fn empty_addresses_in_a_file_count_as_not_set() {
    let start = |file: &str| {
        let folder = TempDir::new().unwrap();
        fs::write(folder.path().join("agent.toml"), file).unwrap();
        let agent = Agent::start_after(&[], |command| {
            // The tests' default options would override the file.
            *command = program(&["agent", "--json", "--config=agent.toml", "--control=control"]);
            command.current_dir(&folder);
        });
        agent.ready.clone()
    };
    let started = start("bind = '127.0.0.1:0'\nhttp = ''\nlisten = ''\nlisten_plain = ''");
    for name in ["http", "listen", "listen_plain"] {
        assert_eq!(started.get(name), None, "{started}");
    }
    // Without `bind`, gossip follows `listen`.
    let started = start("bind = ''\nlisten = '127.0.0.1:0'");
    assert!(started["peer"].as_str().unwrap().starts_with("127.0.0.1:"), "{started}");
}

#[test]
fn blank_variable_leaves_the_value_in_the_file() {
    for blank in ["", "\r", " "] {
        for name in ["data_dir", "cluster", "control", "fanout"] {
            let variable = format!("GRAPEVINE_{}", name.to_uppercase());
            let error = check(&format!("{name} = \"'quoted'\""), &[(&variable, blank)]).misused();
            assert!(error.contains("line 1"), "{error}");
            check("", &[(&variable, blank)]).done();
        }
        check("seed = \"127.0.0.1:1\"", &[("GRAPEVINE_SEED", blank)]).done();
        assert!(check("", &[("GRAPEVINE_PIN", blank)]).misused().contains("is empty"));
    }
}

#[test]
fn spaces_are_blank_seeds_but_a_line_end_is_not() {
    for variable in ["GRAPEVINE_SEED", "GRAPEVINE_SEED_COMMAND"] {
        assert!(check("", &[(variable, " ")]).misused().contains("every entry is blank"));
        check("", &[(variable, "\r")]).done();
    }
}

#[test]
fn unknown_variables_get_one_warning_without_their_values() {
    let variables = [
        ("GRAPEVINE_JOIN", "hidden"),
        ("GRAPEVINE_DATA_DIRECTORY", "hidden"),
        ("GRAPEVINE_HTTP_PORT", "9100"),
        ("GRAPEVINE_log", "hidden"),
        ("GRAPEVINE_UNSET", ""),
        ("GRAPEVINE_ZONE", "west"),
        ("GRAPEVINE_PATTERN", "{}"),
        ("GRAPEVINE_PORT", "udp://10.0.0.1:9000"),
        ("GRAPEVINE_PORT_9000_UDP_PORT", "9000"),
        ("GRAPEVINE_SERVICE_PORT", "9000"),
        ("GRAPEVINE_SERVICE_PORT_GOSSIP", "9000"),
        ("GRAPEVINE_SEED_SERVICE_HOST", "10.0.0.1"),
    ];
    let ended = check("", &variables);
    let names = ": GRAPEVINE_DATA_DIRECTORY, GRAPEVINE_HTTP_PORT, GRAPEVINE_JOIN, GRAPEVINE_log;";
    assert_eq!(ended.err.matches(names).count(), 1, "{ended:?}");
    assert!(!ended.err.contains("hidden"), "{ended:?}");
    assert_eq!(ended.status, Some(0));
}

#[test]
fn hints_name_the_variable_that_was_meant() {
    for (wrong, hint) in [
        ("GRAPEVINE_PEERS", "did you mean GRAPEVINE_SEED?"),
        ("GRAPEVINE_LIMIT_KEYS", "did you mean GRAPEVINE_LIMITS_KEYS?"),
        ("GRAPEVINE_KEYS", "use GRAPEVINE_KEY_FILE"),
    ] {
        let error = check("", &[(wrong, "1")]).misused();
        assert!(error.contains(hint), "{error}");
    }
}

#[test]
fn command_that_waits_for_its_agent_fails_at_once_on_an_unreadable_address() {
    for args in [&["wait-joined"][..], &["shared", "watch"], &["keyring"], &["act", "a:1"]] {
        let error = Process::start(program(args).env("GRAPEVINE_BIND", "9001")).end().misused();
        assert!(error.contains("GRAPEVINE_BIND"), "{error}");
    }
    let agent = Agent::start(&[]);
    let control = agent.control.to_str().unwrap();
    for args in
        [&["keygen"][..], &["members", "--control", control], &["--control", control, "keyring"]]
    {
        let ended = Process::start(program(args).env("GRAPEVINE_BIND", "9001")).end();
        assert!(!ended.err.contains("GRAPEVINE_BIND"), "{ended:?}");
    }
}

#[test]
fn catch_all_is_braces_for_people_and_empty_in_the_line_protocol() {
    let error = Process::start(&mut agent_command(&["--serve", "=cat"])).end().misused();
    assert!(error.contains("blank"), "{error}");

    let command = r#"{}=echo "[\"$GRAPEVINE_PATTERN\"]""#;
    let agent = Agent::start(&["--listen", "127.0.0.1:0", "--serve", command]);
    for verb in ["act", "act-all", "tell-all", "route", "retire"] {
        assert!(agent.run(&[verb, ""]).misused().contains("or {} to match"), "{verb}");
    }
    assert_eq!(agent.run(&["act", "{}"]).done(), "[\"{}\"]\n");
    assert!(agent.run(&["route", "a:1"]).done().starts_with("The call goes to {}."));

    let mut talk = agent.connect();
    assert_eq!(talk.done(json!({"do": "act", "message": ""}))["result"], json!(["{}"]));
    let other = Agent::join(&agent, &[]);
    until("the other member lists it", || {
        other.connect().done(json!({"do": "services"}))["services"][0]["patterns"] == json!([""])
    });
    agent.run(&["retire", "{}"]).done();
    let routes = talk.done(json!({"do": "shared_list", "prefix": "grapevine/.routes/"}));
    assert_eq!(routes["entries"][0]["key"], "grapevine/.routes/");
    other.connect().done(json!({"do": "serve", "pattern": ""}));
}
