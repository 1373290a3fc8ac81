//! Members behind slow links share a cluster with members on a LAN, and every overload ends.

use std::env;
use std::thread;
use std::time::{Duration, Instant};

use crate::host::Family;
use crate::network::{LONG, Network};

const MEMBERS: [usize; 6] = [0, 1, 2, 3, 4, 5];
const LAN: [usize; 4] = [0, 1, 2, 3];
/// A slow member whose link queues a lot, as modems do.
const LONG_QUEUE: usize = 4;
/// A slow member whose link soon drops what it can't carry.
const SHORT_QUEUE: usize = 5;
const SLOW: [usize; 2] = [LONG_QUEUE, SHORT_QUEUE];
const KBITS: u32 = 256;
/// The member that publishes. Everyone else subscribes.
const PUBLISHER: usize = 0;
const VALUE_BYTES: usize = 200;
/// Messages per second around the outage. Their payloads fill an eighth of a slow link.
const STEADY_RATE: u64 = 40;
const OUTAGE: Duration = Duration::from_secs(5);

/// Two of six members are behind links of 256 kbit/s. They have to catch up after an import, a
/// burst and an outage, and traffic has to return to what it was before.
///
/// With `GRAPEVINE_TEST_LONG`, the loads are larger, a slow member imports too, and the cluster has
/// to stay quiet for a while after each step.
pub fn slow_links(name: &str) {
    let mut cluster = Cluster::start(name);
    if env::var_os("GRAPEVINE_TEST_LONG").is_some() {
        let quiet = Duration::from_secs(10);
        cluster.import(PUBLISHER, 1_000);
        cluster.fall_quiet(quiet);
        cluster.import(LONG_QUEUE, 1_000);
        cluster.fall_quiet(quiet);
        cluster.burst(5_000);
        cluster.fall_quiet(quiet);
        cluster.outage();
        cluster.fall_quiet(quiet);
    } else {
        cluster.import(PUBLISHER, 500);
        cluster.burst(500);
        cluster.outage();
        cluster.fall_quiet(Duration::from_secs(2));
    }
}

struct Cluster {
    network: Network,
    /// The bytes per second that the busiest member sent before any load.
    idle_rate: f64,
    imported: usize,
    published: u64,
}

impl Cluster {
    fn start(name: &str) -> Cluster {
        let mut network = Network::new(name, Family::V4);
        network.setup.interval = Duration::from_secs(1);
        network.slow_down(LONG_QUEUE, KBITS, Duration::from_secs(2));
        network.slow_down(SHORT_QUEUE, KBITS, Duration::from_millis(500));
        for member in MEMBERS {
            network.start(member);
        }
        network.agree(&MEMBERS, LONG);
        for member in subscribers() {
            network.hosts[member].subscribe();
        }
        // Members keep comparing their state for a moment after they have joined.
        thread::sleep(Duration::from_secs(3));
        let idle_rate = highest_rate(&mut network, Duration::from_secs(2));
        network.say(&format!("idle members send up to {idle_rate:.0} bytes/s"));
        Cluster { network, idle_rate, imported: 0, published: 0 }
    }

    fn import(&mut self, writer: usize, keys: usize) {
        let total = self.imported + keys;
        let entry = |number| (format!("setting/{number}"), "x".repeat(VALUE_BYTES));
        self.network.hosts[writer].import((self.imported..total).map(entry).collect());
        self.imported = total;
        let took = self.network.until("the import arrives", LONG, |network| {
            for member in MEMBERS {
                let held = network.hosts[member].figures().shared_keys;
                if held != total {
                    return Err(format!("{member} has {held} of {total} keys"));
                }
            }
            Ok(())
        });
        let kilobytes = keys * VALUE_BYTES / 1_000;
        self.network.say(&format!("{kilobytes} kB from {writer} reached everyone in {took:.1?}"));
    }

