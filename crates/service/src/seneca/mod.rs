//! Seneca's wire format. Each request and each response is a JSON object on a line of its own.

pub(crate) mod json;
mod errors;

use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use grapevine_cluster::{Name, PeerAddr};
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::context::Metadata;
use crate::error::{ActError, code};
use crate::fields::Fields;
use crate::json::{items, problem};
use crate::message::{Message, checked_pattern_keys};
use crate::net::budget::MemoryBudget;
use crate::pattern::Pattern;
use crate::seneca::json::parsed_bytes;
use crate::sync;

pub(crate) use errors::WireError;

/// The maximum length of an ID or an instance name, in bytes.
const NAME_BYTES: usize = 256;
/// The maximum length of a `track` that the response repeats, in bytes.
const TRACK_BYTES: usize = 4 << 10;
/// The maximum length of a time in milliseconds, as text.
const TIME_BYTES: usize = 32;

/// The maximum number of patterns in one of a request's lists.
pub(crate) const MAX_PATTERNS: usize = 64;
/// The maximum length of a field that we parse ourselves, as JSON. The longest pattern without
/// escapes takes half of this.
const FIELD_BYTES: usize = 64 << 10;
/// The maximum number of one provider's answers to a call to all.
const MAX_OUTCOMES: usize = 4_096;
/// How much of an error about a connection is kept. Every call on the connection gets a copy.
const REFUSAL_CHARS: usize = 256;
/// The maximum length of a transaction ID that is passed on, in bytes.
pub(crate) const MAX_TRANSACTION_BYTES: usize = 128;

/// The error code for a line that is not a JSON object.
pub(crate) const INVALID_JSON: &str = "invalid_json";
/// The error code for a request that arrived after its `deadline`.
pub(crate) const LATE_REQUEST: &str = "late_request";
/// The error code for a request whose `receiver` is another member.
pub(crate) const WRONG_RECEIVER: &str = "wrong_receiver";

/// Returns twelve random characters, in the format of Seneca's IDs.
pub(crate) fn random_name() -> String {
    const CHARACTERS: &[u8; 36] = b"abcdefghijklmnopqrstuvwxyz0123456789";
    let mut rest = u128::from(sync::unpredictable());
    let mut name = String::with_capacity(12);
    for _ in 0..12 {
        name.push(char::from(CHARACTERS[(rest % 36) as usize]));
        rest /= 36;
    }
    name
}

/// Who gets a message, and what its sender waits for. Seneca only knows `Act`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// One handler returns a result.
    Act,
    /// One handler accepts the message.
    Tell,
    /// Every handler returns a result.
    ActAll,
    /// Every handler accepts the message.
    TellAll,
}

impl Mode {
    pub(crate) fn is_tell(self) -> bool {
        matches!(self, Mode::Tell | Mode::TellAll)
    }

    pub(crate) fn is_for_all(self) -> bool {
        matches!(self, Mode::ActAll | Mode::TellAll)
    }

    /// Returns the `mode` field as JSON. The field is omitted for `Act`.
    fn as_json(self) -> Option<&'static str> {
        match self {
            Mode::Act => None,
            Mode::Tell => Some(r#""tell""#),
            Mode::ActAll => Some(r#""act_all""#),
            Mode::TellAll => Some(r#""tell_all""#),
        }
    }

    fn from_json(json: Option<&str>) -> Option<Mode> {
        let all = [Mode::Act, Mode::Tell, Mode::ActAll, Mode::TellAll];
        all.into_iter().find(|mode| mode.as_json() == json)
    }
}

/// What a request tells a member about its routing.
#[derive(Clone, Copy)]
pub(crate) enum Routing<'a> {
    Chosen(Choice<'a>),
    /// In a call to all, no worker may run an action that a protected pattern hides. These are the
    /// ones that the caller knows of.
    Protected(&'a [Pattern]),
}

/// How a caller has chosen a provider.
#[derive(Clone, Copy)]
pub(crate) struct Choice<'a> {
    pub(crate) pattern: &'a Pattern,
    /// Whether the caller would rather try another provider than one that is still joining.
    pub(crate) unless_joining: bool,
    /// Whether the call belongs to a more specific pattern, so that only a fallback may take it.
    pub(crate) as_fallback: bool,
}

/// A received request.
pub(crate) struct Request<'a> {
    pub(crate) envelope: Envelope<'a>,
    /// Whether the caller waits for an answer.
    pub(crate) sync: bool,
    pub(crate) mode: Mode,
    /// The caller's timeout, if it sent one.
    pub(crate) timeout: Option<Duration>,
    /// When the caller gives up, in milliseconds on our clock for the connection.
    pub(crate) deadline: Option<u64>,
    /// The member that the request is meant for, as JSON.
    pub(crate) receiver: Option<&'a str>,
    /// See [`Choice::unless_joining`].
    pub(crate) unless_joining: bool,
    /// See [`Choice::as_fallback`].
    pub(crate) as_fallback: bool,
    /// The message as JSON.
    act: &'a str,
    chosen: Option<&'a str>,
    exact: bool,
    passed: Option<&'a str>,
    protected: Option<&'a str>,
    made_by: Option<&'a str>,
    pattern_keys: Option<&'a str>,
}

/// The request fields that the response echoes, as JSON.
#[derive(Clone, Copy, Default)]
pub(crate) struct Envelope<'a> {
    /// A string or a number. `None` if there is no valid ID.
    id: Option<&'a str>,
    origin: Option<&'a str>,
    track: Option<&'a str>,
    sync: Option<&'a str>,
    /// The caller's clock when it sent the request.
    client_sent: Option<&'a str>,
}

