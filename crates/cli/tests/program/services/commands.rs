//! `--serve`: calls that commands answer.

use std::fs;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{act, calling, failure, knows, listen_plain, on_the_wire, result, serving};
use crate::harness::conversation::refusal;
use crate::harness::process::{is_running, signal_to};
use crate::harness::{Agent, lines, quoted, skip, until};

/// Calls the commands from a client of their agent, and from another agent over TCP.
fn both(commands: &[&str], args: &[&str], check: impl Fn(&mut crate::harness::Conversation)) {
    let server = serving(commands, args);
    check(&mut server.connect());
    let patterns: Vec<String> = {
        let services = server.connect().done(json!({"do": "services"}))["services"].take();
        services[0]["patterns"]
            .as_array()
            .unwrap()
            .iter()
            .map(|pattern| pattern.as_str().unwrap().to_owned())
            .collect()
    };
    let caller = calling(&server, &patterns.iter().map(String::as_str).collect::<Vec<_>>());
    check(&mut caller.connect());
}

#[test]
fn output_of_a_command_is_the_result() {
    let commands = [
        "cmd:echo=cat",
        "cmd:list=echo '[1, 2.50, \"ü\"]'",
        "cmd:nothing=true",
        "cmd:blank=echo; echo",
        "cmd:none=echo null",
        "cmd:lines=printf '{\\n\\t\"a\":\\r\\n [1,\\n2],\\n\"b\":\"c\\\\nd\"}\\n'",
        "cmd:noise=echo noise >&2; echo '{\"quiet\":true}'",
        "cmd:number=echo '{\"n\":12345678901234567890123}'",
        "cmd:name=echo \"{\\\"pattern\\\":\\\"$GRAPEVINE_PATTERN\\\"}\"",
    ];
    both(&commands, &[], |talk| {
        let message =
            json!({"cmd": "echo", "z": {"a": [1, null]}, "text": "$(false) '\" \u{1b}\nü"});
        assert_eq!(result(talk, message.clone()).to_string(), message.to_string());
        assert_eq!(result(talk, "cmd:list"), json!([1, 2.5, "ü"]));
        for nothing in ["cmd:nothing", "cmd:blank", "cmd:none"] {
            assert_eq!(result(talk, nothing), Value::Null, "{nothing}");
        }
        assert_eq!(result(talk, "cmd:lines"), json!({"a": [1, 2], "b": "c\nd"}));
        assert_eq!(result(talk, "cmd:noise"), json!({"quiet": true}));
        assert_eq!(result(talk, "cmd:name"), json!({"pattern": "cmd:name"}));
        // The number keeps all its digits.
        talk.send("{\"do\":\"act\",\"message\":\"cmd:number\",\"id\":1}\n");
        assert!(talk.raw_line().contains("{\"n\":12345678901234567890123}"));
    });
}

/// Each kind of failure has its own code. The message includes the beginning of standard error.
#[test]
fn failure_of_a_command_is_reported_to_the_caller() {
    let commands = [
        "cmd:fail=echo the shelf is empty >&2; echo '{}'; exit 3",
        "cmd:killed=kill -TERM $$",
        "cmd:missing=/nonexistent/program",
        "cmd:text=echo hello; echo why >&2",
        "cmd:number=echo 5",
        "cmd:two=echo '{} {}'",
        "cmd:bytes=printf '{\"a\":\"\\377\"}'",
        "cmd:slow=echo so far >&2; sleep 1000",
    ];
    both(&commands, &["--serve-timeout", "2s"], |talk| {
        let error = |talk: &mut _, message: &str| failure(talk, message);
        assert_eq!(
            error(talk, "cmd:fail"),
            (
                "command_failed".to_owned(),
                "the command for cmd:fail ended with exit status: 3: the shelf is empty".to_owned()
            )
        );
        assert_eq!(talk.ask(act("cmd:fail"))["error"]["details"], json!({"status": 3}));
        let (code, message) = error(talk, "cmd:killed");
        assert!(
            code == "command_failed"
                && message.starts_with("the command for cmd:killed ended with signal: 15")
        );
        assert_eq!(talk.ask(act("cmd:killed"))["error"]["details"], json!({"signal": 15}));
        let (code, message) = error(talk, "cmd:missing");
        assert!(code == "command_failed" && message.contains("exit status: 127: "), "{message}");
        assert!(message.contains("/nonexistent/program"), "{message}");
        for (name, why) in [
            ("text", "it is not JSON: expected value at line 1 column 1: why"),
            ("number", "it is neither an object nor an array"),
            ("two", "it is not JSON: trailing characters at line 1 column 4"),
            ("bytes", "it is not UTF-8 text"),
        ] {
            let error = error(talk, &format!("cmd:{name}"));
            let message = format!("the command for cmd:{name} did not print a result: {why}");
            assert_eq!(error, ("bad_result".to_owned(), message));
        }
        assert_eq!(
            error(talk, "cmd:slow"),
            (
                "command_timed_out".to_owned(),
                "the command for cmd:slow took longer than 2s and was killed: so far".to_owned()
            )
        );
    });
}

