//! The CLI beside an agent that sends events and fields which it doesn't know.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::thread;

use tempfile::TempDir;

use crate::harness::{Agent, Process, program};

const UNKNOWN: &str = r#"{"event":"lease","key":"k","change":"removed","value":0,"count":1}"#;

#[test]
fn unknown_events_and_fields_are_skipped() {
    let agent = Agent::start(&[]);
    agent.run(&["shared", "set", "k", "7"]).done();
    let folder = TempDir::new().unwrap();
    let later = folder.path().join("later");
    let listener = UnixListener::bind(&later).unwrap();
    let control = agent.control.clone();
    thread::spawn(move || relay(&listener, control));
    let start = |args: &[&str]| Process::start(program(args).arg("--control").arg(&later));
    assert_eq!(start(&["shared", "get", "k"]).end().done(), "7\n");
    assert!(start(&["shared", "list", "--json"]).end().done().contains(r#""value":7"#));
    assert!(start(&["shared", "watch"]).next_line().starts_with("added"));
}

fn relay(listener: &UnixListener, control: PathBuf) -> io::Result<()> {
    loop {
        let (mut client, _) = listener.accept()?;
        let mut agent = UnixStream::connect(&control)?;
        let mut requests = client.try_clone()?;
        let replies = BufReader::new(agent.try_clone()?);
        thread::spawn(move || io::copy(&mut requests, &mut agent));
        thread::spawn(move || -> io::Result<()> {
            for line in replies.lines() {
                writeln!(client, "{UNKNOWN}\n{}", line?.replace('{', r#"{"revision":2,"#))?;
            }
            Ok(())
        });
    }
}