/// Why a line isn't a valid request.
pub(crate) struct Refused<'a> {
    pub(crate) code: &'static str,
    pub(crate) problem: String,
    pub(crate) envelope: Envelope<'a>,
}

fn read_line(line: &[u8]) -> Result<Fields<'_>, String> {
    let line = str::from_utf8(line).map_err(|error| error.to_string())?;
    Fields::read_unchecked(line)
}

/// Reads the fields of a truncated line.
fn read_beginning(line: &[u8]) -> Fields<'_> {
    let line = line.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let (fields, _error) = Fields::read_part(line);
    fields
}

fn is_number(text: &str) -> bool {
    text.starts_with(|first: char| first == '-' || first.is_ascii_digit())
}

/// Whether an ID is short, and can be written into JSON as it is.
pub(crate) fn is_transaction_id(id: &str) -> bool {
    (1..=MAX_TRANSACTION_BYTES).contains(&id.len())
        && !id.contains(|it: char| it.is_control() || matches!(it, '/' | '\\' | '"'))
}

/// Counts the elements of a JSON list without allocating. Anything else has none.
fn list_len(text: &str) -> usize {
    serde_json::from_str::<Vec<IgnoredAny>>(text).map_or(0, |list| list.len())
}

fn read_patterns(field: &str, list: Option<&str>) -> Result<Vec<Pattern>, String> {
    let Some(list) = list else { return Ok(Vec::new()) };
    if list_len(list) > MAX_PATTERNS {
        return Err(format!("`{field}` has more than {MAX_PATTERNS} patterns"));
    }
    serde_json::from_str(list).map_err(|error| format!("`{field}`: {}", problem(&error)))
}

/// Removes the quotes of a JSON string.
fn unquoted(text: &str) -> Option<&str> {
    text.strip_prefix('"')?.strip_suffix('"')
}

