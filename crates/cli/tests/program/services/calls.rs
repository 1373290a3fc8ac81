//! `act`, as a request and as a command.

use std::fs;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{act, calling, failure, knows, listen, result, send, serving};
use crate::harness::agent::threads;
use crate::harness::conversation::refusal;
use crate::harness::{Agent, quoted, until};

/// The most specific pattern is called, on this agent or on another one.
#[test]
fn messages_are_texts_or_objects() {
    let server = serving(&["role:a=echo '[\"a\"]'; cat >/dev/null", "role:a,cmd:b=cat"], &[]);
    let caller = calling(&server, &["cmd:b,role:a", "role:a"]);
    for mut talk in [server.connect(), caller.connect()] {
        assert_eq!(result(&mut talk, "role:a"), json!(["a"]));
        assert_eq!(result(&mut talk, "role:a,cmd:c"), json!(["a"]));
        let message = json!({"role": "a", "cmd": "b", "n": 1.5, "o": {"x": [true, null]}});
        assert_eq!(result(&mut talk, message.clone()), message);
        assert_eq!(
            result(&mut talk, "role:a, cmd:b, n:1.5, o:{x:[true]}"),
            json!({"role": "a", "cmd": "b", "n": 1.5, "o": {"x": [true]}})
        );
        // Fields that end in `$` are for the service, not for the handler.
        assert_eq!(
            result(&mut talk, json!({"role": "a", "cmd": "b", "x$": 1, "default$": {}})),
            json!({"role": "a", "cmd": "b"})
        );
        assert_eq!(
            result(&mut talk, json!({"role": "nobody", "default$": {"by": "default"}})),
            json!({"by": "default"})
        );
    }
}

#[test]
fn invalid_calls_are_refused() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    for (fields, wanted) in [
        (json!({}), "act: missing field `message`"),
        (json!({"message": "a:1", "timeout": 5}), "act: unknown field `timeout`"),
        (
            json!({"message": "a:1", "timeout_ms": -1}),
            "act: invalid value: integer `-1`, expected u64",
        ),
        (
            json!({"message": "a:1", "idempotent": 1}),
            "act: invalid type: integer `1`, expected a boolean",
        ),
        (
            json!({"message": "a:1", "shard": 1}),
            "act: invalid type: integer `1`, expected a string",
        ),
    ] {
        let mut request = fields;
        request["do"] = "act".into();
        let error = talk.refused("bad_request", request.clone());
        assert!(error.starts_with(wanted), "{request}: {error}");
    }
    for (message, wanted) in [
        (json!(5), "invalid message: expected an object, not a number"),
        (json!(null), "invalid message: expected an object, not null"),
        (json!([]), "invalid message: expected an object, not an array"),
        (json!("a"), "invalid message: at character 2: "),
        (json!({"a": 1, "timeout$": "soon"}), "invalid message: timeout$ must be a number"),
        (json!({"a": 1, "default$": 5}), "invalid message: default$ must be an object or an array"),
    ] {
        let (code, error) = failure(&mut talk, message.clone());
        assert_eq!(code, "invalid_message");
        assert!(error.starts_with(wanted), "{message}: {error}");
    }
    let error = talk.refused("act_not_found", act(json!({"role": "a", "cmd": 1})));
    assert_eq!(error, "no action found for {cmd:1,role:a}");
}

#[test]
fn long_call_does_not_delay_other_requests() {
    let folder = TempDir::new().unwrap();
    let go = folder.path().join("go");
    let command =
        format!("cmd:wait=while [ ! -e {} ]; do sleep 0.02; done; echo '[\"done\"]'", quoted(&go));
    let server = serving(&[&command, "cmd:now=echo '[\"now\"]'"], &["--serve-timeout", "1m"]);
    let caller = calling(&server, &["cmd:now", "cmd:wait"]);
    for mut talk in [server.connect(), caller.connect()] {
        send(&mut talk, json!({"slow": [1]}), act("cmd:wait"));
        for n in 0..5 {
            assert_eq!(result(&mut talk, "cmd:now"), json!(["now"]));
            talk.done(json!({"do": "set", "key": "k", "value": n}));
        }
        fs::write(&go, "").unwrap();
        assert_eq!(talk.reply(), json!({"id": {"slow": [1]}, "ok": true, "result": ["done"]}));
        fs::remove_file(&go).unwrap();
    }
}

