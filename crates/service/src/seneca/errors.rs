//! The wire format of errors.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use crate::error::{ActError, Failure, Miss, NO_DETAILS, NOT_A_RESULT, Reason, code};
use crate::fields::Fields;
use crate::json;
use crate::message::Message;
use crate::net::budget::{MemoryBudget, Reservation};
use crate::pattern::compare::{Compared, as_text};
use crate::pattern::{Pattern, text};
use crate::seneca::json::parsed_bytes;

/// The fields that Seneca sets in an error. Any other field comes from a handler.
const STANDARD: [&str; 14] = [
    "callpoint",
    "code",
    "details",
    "eraro",
    "gate-executor",
    "limit",
    "message",
    "msg",
    "name",
    "orig",
    "package",
    "seneca",
    "stack",
    "timeout",
];

/// Seneca's error for an unknown action quotes the message between these two strings.
const NOT_FOUND: &str = "No matching action pattern found for ";
const NO_DEFAULT: &str = ", and no default";
/// The most values that are read from that quote.
const MAX_QUOTED_VALUES: usize = 1_024;

/// An error of up to this size, once parsed, is read even if the memory budget is used up.
const SMALL_ERROR_BYTES: usize = 16 << 10;
/// Seneca wraps a handler's error in up to this many others.
const WRAPPERS: usize = 2;

