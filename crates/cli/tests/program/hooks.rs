//! `--on-event`: a user-supplied command for each event.

use std::fs;
use std::process::Command;

use grapevine_cluster::Node;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::agent::free_address;
use crate::harness::process::is_running;
use crate::harness::process::key_file;
use crate::harness::{Agent, LONG, is_keyed, lines, quoted, run, until};

/// An agent that runs a command for each event, in a directory of its own.
struct Hooked {
    agent: Agent,
    folder: TempDir,
}

impl Hooked {
    fn start(command: &str, args: &[&str]) -> Hooked {
        let folder = TempDir::new().unwrap();
        let prepare = |agent: &mut Command| {
            agent.args(["--on-event", command]).current_dir(folder.path());
        };
        let agent = Agent::start_after(args, prepare);
        Hooked { agent, folder }
    }

    /// The lines of a file that commands have written.
    fn lines(&self, file: &str) -> Vec<String> {
        lines(&self.folder.path().join(file))
    }

    fn has_lines(&self, file: &str, count: usize) -> Vec<String> {
        until(&format!("{file} has {count} lines"), || self.lines(file).len() >= count);
        self.lines(file)
    }

    /// Lets members named `m0`, `m1` and so on join and leave, one after the other. The system may
    /// give one of them the port of an earlier one.
    fn visit(&self, count: usize) {
        self.visit_from(&vec!["127.0.0.1:0"; count]);
    }

    fn visit_from(&self, addresses: &[&str]) {
        let mut talk = self.agent.connect();
        talk.done(json!({"do": "events"}));
        for (n, address) in addresses.iter().enumerate() {
            let name = format!("m{n}");
            let mut node = None;
            // Another test's child process may still have a copy of the previous member's socket.
            until("the address is free", || {
                let mut builder = Node::builder().bind(address).seed(&self.agent.peer).name(&name);
                if is_keyed() {
                    builder = builder.key_file(key_file());
                }
                node = builder.start().ok();
                node.is_some()
            });
            let node = node.unwrap();
            talk.event(json!({"event": "peer_alive", "name": name}));
            node.wait_joined(LONG).unwrap();
            node.leave(LONG).unwrap();
            talk.event(json!({"event": "peer_left", "name": name}));
        }
    }
}

/// With one command at a time, they receive the events that the agent prints, except about keys.
#[test]
fn commands_receive_every_event() {
    let command = "cat >> events; echo $GRAPEVINE_EVENT $GRAPEVINE_EVENT_PEER >> names";
    for with_seed in [false, true] {
        let other = Agent::start(&["--set", "a=1"]);
        let mut args = vec!["--on-event-names", "all", "--on-event-jobs", "1", "--set", "b=1"];
        if with_seed {
            args.extend(["--seed", &*other.peer]);
        }
        let hooked = Hooked::start(command, &args);
        let another = Agent::join(&hooked.agent, &["--set", "c={\"x\": \"$(false) '\\\" ü\"}"]);
        hooked.agent.reads(&another.peer, "c", &json!({"x": "$(false) '\" ü"}));
        hooked.agent.sees(&another.peer, json!({"state": "alive"}));
        hooked.agent.connect().done(json!({"do": "delete", "key": "b"}));
        let peer = another.peer.clone();
        another.terminate();
        hooked.agent.sees(&peer, json!({"state": "left"}));
        hooked.agent.connect().done(json!({"do": "leave"}));
        let Hooked { agent, folder } = hooked;
        let ended = agent.process.end();
        assert_eq!(ended.status, Some(0), "{ended:?}");

        let received: Vec<Value> = lines(&folder.path().join("events"))
            .iter()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        let names = received.iter().map(|event| {
            let text = |field: &str| event[field].as_str().unwrap_or_default();
            format!("{} {}", text("event"), text("peer")).trim_end().to_owned()
        });
        assert_eq!(names.collect::<Vec<_>>(), lines(&folder.path().join("names")));
        let first = received.iter().find(|event| event["event"] != "ready").unwrap();
        let whom = if with_seed { &other.peer } else { &peer };
        assert_eq!(
            (&first["event"], &first["peer"]),
            (&json!("new_peer"), &json!(whom)),
            "{received:#?}"
        );
        for name in ["ready", "peer_alive", "peer_left", "stopped"] {
            assert!(
                received.iter().any(|event| event["event"] == name),
                "no {name}: {received:#?}"
            );
        }
        assert_eq!(received.last(), Some(&json!({"event": "stopped"})));
        let printed = String::from_utf8(ended.out).unwrap();
        let mut printed: Vec<Value> =
            printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        printed.retain(|event| event.get("key").is_none());
        assert_eq!(received, printed);
    }
}