#[test]
fn command_with_too_much_output_is_killed() {
    let endless = "cmd:endless=yes '[1,2,3],'";
    let server =
        serving(&[endless, "cmd:large=head -c 9000000 /dev/zero"], &["--serve-timeout", "10m"]);
    for name in ["endless", "large"] {
        let (code, message) = failure(&mut server.connect(), format!("cmd:{name}"));
        assert_eq!(code, "result_too_large", "{message}");
        assert_eq!(
            message,
            format!("the command for cmd:{name} printed more than 8388608 bytes and was killed")
        );
    }
}

/// The error says that the command was killed, which includes the process in the background.
#[test]
fn background_process_is_killed_at_the_time_limit() {
    // Only /proc shows that a child of a paused process has exited.
    if skip::without_proc() {
        return;
    }
    const LIMIT: Duration = Duration::from_secs(2);
    let folder = TempDir::new().unwrap();
    let (ids, go) = (folder.path().join("ids"), folder.path().join("go"));
    let wait = format!("until [ -e {} ]; do sleep 0.02; done", quoted(&go));
    // The process ignores that its output was closed.
    let writer = format!("(trap '' PIPE; {wait}; yes 2>/dev/null; exec sleep 1000)");
    let command = format!(
        "cmd:leave={writer} & echo $! >> {ids}; echo $$ >> {ids}; {wait}",
        ids = quoted(&ids)
    );
    let server = serving(&[&command], &["--serve-timeout", &format!("{LIMIT:?}")]);
    let mut talk = server.connect();
    talk.send(act("cmd:leave").to_string() + "\n");
    until("it runs", || lines(&ids).len() == 2);
    let begun = Instant::now();
    // The agent is paused while the shell exits and the time limit passes.
    server.process.pause();
    fs::write(&go, "").unwrap();
    let [left_behind, shell] = lines(&ids).try_into().unwrap();
    until("the shell has ended and the time limit has passed", || {
        !is_running(&shell) && begun.elapsed() > LIMIT
    });
    assert!(is_running(&left_behind));
    server.process.signal(Signal::CONT);
    let error = refusal("command_timed_out", &talk.reply());
    assert_eq!(error, "the command for cmd:leave took longer than 2s and was killed");
    until("what was left behind has ended", || !is_running(&left_behind));
}