/// Returns an error with the fields that Seneca clients need. They pass it through unchanged if
/// `seneca` is true, or `eraro` in version 0.9.
pub(super) fn standard(code: &str, message: &str) -> Message {
    let fields = [
        ("message", message.into()),
        ("code", code.into()),
        ("name", "Error".into()),
        ("seneca", true.into()),
        ("package", "seneca".into()),
        ("eraro", true.into()),
        ("timeout", (code == code::TIMED_OUT).into()),
    ];
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Converts a call's error to its wire format.
pub(super) fn sent(error: &ActError) -> Message {
    match error {
        ActError::Failed(failure) => sent_failure(failure),
        ActError::NotFound { miss: Some(_), .. } => {
            let mut sent = standard(code::NOT_FOUND, &error.to_string());
            sent.insert("details".to_owned(), error.details().cloned().into());
            sent
        }
        ActError::NotFound { message, miss: None } => standard(
            code::NOT_FOUND,
            &format!(
                "seneca: {NOT_FOUND}{message}{NO_DEFAULT} result provided (using a default$ \
                 property)."
            ),
        ),
        // The receiver adds the beginning of the sentence.
        ActError::InvalidMessage { problem } | ActError::InvalidResult { problem } => {
            standard(error.code(), problem)
        }
        other => standard(other.code(), &other.to_string()),
    }
}

/// Seneca's clients read a handler's own code from `orig.code`, `orig.orig.code` or
/// `details.orig$.code`, and its other fields from the top level.
fn sent_failure(failure: &Failure) -> Message {
    let message = failure.message();
    let code = failure.code();
    let details = failure.details();
    let mut sent = standard(code::EXECUTE, message);
    if let Some(Value::Object(fields)) = details {
        for (key, value) in fields {
            // Old clients treat an object with a `length` as an array.
            if is_own(key) && key != "length" {
                sent.insert(key.clone(), value.clone());
            }
        }
    }
    let mut whole = json!({ "message": message, "code": code });
    if let Some(details) = details {
        whole["details"] = details.clone();
    }
    let orig = json!({ "message": message, "code": code, "orig": { "code": code } });
    sent.insert("orig".to_owned(), orig);
    sent.insert("details".to_owned(), json!({ "orig$": whole }));
    sent
}

/// Returns whether a field of an error was set by a handler.
fn is_own(key: &str) -> bool {
    !STANDARD.contains(&key) && !key.ends_with('$')
}

/// A received error.
pub(crate) struct WireError {
    error: Value,
    /// Whether the provider declares that no action was run. Only this library sends that.
    is_not_run: bool,
    _memory: Reservation,
}

impl WireError {
    /// Parses an error, or only its codes and messages if there is no memory for the rest.
    pub(super) fn read(text: &str, is_not_run: bool, budget: &Arc<MemoryBudget>) -> WireError {
        let mut memory = Reservation::none(budget);
        let bytes = parsed_bytes::<Value>(text);
        let parsed = if bytes <= SMALL_ERROR_BYTES || memory.resize_to_half(bytes) {
            json::check(text)
                .and_then(|()| serde_json::from_str(text).map_err(|error| error.to_string()))
        } else {
            without_details(text, WRAPPERS)
        };
        let error = match parsed {
            Ok(error) => error,
            Err(problem) => json!({ "message": format!("the error cannot be read: {problem}") }),
        };
        WireError { error, is_not_run, _memory: memory }
    }

    pub(super) fn message(&self) -> Option<&str> {
        text_at(&self.error, "message")
    }

    fn code(&self) -> Option<&str> {
        text_at(&self.error, "code")
    }

    /// Returns the code of the error that this one wraps.
    fn inner_code(&self) -> Option<&str> {
        text_at(self.error.get("orig")?, "code")
    }

    /// Returns whether the provider refused the request with this code.
    pub(crate) fn is_refusal(&self, code: &str) -> bool {
        self.is_not_run && self.code() == Some(code)
    }

    /// Returns whether no action was run for this message. Seneca names the message in its error.
    /// If that is another message, a handler was run, and passed on the error of its own call.
    pub(crate) fn is_not_run(&self, message: &Fields<'_>) -> bool {
        if self.is_not_run {
            return true;
        }
        if self.code() != Some(code::NOT_FOUND) {
            return false;
        }
        let Some(named) = self.named_message() else { return false };
        let rounded = |key: &str| message.get(key)?.parse::<f64>().ok();
        let is_same = |(key, value): (&String, &Value)| match value {
            // Seneca abbreviates lists and objects, and rounds large integers.
            Value::Array(_) | Value::Object(_) => true,
            Value::Number(number) if rounded(key) == number.as_f64() => true,
            _ => message.compared(key) == as_text(value),
        };
        named.len() == message.len() && named.iter().all(is_same)
    }

    /// Returns the message for which Seneca says that it found no action.
    fn named_message(&self) -> Option<Message> {
        let (_, rest) = self.message()?.split_once(NOT_FOUND)?;
        let (named, _) = rest.rsplit_once(NO_DEFAULT)?;
        text::parse_like_seneca(named, MAX_QUOTED_VALUES).ok()
    }

    /// Returns whether an idempotent call should fail over after this error.
    pub(crate) fn may_be_repeated(&self) -> bool {
        // An agent sends `connection_lost` if it loses the application that served the action. A
        // handler fails with `stopped` if it makes a call while its service is closing.
        let is_lost = matches!(self.inner_code(), Some(code::CONNECTION_LOST | code::STOPPED));
        let is_unavailable =
            matches!(self.code(), Some(code::NOT_FOUND | code::OVERLOADED | code::CONNECTION_LOST));
        is_lost || is_unavailable
    }

    /// Converts the error for the caller. `addr` is the provider's address, `after` is the call's
    /// timeout, and `len` is the request's length in bytes.
    pub(crate) fn into_error(
        self,
        is_not_run: bool,
        addr: &str,
        after: Duration,
        len: usize,
    ) -> ActError {
        let own_code = self.code().unwrap_or(code::EXECUTE);
        let message = self.message().unwrap_or("an error without a message");
        match own_code {
            code::NOT_FOUND if is_not_run => {
                let shown = "the message".to_owned();
                let absent = self.error.get("details").and_then(|it| text_at(it, "absent"));
                match absent.and_then(|text| Pattern::from_canonical(text).ok()) {
                    Some(pattern) => {
                        Miss::new(pattern, Reason::Absent { last_provider: None }).into_error(shown)
                    }
                    None => ActError::not_found(shown),
                }
            }
            // Seneca's own text quotes the message.
            code::NOT_FOUND => ActError::Failed(Failure::new(
                own_code,
                "the provider found no action for this call or a nested one",
            )),
            code::TIMED_OUT => ActError::TimedOut { after },
            // Seneca 0.9 sends this code for a timeout.
            _ if self.inner_code() == Some("action-timeout") => ActError::TimedOut { after },
            code::OVERLOADED if is_not_run => ActError::Overloaded { addr: addr.to_owned() },
            code::LINE_TOO_LONG if is_not_run => {
                let limit = self
                    .error
                    .get("limit")
                    .and_then(Value::as_u64)
                    .and_then(|limit| usize::try_from(limit).ok());
                ActError::MessageTooLarge { len, limit: limit.unwrap_or(len) }
            }
            code::INVALID_MESSAGE if is_not_run => ActError::invalid_message(message),
            // Seneca's own text quotes the result.
            code::RESULT if message.starts_with("seneca:") => {
                ActError::invalid_result(NOT_A_RESULT.to_owned())
            }
            code::RESULT => ActError::invalid_result(message.to_owned()),
            own_code => ActError::Failed(self.original(own_code, message).received(is_not_run)),
        }
    }

    /// Returns the handler's own error: `orig` in Seneca 3, `orig.orig` in 0.9, or `details.orig$`.
    fn original(&self, own_code: &str, message: &str) -> Failure {
        let mut chain = std::iter::successors(self.error.get("orig"), |error| error.get("orig"));
        // Seneca 0.9 wraps a handler's error in one more layer.
        let is_handlers = |code: &str| !matches!(code, "action-error" | "action-execute");
        let inner = chain.find(|error| text_at(error, "code").is_some_and(is_handlers));
        let details = self.error.get("details");
        let whole = details.and_then(|details| details.get("orig$"));
        let found =
            |key| [inner, whole].into_iter().flatten().find_map(|error| text_at(error, key));
        let message = found("message").or_else(|| text_at(details?, "message")).unwrap_or(message);
        let failure = Failure::new(found("code").unwrap_or(own_code), message);
        let own_details =
            whole.and_then(|whole| whole.get("details")).or_else(|| inner?.get("details"));
        if let Some(details) = own_details {
            return failure.with_details(details.clone());
        }
        let own_fields = self.own_fields();
        if own_fields.is_empty() { failure } else { failure.with_details(own_fields.into()) }
    }

    /// Returns the fields that a Seneca handler added to its error, such as `status`.
    fn own_fields(&self) -> Message {
        let mut own = Message::new();
        for error in [self.error.get("orig"), Some(&self.error)] {
            let Some(Value::Object(fields)) = error else { continue };
            for (key, value) in fields {
                if is_own(key) {
                    own.insert(key.clone(), value.clone());
                }
            }
        }
        own
    }
}

impl fmt::Debug for WireError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error.fmt(f)
    }
}

/// Parses only the code and the message of an error, and of the errors that it wraps.
fn without_details(text: &str, wrappers: usize) -> Result<Value, String> {
    let fields = Fields::read_unchecked(text)?;
    let string = |key| {
        let quoted = fields.get(key).filter(|value| value.starts_with('"'))?;
        serde_json::from_str::<String>(quoted).ok()
    };
    let mut error = Message::new();
    error.insert("code".to_owned(), string("code").into());
    error.insert("message".to_owned(), string("message").map(|it| it + NO_DETAILS).into());
    if wrappers > 0
        && let Some(orig) = fields.get("orig")
    {
        error.insert("orig".to_owned(), without_details(orig, wrappers - 1).unwrap_or_default());
    }
    Ok(error.into())
}

fn text_at<'a>(error: &'a Value, key: &str) -> Option<&'a str> {
    error.get(key)?.as_str()
}
