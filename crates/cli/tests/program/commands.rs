//! Every command that talks to an agent: its output as text and as JSON, its exit status and its
//! errors.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;

use serde_json::{Value, json};

use crate::harness::{Agent, Ended, LONG, Process, all_alive, has, program, reserved, run, until};

/// The single line of JSON that a command printed.
fn json_of(ended: Ended) -> Value {
    let out = ended.done();
    assert_eq!(out.matches('\n').count(), 1, "{out}");
    serde_json::from_str(&out).unwrap()
}

#[test]
fn keys_are_set_read_listed_and_deleted() {
    let agent = Agent::start(&[]);
    assert_eq!(
        agent.run(&["set", "colour", "red"]).done(),
        format!("version {}\n", 2 + reserved())
    );
    assert_eq!(agent.run(&["get", "colour"]).done(), "red\n");
    assert_eq!(agent.run(&["set", "size", "5"]).done(), format!("version {}\n", 3 + reserved()));
    assert_eq!(agent.run(&["keys"]).done(), "colour\nsize\n");
    assert_eq!(agent.run(&["delete", "colour"]).done(), format!("version {}\n", 4 + reserved()));
    assert_eq!(agent.run(&["keys"]).done(), "size\n");
}

#[test]
fn find_lists_entries_of_live_members() {
    let first = Agent::start(&["--set", "service/mail=[1,2]", "--set", "other=1"]);
    let second = Agent::join(&first, &["--set", "service/web=10.0.0.7:80"]);
    let found = || first.run(&["find", "service/"]).done();
    until("both are found", || found().lines().count() == 2);
    let lines: Vec<Vec<String>> =
        found().lines().map(|line| line.split_whitespace().map(str::to_owned).collect()).collect();
    assert!(
        lines.contains(&[&first.peer, "service/mail", "[1,2]"].map(str::to_owned).to_vec()),
        "{lines:?}"
    );
    assert!(
        lines.contains(&[&second.peer, "service/web", "10.0.0.7:80"].map(str::to_owned).to_vec()),
        "{lines:?}"
    );
    second.crash();
    until("the entry of a failed member is not found", || found().lines().count() == 1);
    let reply = first.connect().done(json!({"do": "find", "prefix": "other"}));
    assert_eq!(reply["found"][0]["value"], 1, "{reply}");
}

/// A script reads one entry from each line.
#[test]
fn found_value_cannot_imitate_another_entry() {
    let agent = Agent::start(&["--set", "text=\"1\\n10.0.0.9:9  text  2\""]);
    let found = agent.run(&["find", "text"]).done();
    assert_eq!(found.lines().count(), 1, "{found}");
    assert!(found.ends_with("1\\n10.0.0.9:9  text  2\n"), "{found}");
}

#[test]
fn replies_are_printed_as_json() {
    let agent = Agent::start(&[]);
    assert_eq!(
        agent.run(&["set", "colour", "red", "--json"]).done(),
        format!("{}\n", json!({"ok": true, "version": 2 + reserved()}))
    );
    assert_eq!(
        agent.run(&["get", "colour", "--json"]).done(),
        json!({"ok": true, "peer": agent.peer, "name": agent.peer, "key": "colour", "value": "red", "version": 2 + reserved()})
            .to_string()
            + "\n"
    );
    assert_eq!(agent.run(&["keys", "--json"]).done(), "{\"ok\":true,\"keys\":[\"colour\"]}\n");
    assert_eq!(
        agent.run(&["delete", "colour", "--json"]).done(),
        format!("{}\n", json!({"ok": true, "version": 3 + reserved()}))
    );
    assert_eq!(agent.run(&["keys", "--json"]).done(), "{\"ok\":true,\"keys\":[]}\n");
    let members = json_of(agent.run(&["members", "--json"]));
    assert_eq!(members["members"][0]["peer"], *agent.peer, "{members}");
    assert!(json_of(agent.run(&["stats", "--json"]))["stats"]["heartbeats"].is_u64());
    assert_eq!(agent.run(&["leave", "--json"]).done(), "{\"ok\":true}\n");
}

