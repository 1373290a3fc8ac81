//! Notifications to systemd, and the settings in the unit.

use std::collections::BTreeSet;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use rustix::process::Signal;
use tempfile::TempDir;

use crate::harness::{Agent, LONG, run};

fn notifying(address: &str) -> Agent {
    Agent::start_after(&[], |command| {
        command.env("NOTIFY_SOCKET", address);
    })
}

/// Listens like systemd while an agent starts and stops.
fn up_and_down(system: &UnixDatagram, address: &str) {
    system.set_read_timeout(Some(LONG)).unwrap();
    let notification = || {
        let mut text = [0; 1_000];
        let length = system.recv(&mut text).unwrap();
        String::from_utf8(text[..length].to_vec()).unwrap()
    };
    let agent = notifying(address);
    assert_eq!(notification(), "READY=1");
    // The agent is usable as soon as it reports that it is ready.
    assert_eq!(agent.connect().members()[0]["state"], "alive");
    agent.process.signal(Signal::TERM);
    assert_eq!(notification(), "STOPPING=1");
    assert_eq!(agent.process.end().status, Some(0));
}

#[test]
fn systemd_is_notified_of_start_and_stop() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("notify");
    up_and_down(&UnixDatagram::bind(&path).unwrap(), path.to_str().unwrap());
}

#[test]
fn systemd_is_notified_at_an_abstract_address() {
    let name = format!("grapevine-test-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name).unwrap();
    up_and_down(&UnixDatagram::bind_addr(&address).unwrap(), &format!("@{name}"));
}

#[test]
fn child_agent_does_not_notify_for_its_application() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("notify");
    let system = UnixDatagram::bind(&path).unwrap();
    let agent = Agent::start_after(&["--stdio"], |command| {
        command.env("NOTIFY_SOCKET", &path);
    });
    assert_eq!(agent.terminate().status, Some(0));
    system.set_nonblocking(true).unwrap();
    assert!(system.recv(&mut [0; 100]).is_err());
}

#[test]
fn agent_starts_without_its_service_manager() {
    let folder = TempDir::new().unwrap();
    let agent = notifying(folder.path().join("nobody").to_str().unwrap());
    assert_eq!(agent.terminate().status, Some(0));
}

#[test]
fn journal_gets_the_priority_of_a_warning() {
    if crate::harness::skip::without_proc() {
        return;
    }
    let script = "JOURNAL_STREAM=$(stat -L -c %d:%i /proc/$$/fd/2) NOTIFY_SOCKET=/none exec \"$@\"";
    Agent::start_within(&["sh", "-c", script, "sh"], &[], |_| ()).logs("<4>cannot notify systemd");
}

/// The CLI's environment variables that a text mentions.
fn settings(text: &str) -> BTreeSet<&str> {
    let is_name = |c: char| c.is_ascii_uppercase() || c == '_';
    text.split(|c| !is_name(c)).filter(|word| word.starts_with("GRAPEVINE_")).collect()
}

#[test]
fn unit_and_environment_file_use_only_known_variables() {
    // Join the lines, because help texts are wrapped at spaces.
    let help = run(&["agent", "--help"]).done().split_whitespace().collect::<Vec<_>>().join(" ");
    let variables = help
        .split("[env: ")
        .skip(1)
        .filter_map(|rest| rest.split(['=', ']']).next())
        .collect::<BTreeSet<_>>();
    assert!(variables.contains("GRAPEVINE_BIND"), "{help}");
    let file = include_str!("../../../../../packaging/systemd/grapevine.env");
    assert!(settings(file).is_subset(&variables), "{file}");
    let unit = include_str!("../../../../../packaging/systemd/grapevine.service");
    assert!(
        unit.contains("\nStartLimitIntervalSec=0\n"),
        "systemd must not give up if the address appears late"
    );
    assert!(
        !unit.contains("\nRestartPreventExitStatus="),
        "systemd must not give up if a name resolves late"
    );
    let unit = settings(unit);
    assert!(unit.is_subset(&variables), "{unit:?}");
}
