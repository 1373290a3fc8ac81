//! The commands that talk to a running agent.

mod backup;
mod backup_records;
mod discovery;
mod drain;
pub mod filter;
mod forget;
mod history;
pub mod json_output;
mod keyring;
mod link;
mod members;
mod retire;
mod route;
mod scope;
mod service_stats;
mod services;
mod shared;
mod shared_write;
mod streams;
mod values;
mod withheld;
mod write;

use std::collections::BTreeMap;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::thread;
use std::time::{Duration, Instant};

use anstream::adapter::strip_str;
use anstream::{AutoStream, ColorChoice};
use serde_json::Value;

use crate::args::{self, ClientArgs, Command, GetArgs, WatchArgs};
use crate::client::{Client, Field, refused, unsent_reply};
use crate::failure::{DROPPED_WORK, Failure};
use crate::json_text::{self, Object};
use crate::logging::note;
use crate::plain::{printable, printable_json};
use crate::table::{self, Cell};
use discovery::exec::{self, View};
use discovery::view::MemberView;
use grapevine_embed::{entry_from_text, whole_milliseconds};
use link::RETRY_PAUSE;
use scope::Scope;
use streams::Stream;

/// The size at which a list of entries is split into several requests. It is small, because the
/// agent buffers a request for each client.
const PART_BYTES: usize = 32 << 10;

/// How long an agent lets a message wait for the join, or for room.
const PUBLISH_TIME: Duration = Duration::from_secs(10);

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
                ("filter", filter::to_json(&filter, &[])?.into()),
                ("count", count.into()),
                ("spread", spread.into()),
            ];
            show(&client, "owners", &fields, names)
        }
        Command::Ping { member, timeout, client } => ping(&member, timeout, &client),
        Command::Update { set, delete, client } => update(&set, delete, &client),
        Command::Get { what, args } => get(&what, &args),
        Command::Find { prefix, key, client } => find(prefix, key, &client),
        Command::Keys { member, client } => show(&client, "keys", &[("peer", member.into())], keys),
        Command::Set { key, value, ttl, client } => {
            let mut fields =
                vec![("key", key.as_str().into()), ("value", values::read_for(&key, value)?)];
            fields.extend(ttl.map(|ttl| ("ttl_ms", whole_milliseconds(ttl).into())));
            let mut agent = Client::connect(client.agent.control.as_deref())?;
            let reply = agent.exchange("set", &fields)?;
            scope::warn_if_shared(&mut agent, &key, "set");
            print(&client, reply, refused, version)
        }
        Command::Delete { key, client } => delete(&key, &client),
        Command::Announce(args) => discovery::announce::run(args),
        Command::Events(args) => streams::print(Stream::Events, &args),
        Command::Watch { args, linger } => watch(MemberView::new(linger)?, &args),
        Command::Shared(command) => shared::run(command),
        Command::Publish { topic, value, client } => publish(topic, values::read(value)?, &client),
        Command::Subscribe { topic, client } => {
            streams::print(Stream::Messages { topic: &topic }, &client)
        }
        Command::Services(args) => services::list(&args),
        Command::Act(args) => services::act(&args),
        Command::ActAll(args) => services::act_all(&args),
        Command::TellAll(args) => services::tell_all(&args),
        Command::Retire { pattern, client } => retire::run(&pattern, &client),
        Command::Route { pattern, data, client } => route::run(&pattern, data.as_deref(), &client),
        Command::Drain { member, note, ttl, client } => {
            drain::drain(&member, note.as_deref(), ttl, &client)
        }
        Command::Undrain { member, client } => drain::undrain(&member, &client),
        Command::Health(args) => health(&args),
        Command::Stats(args) => show(&args, "stats", &[], stats),
        Command::Forget { member, client } => forget::run(&member, &client),
        Command::Leave(args) => leave(&args),
        Command::Keygen { output } => keyring::generate(output.as_deref()),
        Command::Keyring(args) => keyring::run(&args),
        Command::Agent(_) | Command::Completions { .. } | Command::Version => Ok(()),
    }
}

/// Sends a request, and prints the reply as JSON or as formatted by `lines`.
fn show(
    args: &ClientArgs,
    name: &str,
    fields: &[(&str, Field)],
    lines: impl FnOnce(&Object) -> Vec<String>,
) -> Result<(), Failure> {
    let reply = Client::connect(args.agent.control.as_deref())?.exchange(name, fields)?;
    print(args, reply, refused, lines)
}

