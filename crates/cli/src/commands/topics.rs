//! The `publish` and `subscribe` commands.

use std::io::{self, Write};
use std::thread;
use std::time::Duration;

use serde_json::{Map, Value};

use super::{exit_when_unread, json, note, nothing, plain_text, show, values};
use crate::args::{ClientArgs, ValueArgs};
use crate::client::Client;
use crate::failure::Failure;

/// How often to try to reach an agent that is restarting.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

pub fn publish(topic: &str, value: ValueArgs, args: &ClientArgs) -> Result<(), Failure> {
    show(args, "publish", &[("topic", topic.into()), ("value", values::read(value)?)], nothing)
}

/// Prints a topic's messages, resubscribing whenever the agent restarts.
pub fn subscribe(topic: &str, args: &ClientArgs) -> Result<(), Failure> {
    let mut client = Client::connect(args.agent.control.as_deref())?;
    // Another default socket may belong to another cluster.
    let control = client.path().to_owned();
    exit_when_unread()?;
    if client.request("health", &[])?.get("health").is_some_and(|health| health == "joining") {
        note("waiting for the agent to join; `grapevine wait-joined` shows the cause");
    }
    client.be_patient()?;
    client.request("subscribe", &[("topic", topic.into())])?;
    let resume = || -> Result<Client, Failure> {
        let mut client = Client::connect(Some(&control))?;
        client.request("subscribe", &[("topic", topic.into()), ("resume", true.into())])?;
        client.be_patient()?;
        Ok(client)
    };
    loop {
        // An agent that is killed may leave half a line behind.
        while let Ok(Some(delivery)) = client.line() {
            print(delivery, args)?;
        }
        note("the agent has stopped; waiting for it to restart");
        client = loop {
            thread::sleep(RECONNECT_PAUSE);
            if let Ok(client) = resume() {
                break client;
            }
        };
    }
}

fn print(delivery: Map<String, Value>, args: &ClientArgs) -> io::Result<()> {
    let delivery = Value::Object(delivery);
    let text = match delivery["count"].as_u64() {
        _ if args.json => json(delivery),
        None => plain_text(&delivery["value"]),
        Some(count) => {
            note(&missed(count));
            return Ok(());
        }
    };
    let mut out = io::stdout().lock();
    writeln!(out, "{text}")?;
    out.flush()
}

fn missed(count: u64) -> String {
    match count {
        0 => "some messages may have been missed".into(),
        1 => "missed 1 message".into(),
        _ => format!("missed {count} messages"),
    }
}