/// A seed on the same machine answers within a millisecond.
#[test]
#[ignore = "slow"]
fn first_peer_is_not_missed() {
    let seed = Agent::start(&[]);
    let args = ["--seed", &*seed.peer, "--on-event-names", "new_peer"];
    let hooked: Vec<Hooked> =
        (0..20).map(|_| Hooked::start("echo $GRAPEVINE_EVENT_PEER >> peers", &args)).collect();
    for hooked in hooked {
        until("the seed is reported", || hooked.lines("peers").contains(&seed.peer));
    }
}

#[test]
fn commands_run_for_selected_events() {
    let command = "echo $GRAPEVINE_EVENT >> names";
    // By default, the command runs for events about peers.
    let default = Hooked::start(command, &[]);
    let chosen = Hooked::start(
        command,
        &["--on-event-names", "peer_alive,peer_left", "--on-event-jobs", "1"],
    );
    for hooked in [&default, &chosen] {
        let other = Agent::join(&hooked.agent, &[]);
        hooked.agent.sees(&other.peer, json!({"state": "alive"}));
        other.terminate();
        until("the command ran for peer_left", || {
            hooked.lines("names").contains(&"peer_left".to_owned())
        });
    }
    // The `stopped` event does not run a command either, unless it is selected.
    for (hooked, wanted) in [
        (default, &["new_peer", "peer_alive", "peer_left"][..]),
        (chosen, &["peer_alive", "peer_left"]),
    ] {
        let Hooked { agent, folder } = hooked;
        agent.terminate();
        let mut names = lines(&folder.path().join("names"));
        names.sort();
        assert_eq!(names, wanted);
    }
}

/// The log always reports missed events. The command runs for them only if they are selected.
#[test]
#[ignore = "slow"]
fn missed_events_are_reported() {
    const EVENTS: u64 = 520;
    let command = "read -r event; echo \"$event\" >> events; until [ -e go ]; do \
                   sleep 0.01; done";
    for names in ["peer_alive", "peer_alive,missed"] {
        let hooked = Hooked::start(command, &["--on-event-names", names, "--on-event-jobs", "1"]);
        hooked.visit(EVENTS as usize);
        fs::write(hooked.folder.path().join("go"), "").unwrap();
        let events = || {
            hooked
                .lines("events")
                .into_iter()
                .map(|line| serde_json::from_str::<Value>(&line).unwrap())
        };
        until("the last event is reported", || {
            events().any(|event| event["name"] == format!("m{}", EVENTS - 1))
        });
        let (missed, received): (Vec<Value>, Vec<Value>) =
            events().partition(|event| event["event"] == "missed");
        if names == "peer_alive" {
            assert_eq!(missed, [Value::Null; 0]);
        } else {
            let missed: u64 = missed.iter().map(|event| event["count"].as_u64().unwrap()).sum();
            assert!(missed > 0, "no event was missed");
            assert_eq!(missed + received.len() as u64, EVENTS);
        }
        hooked.agent.logs(" events, because the --on-event commands can't keep up");
    }
    // The default includes them.
    let help = run(&["agent", "--help"]).done().split_whitespace().collect::<String>();
    assert!(help.contains(
        "[default:new_peer,peer_alive,peer_failed,peer_left,peer_forgotten,reported_failed,isolated,\
         reconnected,address_conflict,name_conflict,wrong_cluster,missed]"
    ));
}

/// Each command takes one of three slots, which matches the concurrency limit.
#[test]
fn concurrent_commands_are_limited() {
    const EVENTS: usize = 6;
    let command = "
        for place in 1 2 3; do
            if mkdir $place 2>/dev/null; then
                until [ -e go ]; do sleep 0.01; done
                rmdir $place; echo $place >> places; exit
            fi
        done
        echo none >> places";
    let hooked =
        Hooked::start(command, &["--on-event-names", "peer_alive", "--on-event-jobs", "3"]);
    hooked.visit(EVENTS);
    until("three commands run", || hooked.folder.path().join("3").exists());
    fs::write(hooked.folder.path().join("go"), "").unwrap();
    let places = hooked.has_lines("places", EVENTS);
    assert!(!places.contains(&"none".to_owned()), "{places:?}");
    assert!(places.contains(&"3".to_owned()), "the commands do not run concurrently: {places:?}");
}

/// `m1` takes over the address of `m0`, and so counts as the same member.
#[test]
fn events_of_one_member_stay_in_order_without_holding_up_the_others() {
    let command = "
        if [ $GRAPEVINE_EVENT-$GRAPEVINE_EVENT_PEER_NAME = peer_alive-m0 ]; then
            until [ -e go ]; do sleep 0.01; done
        fi
        echo $GRAPEVINE_EVENT_PEER_NAME $GRAPEVINE_EVENT >> events";
    let hooked =
        Hooked::start(command, &["--on-event-names", "peer_alive,peer_left", "--on-event-jobs=2"]);
    let reused = free_address();
    hooked.visit_from(&[&reused, &reused, &free_address()]);
    assert_eq!(hooked.has_lines("events", 2), ["m2 peer_alive", "m2 peer_left"]);
    fs::write(hooked.folder.path().join("go"), "").unwrap();
    assert_eq!(
        hooked.has_lines("events", 6)[2..],
        ["m0 peer_alive", "m0 peer_left", "m1 peer_alive", "m1 peer_left"]
    );
}