/// The agent cannot poll the output, because its open file limit is too low.
#[cfg(target_os = "linux")]
#[test]
fn command_with_unreadable_output_is_killed() {
    use rustix::process::{Pid, Resource, Rlimit, prlimit};
    let folder = TempDir::new().unwrap();
    let ids = folder.path().join("ids");
    let command =
        format!("cmd:slow=echo so far >&2; sleep 1000 & echo $! $$ >> {}; wait", quoted(&ids));
    let server = serving(&[&command], &["--serve-timeout", "1m"]);
    let mut talk = server.connect();
    talk.send(act("cmd:slow").to_string() + "\n");
    let ids = || fs::read_to_string(&ids).unwrap_or_default();
    until("it runs", || ids().ends_with('\n'));
    // The agent polls two files at once.
    let agent = Pid::from_raw(server.process.id() as i32);
    let before =
        prlimit(agent, Resource::Nofile, Rlimit { current: Some(1), maximum: Some(256) }).unwrap();
    let error = refusal("result_not_read", &talk.reply());
    prlimit(
        agent,
        Resource::Nofile,
        Rlimit { current: before.current.min(Some(256)), maximum: Some(256) },
    )
    .unwrap();
    let wanted = "the command for cmd:slow was killed, because its output could not be read: \
                  Invalid argument (os error 22)";
    assert!(error.starts_with(wanted), "{error}");
    until("both have ended", || !ids().split_whitespace().any(is_running));
}

/// They exceed the size of a pipe. Standard error may be large too.
#[test]
#[ignore = "slow"]
fn large_messages_and_results_arrive() {
    let server = serving(
        &[
            "cmd:echo=cat",
            "cmd:noise=head -c 3000000 /dev/zero | tr '\\0' x >&2; exit 1",
            "cmd:deaf=echo '{}'",
        ],
        &[],
    );
    let caller = calling(&server, &["cmd:deaf", "cmd:echo", "cmd:noise"]);
    for talk in [&mut server.connect(), &mut caller.connect()] {
        let message = json!({"cmd": "echo", "text": "ü".repeat(400_000)});
        assert_eq!(result(talk, message.clone()), message);
        let message = json!({"cmd": "deaf", "text": "x".repeat(1_000_000)});
        assert_eq!(result(talk, message), json!({}));
        let (code, message) = failure(talk, "cmd:noise");
        assert_eq!(code, "command_failed");
        assert!((1_000..1_200).contains(&message.len()), "{}", message.len());
    }
}

#[test]
fn slow_command_is_killed_with_its_children() {
    let folder = TempDir::new().unwrap();
    let ids = folder.path().join("ids");
    let shown = quoted(&ids);
    let command = format!("cmd:slow=sleep 1000 & echo $! >> {shown}; echo $$ >> {shown}; wait");
    let server = serving(&[&command], &["--serve-timeout", "300ms"]);
    let (code, _) = failure(&mut server.connect(), "cmd:slow");
    assert_eq!(code, "command_timed_out");
    let ids = lines(&ids);
    assert_eq!(ids.len(), 2);
    until("both have ended", || !ids.iter().any(|id| is_running(id)));
}

/// The process holds the command's pipes open, and keeps running.
#[test]
fn background_process_does_not_delay_the_result() {
    let server = serving(
        &["cmd:leave=sleep 1000 & echo \"{\\\"id\\\":\\\"$!\\\"}\""],
        &["--serve-timeout", "30s"],
    );
    let mut talk = server.connect();
    let left: Vec<String> =
        (0..3).map(|_| result(&mut talk, "cmd:leave")["id"].as_str().unwrap().to_owned()).collect();
    for id in left {
        assert!(is_running(&id));
        signal_to(id.parse().unwrap(), Signal::KILL);
    }
}

/// Each command takes one of three slots. The other calls wait, and all are answered.
#[test]
fn concurrent_commands_are_limited() {
    const CALLS: usize = 12;
    let folder = TempDir::new().unwrap();
    let shown = quoted(folder.path());
    let command = format!(
        "cmd:work=for place in 1 2 3; do
            if mkdir {shown}/$place 2>/dev/null; then
                sleep 0.1; rmdir {shown}/$place; echo \"[$place]\"; exit
            fi
        done
        exit 1"
    );
    let server = serving(&[&command], &["--serve-jobs", "3"]);
    let mut talk = server.connect();
    for n in 0..CALLS {
        let mut request = act("cmd:work");
        request["id"] = n.into();
        talk.send(request.to_string() + "\n");
    }
    let replies: Vec<Value> = (0..CALLS).map(|_| talk.reply()).collect();
    assert!(replies.iter().all(|reply| reply["ok"] == true), "{replies:#?}");
    assert!(
        replies.iter().any(|reply| reply["result"] == json!([3])),
        "the commands do not run concurrently"
    );
}

