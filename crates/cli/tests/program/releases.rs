//! The files of earlier releases open whole. Never change a file in `recorded/`.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::UNIX_EPOCH;

use grapevine_service::json;
use rustix::process::{Signal, getgid};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::agent::free_address;
use crate::harness::{Agent, Conversation, Process, has, lines, program, until};

/// Backups of the same keys, each with its `listed_ms`. The second one also has `msgpack` for
/// numbers that a JSON tool could change.
const BACKUPS: [(&str, &str); 2] = [
    (include_str!("recorded/526234cc/backup.json"), "1799124744984"),
    (include_str!("recorded/fe75a81b/backup.json"), "1799182692324"),
];
const CONFIGURATION: &str = include_str!("recorded/526234cc/agent.toml");
/// The settings that `CONFIGURATION` lacks. `interface` rules out `advertise`, so it has its own file.
const MORE_SETTINGS: &str = include_str!("recorded/fe75a81b/agent.toml");
const INTERFACE: &str = include_str!("recorded/fe75a81b/interface.toml");
/// The values that a host removed after a long absence, and the reply to `shared_list` for them.
const REMOVED: &[u8] = include_bytes!("recorded/fe75a81b/shared-keys.removed");
const REMOVED_LIST: &str = include_str!("recorded/fe75a81b/shared-keys.removed.json");
/// Pairs of lines: a request, and its reply from an agent that had opened `896a5bd9/data`.
const REPLIES: &str = include_str!("recorded/896a5bd9/data.jsonl");
/// A backup of that directory's cluster. Most of its values have serde_json's reserved key.
const RESERVED_KEY_BACKUP: &str = include_str!("recorded/896a5bd9/backup.json");
/// The same two files for `264d17e3/data`. This backup has records, and two of them hide `{}`.
const LATER_REPLIES: &str = include_str!("recorded/264d17e3/data.jsonl");
const BACKUP_WITH_RECORDS: &str = include_str!("recorded/264d17e3/backup.json");
const FALLBACK: &str = include_str!("recorded/896a5bd9/agent.toml");
const KEYS: &str = include_str!("recorded/526234cc/keys");
const WRITES: &str = include_str!("recorded/0.1.0.writes");

/// The keys of the backup that have no TTL, with their MessagePack in base64.
const LASTING: [(&str, &str); 16] = [
    ("bytes", "xAIB/w=="),
    ("dir/ü \"key\"", "oXg="),
    ("empty", ""),
    ("extension", "1AUH"),
    ("float", "yz/4AAAAAAAA"),
    ("integer_keys", "gQEC"),
    ("list", "kwGhYcA="),
    ("map", "gqFiAaFhkA=="),
    ("nan32", "yn/AAAA="),
    ("negative", "04AAAAAAAAAA"),
    ("nil", "wA=="),
    ("not_msgpack", "wQ=="),
    ("text", "qMOpIgrwn42H"),
    ("true", "ww=="),
    ("unsigned", "z///////////"),
    ("whole_float", "yz/wAAAAAAAA"),
];

/// The settings of the configuration as the agent logs them, without quotes.
const LOGGED: &str = "cluster=shop; log=info,grapevine::detector=warn; log_shared_writes=true; \
    seed commands or lookups: 1; initial keys: 7; c19da884 (primary); http=127.0.0.1:0; \
    http_token_file=token; listen=127.0.0.1:0; listen_plain=127.0.0.1:0; pin=role:api; \
    pin=cmd:*,role:jobs; serve_jobs=2; serve_timeout=1m; on_event_names=peer_alive,peer_left; \
    on_event_jobs=1; on_event_timeout=45s; interval=200ms; batch_period=20ms; fanout=4; \
    grace=7200s; max_datagram=1200; send_budget=2000000; leave_timeout=40s; \
    detector.threshold=9.5; detector.tolerance=100.0; detector.isolation=50.0; \
    service.timeout=50s; service.prefer_zone=false; service.workers=8; service.queue=100; \
    service.message_bytes=1000000; service.buffered_bytes=8000000; service.connections=64; \
    service.connect_timeout=30s; limits.peers=500; limits.keys=1000; limits.value_bytes=10000; \
    limits.map_bytes=1000000; limits.total_bytes=100000000; limits.transfer_datagrams=32; \
    limits.events=1024";

