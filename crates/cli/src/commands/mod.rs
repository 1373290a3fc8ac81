//! The commands that talk to a running agent.

mod backup;
mod discovery;
mod filter;
mod keyring;
mod members;
mod services;
mod shared;
mod topics;
mod values;

use std::io::{self, IsTerminal, Write};
use std::thread;
use std::time::{Duration, Instant};

use anstream::adapter::strip_str;
use anstream::{AutoStream, ColorChoice};
use serde_json::{Map, Value};

use crate::args::{ClientArgs, Command, GetArgs};
use crate::client::{Client, refused};
use crate::failure::Failure;
use crate::lines::wait_for_hang_up;
use crate::plain::{self, printable, printable_json};
use crate::table::{self, Cell};
use grapevine_embed::{entry_from_text, whole_milliseconds};

const STILL_JOINING: &str = "the agent is still joining, so members may be missing; run \
                             `grapevine wait-joined` to wait for it or to see what is holding it \
                             up";

/// Runs a command.
pub fn run(command: Command) -> Result<(), Failure> {
    match command {
        Command::Members(args) => members::run(args),
        Command::Join { seeds, timeout, client } => {
            wait_for_join(&client, "join", &[("seeds", seeds.into())], timeout)
        }
        Command::WaitJoined { timeout, client } => {
            wait_for_join(&client, "wait_joined", &[], timeout)
        }
        Command::Owners { key, filter, count, spread, client } => {
            let fields = [
                ("key", key.into()),
                ("filter", filter::to_json(&filter, &[])?),
                ("count", count.into()),
                ("spread", spread.into()),
            ];
            show(&client, "owners", &fields, names)
        }
        Command::Ping { member, timeout, client } => ping(&member, timeout, &client),
        Command::Update { set, delete, client } => update(&set, delete, &client),
        Command::Get { what, args } => get(&what, &args),
        Command::Find { prefix, key, client } => {
            show(&client, "find", &[("prefix", prefix.into()), ("key", key.into())], found)
        }
        Command::Keys { member, client } => show(&client, "keys", &[("peer", member.into())], keys),
        Command::Set { key, value, ttl, client } => {
            let mut fields = vec![("key", key.into()), ("value", values::read(value)?)];
            fields.extend(ttl.map(|ttl| ("ttl_ms", whole_milliseconds(ttl).into())));
            show(&client, "set", &fields, version)
        }
        Command::Delete { key, client } => show(&client, "delete", &[("key", key.into())], version),
        Command::Announce(args) => discovery::announce::run(args),
        Command::Watch(args) => match (&args.prefix, &args.exec) {
            (Some(prefix), Some(command)) => {
                let view = discovery::view::MemberView::new(args.linger)?;
                discovery::exec::run(view, prefix, command, &args.limit, &args.client.agent)
            }
            (Some(prefix), None) => print_stream("watch", Some(prefix), &args.client),
            (None, _) => print_stream("events", None, &args.client),
        },
        Command::Shared(command) => shared::run(command),
        Command::Publish { topic, value, client } => topics::publish(&topic, value, &client),
        Command::Subscribe { topic, client } => topics::subscribe(&topic, &client),
        Command::Services(args) => show(&args, "services", &[], services::list),
        Command::Act(args) => services::act(&args),
        Command::ActAll(args) => services::act_all(&args),
        Command::TellAll(args) => services::tell_all(&args),
        Command::Health(args) => health(&args),
        Command::Stats(args) => show(&args, "stats", &[], stats),
        Command::Forget { member, client } => {
            show(&client, "forget", &[("peer", member.into())], nothing)
        }
        Command::Leave(args) => leave(&args),
        Command::Keygen { output } => keyring::generate(output.as_deref()),
        Command::Keyring(args) => keyring::run(&args),
        Command::Agent(_) | Command::Completions { .. } => Ok(()),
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
    if reply.get("joining") == Some(&Value::Bool(true)) {
        note(STILL_JOINING);
    }
    let failure = reply.get("error").map(failure);
    let lines = match (args.json, &failure) {
        (true, _) => vec![json(Value::Object(reply))],
        (false, Some(_)) => Vec::new(),
        (false, None) => lines(&reply),
    };
    let mut out = io::stdout().lock();
    let printed = lines.iter().try_for_each(|line| writeln!(out, "{line}"));
    let printed = printed.and_then(|()| out.flush());
    // The command has failed, whether or not anyone reads the reply.
    failure.map_or(printed.map_err(Failure::from), Err)
}

/// Prints a message on standard error. A command keeps working if nobody reads it.
fn note(text: &str) {
    let _ = writeln!(io::stderr(), "grapevine: {}", printable(text));
}

fn nothing(_: &Map<String, Value>) -> Vec<String> {
    Vec::new()
}

/// Prints the agent's health, and fails unless it is ready.
fn health(args: &ClientArgs) -> Result<(), Failure> {
    let reply = Client::connect(args.agent.control.as_deref())?.exchange("health", &[])?;
    let health = reply.get("health").map(plain_text).unwrap_or_default();
    let is_unready = reply.get("ready") == Some(&Value::Bool(false));
    let printed = print(args, reply, refused, |_| vec![health.clone()]);
    if !is_unready {
        return printed;
    }
    let advice = if health == "joining" { "; `grapevine wait-joined` shows why" } else { "" };
    Err(Failure::Failed(format!("the agent is not ready, because it is {health}{advice}")))
}

fn update(set: &[String], delete: Vec<String>, args: &ClientArgs) -> Result<(), Failure> {
    let mut entries = Map::new();
    for text in set {
        let (key, value) = entry_from_text(text).map_err(Failure::Usage)?;
        entries.insert(key.to_owned(), values::to_json(value));
    }
    show(args, "update", &[("set", entries.into()), ("delete", delete.into())], nothing)
}

/// Sends `join` or `wait_joined`, and prints the number of live members.
fn wait_for_join(
    args: &ClientArgs,
    name: &str,
    fields: &[(&str, Value)],
    timeout: Duration,
) -> Result<(), Failure> {
    // A script may have started the agent just a moment ago.
    let start = Instant::now();
    let mut waited = Duration::ZERO;
    let mut client = loop {
        match Client::connect(args.agent.control.as_deref()) {
            Ok(client) => break client,
            Err(failure) if waited >= timeout => return Err(failure),
            Err(_) => thread::sleep(Duration::from_millis(50)),
        }
        waited = start.elapsed();
    };
    let timeout = timeout.saturating_sub(waited);
    client.allow(timeout)?;
    let mut fields = fields.to_vec();
    fields.push(("timeout_ms", whole_milliseconds(timeout).into()));
    print(args, client.exchange(name, &fields)?, refused, |reply| {
        reply.get("alive").map(|alive| format!("joined: {alive} alive")).into_iter().collect()
    })
}

fn ping(peer: &str, timeout: Duration, args: &ClientArgs) -> Result<(), Failure> {
    let mut client = Client::connect(args.agent.control.as_deref())?;
    // The agent may wait for its join first, and then for the answer.
    client.allow(timeout.saturating_mul(2))?;
    let fields = [("peer", peer.into()), ("timeout_ms", whole_milliseconds(timeout).into())];
    print(args, client.exchange("ping", &fields)?, refused, |reply| {
        let millis = reply.get("round_trip_ms").and_then(Value::as_f64).unwrap_or_default();
        vec![format!("{} answered in {millis:.2} ms", printable(peer))]
    })
}

fn listed(reply: &Map<String, Value>) -> Vec<&Value> {
    reply.get("members").and_then(Value::as_array).into_iter().flatten().collect()
}

fn names(reply: &Map<String, Value>) -> Vec<String> {
    listed(reply).into_iter().map(|member| plain_text(&member["name"])).collect()
}

/// A string without quotes, and any other value as JSON, on one line.
fn plain_text(value: &Value) -> String {
    match value.as_str() {
        // Otherwise, a backslash followed by `n` would look like an escaped newline.
        Some(text) => printable(&text.replace('\\', "\\\\")),
        // Unlike serde_json, the library prints 0.000001 the way it was typed.
        None if value.is_f64() => {
            grapevine::Value::encode(value).map(|number| number.to_string()).unwrap_or_default()
        }
        None => printable_json(value.to_string()),
    }
}

/// Makes the agent leave, and waits until it has exited and its address is free.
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
        ["name", "key", "value"].map(|field| Cell::left(plain_text(&entry[field]))).to_vec()
    };
    let rows: Vec<Vec<Cell>> = found.map(row).collect();
    aligned(&rows).iter().map(|line| line.trim_end().to_owned()).collect()
}

