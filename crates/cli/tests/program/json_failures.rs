//! With `--json`, a command prints its failure once, wherever it fails.

use serde_json::Value;
use tempfile::TempDir;

use crate::harness::{Agent, Ended, run};

/// Returns the error, which must be all that the command has printed.
fn error_of(ended: Ended) -> Value {
    assert_eq!(ended.status, Some(1), "{ended:?}");
    let reply = serde_json::from_slice::<Value>(&ended.out);
    reply.unwrap_or_else(|_| panic!("{ended:?}"))["error"].take()
}

#[test]
fn every_command_reports_a_missing_agent() {
    let folder = TempDir::new().unwrap();
    let control = folder.path().join("control");
    let commands = "members; events; wait-joined --timeout 1ms; owners k; ping web; forget web; \
        leave; set k 1; update k=1; delete k; get k; keys; find; watch; shared set k 1; \
        shared get k; shared list; shared history k; shared lost; shared watch; shared withheld; \
        publish t 1; subscribe t; services; act a:1; route a:1; retire a:1; health; stats; \
        drain web; undrain web; keyring; keyring off";
    for command in commands.split("; ") {
        let mut args = Vec::from_iter(command.split(' '));
        args.extend(["--json", "--control", control.to_str().unwrap()]);
        let error = error_of(run(&args));
        assert!(error["code"] == "no_agent" && error["not_run"] == true, "{command}: {error}");
    }
}

#[test]
fn failure_in_the_cli_itself_is_printed() {
    let agent = Agent::start(&[]);
    let missing = agent.folder.path().join("missing");
    let error = error_of(agent.run(&["keyring", "add", missing.to_str().unwrap(), "--json"]));
    assert_eq!(error["code"], "cli_failed");
}

#[test]
fn error_from_the_agent_is_printed_once() {
    let agent = Agent::start(&[]);
    assert_eq!(error_of(agent.run(&["get", "k", "--json"]))["code"], "not_found");
}
