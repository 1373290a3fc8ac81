//! The commands that talk to a running agent.

mod keyring;
mod services;

use std::io::{self, IsTerminal, Write};
use std::thread;
use std::time::Duration;

use anstream::adapter::strip_str;
use anstream::{AutoStream, ColorChoice};
use grapevine::Peer;
use serde_json::{Map, Value};

use crate::args::{ClientArgs, Command};
use crate::client::{Client, refused};
use crate::failure::Failure;
use crate::lines::has_hung_up;
use crate::plain::{self, printable, printable_json};
use crate::table::{self, Cell};
use grapevine::whole_milliseconds;

/// Wider than any terminal, so nothing is cut.
const ANY_WIDTH: usize = usize::MAX;

/// Runs a command.
pub fn run(command: Command) -> Result<(), Failure> {
    match command {
        Command::Members(args) => show(&args, "members", &[], members),
        Command::Get { what, client } => get(&what, &client),
        Command::Find { prefix, client } => {
            show(&client, "find", &[("prefix", prefix.into())], found)
        }
        Command::Keys { peer, client } => show(&client, "keys", &[("peer", named(peer))], keys),
        Command::Set { key, value, ttl, client } => {
            let value =
                serde_json::to_value(grapevine::Value::from_text(&value)?).unwrap_or_default();
            let mut fields = vec![("key", key.into()), ("value", value)];
            fields.extend(ttl.map(|ttl| ("ttl_ms", whole_milliseconds(ttl).into())));
            show(&client, "set", &fields, version)
        }
        Command::Delete { key, client } => show(&client, "delete", &[("key", key.into())], version),
        Command::Watch { prefix, client } => watch(prefix.as_deref(), &client),
        Command::Services(args) => show(&args, "services", &[], services::list),
        Command::Act(args) => services::act(&args),
        Command::Stats(args) => show(&args, "stats", &[], stats),
        Command::Forget { peer, client } => {
            show(&client, "forget", &[("peer", named(Some(peer)))], nothing)
        }
        Command::Leave(args) => leave(&args),
        Command::Keygen { output } => keyring::generate(output.as_deref()),
        Command::Keyring(args) => keyring::run(&args),
        Command::Agent(_) | Command::Top(_) | Command::Completions { .. } => Ok(()),
    }
}

/// Sends a request, and prints the reply as JSON or as formatted by `lines`.
fn show(
    args: &ClientArgs,
    name: &str,
    fields: &[(&str, Value)],
    lines: impl FnOnce(&Map<String, Value>) -> Vec<String>,
) -> Result<(), Failure> {
    let reply = Client::connect(args.agent.control.as_deref())?.exchange(name, fields)?;
    print(args, reply, refused, lines)
}

/// Prints a reply. With `--json` this includes errors. `failure` converts them for standard error.
fn print(
    args: &ClientArgs,
    reply: Map<String, Value>,
    failure: impl FnOnce(&Value) -> Failure,
    lines: impl FnOnce(&Map<String, Value>) -> Vec<String>,
) -> Result<(), Failure> {
    let failure = reply.get("error").map(failure);
    let lines = match (args.json, &failure) {
        (true, _) => vec![json(Value::Object(reply))],
        (false, Some(_)) => Vec::new(),
        (false, None) => lines(&reply),
    };
    let mut out = io::stdout().lock();
    let printed = lines.iter().try_for_each(|line| writeln!(out, "{line}"));
    let printed = printed.and_then(|()| out.flush());
    // The command has failed, whether or not somebody reads the reply.
    failure.map_or(printed.map_err(Failure::from), Err)
}

fn nothing(_: &Map<String, Value>) -> Vec<String> {
    Vec::new()
}

/// The `peer` field of a request.
fn named(peer: Option<Peer>) -> Value {
    peer.map(|peer| peer.to_string()).into()
}

/// Makes the agent leave, and waits until it has ended and its address is free.
fn leave(args: &ClientArgs) -> Result<(), Failure> {
    let mut client = Client::connect(args.agent.control.as_deref())?;
    client.be_patient()?;
    let reply = client.exchange("leave", &[]);
    client.wait_for_end()?;
    print(args, reply?, refused, nothing)
}

fn version(reply: &Map<String, Value>) -> Vec<String> {
    reply.get("version").map(|version| format!("version {version}")).into_iter().collect()
}

fn keys(reply: &Map<String, Value>) -> Vec<String> {
    let keys = reply.get("keys").and_then(Value::as_array).into_iter().flatten();
    keys.filter_map(Value::as_str).map(shown).collect()
}

/// The entries, each with its member.
fn found(reply: &Map<String, Value>) -> Vec<String> {
    let found = reply.get("found").and_then(Value::as_array).into_iter().flatten();
    let row = |entry: &Value| {
        let text = |field: &str| entry[field].as_str().unwrap_or_default().to_owned();
        let value = match &entry["value"] {
            Value::String(text) => text.clone(),
            value => value.to_string(),
        };
        // Scripts read this too, and a line break would begin the entry of another member.
        [text("peer"), text("key"), value].map(|text| Cell::left(printable(&text))).to_vec()
    };
    let rows: Vec<Vec<Cell>> = found.map(row).collect();
    aligned(&rows).iter().map(|line| line.trim_end().to_owned()).collect()
}

