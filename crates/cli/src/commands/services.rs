//! The `services` and `act` commands.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use grapevine_service::{self as service, CallMessage, json};
use serde_json::{Map, Value};

use super::{aligned, heading, json_of, print, service_stats};
use crate::args::{ActArgs, CallArgs, ClientArgs};
use crate::client::{Client, Field, refused, unsent_reply};
use crate::commands::service_stats::shown_pattern;
use crate::failure::Failure;
use crate::json_text::{self, Object};
use crate::plain::{printable, printable_json};
use crate::table::Cell;
use grapevine_embed::whole_milliseconds;

/// Lists the actions, and the agent's calls to each.
pub fn list(args: &ClientArgs) -> Result<(), Failure> {
    let mut client = Client::connect(args.agent.control.as_deref())?;
    let mut reply = client.exchange("services", &[])?;
    if reply.has("ok") {
        let stats = client.request("stats", &[])?.get("stats");
        let patterns = &stats["service"]["patterns"];
        if patterns.get(0).is_some() {
            reply.insert("patterns", patterns.to_string());
        }
    }
    print(args, reply, refused, table)
}

/// The members that offer actions, with one pattern per line, then the absent and retired patterns,
/// and then the calls for those that are offered or absent.
fn table(reply: &Object) -> Vec<String> {
    let mut listed = BTreeSet::new();
    let mut rows = vec![heading(&["NAME", "ADDRESS", "PATTERN"], &[])];
    for service in reply.get("services").as_array().into_iter().flatten() {
        let mark = if service["self"] == true { " *" } else { "" };
        let peer = service["name"]
            .as_str()
            .map_or("-".to_owned(), |peer| format!("{}{mark}", printable(peer)));
        let addr = printable(service["addr"].as_str().unwrap_or_default());
        let patterns =
            |field: &str| service[field].as_array().into_iter().flatten().filter_map(Value::as_str);
        let fallbacks = BTreeSet::from_iter(patterns("fallbacks"));
        for pattern in patterns("patterns") {
            let mut row = [&peer, &addr, &shown_pattern(pattern)].map(Cell::left).to_vec();
            if fallbacks.contains(pattern) {
                row.push(Cell::left("(fallback)"));
            }
            rows.push(row);
            listed.insert(pattern.to_owned());
        }
    }
    let measured = reply.get("patterns");
    let measured = measured.as_array().into_iter().flatten();
    let measured =
        BTreeMap::from_iter(measured.filter_map(|it| Some((it["pattern"].as_str()?, it))));
    let mut absent = BTreeSet::from_iter(reply.items("absent").filter_map(json_text::string));
    let missed = measured.iter().filter(|(_, stats)| stats["absent"] == true);
    absent
        .extend(missed.map(|(pattern, _)| (*pattern).to_owned()).filter(|it| !listed.contains(it)));
    for pattern in absent {
        let stats = measured.get(&*pattern);
        // The service doesn't count a recorded pattern as absent while a fallback takes its calls.
        let is_covered = stats.is_some_and(|stats| stats["absent"] == false);
        let state = if is_covered { "(goes to a fallback)" } else { "(absent)" };
        let mut row = ["-", state, &shown_pattern(&pattern)].map(Cell::left).to_vec();
        if let Some(name) = stats.and_then(|stats| stats["last_provider"].as_str()) {
            row.push(Cell::left(format!("(last offered by {})", printable(name))));
        }
        rows.push(row);
        listed.insert(pattern);
    }
    for pattern in reply.items("retired").filter_map(json_text::string) {
        rows.push(["-", "(retired)", &shown_pattern(&pattern)].map(Cell::left).to_vec());
    }
    let calls = listed.iter().filter_map(|pattern| measured.get(&**pattern).copied());
    [aligned(&rows), service_stats::by_pattern(calls)].concat()
}

/// Calls an action, and prints its result.
pub fn act(args: &ActArgs) -> Result<(), Failure> {
    let options = [
        ("idempotent", args.idempotent.into()),
        ("shard", args.shard.as_deref().into()),
        ("to", args.to.as_deref().into()),
    ];
    let reply = call("act", &args.call, &options)?;
    print_field(&args.call, reply, "result")
}

/// Calls every handler of an action, and prints one line for each answer.
pub fn act_all(args: &CallArgs) -> Result<(), Failure> {
    let reply = call("act_all", args, &[])?;
    let answers = Vec::from_iter(reply.objects("answers"));
    let rows = Vec::from_iter(answers.iter().map(answer));
    let printed = print(&args.client, reply, failure, |_| aligned(&rows));
    match answers.iter().filter(|answer| answer.has("error")).count() {
        0 => printed,
        failed => Err(Failure::Failed(format!("{failed} of {} handlers failed", answers.len()))),
    }
}