    /// Publishes much faster than a slow link can carry. Only slow members may miss messages.
    fn burst(&mut self, messages: u64) {
        self.network.hosts[PUBLISHER].publish(messages);
        self.published += messages;
        let took = self.catch_up();
        assert_eq!(self.missed(LAN), [0; 4], "members on the LAN missed messages");
        let missed = self.missed(SLOW);
        self.network.say(&format!(
            "a burst of {messages} was over in {took:.1?}; the slow members missed {missed:?}"
        ));
    }

    /// Cuts the slow members off. The publisher never pauses, so they have to catch up with a
    /// stream that keeps flowing.
    fn outage(&mut self) {
        let missed_before = self.missed(SLOW);
        let drop_all = ["drop".to_owned()];
        for member in SLOW {
            self.network.hosts[member].set_rules(&drop_all, &drop_all);
        }
        let start = Instant::now();
        let before = self.published;
        let published = &mut self.published;
        let mut keep_publishing = |network: &mut Network| {
            let due = before + (start.elapsed().as_secs_f64() * STEADY_RATE as f64) as u64;
            network.hosts[PUBLISHER].publish(due - *published);
            *published = due;
            due
        };
        while start.elapsed() < OUTAGE {
            keep_publishing(&mut self.network);
            thread::sleep(Duration::from_secs(1) / STEADY_RATE as u32);
        }
        for member in SLOW {
            self.network.hosts[member].remove_rules();
        }
        let took = self.network.until("nobody is over a second behind", LONG, |network| {
            let published = keep_publishing(network);
            have_reached(network, published - STEADY_RATE)
        });
        self.catch_up();
        assert_eq!(self.missed(LAN), [0; 4], "members on the LAN missed messages");
        assert_eq!(self.missed(SLOW), missed_before, "the outage lost messages that fit the link");
        self.network.say(&format!("caught up {took:.1?} after an outage of {OUTAGE:?}"));
    }

    /// Waits until the members agree, and none sends much more than before for a whole `period`.
    fn fall_quiet(&mut self, period: Duration) {
        self.network.agree(&MEMBERS, LONG);
        // The margin is for the occasional digest, and for heartbeats at the edges of the period.
        let limit = 2.0 * self.idle_rate + 200.0;
        let mut rate = 0.0;
        let took = self.network.until("traffic returns to normal", LONG, |network| {
            rate = highest_rate(network, period);
            if rate > limit {
                return Err(format!("a member sends {rate:.0} bytes/s (the limit is {limit:.0})"));
            }
            Ok(())
        });
        let after = took.saturating_sub(period);
        self.network.say(&format!("quiet after {after:.1?}, at up to {rate:.0} bytes/s"));
    }

    fn catch_up(&mut self) -> Duration {
        let published = self.published;
        self.network.until("every message is received or reported as missed", LONG, |network| {
            have_reached(network, published)
        })
    }

    fn missed<const N: usize>(&mut self, members: [usize; N]) -> [u64; N] {
        members.map(|member| self.network.hosts[member].inbox().missed)
    }
}

fn subscribers() -> impl Iterator<Item = usize> {
    MEMBERS.into_iter().filter(|member| *member != PUBLISHER)
}

/// Checks that every subscriber has received or missed at least this many messages.
fn have_reached(network: &mut Network, messages: u64) -> Result<(), String> {
    for member in subscribers() {
        let inbox = network.hosts[member].inbox();
        if inbox.received + inbox.missed < messages {
            return Err(format!("{member} is at {inbox:?} of {messages} messages"));
        }
    }
    Ok(())
}

/// Watches the members for a while, and returns the bytes per second that the busiest one sent.
fn highest_rate(network: &mut Network, period: Duration) -> f64 {
    let start = Instant::now();
    let before = MEMBERS.map(|member| network.hosts[member].figures().bytes_sent);
    thread::sleep(period);
    let sent = MEMBERS.map(|member| network.hosts[member].figures().bytes_sent - before[member]);
    sent.into_iter().max().unwrap_or_default() as f64 / start.elapsed().as_secs_f64()
}
