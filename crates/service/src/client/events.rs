//! What applications learn about the actions of other nodes.

use grapevine_cluster::support::Published;
use grapevine_cluster::{Name, PeerAddr};
use serde::Serialize;

use crate::pattern::Pattern;

/// The actions offered by one node, or by a service outside the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ServiceInfo {
    /// The node's gossip address, or `None` for a service outside the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<PeerAddr>,
    /// The node's name, or `None` for a service outside the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// The address at which the actions can be called.
    pub addr: String,
    /// The actions' patterns, in sorted order.
    pub patterns: Vec<Pattern>,
    /// The [fallbacks](crate::Service::add_fallback) among them, in sorted order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub fallbacks: Vec<Pattern>,
}

/// A change in the actions that other nodes offer.
///
/// When serialized, the `event` field names the variant, for example `service_offered`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
#[non_exhaustive]
pub enum ServiceEvent {
    /// A node has started offering actions.
    #[serde(rename = "service_offered")]
    Offered(ServiceInfo),
    /// A node's actions or service address changed.
    #[serde(rename = "service_changed")]
    Changed(ServiceInfo),
    /// A node no longer offers any actions, because it removed them, closed its service, failed or
    /// left.
    #[serde(rename = "service_withdrawn")]
    Withdrawn(ServiceInfo),
    /// A pattern may have become expected or ceased to be, or its private action has come or gone.
    /// Not public API.
    #[doc(hidden)]
    RoutesChanged,
    /// The subscriber fell behind and lost the oldest events. Call
    /// [`Service::services`](crate::Service::services) to catch up.
    #[non_exhaustive]
    Missed {
        /// The number of lost events.
        count: u64,
    },
    /// This service was closed, or its node has stopped. This is the last event.
    Stopped,
}

/// Which events a subscriber gets. Not public API.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interest {
    Offers,
    /// For a client with a router of its own.
    OffersAndRoutes,
}

#[doc(hidden)]
impl Published for ServiceEvent {
    type Filter = Interest;

    fn passes(&self, interest: &Interest) -> bool {
        *self != ServiceEvent::RoutesChanged || *interest == Interest::OffersAndRoutes
    }

    fn is_last(&self) -> bool {
        matches!(self, ServiceEvent::Stopped)
    }

    fn missed(count: u64) -> Self {
        ServiceEvent::Missed { count }
    }

    fn bytes(&self) -> usize {
        match self {
            ServiceEvent::Offered(info)
            | ServiceEvent::Changed(info)
            | ServiceEvent::Withdrawn(info) => {
                let patterns = info.patterns.iter().chain(&info.fallbacks);
                patterns.map(|it| size_of::<Pattern>() + it.to_string().len()).sum()
            }
            ServiceEvent::RoutesChanged | ServiceEvent::Missed { .. } | ServiceEvent::Stopped => 0,
        }
    }
}
