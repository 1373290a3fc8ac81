//! Files, pipes and variables as people save them give the clean result, or an error that says why.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::harness::agent::agent_command;
use crate::harness::{Agent, Ended, Process, program, run, skip_without};

/// A text as Windows programs save it.
fn windows_forms(text: &str) -> [Vec<u8>; 4] {
    let crlf = text.replace('\n', "\r\n");
    let marked = format!("\u{feff}{crlf}");
    let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
    [crlf.into(), marked.into(), little, big]
}

fn saved(content: impl AsRef<[u8]>) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    file.write_all(content.as_ref()).unwrap();
    file
}

fn path(file: &NamedTempFile) -> &str {
    file.path().to_str().unwrap()
}

fn pipe(agent: &Agent, args: &[&str], input: &[u8]) -> Ended {
    let mut command = agent.start_command(args);
    command.input.as_mut().unwrap().write_all(input).unwrap();
    command.end()
}

fn value(agent: &Agent, key: &str) -> Value {
    agent.connect().done(json!({"do": "get", "key": key}))["value"].clone()
}

fn check(args: &[&str]) -> Ended {
    Process::start(agent_command(args).arg("--check")).end()
}

#[test]
fn piped_value_is_clean_unless_it_is_raw() {
    let agent = Agent::start(&[]);
    for (text, expected) in [
        ("false\n", json!(false)),
        ("false \n\n", json!(false)),
        ("     3\n", json!(3)),
        ("Zürich\n", json!("Zürich")),
        ("two\nlines\n", json!("two\nlines\n")),
    ] {
        for input in windows_forms(text) {
            pipe(&agent, &["set", "key", "-"], &input).done();
            assert_eq!(value(&agent, "key"), expected, "{input:?}");
            pipe(&agent, &["set", "--raw", "key", "-"], &input).done();
            assert_eq!(agent.run(&["get", "--raw", "key"]).out, input);
        }
    }
    assert!(pipe(&agent, &["set", "key", "-"], b"web \n").err.contains("white space"));
    assert_eq!(value(&agent, "key"), "web");
    assert!(pipe(&agent, &["set", "key", "-"], b"// note\n{}\n").err.contains("is a string"));
    agent.run(&["set", "key", "\u{feff}false\r"]).done();
    assert_eq!(value(&agent, "key"), false);
}

#[test]
fn backup_and_result_of_a_command_may_come_from_windows() {
    let backup = "{\"entries\": [\n{\"key\": \"city\", \"value\": \"Zürich\"}]}\n";
    for content in windows_forms(backup) {
        let file = saved(content);
        let agent = Agent::start(&["--serve", &format!("cmd:read=cat '{}'", path(&file))]);
        agent.run(&["shared", "import", path(&file)]).done();
        assert_eq!(agent.run(&["shared", "get", "city"]).done(), "Zürich\n");
        assert!(agent.run(&["act", "cmd:read"]).done().contains("Zürich"));
    }
}

#[test]
fn configuration_may_come_from_windows() {
    for content in windows_forms("[set]\ntext = '''\ntwo\nlines'''\n") {
        let agent = Agent::start(&["--config", path(&saved(content))]);
        assert_eq!(value(&agent, "text"), "two\nlines");
    }
    assert!(check(&["--config", path(&saved(b"# Z\xfcrich"))]).misused().contains("UTF-8"));
}

#[test]
fn token_file_holds_one_token() {
    const TOKEN: &str = "0123456789abcdef";
    let check_token =
        |content: &[u8]| check(&["--http=127.0.0.1:0", "--http-token-file", path(&saved(content))]);
    for content in windows_forms(&format!("{TOKEN}\n")) {
        assert_eq!(check_token(&content).status, Some(0));
    }
    for content in windows_forms(&TOKEN[1..]) {
        assert!(check_token(&content).misused().contains("under 16 bytes"));
    }
    for (form, cause) in [("# note\n_", "lines"), ("_ _", "words"), ("\"_\"", "quotes")] {
        let error = check_token(form.replace('_', TOKEN).as_bytes()).misused();
        assert!(error.contains(cause) && !error.contains(TOKEN), "{error}");
    }
}

#[test]
fn variables_with_leftovers_are_refused() {
    for (variable, text, cause) in [
        ("GRAPEVINE_LOG_SHARED_WRITES", "\"false\"", "true or false"),
        ("GRAPEVINE_JSON", "false # for now", "true or false"),
        ("GRAPEVINE_CONTROL", "/tmp/control\r", "line end"),
        ("GRAPEVINE_CONFIG", "~/agent.toml", "only a shell"),
        ("GRAPEVINE_KEY_FILE", "~/keys", "only a shell"),
        ("GRAPEVINE_KEY_FILE", "\"/etc/keys\"", "quotes"),
        ("GRAPEVINE_SERVE_TIMEOUT", "1M", "1m for minutes"),
    ] {
        let ended = Process::start(program(&["agent", "--check"]).env(variable, text)).end();
        assert!(ended.status != Some(0) && ended.err.contains(cause), "{ended:?}");
    }
    let error = run(&["set", "key", "1", "--ttl", "30M"]).refused();
    assert!(error.contains("30m for minutes, or 30months"), "{error}");
}