#[test]
fn backup_restores_every_key_with_what_is_left_of_its_ttl() {
    for (backup, listed_ms) in BACKUPS {
        assert_restores_every_key(backup, listed_ms);
    }
}

fn assert_restores_every_key(recorded: &str, recorded_ms: &str) {
    const HOUR_MS: u64 = 3_600_000;
    // `lease` had 24 hours left. The copy says how long ago that was, whatever today's date is.
    for (age_hours, hours_left) in [(2, Some(21)), (25, None)] {
        let listed_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64 - age_hours * HOUR_MS;
        let backup = recorded.replace(recorded_ms, &listed_ms.to_string());
        let agent = Agent::start(&[]);
        let file = write_private(agent.folder.path(), "backup.json", &backup);
        agent.run(&["shared", "import", &file]).done();

        let reply = agent.connect().done(json!({"do": "shared_export"}));
        let mut restored = BTreeMap::new();
        for entry in reply["entries"].as_array().unwrap() {
            let hours = entry["ttl_ms"].as_u64().map(|ttl_ms| ttl_ms / HOUR_MS);
            let value = entry["msgpack"].as_str().unwrap();
            restored.insert(entry["key"].as_str().unwrap(), (value, hours));
        }
        let mut expected = BTreeMap::from(LASTING.map(|(key, value)| (key, (value, None))));
        if hours_left.is_some() {
            expected.insert("lease", ("AQ==", hours_left));
        }
        assert_eq!(restored, expected);
    }
}

#[test]
fn backup_restores_the_bytes_of_values_with_the_reserved_key() {
    let (_, exported) =
        recorded_replies(REPLIES).find(|(it, _)| it["do"] == "shared_export").unwrap();
    let key_and_bytes = |reply: &Value| -> Vec<Value> {
        let entries = reply["entries"].as_array().unwrap().iter();
        entries.map(|entry| json!([entry["key"], entry["msgpack"]])).collect()
    };
    // The second round imports this version's backup of the same values.
    let mut backup = RESERVED_KEY_BACKUP.to_owned();
    for _ in 0..2 {
        let agent = Agent::start(&[]);
        let file = write_private(agent.folder.path(), "backup.json", &backup);
        agent.run(&["shared", "import", &file]).done();
        let restored = agent.connect().done(json!({"do": "shared_export"}));
        assert_eq!(key_and_bytes(&restored), key_and_bytes(&exported));
        backup = agent.run(&["shared", "export"]).done();
    }
}

#[test]
fn backup_restores_every_record() {
    let recorded = json::parse(BACKUP_WITH_RECORDS).unwrap();
    let agent = Agent::start(&[]);
    let file = write_private(agent.folder.path(), "backup.json", BACKUP_WITH_RECORDS);
    agent.run(&["shared", "import", &file]).done();
    let restored = json::parse(agent.run(&["shared", "export"]).done()).unwrap();
    assert_eq!(restored["records"], recorded["records"]);
    let keys_and_values = |backup: &Value| -> Vec<Value> {
        let entries = backup["entries"].as_array().unwrap().iter();
        entries.map(|entry| json!([entry["key"], entry["value"]])).collect()
    };
    assert_eq!(keys_and_values(&restored), keys_and_values(&recorded));
}

/// The host had saved `shared-keys.withheld`, but not yet the snapshot that follows it.
#[test]
#[ignore = "slow"]
fn data_directory_keeps_its_values_routes_and_withheld_keys() {
    assert_opens_whole("896a5bd9", REPLIES, 1);
}

/// The withheld values are only in their own file, and the table is full of tombstones.
#[test]
#[ignore = "slow"]
fn data_directory_keeps_withholding_its_keys() {
    assert_opens_whole("264d17e3", LATER_REPLIES, 3);
}