/// Strings are printed without quotes.
#[test]
fn values_are_json_or_strings() {
    let agent = Agent::start(&[]);
    let cases = [
        ("1", json!(1), "1"),
        ("-5", json!(-5), "-5"),
        ("1.5", json!(1.5), "1.5"),
        ("true", json!(true), "true"),
        ("null", json!(null), "null"),
        ("[1, \"a\"]", json!([1, "a"]), "[1,\"a\"]"),
        ("{\"z\": 1, \"a\": {}}", json!({"z": 1, "a": {}}), "{\"z\":1,\"a\":{}}"),
        ("\"quoted\"", json!("quoted"), "quoted"),
        ("no json", json!("no json"), "no json"),
        ("{", json!("{"), "{"),
        ("", json!(""), ""),
        ("ü €😀", json!("ü €😀"), "ü €😀"),
        ("two\nlines", json!("two\nlines"), "two\nlines"),
    ];
    for (given, value, printed) in cases {
        agent.run(&["set", "key", given]).done();
        assert_eq!(
            agent.connect().done(json!({"do": "get", "key": "key"}))["value"],
            value,
            "{given}"
        );
        assert_eq!(agent.run(&["get", "key"]).done(), format!("{printed}\n"), "{given}");
        assert_eq!(json_of(agent.run(&["get", "key", "--json"]))["value"], value, "{given}");
    }
}

#[test]
fn keys_can_have_a_ttl() {
    let agent = Agent::start(&[]);
    agent.run(&["set", "long", "1", "--ttl", "1h"]).done();
    let ttl = json_of(agent.run(&["get", "long", "--json"]))["ttl_ms"].as_u64().unwrap();
    assert!((3_000_000..=3_600_000).contains(&ttl), "{ttl}");
    agent.run(&["set", "short", "1", "--ttl", "20ms"]).done();
    until("it ends", || agent.run(&["get", "short"]).status == Some(1));
    assert!(agent.run(&["set", "a", "1", "--ttl", "soon"]).refused().contains("--ttl"));
}

#[test]
fn keys_of_a_peer_are_read() {
    let first = Agent::start(&["--set", "colour=red", "--set", "size=[1,2]"]);
    let second = Agent::join(&first, &[]);
    second.reads(&first.peer, "size", &json!([1, 2]));
    assert_eq!(second.run(&["get", &first.peer, "colour"]).done(), "red\n");
    assert_eq!(second.run(&["get", &first.peer, "size"]).done(), "[1,2]\n");
    assert_eq!(second.run(&["keys", &first.peer]).done(), "colour\nsize\n");
    assert_eq!(second.run(&["keys"]).done(), "");
    // The agent's own address is accepted too.
    assert_eq!(first.run(&["get", &first.peer, "colour"]).done(), "red\n");
}

#[test]
fn members_are_listed() {
    let first = Agent::start(&["--set", "a=1"]);
    let second = Agent::join(&first, &[]);
    all_alive(&[&first, &second]);
    second.reads(&first.peer, "a", &json!(1));
    let out = first.run(&["members", "--keys", "a"]).done();
    let lines: Vec<Vec<&str>> = out.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(lines[0], ["PEER", "STATE", "SINCE", "a"]);
    assert!(matches!(lines[1][..], [_, "*", "alive", _, "s" | "ms", "1"]), "{out}");

    until("the path is measured", || first.run(&["members", "--json"]).done().contains("rtt_ms"));
    let out = first.run(&["members", "--wide"]).done();
    let lines: Vec<Vec<&str>> = out.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(
        lines[0].join(" "),
        "PEER STATE SINCE RTT MIN_RTT PATH MEASURED PHI VERSION KEYS RECEIVED SENT SOFTWARE"
    );
    // The agent's own node comes first, with a mark. It has no traffic with itself.
    let version = run(&["--version"]).done();
    let version = version.trim().strip_prefix("grapevine ").unwrap();
    let [peer, "*", "alive", _, "s" | "ms", own_version, "1", software] = lines[1][..] else {
        panic!("{out}")
    };
    assert_eq!((peer, software), (&*first.peer, version));
    let [
        peer,
        "alive",
        since,
        "s" | "ms",
        _,
        "ms",
        _,
        "ms",
        "ok" | "congested",
        _,
        "s" | "ms",
        "ago",
        phi,
        other_version,
        "0",
        received,
        received_unit,
        sent,
        sent_unit,
        software,
    ] = lines[2][..]
    else {
        panic!("{out}");
    };
    assert_eq!((peer, software), (&*second.peer, version));
    assert_eq!([own_version, other_version], [2, 1].map(|n| (n + reserved()).to_string()));
    assert!(phi.parse::<f64>().is_ok() && since.parse::<f64>().is_ok(), "{out}");
    for (count, unit) in [(received, received_unit), (sent, sent_unit)] {
        assert!(count.parse::<f64>().unwrap() > 0.0 && ["B", "kB", "MB"].contains(&unit), "{out}");
    }
    assert_eq!(lines.len(), 3);
    // The columns are aligned.
    let lines: Vec<&str> = out.lines().collect();
    let since = lines[0].find("SINCE").unwrap() + "SINCE".len();
    assert!(lines[2][..since].ends_with('s') && lines[2][since..].starts_with("  "), "{out}");
    let columns: Vec<usize> =
        out.lines().map(|line| line.find("alive").or(line.find("STATE")).unwrap()).collect();
    assert!(columns.iter().all(|column| *column == columns[0]), "{out}");

    let members = json_of(second.run(&["members", "--json"]));
    assert!(
        has(&members["members"][0], &json!({"peer": second.peer, "state": "alive", "self": true})),
        "{members}"
    );
    assert!(has(
        &members["members"][1],
        &json!({"peer": first.peer, "state": "alive", "self": false, "keys": 1})
    ));
}