#[test]
fn setting_that_was_appended_to_the_keys_is_refused() {
    for table in ["[set]", "[set.web]", "[set.web.tls]", "[[set.web]]"] {
        for line in ["seed = ['a']", "  data-dir='a'", "limits.keys = 1", "limits = { keys = 1 }"] {
            let file = saved(format!("{table}\nport = 80\n{line}\n"));
            let error = check(&["--config", path(&file)]).misused();
            assert!(error.contains("line 3: move `"), "{error}");
        }
    }
}

#[test]
fn near_miss_among_the_keys_is_refused() {
    for (line, advice) in [
        ("seeds = ['a']", "rename it to `seed`"),
        ("pins = 'role:api'", "rename it to `pin`"),
        ("keyfile = '/keys'", "rename it to `key_file`"),
        ("dataDir = '/data'", "rename it to `data_dir`"),
        ("allowplaintext = true", "rename it to `allow_plaintext`"),
        ("limits.valuebytes = 1", "rename it to `limits_value_bytes`"),
        ("limits = { valuebytes = 1 }", "move `limits`"),
    ] {
        for table in ["[set]", "[set.web]"] {
            let file = saved(format!("{table}\nport = 80\n{line}\n"));
            let error = check(&["--config", path(&file)]).misused();
            assert!(error.contains("line 3: move `") && error.contains(advice), "{error}");
        }
    }
}

#[test]
fn keys_that_only_resemble_settings_are_published() {
    let keys = ["kind", "server", "speed", "https", "names", "clients", "Cluster", "'seeds'"];
    let lines = keys.map(|key| format!("{key} = 'a'\n")).concat();
    let file = saved(format!("[set]\n{lines}web = {{ keyfile = 'a' }}\n"));
    let agent = Agent::start(&["--config", path(&file)]);
    for key in keys {
        assert_eq!(value(&agent, key.trim_matches('\'')), "a");
    }
}

#[test]
fn keys_may_be_named_like_settings() {
    let file =
        saved("[set]\nzone = 'a'\n'seed' = 'b'\n[set.web]\nhttp = 3\n[set.limits]\nkeys = 4\n");
    let agent = Agent::start(&["--config", path(&file)]);
    let values = ["zone", "seed", "web", "limits"].map(|key| value(&agent, key));
    assert_eq!(values, [json!("a"), json!("b"), json!({"http": 3}), json!({"keys": 4})]);
    agent.logs("line 2: publishing `zone`");
}

#[test]
fn every_source_adds_keys_and_actions() {
    let file = saved("serve = ['n:1=echo [1]', 'n:2=echo [1]', 'n:3=echo [1]']\n");
    let args = ["--config", path(&file), "--set=rack=7", "--serve=n:3=echo [3]"];
    let agent = Agent::start_after(&args, |command| {
        command.env("GRAPEVINE_SET", "role=web").env("GRAPEVINE_SERVE", "n:2=echo [2]\r");
    });
    assert_eq!(["rack", "role"].map(|key| value(&agent, key)), [json!(7), json!("web")]);
    for n in 1..=3 {
        assert_eq!(agent.run(&["act", &format!("n:{n}")]).done(), format!("[{n}]\n"));
    }
}

#[test]
fn recipe_for_consul_keeps_binary_values() {
    if skip_without(&["jq", "--version"]) {
        return;
    }
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/operations/BACKUP.md");
    let page = fs::read_to_string(page).unwrap();
    let recipe = page.split_once("consul kv export | jq '").unwrap().1.split_once('\'').unwrap().0;
    let values = [
        ("text", "WsO8cmljaA==", "Zürich".as_bytes()),
        ("binary", "AP8B", b"\0\xff\x01"),
        ("nul", "YQBi", b"a\0b"),
        ("empty/", "", b""),
    ];
    let export = values.map(|(key, value, _)| json!({"key": key, "flags": 0, "value": value}));
    let export = saved(json!(export).to_string());
    let backup = Command::new("jq").args([recipe, path(&export)]).output().unwrap().stdout;
    let agent = Agent::start(&[]);
    pipe(&agent, &["shared", "import", "-"], &backup).done();
    for (key, _, bytes) in values {
        assert_eq!(agent.run(&["shared", "get", "--raw", key]).out, bytes);
    }
}
