//! Services in the line protocol.

use grapevine_cluster::Error;
use grapevine_service::{ActError, ServiceInfo};
use serde::Serialize;

use super::ReplyError;

/// The names of events about other members' services.
pub const SERVICE_EVENTS: [&str; 3] = ["service_offered", "service_changed", "service_withdrawn"];

/// A member that offers actions, in the reply to `services`.
#[derive(Debug, Serialize)]
pub struct ServiceLine {
    #[serde(flatten)]
    pub info: ServiceInfo,
    #[serde(rename = "self")]
    pub is_self: bool,
}

impl From<ActError> for ReplyError {
    fn from(error: ActError) -> ReplyError {
        let message = match &error {
            ActError::NotFound { message, miss: None, .. } => {
                format!("no action found for {message}")
            }
            ActError::Failed(failure) => failure.message().to_owned(),
            other => other.to_string(),
        };
        let details = error.details().cloned().map(Box::new);
        let (code, not_run) = (error.code().to_owned().into(), error.is_not_run());
        ReplyError { code, message, details, not_run }
    }
}

impl ReplyError {
    /// Converts the error for a pattern that cannot be served.
    pub fn of_serving(error: Error) -> ReplyError {
        match error {
            Error::ValueTooLarge { len, limit, .. } => {
                let text = format!(
                    "the patterns that this agent offers would take {len} bytes; the maximum is \
                     {limit}"
                );
                ReplyError::new("value_too_large", text)
            }
            error => error.into(),
        }
    }
}