fn get(what: &[String], args: &GetArgs) -> Result<(), Failure> {
    let (peer, key) = match what {
        [peer, key] => (Some(peer.as_str()), key),
        [key] => (None, key),
        _ => return Ok(()),
    };
    values::get(args, "get", &[("key", key.as_str().into()), ("peer", peer.into())])
}

fn json(value: Value) -> String {
    printable_json(value.to_string())
}

/// Aligns columns, and strips colors if they are disabled for standard output.
fn aligned(rows: &[Vec<Cell>]) -> Vec<String> {
    let mut lines = table::lines(rows);
    // `anstream::stdout` would also remove escapes from the value that `get` prints unchanged.
    if AutoStream::choice(&io::stdout()) == ColorChoice::Never {
        for line in lines.iter_mut() {
            *line = strip_str(line).to_string();
        }
    }
    lines
}

/// Escapes control characters if standard output is a terminal.
fn shown(text: &str) -> String {
    if io::stdout().is_terminal() { printable(text) } else { text.to_owned() }
}

fn heading(texts: &[&str], numbers: &[&str]) -> Vec<Cell> {
    let texts = texts.iter().map(|text| Cell::left(*text));
    let cells = texts.chain(numbers.iter().map(|text| Cell::right(*text)));
    cells.map(|cell| cell.styled(table::HEADING)).collect()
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

/// Sends the request with this name, and prints the events or changes that follow it.
fn print_stream(name: &str, prefix: Option<&str>, args: &ClientArgs) -> Result<(), Failure> {
    let mut client = Client::connect(args.agent.control.as_deref())?;
    client.request(name, &[("prefix", prefix.into())])?;
    client.be_patient()?;
    exit_when_unread()?;
    let mut out = io::stdout().lock();
    while let Some(event) = client.line()? {
        let event = Value::Object(event);
        writeln!(out, "{}", if args.json { json(event) } else { plain::event(&event) })?;
        out.flush()?;
    }
    // Even if the agent has left on purpose, the reader no longer gets the events that it expects.
    Err(client.gone())
}

/// Exits once nothing is reading standard output. In `grapevine watch | head -1`, the shell waits
/// for this process, too.
fn exit_when_unread() -> io::Result<()> {
    if !io::stdout().is_terminal() {
        thread::Builder::new().name("hang-up".to_owned()).spawn(|| {
            wait_for_hang_up(&io::stdout());
            std::process::exit(0);
        })?;
    }
    Ok(())
}
