//! Service metrics in the Prometheus text format.

use std::fmt::Write;

use grapevine_cluster::support::{Text, label};

use crate::handle::Service;
use crate::stats::Latency;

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
        ("failovers", "Times that a call failed over to another provider.", calls.failovers),
        ("ejections", "Times that a provider was ejected as an outlier.", calls.ejections),
        ("requests", "Calls received from other nodes.", calls.requests),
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
    text.single("service_connections", "gauge", "Open incoming connections.", calls.connections);
    let refused = calls.refused.iter().map(|(reason, count)| (label("reason", reason), *count));
    text.family("service_refused_total", "counter", "Refused messages and connections.", refused);
    text.0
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