fn answer(answer: &Object) -> Vec<Cell> {
    let outcome = match answer.object("error") {
        Some(error) => format!("error: {}", printable(&error_text(&error))),
        None => printable_json(json_of(answer, "result").to_owned()),
    };
    vec![Cell::left(printable(&answer.text("name").unwrap_or_default())), Cell::left(outcome)]
}

/// Sends a message to every handler of an action, and prints how many accepted it.
pub fn tell_all(args: &CallArgs) -> Result<(), Failure> {
    print_field(args, call("tell_all", args, &[])?, "sent")
}

/// Sends a request that makes a call, and returns the reply.
fn call(
    request: &str,
    args: &CallArgs,
    options: &[(&'static str, Field)],
) -> Result<Object, Failure> {
    let (message, content) = message_fields(&args.pattern, args.message.as_deref())?;
    let custom = args.custom.as_deref().map(|custom| object("--custom", custom)).transpose()?;
    let start = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let connection =
        Client::connect(args.client.agent.control.as_deref()).and_then(|mut client| {
            let own = args.timeout.into_iter().chain(message.timeout()).min();
            let timeout = own.map_or_else(|| default_timeout(&mut client), Ok)?;
            Ok((client, timeout))
        });
    let (mut client, timeout) = match connection {
        Ok(connection) => connection,
        Err(failure) => return Ok(unsent_reply(&failure)),
    };
    let fields = [
        ("timeout_ms", args.timeout.map(whole_milliseconds).into()),
        // The clock keeps running even while a busy or suspended agent hasn't read the request.
        ("deadline_ms", whole_milliseconds(start.saturating_add(timeout)).into()),
        ("custom", custom.into()),
        ("for_call", args.call.into()),
        ("prior", args.prior.into()),
        ("detached", args.detached.into()),
    ];
    let fields = [&content[..], &fields, options].concat();
    client.exchange_once(request, &fields, timeout, "action_timeout")
}

type MessageFields = [(&'static str, Field); 2];

/// Checks a message as it was typed, and returns it with the fields that carry it in a request.
pub fn message_fields(
    pattern: &str,
    data: Option<&str>,
) -> Result<(CallMessage, MessageFields), Failure> {
    let message =
        service::typed_message(pattern, data).map_err(|error| Failure::Usage(error.to_string()))?;
    let data = json_text::compact(data.unwrap_or("{}"))
        .map_err(|error| Failure::Usage(format!("the data is not JSON: {error}")))?;
    let fields = [("message", message.pattern().clone().into()), ("data", Field(data))];
    Ok((message, fields))
}

/// Asks the agent for its `service.timeout` setting.
fn default_timeout(client: &mut Client) -> Result<Duration, Failure> {
    let health = client.request("health", &[])?;
    let millis = health.get("call_timeout_ms").as_u64();
    Ok(Duration::from_millis(millis.unwrap_or_default()))
}

fn print_field(args: &CallArgs, reply: Object, field: &str) -> Result<(), Failure> {
    print(&args.client, reply, failure, |reply| {
        vec![printable_json(json_of(reply, field).to_owned())]
    })
}

pub fn failure(error: &Object) -> Failure {
    let shown = error_text(error);
    if error.get("code") == "invalid_message" {
        Failure::Usage(shown)
    } else if error.get("code") == "no_agent" && error.get("not_run") == true {
        // Every command reports a missing agent in the same words.
        refused(error)
    } else {
        Failure::Failed(shown)
    }
}

fn error_text(error: &Object) -> String {
    let text = |field: &str| error.text(field).unwrap_or_default();
    format!("{} ({})", text("message"), text("code"))
}

fn object(name: &str, text: &str) -> Result<Map<String, Value>, Failure> {
    match json::parse(text.as_bytes()) {
        Ok(Value::Object(object)) => {
            json::check_exact(text)
                .map_err(|problem| Failure::Usage(format!("{name}: {problem}")))?;
            Ok(object)
        }
        Ok(_) => {
            Err(Failure::Usage(format!("{name}: expected a JSON object, like '{{\"left\": 2}}'")))
        }
        Err(error) => Err(Failure::Usage(format!("{name}: invalid JSON: {error}"))),
    }
}