#[test]
fn counters_are_listed() {
    let first = Agent::start(&[]);
    let second = Agent::join(&first, &["--set", "a=1"]);
    all_alive(&[&first, &second]);
    let out = second.run(&["stats"]).done();
    let count = |name: &str| -> u64 {
        let line = out.lines().find(|line| line.split_whitespace().next() == Some(name));
        let line = line.unwrap_or_else(|| panic!("no {name} in\n{out}"));
        line.split_whitespace().nth(1).unwrap().parse().unwrap()
    };
    assert_eq!((count("peers"), count("alive"), count("own_keys")), (1, 1, 1 + reserved()));
    for name in ["datagrams_sent", "bytes_sent", "datagrams_received", "bytes_received"] {
        assert!(count(name) > 0, "{name}\n{out}");
    }
}

/// The next line of a running command, if there is one.
fn line_of(process: &Process) -> Option<String> {
    process.lines.try_recv().ok().map(|line| String::from_utf8(line).unwrap().trim_end().to_owned())
}

/// Sets the key until `watch` prints a line. Nothing else shows that it has subscribed.
fn first_line(agent: &Agent, watch: &Process, key: &str) -> String {
    let mut talk = agent.connect();
    let mut line = None;
    let mut value = 0;
    until("it watches", || {
        value += 1;
        talk.done(json!({"do": "set", "key": key, "value": value}));
        line = line_of(watch);
        line.is_some()
    });
    line.unwrap()
}

#[test]
fn events_are_printed() {
    let agent = Agent::start(&[]);
    let (plain, json) =
        (agent.start_command(&["events"]), agent.start_command(&["events", "--json"]));
    for watch in [&plain, &json] {
        first_line(&agent, watch, "warm-up");
    }
    let mut talk = agent.connect();
    talk.done(json!({"do": "set", "key": "a", "value": {"x": "y"}}));
    let deleted = talk.done(json!({"do": "delete", "key": "a"}));
    talk.done(json!({"do": "set", "key": "b", "value": 1, "ttl_ms": 40}));
    let lines = |watch: &Process, last: &str| {
        let mut lines: Vec<String> = Vec::new();
        until(last, || {
            lines.extend(line_of(watch));
            lines.last().is_some_and(|line| line.contains(last))
        });
        lines.retain(|line| !line.contains("warm-up") && !line.contains("ready"));
        lines
    };
    let me = &agent.peer;
    let printed = lines(&plain, "expire");
    assert_eq!(printed[0], format!("update           {me}  a = {{\"x\":\"y\"}}"));
    assert_eq!(printed[1], format!("delete           {me}  a"));
    let left = printed[2].strip_prefix(&format!("update           {me}  b = 1  for "));
    let left = left.and_then(|left| left.strip_suffix(" ms")).map(str::parse::<u64>);
    assert!(matches!(left, Some(Ok(0..=40))), "{printed:?}");
    assert_eq!(printed[3], format!("expire           {me}  b = 1"));
    let events: Vec<Value> =
        lines(&json, "expire").iter().map(|line| serde_json::from_str(line).unwrap()).collect();
    let update = json!({
        "event": "update", "peer": me, "generation": agent.generation(), "key": "a",
        "value": {"x": "y"}
    });
    assert!(has(&events[0], &update), "{events:?}");
    assert!(
        has(&events[1], &json!({"event": "delete", "key": "a", "version": deleted["version"]})),
        "{events:?}"
    );
    assert!(has(&events[3], &json!({"event": "expire", "key": "b"})), "{events:?}");

    agent.run(&["leave"]).done();
    for (watch, last) in [(plain, "stopped"), (json, "{\"event\":\"stopped\"}")] {
        assert_eq!(lines(&watch, "stopped").last().unwrap(), last);
    }
}