/// Prints a reply. With `--json` this includes errors. `failure` converts them for standard error.
fn print(
    args: &ClientArgs,
    reply: Object,
    failure: impl FnOnce(&Object) -> Failure,
    lines: impl FnOnce(&Object) -> Vec<String>,
) -> Result<(), Failure> {
    if reply.get("joining") == true {
        note(STILL_JOINING);
    }
    let failure = reply.object("error").as_ref().map(failure);
    let lines = match (args.json, &failure) {
        (true, _) => vec![json_output::reply_line(&reply)],
        (false, Some(_)) => Vec::new(),
        (false, None) => lines(&reply),
    };
    let mut out = BufWriter::new(io::stdout().lock());
    let printed = lines.iter().try_for_each(|line| writeln!(out, "{line}"));
    let printed = printed.and_then(|()| out.flush());
    // The command has failed, whether or not anyone reads the reply.
    failure.map_or(printed.map_err(Failure::from), Err)
}

fn nothing(_: &Object) -> Vec<String> {
    Vec::new()
}

/// Prints the agent's health, and fails unless it is ready.
fn health(args: &ClientArgs) -> Result<(), Failure> {
    let mut client = Client::connect_unchecked(args.agent.control.as_deref())?;
    let reply = client.exchange("health", &[])?;
    let health = reply.json("health").map(plain_text).unwrap_or_default();
    // The field `ready` only says that the agent has joined, which a duplicate has too.
    let is_unready = reply.get("ready") == false || health == "duplicate";
    let printed = print(args, reply, refused, |_| vec![health.clone()]);
    if !is_unready {
        return printed;
    }
    let reason = match health.as_str() {
        "joining" => "joining; `grapevine wait-joined` shows why",
        "duplicate" => {
            "a duplicate: another member is using its name; stop that member, or give the agent \
             another --name"
        }
        other => other,
    };
    Err(Failure::Failed(format!("the agent is not ready, because it is {reason}")))
}

fn update(set: &[String], delete: Vec<String>, args: &ClientArgs) -> Result<(), Failure> {
    let mut entries = BTreeMap::new();
    for text in set {
        let (key, value) = entry_from_text(text).map_err(Failure::Usage)?;
        let key = args::key(key).map_err(|problem| Failure::Usage(problem.to_owned()))?;
        entries.insert(key, value);
    }
    if let Some(key) = delete.iter().find(|key| entries.contains_key(*key)) {
        return Err(Failure::Usage(format!("`{key}` is both set and deleted; leave one out")));
    }
    let mut client = Client::connect(args.agent.control.as_deref())?;
    // An update is atomic, so its keys aren't set either if a deletion fails.
    for key in &delete {
        if let Some(refusal) = scope::check_own_key(&mut client, key) {
            return print(args, refusal, refused, nothing);
        }
    }
    let fields = [("set", Field::of(&entries)), ("delete", delete.clone().into())];
    let reply = client.exchange("update", &fields)?;
    for key in entries.keys() {
        scope::warn_if_shared(&mut client, key, "set");
    }
    for key in &delete {
        scope::warn_if_shared(&mut client, key, "delete");
    }
    print(args, reply, refused, nothing)
}

fn publish(topic: String, value: Field, args: &ClientArgs) -> Result<(), Failure> {
    let fields = [("topic", topic.into()), ("value", value)];
    let reply = match Client::connect(args.agent.control.as_deref()) {
        Ok(mut client) => client.exchange_once("publish", &fields, PUBLISH_TIME, "no_agent")?,
        Err(failure) => unsent_reply(&failure),
    };
    print(args, reply, refused, nothing)
}

/// Sends `join` or `wait_joined`, and prints the number of live members.
fn wait_for_join(
    args: &ClientArgs,
    name: &str,
    fields: &[(&str, Field)],
    timeout: Duration,
) -> Result<(), Failure> {
    let start = Instant::now();
    let mut control = args.agent.control.clone();
    let mut attempt = |left: Duration| {
        let mut client = Client::connect(control.as_deref())?;
        control = Some(client.path().to_owned());
        client.allow(left)?;
        client
            .exchange(name, &[fields, &[("timeout_ms", whole_milliseconds(left).into())]].concat())
    };
    // A script may have started or restarted the agent just a moment ago.
    let mut reply = attempt(timeout);
    while is_agent_down(&reply) && start.elapsed() < timeout {
        thread::sleep(RETRY_PAUSE);
        reply = attempt(timeout.saturating_sub(start.elapsed()));
    }
    print(args, reply?, refused, |reply| {
        reply.json("alive").map(|alive| format!("joined: {alive} alive")).into_iter().collect()
    })
}

fn is_agent_down(reply: &Result<Object, Failure>) -> bool {
    let Ok(reply) = reply else { return true };
    reply.object("error").is_some_and(|error| error.get("code") == "stopped")
}

fn ping(peer: &str, timeout: Duration, args: &ClientArgs) -> Result<(), Failure> {
    let mut client = Client::connect(args.agent.control.as_deref())?;
    // The agent may wait for its join first, and then for the answer.
    client.allow(timeout.saturating_mul(2))?;
    let fields = [("peer", peer.into()), ("timeout_ms", whole_milliseconds(timeout).into())];
    print(args, client.exchange("ping", &fields)?, refused, |reply| {
        let millis = reply.get("round_trip_ms").as_f64().unwrap_or_default();
        vec![format!("{} answered in {millis:.2} ms", printable(peer))]
    })
}