/// The pattern ends at the first `=` that follows a valid pattern.
#[test]
fn commands_can_contain_any_characters() {
    let commands =
        ["cmd:\"a=b\"=X='=;=' && echo \"[\\\"$X\\\"]\"", "{}=echo '[\"everything else\"]'"];
    let server = serving(&commands, &[]);
    let mut talk = server.connect();
    assert_eq!(result(&mut talk, json!({"cmd": "a=b"})), json!(["=;="]));
    assert_eq!(result(&mut talk, json!({"cmd": "b"})), json!(["everything else"]));
}

/// The agent passes its control socket to them in `GRAPEVINE_CONTROL`.
#[test]
fn commands_can_use_the_agent() {
    let grapevine = quoted(crate::harness::PROGRAM);
    let count = format!("cmd:count={grapevine} members --json | tr -d '\\n'");
    let again = format!("cmd:again={grapevine} act cmd:end");
    let server = serving(&[&count, &again, "cmd:end=echo '{\"end\":1}'"], &[]);
    let mut talk = server.connect();
    assert_eq!(result(&mut talk, "cmd:count")["members"][0]["peer"], server.peer.as_str());
    assert_eq!(result(&mut talk, "cmd:again"), json!({"end": 1}));
}

#[test]
fn without_an_address_only_own_clients_can_call() {
    let agent = Agent::start(&["--serve", "cmd:echo=cat"]);
    agent.logs("other members cannot call this node's actions");
    assert_eq!(result(&mut agent.connect(), "cmd:echo,a:1"), json!({"cmd": "echo", "a": 1}));
    assert_eq!(agent.ready.get("listen"), None);
    let other = Agent::join(&agent, &[]);
    other.sees(&agent.peer, json!({"state": "alive"}));
    let (code, _) = failure(&mut other.connect(), "cmd:echo");
    assert_eq!(code, "act_not_found");
}

/// Clients of the agent itself can call everything.
#[test]
fn pins_limit_the_calls_of_others() {
    let server = serving(
        &["role:api,cmd:a=echo '[1]'", "role:secret=echo '[2]'"],
        &["--pin", "role:api", "--pin", "role:b"],
    );
    let mut own = server.connect();
    assert_eq!(result(&mut own, "role:secret"), json!([2]));
    let caller = calling(&server, &["cmd:a,role:api"]);
    let mut talk = caller.connect();
    assert_eq!(result(&mut talk, "role:api,cmd:a"), json!([1]));
    assert_eq!(failure(&mut talk, "role:secret").0, "act_not_found");
    assert_eq!(
        on_the_wire(listen_plain(&server), &json!({"role": "api", "cmd": "a"}))["res"],
        json!([1])
    );
    let answer = on_the_wire(listen_plain(&server), &json!({"role": "secret"}));
    assert_eq!(answer["error"]["code"], "act_not_found", "{answer}");
}

#[test]
fn agent_answers_calls_before_it_ends() {
    let folder = TempDir::new().unwrap();
    let started = folder.path().join("started");
    let command = format!("cmd:slow=touch {}; sleep 0.5; echo '[\"done\"]'", quoted(&started));
    let server = serving(&[&command], &[]);
    let caller = calling(&server, &["cmd:slow"]);
    let mut talk = caller.connect();
    talk.send(act("cmd:slow").to_string() + "\n");
    until("it runs", || started.exists());
    assert_eq!(server.terminate().status, Some(0));
    assert_eq!(talk.reply()["result"], json!(["done"]));
}

