//! The metrics of a service, in Prometheus' text format.

use std::fmt::Write;

use grapevine::support::{Text, label};

use crate::handle::Service;
use crate::stats::Latency;

impl Service {
    /// Returns the metrics of this service in Prometheus' text format. Append them to those of
    /// [its node](grapevine::Node::metrics).
    pub fn metrics(&self) -> String {
        write(self)
    }
}

fn write(service: &Service) -> String {
    let calls = service.stats();
    let mut text = Text::default();
    let counters = [
        ("calls", "The calls of this program that have ended.", calls.calls),
        ("call_errors", "The calls of this program that ended with an error.", calls.call_errors),
        ("failovers", "The times that a call failed over to another provider.", calls.failovers),
        ("ejections", "The times that a provider was ejected as an outlier.", calls.ejections),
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
    histogram(
        &mut text,
        "service_call_duration_seconds",
        "The duration of calls.",
        &calls.call_time,
    );
    histogram(
        &mut text,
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

fn histogram(text: &mut Text, name: &str, help: &str, latency: &Latency) {
    text.head(name, "histogram", help);
    let mut bucket = |bound: String, count: u64| {
        let _ = writeln!(text.0, "grapevine_{name}_bucket{} {count}", label("le", bound));
    };
    for (bound, count) in Latency::BOUNDS.iter().zip(latency.counts) {
        bucket(bound.as_secs_f64().to_string(), count);
    }
    bucket("+Inf".to_owned(), latency.count);
    let _ = writeln!(text.0, "grapevine_{name}_sum {}", latency.sum.as_secs_f64());
    let _ = writeln!(text.0, "grapevine_{name}_count {}", latency.count);
}
