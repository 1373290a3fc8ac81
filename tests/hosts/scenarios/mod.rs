//! The scenarios, each with its own network. They sleep only for what they test, such as a
//! partition of 60 s. Otherwise they wait for conditions.

mod addresses;
mod booting;
mod cuts;
mod interfaces;
mod join;
mod loss;
mod runs;
mod slow_links;
mod stop;
mod unreachable;

use std::thread;
use std::time::{Duration, Instant};

use crate::host::Family;

/// The name by which a scenario is selected, and its function.
pub type Scenario = (&'static str, fn(&str));

/// The longest scenarios come first, so that the others run alongside them.
pub const SCENARIOS: &[Scenario] = &[
    ("partition", cuts::partition),
    ("loss", loss::loss),
    ("slow-links", slow_links::slow_links),
    ("addresses", addresses::addresses),
    ("taken-over", addresses::taken_over),
    ("one-way-cut", cuts::one_way_cut),
    ("stop-one", stop::stop_one),
    ("stop-half", stop::stop_half),
    ("unreachable-ipv4", |name| unreachable::unreachable(name, Family::V4)),
    ("unreachable-ipv6", |name| unreachable::unreachable(name, Family::V6)),
    ("partition-beyond-grace", cuts::partition_beyond_grace),
    ("interfaces-ipv4", |name| interfaces::interfaces(name, Family::V4)),
    ("interfaces-ipv6", |name| interfaces::interfaces(name, Family::V6)),
    ("switch", interfaces::switch),
    ("translated", addresses::translated),
    ("boot-late-dns", booting::late_dns),
    ("boot-no-address", booting::no_address_at_first),
    ("boot-wrong-address", booting::wrong_address_at_first),
    ("boot-seed-on-bridge", booting::seed_with_only_a_bridge),
    ("boot-silent-dns", booting::silent_dns),
    ("boot-temporary-addresses", booting::temporary_addresses),
    ("runs-ipv4", |name| runs::runs(name, Family::V4)),
    ("runs-ipv6", |name| runs::runs(name, Family::V6)),
    ("join-ipv4", |name| join::join(name, Family::V4)),
    ("join-ipv6", |name| join::join(name, Family::V6)),
];

/// Sleeps until `time` has passed since `since`.
fn last(since: Instant, time: Duration) {
    thread::sleep(time.saturating_sub(since.elapsed()));
}