fn assert_opens_whole(release: &str, replies: &str, records: usize) {
    let recorded = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join(format!("tests/program/recorded/{release}/data"));
    let directory = TempDir::new().unwrap();
    for file in fs::read_dir(recorded).unwrap().map(Result::unwrap) {
        let copy = directory.path().join(file.file_name());
        fs::copy(file.path(), &copy).unwrap();
        fs::set_permissions(copy, fs::Permissions::from_mode(0o600)).unwrap();
    }
    let bind = free_address();
    let path = directory.path().to_str().unwrap();
    // The second run reads what this version has saved.
    for _ in 0..2 {
        let options = ["--cluster", "shop", "--data-dir", path, "--bind", &bind, "--seed", &bind];
        let agent = Agent::start(&options);
        let mut talk = agent.connect();
        for (request, mut expected) in recorded_replies(replies) {
            // Withheld keys kept 896a5bd9 from joining.
            expected.as_object_mut().unwrap().remove("joining");
            talk.send(format!("{request}\n"));
            let reply = json::parse(talk.raw_line()).unwrap();
            let Some(recorded) = expected["entries"].as_array() else {
                assert!(has(&reply, &expected), "{reply} is not {expected}");
                continue;
            };
            let entries = reply["entries"].as_array().unwrap_or_else(|| panic!("{reply}"));
            assert_eq!(entries.len(), recorded.len(), "{reply}");
            for (entry, expected) in entries.iter().zip(recorded) {
                assert!(has(entry, expected), "{entry} is not {expected}");
            }
        }
        let listed = agent.run(&["shared", "list", "grapevine/.routes/", "--json"]).done();
        assert_eq!(json::parse(listed).unwrap()["records"].as_array().map(Vec::len), Some(records));
        assert_eq!(agent.terminate().status, Some(0));
        for (file, has_value) in [("shared-keys", false), ("shared-keys.withheld", true)] {
            let bytes = fs::read(directory.path().join(file)).unwrap();
            assert_eq!(String::from_utf8_lossy(&bytes).contains("only here"), has_value, "{file}");
        }
    }
}

#[test]
fn removed_keys_stay_untouched_while_a_node_runs_and_saves() {
    let directory = TempDir::new().unwrap();
    let removed = directory.path().join("shared-keys.removed");
    fs::write(&removed, REMOVED).unwrap();
    // The second run loads the first one's log, and compacts it.
    for key in ["first", "second"] {
        let agent = start_in(directory.path());
        agent.run(&["shared", "set", key, "1"]).done();
        agent.run(&["shared", "delete", key]).done();
        assert_eq!(shared_entries(&agent), Vec::<Value>::new());
        assert_eq!(agent.terminate().status, Some(0));
        assert!(directory.path().join("shared-keys").exists());
        assert_eq!(fs::read(&removed).unwrap(), REMOVED);
    }
}

/// Follows the steps under "After a long absence" in `DATA_DIRECTORY.md`.
#[test]
fn removed_keys_can_be_recovered() {
    let directory = TempDir::new().unwrap();
    fs::write(directory.path().join("shared-keys"), REMOVED).unwrap();
    let rescuer = start_in(directory.path());
    let recorded: Value = serde_json::from_str(REMOVED_LIST).unwrap();
    let recorded = recorded["entries"].as_array().unwrap();
    let rescued = shared_entries(&rescuer);
    assert_eq!(rescued.len(), recorded.len());
    for (entry, expected) in rescued.iter().zip(recorded) {
        assert!(has(entry, expected), "{entry} is not {expected}");
    }

    let backup = rescuer.run(&["shared", "export"]).done();
    let member = Agent::start(&["--cluster", "shop"]);
    let file = write_private(member.folder.path(), "backup.json", &backup);
    member.run(&["shared", "import", &file]).done();
    let key_and_value = |entry: &Value| json!([entry["key"], entry["value"]]);
    let imported: Value = shared_entries(&member).iter().map(key_and_value).collect();
    assert_eq!(imported, recorded.iter().map(key_and_value).collect::<Value>());
}

