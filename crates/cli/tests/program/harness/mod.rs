//! Helpers for the CLI tests: processes that are killed when the test finishes, and conversations
//! with them.

pub mod agent;
pub mod closing;
pub mod conversation;
#[path = "../../../../../tests/common/memory.rs"]
pub mod memory;
pub mod process;
#[path = "../../../../../tests/common/skip.rs"]
pub mod skip;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::Value;

pub use agent::Agent;
pub use conversation::Conversation;
pub use process::{Ended, PROGRAM, Process, program, run};

/// Whether every agent requires encryption. Set the `GRAPEVINE_TEST_KEYED` environment variable to
/// turn this on.
pub fn is_keyed() -> bool {
    std::env::var_os("GRAPEVINE_TEST_KEYED").is_some()
}

/// The number of reserved keys that an agent starts with: with encryption, one for its key IDs.
pub fn reserved() -> u64 {
    u64::from(is_keyed())
}

/// Longer than any step takes, even on a busy machine.
pub const LONG: Duration = Duration::from_secs(60);

/// Waits until a condition holds. `what` describes it.
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + LONG;
    while !holds() {
        assert!(Instant::now() < deadline, "not within {LONG:?}: {what}");
        thread::sleep(Duration::from_millis(5));
    }
}

/// The lines of a file that commands have written. The last one may be incomplete, and is left out.
pub fn lines(file: &Path) -> Vec<String> {
    let text = fs::read_to_string(file).unwrap_or_default();
    text.split_inclusive('\n')
        .filter_map(|line| line.strip_suffix('\n'))
        .map(str::to_owned)
        .collect()
}

/// A path as one word of a shell command.
pub fn quoted(path: impl AsRef<Path>) -> String {
    format!("'{}'", path.as_ref().to_str().unwrap().replace('\'', r"'\''"))
}

/// Creates a named pipe. rustix cannot do that on macOS.
pub fn make_pipe(path: &Path) {
    assert!(Command::new("mkfifo").arg(path).status().unwrap().success());
}

/// Skips a test unless this command works. It may be missing, lack an option, or need root.
pub fn skip_without(command: &[&str]) -> bool {
    let output = Command::new(command[0]).args(&command[1..]).output();
    let works = output.is_ok_and(|output| output.status.success());
    skip::unless(works, &format!("`{}` to work", command.join(" ")))
}

/// Whether a line has all these fields, with these values.
pub fn has(line: &Value, wanted: &Value) -> bool {
    wanted.as_object().unwrap().iter().all(|(field, value)| line.get(field) == Some(value))
}

/// Waits until each of these agents lists all of them as alive.
pub fn all_alive(agents: &[&Agent]) {
    for agent in agents {
        let mut talk = agent.connect();
        let alive = |talk: &mut Conversation| -> Vec<String> {
            let members = talk.members();
            let alive = members.iter().filter(|member| member["state"] == "alive");
            alive.map(|member| member["peer"].as_str().unwrap().to_owned()).collect()
        };
        until("all agents are alive", || {
            let alive = alive(&mut talk);
            agents.iter().all(|other| alive.contains(&other.peer))
        });
    }
}
