//! Metrics in the Prometheus text format.
//!
//! We format these by hand because the official Rust client writes OpenMetrics, which
//! `promtool check metrics` can't parse.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};

use crate::member::{Member, MemberState};
use crate::node::MemberFilter;
use crate::node::Node;

impl Node {
    /// Returns this node's metrics in the Prometheus text format.
    ///
    /// Serve them from your own web server with the content type `text/plain; version=0.0.4`.
    ///
    /// ```
    /// # let node = grapevine_cluster::Node::builder().start()?;
    /// assert!(node.metrics().contains("grapevine_members{state=\"alive\"} 1\n"));
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    pub fn metrics(&self) -> String {
        write(self)
    }
}

/// Summarizes the paths to live peers, because a series for each would grow with the cluster.
fn write_paths(text: &mut Text, members: &[Member]) {
    let alive = members.iter().filter(|member| member.state == MemberState::Alive);
    let indirect = alive.clone().filter(|member| member.indirect).count();
    let help = "Live peers that this node observes, but only hears through other members.";
    text.single("indirect_peers", "gauge", help, indirect);
    let paths = alive.filter_map(|member| member.path).filter(|path| path.age.as_secs() < 60);
    let congested = paths.clone().filter(|path| path.congested).count();
    text.single("congested_paths", "gauge", "Live peers whose path is congested.", congested);
    let longest = paths.map(|path| path.rtt).max().unwrap_or_default();
    let help = "Longest smoothed round trip to a live peer measured in the last minute, or 0.";
    text.single("max_rtt_seconds", "gauge", help, longest.as_secs_f64());
}