#[test]
fn key_file_keeps_its_keys_their_order_and_the_encryption_step() {
    let folder = TempDir::new().unwrap();
    let agent = Agent::start(&["--key-file", &write_private(folder.path(), "keys", KEYS)]);
    let reply: Value = serde_json::from_str(&agent.run(&["keyring", "--json"]).done()).unwrap();
    let keys = reply["keyring"].as_array().unwrap();
    let keys: Value = keys.iter().map(|key| json!([key["key_id"], key["encrypts"]])).collect();
    assert_eq!(keys, json!([["c19da884", true], ["f23b0cec", false], ["f62deea7", false]]));
    assert_eq!(reply["encryption"], "send");
}

#[test]
fn configuration_keeps_every_setting() {
    let folder = TempDir::new().unwrap();
    let keys = write_private(folder.path(), "keys", KEYS);
    write_private(folder.path(), "token", &"t".repeat(32));
    let seed = Agent::start(&["--cluster", "shop", "--key-file", &keys]);
    let outsider = TcpListener::bind("127.0.0.1:0").unwrap();
    let outsider = outsider.local_addr().unwrap().to_string();
    let text =
        CONFIGURATION.replace("127.0.0.1:9000", &seed.peer).replace("127.0.0.1:10101", &outsider);
    write_private(folder.path(), "agent.toml", &text);

    let process = start_configured(folder.path(), &["--control", "control"]);
    let started: Value = serde_json::from_str(&process.next_line()).unwrap();
    let peer = started["peer"].as_str().unwrap();
    seed.sees(peer, json!({"state": "alive", "name": "web-1", "zone": "eu-west-1a"}));

    let mut talk = Conversation::over_socket(&folder.path().join("control"));
    let initial = json!({
        "role": "web", "version": "1.10", "port": 8080, "weight": 0.5, "ready": true,
        "tags": ["a", 1], "service/web": {"host": "10.0.0.1", "port": 80},
    });
    for (key, value) in initial.as_object().unwrap() {
        assert_eq!(&talk.done(json!({"do": "get", "key": key}))["value"], value, "{key}");
    }
    let message = json!({"role": "api", "cmd": "echo"});
    assert_eq!(talk.done(json!({"do": "act", "message": message}))["result"], message);
    let events = folder.path().join("events");
    until("the event command runs", || !lines(&events).is_empty());
    assert!(folder.path().join("data/lock").exists());

    let addresses = [format!("seed=[{}]", seed.peer), format!("client={outsider} for role:legacy")];
    for setting in LOGGED.split("; ").chain(addresses.iter().map(String::as_str)) {
        logs_setting(&process, setting);
    }
    process.signal(Signal::TERM);
    assert_eq!(process.end().status, Some(0));
}

#[test]
fn configuration_keeps_its_advertised_addresses_and_access_settings() {
    let folder = TempDir::new().unwrap();
    let group = getgid().as_raw();
    let gossip = free_address();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let calls = listener.local_addr().unwrap().to_string();
    let text = MORE_SETTINGS
        .replace("54321", &group.to_string())
        .replace("127.0.0.2:9000", &gossip)
        .replace("127.0.0.2:10101", &calls);
    write_private(folder.path(), "agent.toml", &text);

    let process = start_configured(folder.path(), &[]);
    let started: Value = serde_json::from_str(&process.next_line()).unwrap();
    assert_eq!(started["peer"], gossip);
    let socket = fs::metadata(folder.path().join("control")).unwrap();
    assert_eq!((socket.gid(), socket.mode() & 0o777), (group, 0o660));
    logs_setting(&process, &format!("service.advertise={calls}"));
    logs_setting(&process, "allow_plaintext=true");
}

#[test]
fn configuration_keeps_its_interface() {
    let folder = TempDir::new().unwrap();
    write_private(folder.path(), "keys", KEYS);
    write_private(folder.path(), "agent.toml", INTERFACE);
    let process = start_configured(folder.path(), &["--control", "control"]);
    let started: Value = serde_json::from_str(&process.next_line()).unwrap();
    assert!(started["peer"].as_str().unwrap().starts_with("127.0.0.1:"), "{started}");
    logs_setting(&process, "interface=127.0.0.1/32");
}