#[test]
#[ignore = "slow"]
fn slow_commands_are_killed_at_the_end() {
    let folder = TempDir::new().unwrap();
    let done = folder.path().join("done");
    let command =
        format!("cmd:slow=touch {}/$$; sleep 20; touch {}", quoted(folder.path()), quoted(&done));
    let server = serving(&[&command], &["--serve-timeout", "1m", "--leave-timeout", "4s"]);
    let caller = calling(&server, &["cmd:slow"]);
    let (mut talk, mut own) = (caller.connect(), server.connect());
    talk.send(act("cmd:slow").to_string() + "\n");
    own.send(act("cmd:slow").to_string() + "\n");
    until("both run", || folder.path().read_dir().unwrap().count() == 2);
    server.logs_after_leaving("killed 2 --serve commands that did not finish in time");
    assert!(!done.exists());
    // Both calls are answered.
    for talk in [&mut talk, &mut own] {
        let reply = talk.reply();
        assert!(
            ["command_failed", "connection_lost", "stopped"]
                .contains(&reply["error"]["code"].as_str().unwrap()),
            "{reply}"
        );
    }
}

#[test]
fn message_is_only_accepted_once_its_command_can_start() {
    let folder = TempDir::new().unwrap();
    let (ran, gate) = (folder.path().join("ran"), folder.path().join("gate"));
    let command = format!(
        "cmd:job=while [ ! -e {} ]; do sleep 0.02; done; cat >> {}",
        quoted(&gate),
        quoted(&ran)
    );
    let server = serving(&[&command], &["--serve-jobs", "2", "--serve-timeout", "1m"]);
    let caller = calling(&server, &["cmd:job"]);
    let tell = |timeout| json!({"do": "tell_all", "message": "cmd:job", "timeout_ms": timeout});
    for agent in [&server, &caller] {
        assert_eq!(agent.connect().done(tell(60_000))["sent"], 1);
    }
    for agent in [&server, &caller] {
        agent.connect().refused("overloaded", tell(2_000));
    }
    // A stop refuses the messages that are still waiting.
    let mut waiting = caller.connect();
    let requests =
        || server.connect().done(json!({"do": "stats"}))["stats"]["service"]["requests"].take();
    let before = requests();
    waiting.send(tell(600_000).to_string() + "\n");
    until("it has arrived", || requests() != before);
    server.process.signal(rustix::process::Signal::TERM);
    assert_eq!(waiting.reply()["error"]["not_run"], true);
    std::fs::write(gate, "").unwrap();
    assert_eq!(server.process.end().status, Some(0));
    assert_eq!(crate::harness::lines(&ran).len(), 2);
}

#[test]
fn stop_that_drops_work_is_a_failure() {
    for is_signaled in [true, false] {
        let options = ["--serve-timeout", "1m", "--leave-timeout", "200ms"];
        let server = serving(&["cmd:job=sleep 30"], &options);
        assert_eq!(server.run(&["tell-all", "cmd:job"]).done(), "1\n");
        let ended = if is_signaled { server.terminate() } else { server.run(&["leave"]) };
        assert_eq!(ended.status, Some(1), "{ended:?}");
        assert!(ended.err.contains("without finishing all calls and messages"), "{ended:?}");
    }
}

/// After a crash, the remaining agent answers all calls.
#[test]
fn agents_with_the_same_pattern_share_the_calls() {
    let first = serving(&["cmd:who=echo '[1]'"], &[]);
    let second = Agent::join(&first, &["--listen", "127.0.0.1:0", "--serve", "cmd:who=echo '[2]'"]);
    let caller = calling(&first, &["cmd:who"]);
    knows(&caller, &second.peer, &["cmd:who"]);
    let mut talk = caller.connect();
    let mut seen = std::collections::BTreeSet::new();
    until("both are called", || {
        seen.insert(result(&mut talk, "cmd:who").to_string());
        seen.len() == 2
    });
    // Calls with the same key go to the same agent.
    for key in ["a", "b", "c", "d"] {
        let answer = |talk: &mut crate::harness::Conversation| {
            talk.done(json!({"do": "act", "message": "cmd:who", "shard": key, "idempotent": true}))
                ["result"]
                .take()
        };
        let first = answer(&mut talk);
        for _ in 0..5 {
            assert_eq!(answer(&mut talk), first);
        }
    }
    first.crash();
    for _ in 0..20 {
        let reply = talk.done(json!({"do": "act", "message": "cmd:who", "idempotent": true}));
        assert_eq!(reply["result"], json!([2]));
    }
}