fn names(reply: &Object) -> Vec<String> {
    reply.objects("members").map(|member| plain_text(json_of(&member, "name"))).collect()
}

/// A field as JSON, which is `null` if the field is missing.
fn json_of<'a>(object: &'a Object, field: &str) -> &'a str {
    object.json(field).unwrap_or("null")
}

/// A string without quotes, and any other value as JSON, on one line.
fn plain_text(json: &str) -> String {
    if let Some(text) = json_text::string(json) {
        return escaped(&text);
    }
    match json.parse::<serde_json::Number>() {
        // Unlike serde_json, the library prints 0.000001 the way it was typed.
        Ok(number) if number.is_f64() => grapevine_cluster::Value::encode(&number.as_f64())
            .map(|number| number.to_string())
            .unwrap_or_default(),
        _ => printable_json(json.to_owned()),
    }
}

/// Puts text on one line.
fn escaped(text: &str) -> String {
    // Otherwise, a backslash followed by `n` would look like an escaped newline.
    printable(&text.replace('\\', "\\\\"))
}

/// Like [`plain_text`], but shortens a value that would make a table unreadable.
fn table_text(json: &str) -> String {
    const MAX_CHARS: usize = 120;
    let text = plain_text(json);
    if text.chars().count() <= MAX_CHARS {
        return text;
    }
    format!("{text:.40}... (shortened; see --json)")
}

/// Makes the agent leave, and waits until it has exited and its address is free.
fn leave(args: &ClientArgs) -> Result<(), Failure> {
    let mut client = Client::connect_unchecked(args.agent.control.as_deref())?;
    // Leaving can take up to an hour, so first make sure that the agent responds at all.
    client.request("health", &[])?;
    client.remove_timeout()?;
    let reply = client.exchange("leave", &[]);
    client.wait_for_end()?;
    let reply = reply?;
    let has_dropped_work = reply.has("dropped");
    print(args, reply, refused, nothing)?;
    if has_dropped_work { Err(Failure::failed(DROPPED_WORK)) } else { Ok(()) }
}

fn version(reply: &Object) -> Vec<String> {
    reply.json("version").map(|version| format!("version {version}")).into_iter().collect()
}

fn keys(reply: &Object) -> Vec<String> {
    reply.items("keys").map(plain_text).collect()
}

fn find(prefix: Option<String>, key: Option<String>, args: &ClientArgs) -> Result<(), Failure> {
    let field = if key.is_some() { "key" } else { "prefix" };
    let text = key.or(prefix).unwrap_or_default();
    let mut client = Client::connect(args.agent.control.as_deref())?;
    let reply = client.exchange("find", &[(field, text.as_str().into())])?;
    if reply.json("found") == Some("[]") {
        Scope::Members.explain_empty_list(&mut client, &text);
    }
    print(args, reply, refused, found)
}

fn delete(key: &str, args: &ClientArgs) -> Result<(), Failure> {
    let mut client = Client::connect(args.agent.control.as_deref())?;
    let mut reply = client.exchange("delete", &[("key", key.into())])?;
    if reply.has("ok") && !reply.has("version") {
        reply = Scope::Members.explain_delete(&mut client, key).unwrap_or(reply);
    } else {
        scope::warn_if_shared(&mut client, key, "delete");
    }
    print(args, reply, refused, version)
}

/// Runs `watch` or `shared watch`.
fn watch<V: View>(view: V, args: &WatchArgs) -> Result<(), Failure> {
    let changes = Stream::Changes { scope: V::SCOPE, prefix: &args.prefix };
    match &args.exec {
        Some(command) => exec::run(view, command, args),
        None => streams::print(changes, &args.client),
    }
}

/// The entries, each with its member.
fn found(reply: &Object) -> Vec<String> {
    let row = |entry: Object| {
        let [name, key, value] = ["name", "key", "value"].map(|field| json_of(&entry, field));
        [plain_text(name), plain_text(key), table_text(value)].map(Cell::left).to_vec()
    };
    let rows: Vec<Vec<Cell>> = reply.objects("found").map(row).collect();
    aligned(&rows)
}

fn get(what: &[String], args: &GetArgs) -> Result<(), Failure> {
    let (peer, key) = match what {
        [peer, key] => (Some(peer.as_str()), key),
        [key] => (None, key),
        _ => return Ok(()),
    };
    values::get(args, Scope::Members, key, peer)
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

fn stats(reply: &Object) -> Vec<String> {
    let stats = reply.get("stats");
    let mut rows = Vec::new();
    let mut service = &Value::Null;
    for (name, value) in stats.as_object().into_iter().flatten() {
        match name.as_str() {
            "service" => service = value,
            _ => rows.extend(counters(name, value)),
        }
    }
    let mut lines = aligned(&rows);
    lines.extend(service_stats::lines(service));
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