#[test]
fn configuration_keeps_its_fallback() {
    let folder = TempDir::new().unwrap();
    write_private(folder.path(), "agent.toml", FALLBACK);
    let process = start_configured(folder.path(), &["--control", "control"]);
    process.next_line();
    let mut talk = Conversation::over_socket(&folder.path().join("control"));
    let expected = json!({"patterns": ["role:mail", "role:shop"], "fallbacks": ["role:shop"]});
    until("only the named action is a fallback", || {
        has(&talk.done(json!({"do": "services"}))["services"][0], &expected)
    });
}

#[test]
fn record_of_writes_decides_about_every_key() {
    // The header's `since`. The writes have the stamps that follow it.
    const SINCE: u64 = 1_798_493_825_201_535;
    let entry = |key, value, stamp: u64| json!({"key": key, "value": value, "stamp": stamp});
    let lease = |stamp| json!({"key": "lease", "value": 1, "stamp": stamp, "ttl_ms": 600_000});
    let web = |stamp| json!({"key": "service/web", "value": 1, "stamp": stamp, "announced": true});
    // Each pair has a write that is still the latest, and one that was superseded.
    let pairs = [
        [lease(SINCE + 1), lease(SINCE)],
        [entry("kept", "other", SINCE + 2), entry("kept", "other", SINCE + 1)],
        // The hash of the value stands in for the stamp.
        [entry("kept", "client", 1), entry("deleted", "client", SINCE + 3)],
        [web(SINCE + 5), web(SINCE + 4)],
    ];
    for [latest, superseded] in pairs {
        let folder = TempDir::new().unwrap();
        write_private(folder.path(), "control.writes", WRITES);
        let agent = Agent::start(&["--control", folder.path().join("control").to_str().unwrap()]);
        let mut talk = agent.connect();
        let reply = talk.done(json!({"do": "restore", "entries": [superseded]}));
        assert_eq!(reply["dropped"], json!([superseded["key"]]), "{superseded}");
        let reply = talk.done(json!({"do": "restore", "entries": [latest]}));
        assert_eq!(reply, json!({"failed": [], "dropped": []}), "{latest}");
        assert_eq!(talk.done(json!({"do": "get", "key": latest["key"]}))["value"], latest["value"]);

        // The file can't vouch for a write from before its start.
        let unlisted = [entry("before", "client", SINCE - 1), entry("after", "client", SINCE)];
        let reply = talk.done(json!({"do": "restore", "entries": unlisted}));
        let [failed] = &reply["failed"].as_array().unwrap()[..] else { panic!("{reply}") };
        assert_eq!(failed["key"], "before");
        assert_eq!(failed["error"]["code"], "unknown_write");
    }
}

fn recorded_replies(replies: &str) -> impl Iterator<Item = (Value, Value)> {
    let mut lines = replies.lines().map(|line| json::parse(line).unwrap());
    std::iter::from_fn(move || lines.next().zip(lines.next()))
}

/// Starts an agent without seeds on a data directory of the recorded cluster.
fn start_in(directory: &Path) -> Agent {
    Agent::start(&["--cluster", "shop", "--data-dir", directory.to_str().unwrap()])
}

fn shared_entries(agent: &Agent) -> Vec<Value> {
    let reply = agent.connect().done(json!({"do": "shared_list"}));
    reply["entries"].as_array().unwrap().clone()
}

/// Starts an agent with the folder's `agent.toml`. The harness would add options, which override
/// the file.
fn start_configured(folder: &Path, options: &[&str]) -> Process {
    let mut command = program(&["agent", "--config", "agent.toml"]);
    Process::start(command.args(options).current_dir(folder).env_remove("GRAPEVINE_KEY_FILE"))
}

/// Waits until the agent logs a setting, which it does if that differs from its default.
fn logs_setting(process: &Process, setting: &str) {
    until(&format!("the agent logs {setting}"), || {
        let log = process.errors().replace(" = ", "=").replace('"', "");
        [' ', ',', '\n'].iter().any(|end| log.contains(&format!(" {setting}{end}")))
    });
}

/// Writes a file that only this user can read, and returns its path.
fn write_private(folder: &Path, name: &str, text: &str) -> String {
    let path = folder.join(name);
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    path.to_str().unwrap().to_owned()
}