#[test]
fn calls_time_out() {
    let server = serving(&["cmd:slow=sleep 20"], &["--serve-timeout", "1m", "--serve-jobs", "10"]);
    let caller = calling(&server, &["cmd:slow"]);
    for mut talk in [server.connect(), caller.connect()] {
        let error = talk.refused(
            "action_timeout",
            json!({"do": "act", "message": "cmd:slow", "timeout_ms": 100}),
        );
        assert_eq!(error, "no result within 100ms");
        assert_eq!(failure(&mut talk, json!({"cmd": "slow", "timeout$": 50})).0, "action_timeout");
        assert_eq!(failure(&mut talk, json!({"cmd": "slow", "timeout$": 0})).0, "action_timeout");
    }
    let error = caller.run(&["act", "cmd:slow", "--timeout", "100ms"]).failed();
    // Part of the time may have passed before the agent read the request.
    assert!(error.ends_with("(action_timeout)"), "{error}");
}

/// Four commands run concurrently. The other calls wait for half of their timeout.
#[test]
#[ignore = "slow"]
fn calls_beyond_the_jobs_are_refused_in_time() {
    const CALLS: usize = 64;
    let agent = serving(&["cmd:slow=sleep 60"], &["--serve-timeout", "1m"]);
    let mut talk = agent.connect();
    for n in 0..CALLS {
        let mut request = act("cmd:slow");
        request["timeout_ms"] = 3_000.into();
        send(&mut talk, n, request);
    }
    let codes: Vec<Value> = (0..CALLS).map(|_| talk.reply()["error"]["code"].take()).collect();
    let count = |wanted: &str| codes.iter().filter(|code| *code == wanted).count();
    assert_eq!((count("action_timeout"), count("overloaded")), (4, CALLS - 4), "{codes:?}");
    assert_eq!(failure(&mut talk, "cmd:other").0, "act_not_found");
}

#[test]
fn clients_that_do_not_read_do_not_use_up_all_calls() {
    const CLIENTS: usize = 9;
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let mut silent: Vec<UnixStream> =
        (0..CLIENTS).map(|_| UnixStream::connect(&agent.control).unwrap()).collect();
    let call = |default: Value| act(json!({"a": 1, "default$": default})).to_string() + "\n";
    let mut all_call = |requests: &str, done: usize| {
        silent.iter_mut().for_each(|stream| stream.write_all(requests.as_bytes()).unwrap());
        until("their calls are done", || {
            let service = talk.done(json!({"do": "stats"}))["stats"]["service"].take();
            service["calls"].as_u64().unwrap() >= done as u64
        });
    };
    // The replies exceed the connection's buffer, so later ones wait to be written.
    all_call(&call(json!(["x".repeat(900_000)])), CLIENTS);
    all_call(&call(json!([])).repeat(63), 512);
    for n in 0..20 {
        assert_eq!(result(&mut talk, json!({"a": 1, "default$": [n]})), json!([n]));
    }
}

#[test]
fn closed_connections_release_their_calls() {
    let agent = serving(&["cmd:slow=sleep 60"], &["--serve-timeout", "1m"]);
    let mut talk = agent.connect();
    let before = threads(&agent.process);
    for _ in 0..3 {
        let mut leaving = agent.connect();
        for n in 0..20 {
            let mut request = act("cmd:slow");
            request["timeout_ms"] = 500.into();
            send(&mut leaving, n, request);
        }
        // On a busy machine, some calls time out before this reply arrives.
        send(&mut leaving, 20, json!({"do": "keys"}));
        while leaving.reply()["id"] != 20 {}
    }
    assert_eq!(failure(&mut talk, "cmd:other").0, "act_not_found");
    until("their calls have ended", || {
        let service = talk.done(json!({"do": "stats"}))["stats"]["service"].take();
        service["calls"] == 61
    });
    // The remaining threads wait for a command, or for a slot to run one.
    until("their threads have ended", || {
        before.is_none_or(|before| threads(&agent.process) <= Some(before + 62))
    });
}

