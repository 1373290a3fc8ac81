//! One event, as the web page shows it.

use std::time::{Instant, SystemTime};

use grapevine_cluster::{Key, Name};
use grapevine_embed::unix_milliseconds;
use serde::Serialize;

#[derive(Clone, Debug, Serialize)]
pub(super) struct Recorded {
    pub(super) number: u64,
    /// When the agent saw the event, in milliseconds since the Unix epoch.
    pub(super) time: u64,
    #[serde(skip)]
    pub(super) at: Instant,
    pub(super) event: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) name: Option<Name>,
    /// The value, the actions, or other details.
    pub(super) text: String,
    /// The shared key that has changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) key: Option<Key>,
    /// When that change was made, which can be long before it arrived.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) written_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) note: Option<String>,
    /// How many changes this event stands for, if it sums up a burst.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) count: Option<usize>,
    /// Whether it is only listed until the next change of its burst.
    #[serde(skip)]
    pub(super) is_provisional: bool,
}

impl Recorded {
    /// Returns an event that has just happened, and has no number yet.
    pub(super) fn new(event: &'static str, name: Option<Name>, text: String) -> Recorded {
        Recorded {
            number: 0,
            time: unix_milliseconds(SystemTime::now()),
            at: Instant::now(),
            event,
            name,
            text,
            key: None,
            written_ms: None,
            note: None,
            count: None,
            is_provisional: false,
        }
    }
}