impl<'a> Envelope<'a> {
    fn of(line: &Fields<'a>) -> Envelope<'a> {
        let short = |key, limit| line.get(key).filter(|value| value.len() <= limit);
        let is_id = |id: &&str| *id != "\"\"" && (id.starts_with('"') || is_number(id));
        let time = short("time", FIELD_BYTES).and_then(|time| Fields::read_unchecked(time).ok());
        let is_time = |sent: &&str| sent.len() <= TIME_BYTES && is_number(sent);
        let id = short("id", NAME_BYTES).filter(is_id);
        if id.is_none() {
            return Envelope::default();
        }
        Envelope {
            id,
            origin: short("origin", NAME_BYTES).filter(|origin| origin.starts_with('"')),
            track: short("track", TRACK_BYTES).filter(|track| track.starts_with('[')),
            sync: line.get("sync").filter(|sync| matches!(*sync, "true" | "false")),
            client_sent: time.and_then(|time| time.get("client_sent")).filter(is_time),
        }
    }

    /// Reads the envelope of a truncated request.
    pub(crate) fn of_beginning(line: &'a [u8]) -> Envelope<'a> {
        Envelope::of(&read_beginning(line))
    }

    /// Returns the part of the response that is known when the request arrives. `received` is in
    /// milliseconds since 1970.
    pub(crate) fn head(&self, instance: &str, received: u64) -> String {
        let mut head = String::with_capacity(320);
        head.push('{');
        let repeated =
            [("id", self.id), ("origin", self.origin), ("track", self.track), ("sync", self.sync)];
        for (name, value) in repeated {
            if let Some(value) = value {
                push(&mut head, &["\"", name, "\":", value, ","]);
            }
        }
        push(&mut head, &[r#""kind":"res","accept":""#, instance, r#"","time":{"#]);
        if let Some(sent) = self.client_sent {
            push(&mut head, &[r#""client_sent":"#, sent, ","]);
        }
        // Writing to a string does not fail.
        let _ = write!(head, r#""listen_recv":{received},"#);
        head
    }

    /// Returns the transaction, the second half of Seneca's IDs, or a new one if there is none.
    fn transaction(&self) -> String {
        let id = self.id.and_then(unquoted).and_then(|id| id.split_once('/'));
        let transaction = id.map(|(_, transaction)| transaction).filter(|it| is_transaction_id(it));
        transaction.map_or_else(random_name, str::to_owned)
    }

    /// Returns a key that identifies the request. Ids are chosen by the senders, so the key
    /// includes the origin, or the connection if there is no origin.
    pub(crate) fn key(&self, connection: u64) -> String {
        let id = self.id.unwrap_or_default();
        match self.origin {
            Some(origin) => [origin, id].concat(),
            None => format!("{connection} {id}"),
        }
    }
}

impl<'a> Request<'a> {
    /// Reads a request. `instance` is the name of the receiver, which refuses requests that it sent
    /// or passed on itself.
    pub(crate) fn read(line: &'a [u8], instance: &str) -> Result<Request<'a>, Refused<'a>> {
        let line = read_line(line).map_err(|problem| Refused {
            code: INVALID_JSON,
            problem,
            envelope: Envelope::default(),
        })?;
        let envelope = Envelope::of(&line);
        let refuse =
            |code, problem: &str| Err(Refused { code, problem: problem.to_owned(), envelope });
        // Instance names have no escapes.
        let names_instance = |text: Option<&str>| {
            text.is_some_and(|text| text.split('"').any(|name| name == instance))
        };
        if envelope.id.is_none() {
            let problem = format!("`id` must be a string of 1 to {NAME_BYTES} bytes, or a number");
            return refuse("no_message_id", &problem);
        }
        if line.get("kind") != Some("\"act\"") {
            return refuse("invalid_kind_act", "`kind` must be \"act\"");
        }
        if names_instance(envelope.origin) {
            return refuse("own_message", "`origin` is the receiver itself");
        }
        if names_instance(envelope.track) {
            return refuse("message_loop", "`track` contains the receiver: the message came back");
        }
        let Some(act) = line.get("act") else {
            return refuse("no_data", "`act`, the message, is missing");
        };
        let Some(mode) = Mode::from_json(line.get("mode")) else {
            return refuse("invalid_mode", "`mode` must be \"tell\", \"act_all\" or \"tell_all\"");
        };
        for name in
            ["chosen", "made_by", "passed", "pattern_keys", "protected", "receiver", "timeout"]
        {
            if line.get(name).is_some_and(|field| field.len() > FIELD_BYTES) {
                let problem = format!("`{name}` is longer than {FIELD_BYTES} bytes");
                return refuse(code::INVALID_MESSAGE, &problem);
            }
        }
        let number = |text: Option<&str>| serde_json::from_str::<f64>(text?).ok();
        let timeout = number(line.get("timeout"))
            .and_then(|timeout| Duration::try_from_secs_f64(timeout / 1_000.0).ok());
        Ok(Request {
            envelope,
            sync: envelope.sync != Some("false"),
            mode,
            timeout,
            // A deadline that can't be read must not count as no deadline.
            deadline: line.get("deadline").map(|deadline| deadline.parse().unwrap_or(0)),
            receiver: line.get("receiver"),
            unless_joining: line.get("unless_joining") == Some("true"),
            as_fallback: line.get("as_fallback") == Some("true"),
            act,
            chosen: line.get("chosen"),
            exact: line.get("exact") == Some("true"),
            passed: line.get("passed"),
            protected: line.get("protected"),
            made_by: line.get("made_by"),
            pattern_keys: line.get("pattern_keys"),
        })
    }

    /// Drops the fields with which an outsider could skip middleware.
    pub(crate) fn of_outsider(self) -> Request<'a> {
        Request { chosen: None, exact: false, as_fallback: false, passed: None, ..self }
    }

    /// Reads the keys of the message.
    pub(crate) fn message(&self) -> Result<Fields<'a>, String> {
        Fields::read(self.act)
    }

    /// Reads the pattern by which the caller chose this provider.
    pub(crate) fn chosen(&self) -> Result<Option<Pattern>, String> {
        serde_json::from_str(self.chosen.unwrap_or("null"))
            .map_err(|error| format!("`chosen`: {}", problem(&error)))
    }

    /// Reads the patterns of [`Routing::Protected`], if the caller asks for that.
    pub(crate) fn protected(&self) -> Result<Option<Vec<Pattern>>, String> {
        self.protected.map(|list| read_patterns("protected", Some(list))).transpose()
    }

    /// Reads the metadata that accompanies the message.
    pub(crate) fn metadata(
        &self,
        message: &Fields<'_>,
        budget: &MemoryBudget,
    ) -> Result<Metadata, String> {
        let passed = read_patterns("passed", self.passed)?;
        let pattern_keys: Option<Vec<String>> =
            serde_json::from_str(self.pattern_keys.unwrap_or("null"))
                .map_err(|error| format!("`pattern_keys`: {}", problem(&error)))?;
        let is_filled_object = |json: &&str| json.starts_with('{') && json.contains('"');
        let custom = message.get("custom$").filter(is_filled_object);
        if custom.is_some_and(|custom| parsed_bytes::<Value>(custom) > budget.half()) {
            let problem = "`custom$` would take more than half of `service.buffered_bytes` once it \
                           is parsed; send large data in the message";
            return Err(problem.to_owned());
        }
        Ok(Metadata {
            transaction: self.envelope.transaction().into(),
            custom: custom.map(Into::into),
            passed,
            made_by: read_patterns("made_by", self.made_by)?,
            pattern_keys: pattern_keys.map(checked_pattern_keys).transpose()?,
            is_exact: self.exact || self.as_fallback,
            ..Metadata::default()
        })
    }
}

/// Returns a request without the beginning of its ID, which [`with_id`] adds. `now` is in
/// milliseconds since 1970, `mode` is `None` if the caller wants no answer at all, and `act` is the
/// message as a JSON object.
pub(crate) fn request(
    instance: &str,
    now: u64,
    mode: Option<Mode>,
    timeout: Duration,
    metadata: &Metadata,
    routing: Option<Routing<'_>>,
    act: &str,
) -> String {
    let Metadata { transaction, custom, passed, made_by, .. } = metadata;
    let sync = mode.is_some();
    // Round up, because a timeout of 0 ms would already have passed.
    let timeout = timeout.as_micros().div_ceil(1_000);
    let mut line = String::with_capacity(act.len() + 2 * instance.len() + 256);
    push(&mut line, &["/", transaction, r#"","kind":"act","origin":""#, instance]);
    push(&mut line, &[r#"","track":[""#, instance]);
    // Writing to a string does not fail.
    let _ = write!(line, r#""],"time":{{"client_sent":{now}}},"sync":{sync},"timeout":{timeout}"#);
    if let Some(mode) = mode.and_then(Mode::as_json) {
        push(&mut line, &[r#","mode":"#, mode]);
    }
    // Serializing strings does not fail.
    if let Some(Routing::Protected(patterns)) = routing {
        push(
            &mut line,
            &[r#","protected":"#, &serde_json::to_string(patterns).unwrap_or_default()],
        );
    }
    if let Some(Routing::Chosen(Choice { pattern, unless_joining, as_fallback })) = routing {
        push(&mut line, &[r#","chosen":"#, &serde_json::to_string(pattern).unwrap_or_default()]);
        if metadata.is_exact {
            line.push_str(r#","exact":true"#);
        }
        if as_fallback {
            line.push_str(r#","as_fallback":true"#);
        }
        if unless_joining {
            line.push_str(r#","unless_joining":true"#);
        }
    }
    for (field, patterns) in [(r#","passed":"#, passed), (r#","made_by":"#, made_by)] {
        if !patterns.is_empty() {
            push(&mut line, &[field, &serde_json::to_string(patterns).unwrap_or_default()]);
        }
    }
    if let Some(keys) = metadata.pattern_keys.as_deref() {
        let keys = serde_json::to_string(keys).unwrap_or_default();
        push(&mut line, &[r#","pattern_keys":"#, &keys]);
    }
    line.push_str(r#","act":"#);
    match (custom, act.strip_suffix('}')) {
        (Some(custom), Some(rest)) => {
            let separator = if rest == "{" { "" } else { "," };
            push(&mut line, &[rest, separator, r#""custom$":"#, custom, "}}\n"]);
        }
        _ => push(&mut line, &[act, "}\n"]),
    }
    line
}

/// Returns the `receiver` field that identifies a member.
///
/// It is in each request, because putting it in the handshake would leave plaintext clusters
/// unprotected against reused ports. It has no generation, because a member that has restarted is
/// still the member that the caller meant.
pub(crate) fn receiver(cluster: &str, name: &Name, peer: PeerAddr) -> Value {
    Value::from([cluster.to_owned(), name.to_string(), peer.to_string()])
}

/// Adds the fields that say by when and where a [`request`] may run. `receiver` is JSON.
pub(crate) fn restrict(request: &mut String, deadline: Duration, receiver: Option<&str>) {
    request.truncate(request.len() - "}\n".len());
    // Writing to a string does not fail.
    let _ = write!(request, r#","deadline":{}"#, deadline.as_millis());
    if let Some(receiver) = receiver {
        push(request, &[r#","receiver":"#, receiver]);
    }
    request.push_str("}\n");
}

/// Adds to the [head](Envelope::head) of a response when the connection's clock started.
pub(crate) fn add_clock_start(head: &mut String, started: u64) {
    // Writing to a string does not fail.
    let _ = write!(head, r#""listen_start":{started},"#);
}

/// Returns what the connection's clock showed when a response was sent.
fn clock_in(response: &Fields<'_>) -> Option<Duration> {
    #[derive(serde::Deserialize)]
    struct Time {
        listen_start: u64,
        listen_sent: u64,
    }
    let time = response.get("time").filter(|time| time.len() <= FIELD_BYTES)?;
    let time: Time = serde_json::from_str(time).ok()?;
    time.listen_sent.checked_sub(time.listen_start).map(Duration::from_millis)
}

/// Completes a request line. `id` is the first half of the request's ID.
pub(crate) fn with_id(id: &str, request: &str) -> Vec<u8> {
    [r#"{"id":""#, id, request].concat().into_bytes()
}

/// The result of an action as JSON, or an error.
pub(crate) type Outcome = Result<String, ActError>;

fn push(line: &mut String, parts: &[&str]) {
    for part in parts {
        line.push_str(part);
    }
}

/// Returns a response with its newline. `head` is the head for the request, and `now` is in
/// milliseconds since 1970.
pub(crate) fn answer(head: &str, now: u64, outcome: &Outcome) -> Vec<u8> {
    match outcome {
        Ok(result) => finish(head, now, r#","res":"#, result),
        Err(error) if error.is_not_run() => finish_not_run(head, now, errors::sent(error)),
        Err(error) => {
            finish(head, now, r#","error":"#, &Value::from(errors::sent(error)).to_string())
        }
    }
}

/// Serializes the result of a call to all as a list with one item per handler. Items use the same
/// `res`, `error` and `not_run` fields as a response. If the list would exceed `limit` bytes, the
/// longest items are replaced with errors, so that the rest still arrive.
pub(crate) fn write_outcomes(outcomes: &[Outcome], limit: usize) -> String {
    let write = |outcome: &Outcome| match outcome {
        Ok(result) => format!(r#"{{"res":{result}}}"#),
        Err(error) => {
            let sent = Value::from(errors::sent(error));
            format!(r#"{{"not_run":{},"error":{sent}}}"#, error.is_not_run())
        }
    };
    let mut items: Vec<String> = outcomes.iter().map(write).collect();
    let problem = "this member's combined handler results are too large; return less data, or \
                   raise `service.message_bytes` on both nodes";
    let too_long = write(&Err(ActError::invalid_result(problem.to_owned())));
    while items.iter().map(|item| item.len() + 1).sum::<usize>() >= limit
        && let Some(longest) = items.iter_mut().max_by_key(|item| item.len())
        && longest.len() > too_long.len()
    {
        longest.clone_from(&too_long);
    }
    format!("[{}]", items.join(","))
}

/// Reads what [`write_outcomes`] wrote.
pub(crate) fn read_outcomes<'a>(
    result: &'a str,
    budget: &Arc<MemoryBudget>,
) -> Result<Vec<Result<&'a str, WireError>>, String> {
    if !result.starts_with('[') || list_len(result) > MAX_OUTCOMES {
        return Err(format!("it is not a list of up to {MAX_OUTCOMES} answers"));
    }
    items(result).map(|item| Ok(outcome_in(&Fields::read_unchecked(item)?, budget))).collect()
}

fn outcome_in<'a>(response: &Fields<'a>, budget: &Arc<MemoryBudget>) -> Result<&'a str, WireError> {
    let is_not_run = response.get("not_run") == Some("true");
    match response.get("error") {
        Some(error) => Err(WireError::read(error, is_not_run, budget)),
        None => Ok(response.get("res").unwrap_or("null")),
    }
}

/// Returns a response to a refused request, or to a line that is not a request.
pub(crate) fn refusal(head: &str, now: u64, code: &str, problem: &str) -> Vec<u8> {
    finish_not_run(head, now, errors::standard(code, problem))
}

/// Returns a response to a request of more than `limit` bytes.
pub(crate) fn too_long(head: &str, now: u64, limit: usize) -> Vec<u8> {
    let problem = format!("the limit is {limit} bytes (`service.message_bytes`)");
    let mut error = errors::standard(code::LINE_TOO_LONG, &problem);
    error.insert("limit".to_owned(), limit.into());
    finish_not_run(head, now, error)
}

/// Completes a response with an error, and declares that no action was run.
fn finish_not_run(head: &str, now: u64, error: Message) -> Vec<u8> {
    // `not_run` goes outside the error, because a Seneca handler passes on errors from nested calls
    // unchanged, even though the handler itself did run.
    finish(head, now, r#","not_run":true,"error":"#, &Value::from(error).to_string())
}

fn finish(head: &str, now: u64, name: &str, value: &str) -> Vec<u8> {
    let mut line = String::with_capacity(head.len() + name.len() + value.len() + 48);
    // Writing to a string does not fail.
    let _ = write!(line, r#"{head}"listen_sent":{now}}}"#);
    push(&mut line, &[name, value, "}\n"]);
    line.into_bytes()
}

/// A received response.
#[derive(Debug)]
pub(crate) struct Response<'a> {
    /// The ID without its quotes. Our IDs never contain escapes.
    pub(crate) id: &'a str,
    pub(crate) outcome: Result<&'a str, WireError>,
    /// The provider's clock for the connection. Seneca doesn't send it.
    pub(crate) clock: Option<Duration>,
}

/// Why a line isn't a response to a call.
#[derive(Debug)]
pub(crate) enum NoResponse {
    /// An error without the ID of a request, for example after a line that took too long. The
    /// provider usually closes the connection next.
    Refusal(String),
    /// The provider asks for another connection.
    Reconnect,
    Junk(String),
}

impl<'a> Response<'a> {
    pub(crate) fn read(
        line: &'a [u8],
        budget: &Arc<MemoryBudget>,
    ) -> Result<Response<'a>, NoResponse> {
        let line = read_line(line).map_err(NoResponse::Junk)?;
        let outcome = outcome_in(&line, budget);
        let Some(id) = line.get("id").and_then(unquoted) else {
            let error = outcome.err();
            if error.as_ref().is_some_and(|error| error.is_refusal(code::RECONNECT)) {
                return Err(NoResponse::Reconnect);
            }
            return match error.as_ref().and_then(WireError::message) {
                Some(message) => {
                    Err(NoResponse::Refusal(message.chars().take(REFUSAL_CHARS).collect()))
                }
                None => Err(NoResponse::Junk("it has no `id`".to_owned())),
            };
        };
        if line.get("kind") != Some("\"res\"") {
            return Err(NoResponse::Junk("`kind` is not \"res\"".to_owned()));
        }
        Ok(Response { id, outcome, clock: clock_in(&line) })
    }

    /// Returns the ID of a truncated response.
    pub(crate) fn id_of_beginning(line: &'a [u8]) -> Option<&'a str> {
        unquoted(read_beginning(line).get("id")?)
    }
}

// With MinGW, the counting allocator calls itself.
#[cfg(test)]
#[cfg(not(windows))]
mod memory_tests;
#[cfg(test)]
mod tests;