fn get(what: &[String], args: &ClientArgs) -> Result<(), Failure> {
    let (peer, key) = match what {
        [peer, key] => match peer.parse() {
            Ok(peer) => (Some(peer), key),
            Err(_) => {
                let text =
                    format!("`{peer}`: expected ADDRESS:PORT, like 127.0.0.1:9001 or [::1]:9001");
                return Err(Failure::Usage(text));
            }
        },
        [key] => (None, key),
        _ => return Ok(()),
    };
    show(args, "get", &[("key", key.as_str().into()), ("peer", named(peer))], |reply| {
        match reply.get("value") {
            // Scripts need the string without quotes.
            Some(Value::String(text)) => vec![shown(text)],
            value => value.cloned().map(json).into_iter().collect(),
        }
    })
}

fn json(value: Value) -> String {
    printable_json(value.to_string())
}

/// Aligns columns. Removes colours if standard output should have none.
fn aligned(rows: &[Vec<Cell>]) -> Vec<String> {
    let mut lines = table::lines(rows, ANY_WIDTH);
    // `anstream::stdout` would also remove escapes from the value that `get` prints unchanged.
    if AutoStream::choice(&io::stdout()) == ColorChoice::Never {
        lines.iter_mut().for_each(|line| *line = strip_str(line).to_string());
    }
    lines
}

/// Escapes control characters if standard output is a terminal.
fn shown(text: &str) -> String {
    if io::stdout().is_terminal() { printable(text) } else { text.to_owned() }
}

/// The members, with this node first.
fn members(reply: &Map<String, Value>) -> Vec<String> {
    let members = reply.get("members").and_then(Value::as_array).into_iter().flatten();
    let mut rows = vec![member_heading()];
    rows.extend(members.map(member));
    aligned(&rows)
}

/// The headings of a member's cells.
pub fn member_heading() -> Vec<Cell> {
    let texts = ["PEER", "STATE"].map(Cell::left);
    let numbers =
        ["SINCE", "PHI", "VERSION", "KEYS", "RECEIVED", "SENT", "SOFTWARE"].map(Cell::right);
    texts.into_iter().chain(numbers).map(|cell| cell.styled(table::HEADING)).collect()
}

/// The cells of a member. `grapevine members --help` explains them.
pub fn member(member: &Value) -> Vec<Cell> {
    let text = |field: &str| member[field].as_str().unwrap_or_default();
    let number = |field: &str| member[field].as_u64().unwrap_or_default();
    let is_self = member["self"] == true;
    let state = if member["suspected"] == true { "suspected" } else { text("state") };
    let mark = if is_self { " *" } else { "" };
    let bytes =
        |field| if is_self { Cell::right("") } else { Cell::right(plain::bytes(number(field))) };
    let phi = member["phi"].as_f64().map(plain::phi).unwrap_or_default();
    let since = plain::age(Duration::from_millis(number("since_ms")));
    vec![
        Cell::left(format!("{}{mark}", text("peer"))),
        Cell::left(state).styled(table::state_style(state)),
        // The widest texts are `999 ms` and `59 min`. At a fixed width, the columns do not move.
        Cell::right(format!("{since:>6}")),
        Cell::right(phi),
        Cell::right(number("version").to_string()),
        Cell::right(number("keys").to_string()),
        bytes("bytes_received"),
        bytes("bytes_sent"),
        Cell::right(printable(text("software"))),
    ]
}

fn stats(reply: &Map<String, Value>) -> Vec<String> {
    let stats = reply.get("stats").and_then(Value::as_object).into_iter().flatten();
    let mut rows = Vec::new();
    let mut service = &Value::Null;
    for (name, value) in stats {
        match name.as_str() {
            "service" => service = value,
            _ => rows.extend(counters(name, value)),
        }
    }
    let mut lines = aligned(&rows);
    lines.extend(services::stats(service));
    lines
}

/// The rows of a counter, which may have one value for each reason.
fn counters(name: &str, value: &Value) -> Vec<Vec<Cell>> {
    let row = |name: &str, value: String| vec![Cell::left(name), Cell::right(value)];
    match value {
        // Show only the reasons that occurred.
        Value::Object(reasons) => {
            let reasons = reasons.iter().filter(|(_, count)| **count != 0);
            reasons
                .map(|(reason, count)| row(&format!("{name} {reason}"), count.to_string()))
                .collect()
        }
        Value::Null => vec![row(name, "not reported by the system".to_owned())],
        value => vec![row(name, value.to_string())],
    }
}

fn watch(prefix: Option<&str>, args: &ClientArgs) -> Result<(), Failure> {
    let mut client = Client::connect(args.agent.control.as_deref())?;
    client.subscribe(prefix)?;
    if !io::stdout().is_terminal() {
        // In `grapevine watch | head -1`, the shell waits for this process, too.
        thread::Builder::new().name("hang-up".to_owned()).spawn(|| {
            if has_hung_up(&io::stdout(), None) {
                std::process::exit(0);
            }
        })?;
    }
    let mut out = io::stdout().lock();
    let mut stopped = false;
    while let Some(event) = client.line()? {
        let event = Value::Object(event);
        stopped |= event["event"] == "stopped";
        writeln!(out, "{}", if args.json { json(event) } else { plain::event(&event) })?;
        out.flush()?;
    }
    if stopped { Ok(()) } else { Err(client.gone()) }
}