/// Other calls fail, and the error says that the action may have run.
#[test]
fn idempotent_call_moves_when_its_provider_crashes() {
    for idempotent in [true, false] {
        let folder = TempDir::new().unwrap();
        let shown = quoted(folder.path());
        let start = |name: &str, seed: Option<&Agent>| {
            let command = format!(
                "cmd:slow=touch {shown}/{name}; while [ ! -e {shown}/go ]; do sleep 0.02; done; \
                 echo '[\"{name}\"]'"
            );
            let mut args =
                vec!["--listen", "127.0.0.1:0", "--serve", &*command, "--serve-timeout", "1m"];
            args.extend(seed.into_iter().flat_map(|seed| ["--seed", &*seed.peer]));
            Agent::start(&args)
        };
        let caller = Agent::start(&[]);
        let mut servers =
            vec![("one", start("one", Some(&caller))), ("two", start("two", Some(&caller)))];
        for (_, server) in &servers {
            knows(&caller, &server.peer, &["cmd:slow"]);
        }
        let mut talk = caller.connect();
        send(&mut talk, 1, json!({"do": "act", "message": "cmd:slow", "idempotent": idempotent}));
        let mut taken = None;
        until("one of them runs the command", || {
            taken = servers.iter().position(|(name, _)| folder.path().join(name).exists());
            taken.is_some()
        });
        let (_, dying) = servers.remove(taken.unwrap());
        dying.crash();
        let (left, _left) = servers.pop().unwrap();
        if idempotent {
            until("the other one runs the command", || folder.path().join(left).exists());
        }
        fs::write(folder.path().join("go"), "").unwrap();
        let reply = talk.reply();
        if idempotent {
            assert_eq!(reply["result"], json!([left]))
        } else {
            assert!(
                refusal("connection_lost", &reply).contains("the action may have run"),
                "{reply}"
            )
        }
    }
}

#[test]
#[ignore = "slow"]
fn pending_calls_are_answered_when_the_agent_ends() {
    let server = serving(&["cmd:slow=sleep 60"], &["--serve-timeout", "2m"]);
    let caller = calling(&server, &["cmd:slow"]);
    let mut talk = caller.connect();
    send(&mut talk, 1, act("cmd:slow"));
    talk.done(json!({"do": "keys"}));
    until("it is under way", || {
        let providers = talk.done(json!({"do": "stats"}))["stats"]["service"]["providers"].take();
        providers[0]["in_flight"] == 1
    });
    assert_eq!(caller.terminate().status, Some(0));
    let reply = talk.reply();
    assert!(reply["id"] == 1 && reply["error"]["code"].is_string(), "{reply}");
}

#[test]
fn reserved_keys_cannot_be_changed() {
    let agent = serving(&["a:1=true"], &[]);
    let mut talk = agent.connect();
    for request in [json!({"do": "set", "value": 1}), json!({"do": "delete"})] {
        let mut request = request;
        request["key"] = "grapevine/service".into();
        let error = talk.refused("reserved_key", request);
        assert!(error.contains("cannot change the key \"grapevine/service\""), "{error}");
    }
    assert!(agent.run(&["set", "grapevine/x", "1"]).failed().contains("choose another key"));
}

