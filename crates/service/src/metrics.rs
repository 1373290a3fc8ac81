//! Service metrics in the Prometheus text format.

use std::fmt::Write;
use std::time::Duration;

use grapevine_cluster::support::{Text, label, printable};

use crate::handle::Service;
use crate::meters::Usage;
use crate::pattern::Pattern;
use crate::rooms::Room;
use crate::stats::{Latency, PatternStats};

impl Service {
    /// Returns this service's metrics in the Prometheus text format, ready to append to [the node's
    /// metrics](grapevine_cluster::Node::metrics).
    pub fn metrics(&self) -> String {
        write(self)
    }
}

fn write(service: &Service) -> String {
    let calls = service.stats();
    let mut text = Text::default();
    let counters = [
        ("calls", "Completed calls made by this service.", calls.calls),
        ("call_errors", "Failed calls made by this service.", calls.call_errors),
        (
            "unmatched_calls",
            "Calls that failed because they matched no action.",
            calls.unmatched_calls,
        ),
        ("failovers", "Times that a call failed over to another provider.", calls.failovers),
        ("ejections", "Times that a provider was ejected as an outlier.", calls.ejections),
        (
            "requests",
            "Calls received from other nodes, and local one-way messages.",
            calls.requests,
        ),
        ("request_errors", "Received calls that failed.", calls.request_errors),
        (
            "expired_requests",
            "Received calls that were not run because they had timed out.",
            calls.requests_expired,
        ),
    ];
    for (name, help, value) in counters {
        text.single(&format!("service_{name}_total"), "counter", help, value);
    }
    histogram(
        &mut text,
        "service_call_duration_seconds",
        "Duration of calls made by this service.",
        &calls.call_time,
    );
    histogram(
        &mut text,
        "service_request_duration_seconds",
        "Duration of received calls.",
        &calls.request_time,
    );
    text.single(
        "service_waiting_requests",
        "gauge",
        "Calls waiting for a thread, including local calls.",
        calls.queue,
    );
    text.single(
        "service_unrecorded_patterns",
        "gauge",
        "Patterns that hide an action of this member, and still lack a record.",
        calls.unrecorded_patterns,
    );
    let routes = &service.runtime().routes;
    let fullness = |room: Room| routes.used(room) as f64 / room.places() as f64;
    text.family(
        "service_route_room_used_ratio",
        "gauge",
        "How full the rooms for records, retirements and drains are.",
        Room::ALL.map(|room| (label("room", room.name()), fullness(room))),
    );
    text.single("service_connections", "gauge", "Open incoming connections.", calls.connections);
    let refused = calls.refused.iter().map(|(reason, count)| (label("reason", reason), *count));
    text.family("service_refused_total", "counter", "Refused messages and connections.", refused);
    let is_drained = u8::from(service.runtime().drains.is_drained());
    text.single("service_drained", "gauge", "Whether this member is drained.", is_drained);
    by_pattern(&mut text, &calls.patterns);
    text.0
}

/// One side's calls for a pattern.
struct Totals {
    count: u64,
    errors: u64,
    time: Duration,
}

fn by_pattern(text: &mut Text, patterns: &[PatternStats]) {
    // The meters are within the limit, and absent patterns without calls get the room that is left.
    let (called, idle): (Vec<_>, Vec<_>) = patterns.iter().partition(|it| has_calls(it));
    let mut usage = Usage::default();
    let shown = called.into_iter().chain(idle).filter(|it| usage.add(&it.pattern));
    let labeled = Vec::from_iter(shown.map(|it| (label_of(&it.pattern), it)));
    totals(text, "call", "calls made by this service", &labeled, |it| Totals {
        count: it.calls,
        errors: it.call_errors,
        time: it.call_time,
    });
    totals(text, "request", "received calls", &labeled, |it| Totals {
        count: it.requests,
        errors: it.request_errors,
        time: it.request_time,
    });
    let mut in_progress = |name: &str, help: &str, of: fn(&PatternStats) -> u64| {
        let busy = labeled.iter().filter(|(_, it)| of(it) > 0);
        let name = format!("service_pattern_{name}_in_progress");
        text.family(&name, "gauge", help, busy.map(|(label, it)| (label.clone(), of(it))));
    };
    in_progress("calls", "Calls made by this service that haven't ended, if any.", |it| {
        it.calls_in_progress
    });
    in_progress(
        "requests",
        "Calls that this service's actions are running or have queued, if any.",
        |it| it.requests_in_progress,
    );
    let absent = labeled.iter().filter(|(_, it)| it.absent);
    text.family(
        "service_pattern_absent",
        "gauge",
        "Patterns without a provider that are recorded, or that a call has missed since.",
        absent.map(|(label, _)| (label.clone(), 1)),
    );
    let missed = labeled.iter().filter(|(_, it)| it.absent || it.calls > 0);
    text.family(
        "service_pattern_absent_calls_total",
        "counter",
        "Calls that failed or returned their default, because their pattern had no provider.",
        missed.map(|(label, it)| (label.clone(), it.absent_calls)),
    );
    let moved = labeled.iter().filter(|(_, it)| it.moved_calls > 0);
    text.family(
        "service_pattern_moved_calls_total",
        "counter",
        "Calls that went to a fallback although their pattern had a provider in service.",
        moved.map(|(label, it)| (label.clone(), it.moved_calls)),
    );
}

fn has_calls(stats: &PatternStats) -> bool {
    let ended = stats.calls + stats.requests + stats.moved_calls;
    ended + stats.calls_in_progress + stats.requests_in_progress > 0
}

fn label_of(pattern: &Pattern) -> String {
    label("pattern", printable(&pattern.to_string()))
}

fn totals(
    text: &mut Text,
    side: &str,
    subject: &str,
    labeled: &[(String, &PatternStats)],
    of: fn(&PatternStats) -> Totals,
) {
    let all = labeled.iter().map(|(label, stats)| (label, of(stats)));
    let used = all.filter(|(_, totals)| totals.count > 0);
    let name = format!("service_pattern_{side}_duration_seconds");
    text.head(&name, "summary", &format!("Number and total time of {subject}, by pattern."));
    for (label, Totals { count, time, .. }) in used.clone() {
        // Nanoseconds would only make the text longer.
        let _ = writeln!(text.0, "grapevine_{name}_sum{label} {:.6}", time.as_secs_f64());
        let _ = writeln!(text.0, "grapevine_{name}_count{label} {count}");
    }
    text.family(
        &format!("service_pattern_{side}_errors_total"),
        "counter",
        &format!("Failed {subject}, by pattern."),
        used.map(|(label, totals)| (label.clone(), totals.errors)),
    );
}

fn histogram(text: &mut Text, name: &str, help: &str, latency: &Latency) {
    text.head(name, "histogram", help);
    let mut bucket = |bound: String, count: u64| {
        let _ = writeln!(text.0, "grapevine_{name}_bucket{} {count}", label("le", bound));
    };
    for (bound, count) in latency.buckets() {
        bucket(bound.as_secs_f64().to_string(), count);
    }
    bucket("+Inf".to_owned(), latency.count);
    let _ = writeln!(text.0, "grapevine_{name}_sum {}", latency.sum.as_secs_f64());
    let _ = writeln!(text.0, "grapevine_{name}_count {}", latency.count);
}
