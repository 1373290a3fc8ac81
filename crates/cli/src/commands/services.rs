//! The `services`, `retire` and `act` commands, and the service counters in `stats`.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use grapevine_service::{self as service, Pattern, json};
use serde_json::{Map, Value};

use super::shared_write::error_reply;
use super::{aligned, counters, heading, json_of, nothing, print};
use crate::args::{ActArgs, CallArgs, ClientArgs};
use crate::client::{Client, Field, has_feature, refused_or_too_old};
use crate::failure::Failure;
use crate::json_text::{self, Object};
use crate::plain::{self, printable, printable_json};
use crate::protocol::{ROUTES, ReplyError};
use crate::table::Cell;
use grapevine_embed::{unix_milliseconds, whole_milliseconds};

/// How late an agent may start a retirement. This covers its wait for the join, and ends before the
/// command gives up.
const RETIRE_DEADLINE: Duration = Duration::from_secs(12);

/// The members that offer actions, with one pattern per line, and then the absent and retired
/// patterns.
pub fn list(reply: &Object) -> Vec<String> {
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
        }
    }
    for state in ["absent", "retired"] {
        for pattern in reply.items(state).filter_map(json_text::string) {
            rows.push(["-", &format!("({state})"), &printable(&pattern)].map(Cell::left).to_vec());
        }
    }
    aligned(&rows)
}

/// Retires a pattern on every member.
pub fn retire(pattern: &str, args: &ClientArgs) -> Result<(), Failure> {
    let pattern =
        Pattern::from_typed(pattern).map_err(|error| Failure::Usage(error.to_string()))?;
    let mut client = Client::connect(args.agent.control.as_deref())?;
    let mut fields = vec![("pattern", pattern.to_string().into())];
    if has_feature(&client.request("health", &[])?, ROUTES) {
        fields.push(("deadline_ms", unix_milliseconds(SystemTime::now() + RETIRE_DEADLINE).into()));
    }
    // The usual timeout is left for the confirmation.
    client.allow(RETIRE_DEADLINE)?;
    let mut reply = client.exchange("retire", &fields)?;
    // An older agent reports an unknown pattern as a success.
    if reply.get("known") == false {
        let error = grapevine_cluster::Error::unknown_pattern(pattern.to_string(), Vec::new());
        reply = error_reply(&ReplyError::from(error));
    }
    print(args, reply, refused_or_too_old, nothing)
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
    let message = service::typed_message(&args.pattern, args.message.as_deref())
        .map_err(|error| Failure::Usage(error.to_string()))?;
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
    let data = json_text::compact(args.message.as_deref().unwrap_or("{}"))
        .map_err(|error| Failure::Usage(format!("the data is not JSON: {error}")))?;
    let fields = [
        ("message", message.pattern().clone().into()),
        ("data", Field(data)),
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
    client.exchange(request, &[&fields, options].concat())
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

fn failure(error: &Object) -> Failure {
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

/// The counters of the service, and a table of providers.
pub fn stats(stats: &Value) -> Vec<String> {
    let mut rows = Vec::new();
    for (name, value) in stats.as_object().into_iter().flatten() {
        match (name.as_str(), name.strip_suffix("_us")) {
            ("providers", _) => {}
            (_, Some(name)) => rows.extend(times(name, value)),
            (name, None) => rows.extend(counters(&format!("service {name}"), value)),
        }
    }
    let mut lines = aligned(&rows);
    let providers = stats["providers"].as_array().into_iter().flatten();
    let mut rows = vec![heading(
        &["PROVIDER"],
        &["CALLS", "UNANSWERED", "IN FLIGHT", "CONNECTIONS", "BACKOFF", "EJECTED FOR"],
    )];
    rows.extend(providers.map(provider));
    if rows.len() > 1 {
        lines.push(String::new());
        lines.extend(aligned(&rows));
    }
    lines
}

/// The percentiles of a duration, if anything was measured.
fn times(name: &str, value: &Value) -> Vec<Vec<Cell>> {
    let times = value.as_object().into_iter().flatten().filter(|_| value["max"] != 0);
    let row = |(percentile, micros): (&String, &Value)| {
        let time = Duration::from_micros(micros.as_u64().unwrap_or_default());
        vec![
            Cell::left(format!("service {name} time {percentile}")),
            Cell::right(format!("{time:.1?}")),
        ]
    };
    times.map(row).collect()
}

fn provider(provider: &Value) -> Vec<Cell> {
    let number = |field: &str| provider[field].as_u64().unwrap_or_default();
    let backoff = match number("backoff_ms") {
        0 => String::new(),
        backoff => plain::duration(Duration::from_millis(backoff)),
    };
    let mut cells = vec![Cell::left(printable(provider["addr"].as_str().unwrap_or_default()))];
    cells.extend(
        ["calls", "unanswered", "in_flight", "connections"]
            .map(|field| Cell::right(number(field).to_string())),
    );
    cells.push(Cell::right(backoff));
    let ejected = provider["ejected"].as_array().into_iter().flatten().filter_map(Value::as_str);
    cells.push(Cell::right(printable(&Vec::from_iter(ejected).join(" "))));
    cells
}