fn write(node: &Node) -> String {
    let stats = node.stats();
    let members = node.members(MemberFilter::all());
    let me = members.iter().find(|member| member.is_self);
    let mut text = Text::default();

    let version = env!("CARGO_PKG_VERSION");
    text.family("info", "gauge", "The Grapevine version.", [(label("version", version), 1)]);
    let uptime = me.map_or(0.0, |me| me.since.as_secs_f64());
    text.single("uptime_seconds", "gauge", "Seconds since the node started.", uptime);
    let help = "1 if this node accepts unencrypted gossip or calls from other hosts.";
    text.single("accepts_plaintext", "gauge", help, usize::from(!node.open_listeners().is_empty()));
    let states = [MemberState::Joining, MemberState::Alive, MemberState::Failed, MemberState::Left];
    let counts = states.map(|state| {
        // This node counts as alive even while it is leaving.
        let state_of =
            |member: &Member| if member.is_self { MemberState::Alive } else { member.state };
        (label("state", state), members.iter().filter(|member| state_of(member) == state).count())
    });
    text.family("members", "gauge", "Known members by state, including this node.", counts);
    // A series must not appear twice, and two members may share a name. Unrounded, a tiny φ would
    // have hundreds of digits.
    let phi: BTreeMap<_, _> = members
        .iter()
        .filter_map(|member| Some((label("peer", &member.name), format!("{:.3}", member.phi?))))
        .collect();
    text.family(
        "member_phi",
        "gauge",
        "Suspicion level (phi) of each member that this node observes.",
        phi,
    );
    write_paths(&mut text, &members);
    text.single(
        "own_keys",
        "gauge",
        "Keys in this node's map, including tombstones and reserved keys.",
        stats.own_keys,
    );
    let shared = [
        ("shared_keys", "Shared keys.", stats.shared_keys),
        ("shared_bytes", "Size of the shared keys, as their limit counts it.", stats.shared_bytes),
        (
            "shared_tombstones",
            "Deleted and expired shared keys on record.",
            stats.shared_tombstones,
        ),
        (
            "shared_keys_withheld",
            "Saved shared keys that may have been deleted, and wait for an operator.",
            stats.shared_keys_withheld,
        ),
    ];
    for (name, help, value) in shared {
        text.single(name, "gauge", help, value);
    }

    let counters = [
        ("sent_bytes", "UDP payload bytes sent.", stats.bytes_sent),
        ("received_bytes", "UDP payload bytes received.", stats.bytes_received),
        ("sent_datagrams", "Datagrams sent.", stats.datagrams_sent),
        ("received_datagrams", "Datagrams received.", stats.datagrams_received),
        ("encrypted_datagrams", "Encrypted datagrams received.", stats.encrypted_received),
        ("send_errors", "Datagrams that could not be sent.", stats.send_errors),
        ("receive_errors", "Errors while receiving datagrams.", stats.receive_errors),
        ("heartbeats", "Intervals in which this node sent heartbeats.", stats.heartbeats),
        ("delta_gaps", "Deltas that arrived before an earlier one.", stats.gaps),
        ("retries", "Rumors and requests that were resent.", stats.retries),
        ("saves", "Successful saves to the data directory.", stats.saves),
        ("saved_bytes", "Bytes saved to the data directory.", stats.saved_bytes),
        ("save_errors", "Failed saves to the data directory.", stats.save_errors),
        ("pauses", "Times this node was suspended or starved of CPU.", stats.pauses),
        ("failures", "Times a peer was reported as failed.", stats.failures),
        ("restarts", "Times a peer restarted.", stats.restarts),
        ("name_conflicts", "Minutes in which a peer used this node's name.", stats.name_conflicts),
        ("lost_shared_writes", "Writes that lost to a concurrent one.", stats.shared_writes_lost),
        ("published_messages", "Messages published to topics.", stats.messages_published),
        ("received_messages", "Messages received on all topics.", stats.messages_received),
        ("message_losses", "Times that messages may have been lost.", stats.message_losses),
        ("publish_waits", "Times that publishing was held back.", stats.publish_waits),
        ("missed_events", "Events dropped because a subscriber fell behind.", stats.events_missed),
    ];
    for (name, help, value) in counters {
        text.single(&format!("{name}_total"), "counter", help, value);
    }
    let mut failures = Vec::new();
    let mut restarts = Vec::new();
    node.with_core(|core, now| {
        for history in core.incidents(now) {
            failures.push((label("peer", &history.name), history.failures));
            restarts.push((label("peer", &history.name), history.restarts));
        }
    });
    let help = "Failures per member, for members that failed or restarted in the last hour.";
    text.family("member_failures_total", "counter", help, failures);
    let help = "Restarts without a leave, for members that failed or crashed in the last hour.";
    text.family("member_restarts_total", "counter", help, restarts);
    if let Some(dropped) = stats.dropped_by_kernel {
        let help = "Datagrams that the kernel dropped because the receive buffer was full.";
        text.single("dropped_datagrams_total", "counter", help, dropped);
    }
    let refused =
        stats.refused.iter().map(|(reason, count)| (label("reason", reason.as_str()), count));
    text.family(
        "refused_datagrams_total",
        "counter",
        "Datagrams that were partly or fully ignored, by reason.",
        refused,
    );
    let gauges = [
        ("backlog_members", "Members with changes waiting to be sent or fetched.", stats.backlog),
        ("retained_messages", "This node's unexpired messages.", stats.messages_retained),
        ("overloaded", "1 while changes come faster than they spread.", stats.overloaded.into()),
        ("save_failing", "1 while saves to the disk fail or hang.", stats.save_failing.into()),
        ("isolated", "1 while no other member can be reached.", stats.isolated.into()),
        ("ready", "1 while the node is ready for requests.", node.health().is_ready().into()),
    ];
    for (name, help, value) in gauges {
        text.single(name, "gauge", help, value);
    }

    text.0
}

/// Formats a label. The value may contain any characters.
pub fn label(name: &str, value: impl Display) -> String {
    let value = value.to_string().replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    format!("{{{name}=\"{value}\"}}")
}

/// A buffer of metrics in the Prometheus text format.
#[derive(Default)]
pub struct Text(pub String);

impl Text {
    /// Writes the help text and the type of a metric.
    pub fn head(&mut self, name: &str, kind: &str, help: &str) {
        let _ = write!(self.0, "# HELP grapevine_{name} {help}\n# TYPE grapevine_{name} {kind}\n");
    }

    /// Writes one metric without labels.
    pub fn single(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.family(name, kind, help, [(String::new(), value)]);
    }

    /// Writes one metric with several labels.
    pub fn family<V: Display>(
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
}