#[test]
fn single_job_keeps_the_order() {
    let hooked =
        Hooked::start("cat >> events", &["--on-event-names", "peer_alive", "--on-event-jobs", "1"]);
    hooked.visit(10);
    for (n, line) in hooked.has_lines("events", 10).iter().enumerate() {
        assert_eq!(serde_json::from_str::<Value>(line).unwrap()["name"], format!("m{n}"));
    }
}

#[test]
fn slow_command_is_killed_with_its_children() {
    let command = "sleep 1000 & echo $! >> ids; echo $$ >> ids; wait";
    let hooked =
        Hooked::start(command, &["--on-event-names", "peer_alive", "--on-event-timeout", "300ms"]);
    hooked.visit(1);
    let ids = hooked.has_lines("ids", 2);
    hooked.agent.logs("the command for peer_alive failed after ");
    hooked.agent.logs("it took longer than 300ms and was killed");
    until("both have ended", || !ids.iter().any(|id| is_running(id)));
    // The next command is run and killed as well.
    hooked.visit(2);
    let ids = hooked.has_lines("ids", 4);
    until("all have ended", || !ids.iter().any(|id| is_running(id)));
}

#[test]
fn failures_are_logged() {
    let hooked = Hooked::start("exit 3", &["--on-event-names", "peer_alive"]);
    hooked.visit(1);
    hooked.agent.logs("the command for peer_alive failed after ");
    hooked.agent.logs("it ended with exit status: 3");
    let hooked = Hooked::start("kill -TERM $$", &["--on-event-names", "peer_alive"]);
    hooked.visit(1);
    hooked.agent.logs("it ended with signal: 15");
    let hooked = Hooked::start("/nonexistent/program", &["--on-event-names", "peer_alive"]);
    hooked.visit(1);
    hooked.agent.logs("it ended with exit status: 127");
    // The shell's error is logged too.
    hooked.agent.logs("/nonexistent/program");
}

/// These commands never read their input, which is not a failure.
#[test]
fn output_of_commands_goes_to_standard_error() {
    let mut hooked = Hooked::start(
        "echo noise; echo more >&2; echo done >> done",
        &["--stdio", "--on-event-names", "peer_alive"],
    );
    hooked.visit(10);
    hooked.has_lines("done", 10);
    // The test fails if a line is not part of the protocol.
    hooked.agent.stdio.done(json!({"do": "leave"}));
    assert_eq!(hooked.agent.stdio.rest().last(), Some(&json!({"event": "stopped"})));
    let ended = hooked.agent.process.end();
    assert_eq!(ended.err.matches("noise\n").count(), 10, "{}", ended.err);
    assert_eq!(ended.err.matches("more\n").count(), 10);
    assert!(!ended.err.contains("the command for"), "{}", ended.err);
}

/// The agent passes its control socket to them in `GRAPEVINE_CONTROL`.
#[test]
fn commands_can_use_the_agent() {
    let command = r#""$GRAPEVINE" set seen/$GRAPEVINE_EVENT $GRAPEVINE_EVENT_PEER"#;
    let mut hooked = Hooked::start(command, &["--on-event-names", "peer_alive"]);
    let other = Agent::join(&hooked.agent, &[]);
    let event = hooked.agent.stdio.event(json!({"event": "update", "key": "seen/peer_alive"}));
    assert_eq!(event["value"], other.peer);
}

#[test]
fn agent_waits_for_commands_before_it_ends() {
    let hooked = Hooked::start("sleep 0.3; echo done >> done", &["--on-event-names", "stopped"]);
    let Hooked { agent, folder } = hooked;
    assert_eq!(agent.terminate().status, Some(0));
    assert_eq!(lines(&folder.path().join("done")), ["done"]);
}

/// A background process holds the input open without reading it.
#[test]
fn open_input_does_not_delay_the_next_command() {
    let command = "exec 3<&0; sleep 30 <&3 >/dev/null 2>&1 & echo $GRAPEVINE_EVENT >> seen";
    let hooked = Hooked::start(command, &["--on-event-jobs", "1"]);
    hooked.visit(1);
    hooked.has_lines("seen", 3);
}

#[test]
#[ignore = "slow"]
fn slow_commands_are_killed_at_the_end() {
    let folder = TempDir::new().unwrap();
    let (started, done) = (folder.path().join("started"), folder.path().join("done"));
    let command = format!("touch {}; sleep 20; touch {}", quoted(&started), quoted(&done));
    let agent = Agent::start(&["--on-event", &command, "--on-event-names", "peer_alive"]);
    let _other = Agent::join(&agent, &[]);
    until("it runs", || started.exists());
    agent.logs_after_leaving("killed 1 --on-event commands that did not finish in time");
    assert!(!done.exists());
}
