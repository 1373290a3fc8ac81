//! The three round trips beyond which a peer is treated differently. They are all measured, whereas
//! a zone is configured.

use std::time::Duration;

/// Up to this, a peer is *local*: it is on this node's network, and shares its way out. Any other
/// peer is *remote*.
pub(crate) const LOCAL_RTT: Duration = Duration::from_millis(5);
/// A longer path may cross an *access link*, whose queue can hold up heartbeats.
pub(crate) const ACCESS_LINK_RTT: Duration = Duration::from_millis(20);
/// A neighbor that is farther away is a *detour* for changes between local members.
pub(crate) const DETOUR_RTT: Duration = Duration::from_millis(30);
