//! Runs the backup commands in docs/operations/BACKUP.md as they are printed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::flags_guide::start;
use crate::harness::{Agent, Ended, quoted, until};

const PAGE: &str = include_str!("../../../../docs/operations/BACKUP.md");
/// These overlap, so every new cluster makes a record by itself. It even contains the word `key`.
const ACTIONS: [&str; 3] =
    ["--listen=127.0.0.1:0", "--serve=cmd:purge=true", "--serve=cmd:purge,key:all=true"];

#[test]
fn backup_never_costs_a_good_one() {
    survives_a_total_loss("## Making a backup", "shared-");
}

#[test]
fn backup_on_the_last_host_never_costs_a_good_one() {
    survives_a_total_loss("### On the last host", "last-host-");
}

fn survives_a_total_loss(heading: &str, prefix: &str) {
    let folder = TempDir::new().unwrap();
    let back_up = |agent: &Agent| run_command(heading, agent, folder.path());
    let lost = cluster_with_a_record();
    lost.run(&["shared", "set", "flags/rate", "2"]).done();
    let earliest = utc_time();
    back_up(&lost).done();
    let latest = utc_time();
    let [good] = backups(folder.path()).try_into().unwrap();
    let time = good.file_stem().unwrap().to_str().unwrap().strip_prefix(prefix).unwrap();
    assert!((&*earliest..=&*latest).contains(&time), "{time} is not {earliest}");
    lost.crash();

    let replacement = cluster_with_a_record();
    let refused = back_up(&replacement);
    assert!(refused.status == Some(1) && refused.err.contains("is empty"), "{refused:?}");
    assert_eq!(backups(folder.path()), [&*good]);

    // No guard can tell an application's default from a setting.
    replacement.run(&["shared", "set", "flags/rate", "1"]).done();
    until("a second has passed", || utc_time() > latest);
    back_up(&replacement).done();
    assert_eq!(backups(folder.path()).len(), 2);
    replacement.run(&["shared", "import", good.to_str().unwrap()]).done();
    assert_eq!(replacement.run(&["shared", "get", "flags/rate"]).done(), "2\n");
}

fn cluster_with_a_record() -> Agent {
    let agent = Agent::start(&ACTIONS);
    until("it has a record", || agent.run(&["shared", "export"]).done().contains("key:all"));
    agent
}

/// Runs the first command under a heading, in a time zone that is far from UTC.
fn run_command(heading: &str, agent: &Agent, folder: &Path) -> Ended {
    let section = PAGE.split_once(heading).unwrap().1;
    let command = section.split_once("```sh\n").unwrap().1.split_once("```").unwrap().0;
    start(agent, &format!("cd {}\nexport TZ=EAST-13\n{command}", quoted(folder))).end()
}

fn backups(folder: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|file| file.extension().is_some_and(|it| it == "json")).collect()
}

fn utc_time() -> String {
    let output = Command::new("date").args(["-u", "+%F-%H%M%S"]).output().unwrap();
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}