#[test]
fn health_succeeds_only_if_the_agent_is_ready() {
    assert_eq!(Agent::start(&[]).run(&["health"]).done(), "alone\n");
    let joining = Agent::start(&["--seed", "127.0.0.1:1"]);
    let mut ended = joining.run(&["health"]);
    assert_eq!(std::mem::take(&mut ended.out), b"joining\n");
    assert!(ended.failed().contains("not ready"));
    assert_eq!(joining.run(&["health", "--json"]).status, Some(1));
}

/// serde_json gives some object keys a special meaning, which affects this test too. The output is
/// therefore compared as text.
#[test]
#[ignore = "slow"]
fn name_of_serde_json_for_numbers_is_ordinary() {
    let agent = Agent::start(&[]);
    let watch = agent.start_command(&["events"]);
    first_line(&agent, &watch, "warm-up");
    let mut talk = agent.connect();
    for object in [
        r#"{"$serde_json::private::Number":"1"}"#.to_owned(),
        r#"{"$serde_json::private::Number":"one"}"#.to_owned(),
    ] {
        talk.send(format!(
            "{{\"id\":1,\"do\":\"set\",\"key\":\"by request\",\"value\":{object}}}\n"
        ));
        assert_eq!(talk.reply()["ok"], true, "{object}");
        talk.send("{\"id\":2,\"do\":\"get\",\"key\":\"by request\"}\n");
        let reply = talk.raw_line();
        assert!(reply.contains(&format!("\"value\":{object},\"version\":")), "{reply}");
        agent.run(&["set", "by command", &object]).done();
        for key in ["by request", "by command"] {
            assert_eq!(agent.run(&["get", key]).done(), format!("{object}\n"));
            assert!(agent.run(&["get", key, "--json"]).done().contains(&object));
            let mut line = None;
            until("it is watched", || {
                line = line_of(&watch)
                    .filter(|line| !line.contains("warm-up") && !line.contains("ready"));
                line.is_some()
            });
            assert_eq!(line.unwrap(), format!("update           {}  {key} = {object}", agent.peer));
        }
    }
}

#[test]
fn watch_with_a_prefix_prints_the_live_view() {
    let agent = Agent::start(&[]);
    let watch = agent.start_command(&["watch", "a/", "--json"]);
    first_line(&agent, &watch, "a/warm-up");
    let mut talk = agent.connect();
    for key in ["b/1", "a", "a/1", "ba/", "a/2"] {
        talk.done(json!({"do": "set", "key": key, "value": "x"}));
    }
    let mut keys: Vec<Value> = Vec::new();
    until("the last one comes", || {
        let event: Option<Value> = line_of(&watch).map(|line| serde_json::from_str(&line).unwrap());
        keys.extend(event.map(|event| event["key"].clone()));
        keys.last().is_some_and(|key| key == "a/2")
    });
    keys.retain(|key| key != "a/warm-up");
    assert_eq!(keys, ["a/1", "a/2"]);

    let other = Agent::join(&agent, &["--set", "b/2=1"]);
    let watch = agent.start_command(&["watch", "b/2"]);
    let next_line = || String::from_utf8(watch.lines.recv_timeout(LONG).unwrap()).unwrap();
    let peer = other.peer.clone();
    assert_eq!(next_line(), format!("added            {peer}  b/2 = 1\n"));
    other.terminate();
    assert_eq!(next_line(), format!("removed          {peer}  b/2 = 1\n"));
}

#[test]
fn failed_peers_can_be_forgotten() {
    let first = Agent::start(&[]);
    let second = Agent::join(&first, &[]);
    all_alive(&[&first, &second]);
    let error = first.run(&["forget", &second.peer]).failed();
    assert!(error.contains(&second.peer) && error.contains("alive"), "{error}");
    let peer = second.peer.clone();
    second.crash();
    first.sees(&peer, json!({"state": "failed"}));
    assert_eq!(first.run(&["forget", &peer]).done(), "");
    let error = first.run(&["forget", &peer]).failed();
    assert_eq!(error, format!("unknown peer {peer}"));
}

#[test]
fn leave_ends_the_agent() {
    let first = Agent::start(&[]);
    let second = Agent::join(&first, &[]);
    all_alive(&[&first, &second]);
    let (peer, control) = (second.peer.clone(), second.control.clone());
    assert_eq!(second.run(&["leave"]).done(), "");
    assert_eq!(second.process.end().status, Some(0));
    first.sees(&peer, json!({"state": "left"}));
    let out = first.run(&["members"]).done();
    assert!(out.lines().any(|line| line.contains(&peer) && line.contains("left")), "{out}");
    let error = run(&["leave", "--control", control.to_str().unwrap()]).failed();
    assert!(
        error.contains("there is no control socket") && error.contains("grapevine agent"),
        "{error}"
    );
}

