//! The `services`, `retire` and `act` commands.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use grapevine_service::{self as service, CallMessage, Pattern, json};
use serde_json::{Map, Value};

use super::shared_write::error_reply;
use super::{aligned, heading, json_of, nothing, print, service_stats};
use crate::args::{ActArgs, CallArgs, ClientArgs};
use crate::client::{Client, Field, has_feature, refused, refused_or_too_old};
use crate::failure::Failure;
use crate::json_text::{self, Object};
use crate::plain::{printable, printable_json};
use crate::protocol::{ROUTES, ReplyError};
use crate::table::Cell;
use grapevine_embed::{unix_milliseconds, whole_milliseconds};

/// How late an agent may start a retirement or a drain. This covers its wait for the join, and ends before the
/// command gives up.
const WRITE_DEADLINE: Duration = Duration::from_secs(12);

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
            let mut row = [&peer, &addr, &printable(pattern)].map(Cell::left).to_vec();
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
        let mut row = ["-", "(absent)", &printable(&pattern)].map(Cell::left).to_vec();
        if let Some(name) = measured.get(&*pattern).and_then(|it| it["last_provider"].as_str()) {
            row.push(Cell::left(format!("(last offered by {})", printable(name))));
        }
        rows.push(row);
        listed.insert(pattern);
    }
    for pattern in reply.items("retired").filter_map(json_text::string) {
        rows.push(["-", "(retired)", &printable(&pattern)].map(Cell::left).to_vec());
    }
    let calls = listed.iter().filter_map(|pattern| measured.get(&**pattern).copied());
    [aligned(&rows), service_stats::by_pattern(calls)].concat()
}

/// Retires a pattern on every member.
pub fn retire(pattern: &str, args: &ClientArgs) -> Result<(), Failure> {
    let pattern =
        Pattern::from_typed(pattern).map_err(|error| Failure::Usage(error.to_string()))?;
    let mut client = Client::connect(args.agent.control.as_deref())?;
    let mut fields = vec![("pattern", pattern.to_string().into())];
    if has_feature(&client.request("health", &[])?, ROUTES) {
        fields.push(deadline_field());
    }
    let mut reply = write_route(&mut client, "retire", &fields)?;
    // An older agent reports an unknown pattern as a success.
    if reply.get("known") == false {
        let error = grapevine_cluster::Error::unknown_pattern(pattern.to_string(), Vec::new());
        reply = error_reply(&ReplyError::from(error));
    }
    print(args, reply, refused_or_too_old, nothing)
}

/// Keeps a paused agent from making a write after the command has given up.
pub fn deadline_field() -> (&'static str, Field) {
    ("deadline_ms", unix_milliseconds(SystemTime::now() + WRITE_DEADLINE).into())
}

/// Sends a request with a [`deadline_field`]. The usual timeout is left for the confirmation.
pub fn write_route(
    client: &mut Client,
    name: &str,
    fields: &[(&str, Field)],
) -> Result<Object, Failure> {
    client.allow(WRITE_DEADLINE)?;
    client.exchange(name, fields)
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
    let timeout = args.timeout.into_iter().chain(message.timeout()).min();
    // The clock keeps running even while a busy or suspended agent hasn't read the request.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let deadline = timeout.map(|timeout| now.saturating_add(timeout));
    let mut client = Client::connect(args.client.agent.control.as_deref())?;
    let wait = match timeout {
        Some(timeout) => timeout,
        None => default_timeout(&mut client)?,
    };
    client.allow(wait)?;
    let fields = [
        ("timeout_ms", args.timeout.map(whole_milliseconds).into()),
        ("deadline_ms", deadline.map(whole_milliseconds).into()),
        (
            "custom",
            args.custom.as_deref().map(|custom| object("--custom", custom)).transpose()?.into(),
        ),
        ("for_call", args.call.into()),
        ("prior", args.prior.into()),
        ("detached", args.detached.into()),
    ];
    client.exchange(request, &[&content[..], &fields, options].concat())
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
