//! Serves metrics, health and the web page over HTTP. docs/operations/MONITORING.md lists the
//! paths.
//!
//! Everything is read-only. Metrics and the most recently requested lists are cached for a second,
//! so that clients share the work.

mod access;
mod actions;
mod drains;
mod filter;
mod filter_terms;
mod history;
mod offers;
mod pages;
mod pattern_search;
mod recorded;
mod server;
mod shared_events;
mod shared_list;
mod traffic;
mod values;

pub use access::read_token;
pub use server::HttpServer;

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    std::thread::Builder::new().name(name.to_owned()).spawn(work).map(drop)
}