/// The error, its reason and a solution.
#[test]
fn failures_are_one_line_each() {
    let agent = Agent::start(&[]);
    let me = &agent.peer;
    let long = "k".repeat(257);
    let cases: [(&[&str], String); 8] = [
        (&["get", "nothing"], format!("{me} has no key `nothing`")),
        (&["get", me, "nothing"], format!("{me} has no key `nothing`")),
        (&["get", "two\nlines\u{1b}[2J"], format!("{me} has no key `two\\nlines\\u{{1b}}[2J`")),
        (&["get", "127.0.0.1:1", "a"], "unknown peer 127.0.0.1:1".to_owned()),
        (&["keys", "127.0.0.1:1"], "unknown peer 127.0.0.1:1".to_owned()),
        (&["forget", "127.0.0.1:1"], "unknown peer 127.0.0.1:1".to_owned()),
        (
            &["forget", me],
            format!(
                "cannot forget {me}: it is alive; stop it and wait until it is reported as failed"
            ),
        ),
        (
            &["set", &long, "1"],
            "the key is 257 bytes long (the limit is 256); shorten it".to_owned(),
        ),
    ];
    for (args, error) in cases {
        assert_eq!(agent.run(args).failed(), error, "{args:?}");
        // With `--json`, the reply is printed as well.
        let mut ended = agent.run(&[args, &["--json"]].concat());
        let reply: Value = serde_json::from_slice(&std::mem::take(&mut ended.out)).unwrap();
        assert!(
            reply["error"]["code"].is_string() && reply.as_object().unwrap().len() == 1,
            "{args:?}: {reply}"
        );
        assert_eq!(ended.failed(), error, "{args:?}");
    }
}

#[test]
fn unknown_peer_is_explained() {
    let agent = Agent::start(&[]);
    for args in [&["get", "nobody", "a"][..], &["keys", "nobody"], &["forget", "127.0.0.1"]] {
        let ended = agent.run(args);
        assert_eq!(ended.status, Some(1), "{ended:?}");
        assert!(ended.err.contains("use a member's name or its ADDRESS:PORT"), "{ended:?}");
    }
}

#[test]
fn reply_that_is_cut_off_means_that_the_agent_has_stopped() {
    let folder = tempfile::TempDir::new().unwrap();
    let control = folder.path().join("control");
    let listener = UnixListener::bind(&control).unwrap();
    for (sent, wanted) in [
        (&b"{\"ok\":true,\"keys\":[\"a"[..], "has stopped"),
        (b"{\"ok\":true,\"keys\":[\"\xc3", "has stopped"),
        (b"SSH-2.0", "another program's socket"),
    ] {
        let command = Process::start(program(&["keys", "--control"]).arg(&control));
        let (mut stream, _) = listener.accept().unwrap();
        BufReader::new(&stream).read_line(&mut String::new()).unwrap();
        stream.write_all(sent).unwrap();
        drop(stream);
        let ended = command.end();
        assert!(ended.status == Some(1) && ended.err.contains(wanted), "{ended:?}");
    }
}

#[test]
fn commands_fail_without_an_agent() {
    let folder = tempfile::TempDir::new().unwrap();
    let nobody = folder.path().join("nobody");
    let nobody = nobody.to_str().unwrap();
    let commands: [&[&str]; 16] = [
        &["members"],
        &["services"],
        &["act", "a:1"],
        &["get", "a"],
        &["keys"],
        &["set", "a", "1"],
        &["delete", "a"],
        &["events"],
        &["stats"],
        &["health"],
        &["forget", "127.0.0.1:1"],
        &["keyring"],
        &["keyring", "use", "00000000"],
        &["keyring", "encryption", "send"],
        &["keyring", "off"],
        &["leave"],
    ];
    for args in commands {
        let error = run(&[args, &["--control", nobody]].concat()).failed();
        let wanted = format!(
            "there is no control socket {nobody}; start an agent with `grapevine agent`, or set \
             --control to the socket of a running one"
        );
        assert_eq!(error, wanted, "{args:?}");
    }
}

#[test]
fn update_that_would_delete_nothing_changes_nothing() {
    let agent = Agent::start(&["--set", "db/host=a"]);
    for group in ["db/", "db/*"] {
        let error = agent.run(&["update", "x=1", "--delete", group]).failed();
        assert!(error.contains("can't be deleted by prefix"), "{error}");
    }
    let error = agent.run(&["update", "db/host=b", "--delete", "db/host"]).misused();
    assert!(error.contains("both set and deleted"), "{error}");
    assert_eq!(agent.run(&["keys"]).done().trim(), "db/host");
    assert_eq!(agent.run(&["get", "db/host"]).done().trim(), "a");
}