#[test]
fn act_prints_the_result() {
    let server = serving(
        &[
            "cmd:echo=cat",
            "cmd:none=true",
            "cmd:fail=echo 'the shelf' is empty >&2; exit 3",
            "cmd:slow=sleep 1; echo '[]'",
        ],
        &[],
    );
    let agent = calling(&server, &["cmd:echo", "cmd:fail", "cmd:none", "cmd:slow"]);
    for (args, printed) in [
        (&["act", "cmd:echo"][..], "{\"cmd\":\"echo\"}"),
        (&["act", "cmd:echo,left:2,right:x"], "{\"cmd\":\"echo\",\"left\":2,\"right\":\"x\"}"),
        (
            &["act", "cmd:echo", "{\"z\":[1,{\"y\":null}],\"cmd\":\"echo\"}"],
            "{\"z\":[1,{\"y\":null}],\"cmd\":\"echo\"}",
        ),
        (&["act", "{}", "{\"cmd\":\"echo\"}"], "{\"cmd\":\"echo\"}"),
        (&["act", "{\"cmd\":\"echo\"}"], "{\"cmd\":\"echo\"}"),
        (&["act", "cmd:none"], "null"),
        (&["act", "cmd:slow", "--timeout", "20s", "--idempotent", "--shard", "key"], "[]"),
    ] {
        assert_eq!(agent.run(args).done(), format!("{printed}\n"), "{args:?}");
        let json = agent.run(&[args, &["--json"]].concat()).done();
        assert_eq!(json, format!("{{\"ok\":true,\"result\":{printed}}}\n"), "{args:?}");
    }
    for (args, message) in [
        (
            &["act", "cmd:fail"][..],
            "the command for cmd:fail ended with exit status: 3: the shelf is empty \
             (command_failed)",
        ),
        (&["act", "a:1", r#"{"cmd": "fail"}"#], "no action found for {a:...} (act_not_found)"),
        (&["act", "cmd:nobody"], "no action found for {cmd:nobody} (act_not_found)"),
        (
            &["act", "cmd:nobody,x:\"a\\u001b\""],
            "no action found for {cmd:nobody,x:...} (act_not_found)",
        ),
    ] {
        assert_eq!(agent.run(args).failed(), message, "{args:?}");
    }
    let mut ended = agent.run(&["act", "cmd:fail", "--json"]);
    let message = "the command for cmd:fail ended with exit status: 3: the shelf is empty";
    let error = json!({"code": "command_failed", "message": message, "details": {"status": 3}});
    assert_eq!(
        String::from_utf8(std::mem::take(&mut ended.out)).unwrap(),
        format!("{{\"error\":{error}}}\n")
    );
    assert_eq!(ended.failed(), format!("{message} (command_failed)"));
    for (args, message) in [
        (
            &["act", "cmd"][..],
            "invalid message: at character 4: a key must be followed by a colon and its \
             value",
        ),
        (&["act", "cmd:echo", "5"], "invalid message: expected an object, not a number"),
        (
            &["act", "cmd:echo", "left:2"],
            "invalid message: the data is not JSON: expected value at line 1 column 1",
        ),
        (
            &["act", "cmd:echo,timeout$:soon"],
            "invalid message: timeout$ must be a number of milliseconds, 0 or more",
        ),
        (
            &["act", "cmd:echo,default$:5"],
            "invalid message: default$ must be an object or an array, not a number \
             (invalid_message)",
        ),
    ] {
        assert_eq!(agent.run(args).misused(), message, "{args:?}");
    }
    assert!(agent.run(&["act", "cmd:echo", "--timeout", "soon"]).refused().contains("--timeout"));
    assert!(agent.run(&["act"]).refused().contains("<PATTERN>"));
}

/// The agent passes serde_json's special names on unchanged, but services refuse one of them.
#[test]
fn special_names_of_serde_json_are_unchanged_or_refused() {
    let server = serving(&["cmd:echo=cat"], &[]);
    let mut talk = server.connect();
    let message =
        |name: &str| format!(r#"{{"cmd":"echo","x":{{"$serde_json::private::{name}":"1"}}}}"#);
    let request = |message: &str| format!("{{\"id\":1,\"do\":\"act\",\"message\":{message}}}\n");
    let raw = message("RawValue");
    talk.send(request(&raw));
    let wanted = "invalid message: the key $serde_json::private::RawValue is reserved";
    let error = refusal("invalid_message", &talk.reply());
    assert!(error.starts_with(wanted), "{error}");
    let error = server.run(&["act", "{}", &raw]).misused();
    assert!(error.starts_with(wanted), "{error}");
    let message = message("Number");
    talk.send(request(&message));
    assert_eq!(talk.raw_line(), format!("{{\"id\":1,\"ok\":true,\"result\":{message}}}\n"));
    assert_eq!(server.run(&["act", "{}", &message]).done(), format!("{message}\n"));
}

/// By default, the agent gives a call 22 seconds.
#[test]
#[ignore = "slow"]
fn act_waits_for_a_slow_command() {
    let server = serving(&["cmd:slow=sleep 17; echo '[1]'"], &["--serve-timeout", "1m"]);
    let begun = std::time::Instant::now();
    assert_eq!(server.run(&["act", "cmd:slow"]).done(), "[1]\n");
    assert!(begun.elapsed() >= Duration::from_secs(17));
}

#[test]
fn log_explains_an_ejection_a_return_and_a_failover() {
    let folder = TempDir::new().unwrap();
    let mended = folder.path().join("mended");
    let command = format!("cmd:work=cat; test -e {}", quoted(&mended));
    // A provider stays listed after its crash, so that a call has to fail over.
    let good = serving(&["cmd:work=cat"], &["--detector-tolerance", "1000"]);
    let options = ["--seed", &good.peer, "--detector-tolerance", "1000"];
    let bad = serving(&[&command], &[&options[..], &["--name", "bad"]].concat());
    let caller = Agent::start(&[&options[..], &["--log", "grapevine::calls=debug"]].concat());
    knows(&caller, &good.peer, &["cmd:work"]);
    knows(&caller, &bad.peer, &["cmd:work"]);
    let mut talk = caller.connect();
    let mut call_until_logged = |text: &str| {
        until(text, || {
            talk.ask(act("cmd:work"));
            caller.process.errors().contains(text)
        })
    };
    call_until_logged("WARN  grapevine::calls] bad fails or hangs");
    fs::write(&mended, "").unwrap();
    call_until_logged("DEBUG grapevine::calls] bad gets calls for cmd:work again");
    bad.crash();
    call_until_logged("DEBUG grapevine::calls] a call fails over from bad");
}

#[test]
fn calls_are_counted() {
    let server = serving(&["cmd:echo=cat", "cmd:fail=exit 1"], &[]);
    let caller = calling(&server, &["cmd:echo", "cmd:fail"]);
    let mut talk = caller.connect();
    for _ in 0..4 {
        result(&mut talk, "cmd:echo");
    }
    failure(&mut talk, "cmd:fail");
    failure(&mut talk, "cmd:nobody");
    let service =
        |agent: &Agent| agent.connect().done(json!({"do": "stats"}))["stats"]["service"].take();
    let calls = service(&caller);
    let wanted = json!({
        "calls": 6, "call_errors": 2, "failovers": 0, "requests": 0, "queue": 0, "connections": 0
    });
    assert!(crate::harness::has(&calls, &wanted), "{calls}");
    let provider = json!({
        "addr": listen(&server), "calls": 5, "unanswered": 0, "in_flight": 0, "connections": 1,
        "backoff_ms": 0, "ejected": []
    });
    assert_eq!(calls["providers"], json!([provider]));
    let times = ["p50", "p90", "p99", "max"].map(|name| calls["call_us"][name].as_u64().unwrap());
    assert!(times.is_sorted() && times[3] > 0, "{calls}");
    let requests = service(&server);
    let wanted = json!({
        "calls": 0, "requests": 5, "request_errors": 1, "requests_expired": 0, "connections": 1
    });
    assert!(crate::harness::has(&requests, &wanted), "{requests}");
    assert!(requests["request_us"]["p50"].as_u64().unwrap() > 0, "{requests}");

    let out = caller.run(&["stats"]).done();
    let lines: Vec<Vec<&str>> = out.lines().map(|line| line.split_whitespace().collect()).collect();
    for line in [
        &["service", "calls", "6"][..],
        &["service", "call_errors", "2"],
        &[
            "PROVIDER",
            "CALLS",
            "UNANSWERED",
            "IN",
            "FLIGHT",
            "CONNECTIONS",
            "BACKOFF",
            "EJECTED",
            "FOR",
        ],
        &[listen(&server), "5", "0", "0", "1"],
    ] {
        assert!(lines.iter().any(|found| found == line), "{line:?}\n{out}");
    }
    assert!(
        lines.iter().any(|line| line.starts_with(&["service", "call", "time", "p50"])),
        "{out}"
    );
    let out = server.run(&["stats"]).done();
    assert!(!out.contains("PROVIDER") && !out.contains("call time"), "{out}");
}
