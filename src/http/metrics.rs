//! Metrics in Prometheus' text format.
//!
//! The official library for Rust writes OpenMetrics, which `promtool check metrics` does not read.

use std::fmt::{Display, Write};
use std::time::Duration;

use crate::member::PeerState;
use crate::service::{Latency, Service};

/// Returns the text of all metrics.
pub(super) fn write(service: &Service) -> String {
    let node = service.node();
    let (stats, calls, peers) = (node.stats(), service.stats(), node.peers());
    let me = node.peer_info(node.peer());
    let mut text = Text::default();

    let version = env!("CARGO_PKG_VERSION");
    text.family("info", "gauge", "The version of Grapevine.", [(label("version", version), 1)]);
    let uptime = me.as_ref().map_or(0.0, |me| me.since.as_secs_f64());
    text.single("uptime_seconds", "gauge", "The time since the start of the node.", uptime);
    let states = [PeerState::Alive, PeerState::Failed, PeerState::Left];
    let members = states.map(|state| {
        let own = usize::from(state == PeerState::Alive && me.is_some());
        (label("state", state), peers.iter().filter(|info| info.state == state).count() + own)
    });
    text.family("members", "gauge", "The members that this node knows, itself included.", members);
    let phi = peers.iter().filter_map(|info| Some((label("peer", info.peer), info.phi?)));
    text.family(
        "member_phi",
        "gauge",
        "The suspicion level of the members that this node watches.",
        phi,
    );
    text.single("own_keys", "gauge", "The keys of this node.", stats.own_keys);

    let counters = [
        ("sent_bytes", "The UDP payload sent.", stats.bytes_sent),
        ("received_bytes", "The UDP payload received.", stats.bytes_received),
        ("sent_datagrams", "The datagrams sent.", stats.datagrams_sent),
        ("received_datagrams", "The datagrams received.", stats.datagrams_received),
        ("encrypted_datagrams", "The encrypted datagrams received.", stats.encrypted_received),
        ("send_errors", "The datagrams that could not be sent.", stats.send_errors),
        ("receive_errors", "The errors of receive calls.", stats.receive_errors),
        ("heartbeats", "The intervals in which this node sent heartbeats.", stats.heartbeats),
        (
            "delta_gaps",
            "The deltas that were ignored because an earlier one was lost or late.",
            stats.gaps,
        ),
        ("retries", "The rumors and requests that were repeated.", stats.retries),
        ("pauses", "The pauses in which this node did not run.", stats.pauses),
        ("missed_events", "The events that slow subscribers lost.", stats.events_missed),
    ];
    for (name, help, value) in counters {
        text.single(&format!("{name}_total"), "counter", help, value);
    }
    if let Some(dropped) = stats.dropped_by_kernel {
        let help = "The datagrams that the kernel dropped because the receive buffer was full.";
        text.single("dropped_datagrams_total", "counter", help, dropped);
    }
    let refused =
        stats.refused.iter().map(|(reason, count)| (label("reason", reason.as_str()), count));
    text.family(
        "refused_datagrams_total",
        "counter",
        "The ignored datagrams, or parts of them.",
        refused,
    );
    let gauges = [
        ("backlog_members", "The members whose changes wait here.", stats.backlog),
        ("overloaded", "1 while changes come faster than they spread.", stats.overloaded.into()),
        ("isolated", "1 while no datagram of any member arrives.", stats.isolated.into()),
    ];
    for (name, help, value) in gauges {
        text.single(name, "gauge", help, value);
    }

    let counters = [
        ("calls", "The calls of this program that have ended.", calls.calls),
        ("call_errors", "The calls of this program that ended with an error.", calls.call_errors),
        ("moved_calls", "The times that a call moved to another provider.", calls.calls_moved),
        ("requests", "The calls received from other nodes.", calls.requests),
        ("request_errors", "The received calls that ended with an error.", calls.request_errors),
        (
            "expired_requests",
            "The received calls that were not run, because they had timed out.",
            calls.requests_expired,
        ),
    ];
    for (name, help, value) in counters {
        text.single(&format!("service_{name}_total"), "counter", help, value);
    }
    text.histogram("service_call_duration_seconds", "The duration of calls.", &calls.call_time);
    text.histogram(
        "service_request_duration_seconds",
        "The duration of received calls.",
        &calls.request_time,
    );
    text.single(
        "service_waiting_requests",
        "gauge",
        "The calls that wait for a thread, those of this program included.",
        calls.queue,
    );
    text.single(
        "service_connections",
        "gauge",
        "The connections from other nodes.",
        calls.connections,
    );
    let refused = calls.refused.iter().map(|(reason, count)| (label("reason", reason), *count));
    text.family(
        "service_refused_total",
        "counter",
        "The refused messages and connections.",
        refused,
    );
    text.0
}

/// Formats a label. The value may contain any characters.
fn label(name: &str, value: impl Display) -> String {
    let value = value.to_string().replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    format!("{{{name}=\"{value}\"}}")
}

#[derive(Default)]
struct Text(String);

impl Text {
    fn head(&mut self, name: &str, kind: &str, help: &str) {
        let _ = write!(self.0, "# HELP grapevine_{name} {help}\n# TYPE grapevine_{name} {kind}\n");
    }

    fn single(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.family(name, kind, help, [(String::new(), value)]);
    }

    /// Writes one metric with several labels.
    fn family<V: Display>(
        &mut self,
        name: &str,
        kind: &str,
        help: &str,
        values: impl IntoIterator<Item = (String, V)>,
    ) {
        self.head(name, kind, help);
        for (label, value) in values {
            let _ = writeln!(self.0, "grapevine_{name}{label} {value}");
        }
    }

    fn histogram(&mut self, name: &str, help: &str, latency: &Latency) {
        self.head(name, "histogram", help);
        let bounds =
            Latency::BOUNDS.iter().map(Duration::as_secs_f64).map(|bound| bound.to_string());
        let counts = latency.counts.iter().copied().chain([latency.count]);
        for (bound, count) in bounds.chain(["+Inf".to_owned()]).zip(counts) {
            let _ = writeln!(self.0, "grapevine_{name}_bucket{} {count}", label("le", bound));
        }
        let (sum, count) = (latency.sum.as_secs_f64(), latency.count);
        let _ = write!(self.0, "grapevine_{name}_sum {sum}\ngrapevine_{name}_count {count}\n");
    }
}
