//! A usage counter that limits each client's requests per minute, across the whole cluster.
//!
//! Each process counts for itself, in shared keys that only it writes, and adds what the others
//! have counted (a G-Counter; Shapiro et al., "A comprehensive study of CRDTs", 2011, section
//! 3.1.1). It promises that:
//!
//! - a rolling restart loses no count, and a crash at most its last second, as long as the network
//!   keeps up. If a process can't hand over its counts, it exits with an error;
//! - each process that has run in a window uses one key per 32 clients, until soon after its end.
//!
//! **The limit isn't exact.** A client can exceed it by what it sends to other members within about
//! a second, and each side of a partition grants the rest of it. The hosts' clocks must agree on
//! when a window begins. If all members stop, the counts only survive with a `data_dir`.
//!
//! ```sh
//! cargo run --example usage -- 127.0.0.1:9001 127.0.0.1:9001 127.0.0.1:9002 127.0.0.1:9003
//! cargo run --example usage -- 127.0.0.1:9002 127.0.0.1:9001 127.0.0.1:9002 127.0.0.1:9003
//! cargo run --example usage -- 127.0.0.1:9003 127.0.0.1:9001 127.0.0.1:9002 127.0.0.1:9003
//! ```
//!
//! The first address is the member's own, and the rest are its seeds. Every member is a seed, so
//! that the others can restart while one is down.
//!
//! Type a client's name to make a request. Every member sees these names, so use account IDs and
//! never API keys. To copy this file, you need the `env_logger` and `signal-hook` crates.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};
use std::{env, io, thread};

use grapevine_cluster::{Change, Error, Key, Node, SetOptions, SharedEntry, SharedKeys, Watch};
use signal_hook::consts::{SIGINT, SIGTERM};

pub const TICK: Duration = Duration::from_millis(250);
/// How long keys outlast their window, for the sake of hosts whose clocks are behind.
const CLOCK_SKEW: Duration = Duration::from_secs(10);
const CLIENTS_PER_PAGE: usize = 32;
/// A process denies further clients in a window. Authenticate clients before you count them.
const MAX_CLIENTS: usize = 20_000;
const MAX_NAME_BYTES: usize = 256;

/// The value of one key: some clients and their counts.
type Page = BTreeMap<String, u64>;

pub struct Usage {
    shared: SharedKeys,
    /// Differs after a restart, so that a process never overwrites its predecessor's counts.
    writer: String,
    limit: u64,
    window_secs: u64,
    window: Window,
    /// Follows the keys of the current window.
    watch: Option<Watch<SharedEntry>>,
}

#[derive(Default)]
struct Window {
    /// In seconds since 1970.
    end: u64,
    pages: Vec<Page>,
    page_of: HashMap<String, usize>,
    changed_pages: BTreeSet<usize>,
    pages_of_others: HashMap<Key, Page>,
    counted_by_others: HashMap<String, u64>,
}

impl Usage {
    /// Waits for the join, because the counts are unknown until then. `now` is the Unix time.
    pub fn new(node: &Node, limit: u64, window_secs: u64, now: Duration) -> Result<Usage, Error> {
        node.wait_joined(Duration::from_secs(60))?;
        let shared = node.shared();
        let writer = format!("{}-{}", node.addr(), node.generation());
        let mut usage =
            Usage { shared, writer, limit, window_secs, window: Window::default(), watch: None };
        usage.tick(now)?;
        Ok(usage)
    }

    /// The client's requests in this window, on all members.
    pub fn used(&self, client: &str) -> u64 {
        let Window { pages, page_of, counted_by_others, .. } = &self.window;
        let own = page_of.get(client).map_or(0, |page| pages[*page][client]);
        own.saturating_add(counted_by_others.get(client).copied().unwrap_or(0))
    }

    /// Counts a request if it is within the limit. This never waits for the network.
    pub fn allow(&mut self, client: &str) -> bool {
        let clients = self.window.page_of.len();
        let has_room = clients < MAX_CLIENTS || self.window.page_of.contains_key(client);
        if !has_room || client.len() > MAX_NAME_BYTES || self.used(client) >= self.limit {
            return false;
        }
        let Window { pages, page_of, changed_pages, .. } = &mut self.window;
        let page = *page_of.entry(client.to_owned()).or_insert(clients / CLIENTS_PER_PAGE);
        if page == pages.len() {
            pages.push(Page::new());
        }
        *pages[page].entry(client.to_owned()).or_default() += 1;
        changed_pages.insert(page);
        true
    }

    /// Exchanges counts with the cluster. Call it every `TICK`, and once more before you leave.
    /// After an error, such as a full table, the next call tries again.
    pub fn tick(&mut self, now: Duration) -> Result<(), Error> {
        let end = (now.as_secs() / self.window_secs + 1) * self.window_secs;
        // A clock that steps back must not start a window again, and overwrite its counts.
        if end > self.window.end {
            self.window = Window { end, ..Window::default() };
            self.watch = Some(self.shared.watch(&format!("usage/{end}/")));
        }
        let window = &mut self.window;
        let own_prefix = format!("usage/{}/{}/", window.end, self.writer);
        for change in self.watch.iter().flat_map(Watch::try_iter) {
            let is_own = change.entry().key.starts_with(&own_prefix);
            if !is_own && !matches!(change, Change::Removed(_)) {
                window.merge(change.entry());
            }
        }

        let options = SetOptions::new().ttl(Duration::from_secs(window.end) - now + CLOCK_SKEW);
        while let Some(&page) = window.changed_pages.first() {
            self.shared.set_with(&format!("{own_prefix}{page}"), &window.pages[page], options)?;
            window.changed_pages.remove(&page);
        }
        Ok(())
    }
}

impl Window {
    /// Adds what another process has counted on this page since we last saw it.
    fn merge(&mut self, entry: &SharedEntry) {
        let known = self.pages_of_others.entry(entry.key.clone()).or_default();
        for (client, count) in entry.decode::<Page>().unwrap_or_default() {
            let before = known.insert(client.clone(), count).unwrap_or(0);
            let sum = self.counted_by_others.entry(client).or_default();
            *sum = sum.saturating_add(count.saturating_sub(before));
        }
    }
}

/// Stands in for your request handlers.
fn serve(usage: &Mutex<Usage>) {
    for client in io::stdin().lines().map_while(Result::ok) {
        let mut usage = usage.lock().unwrap();
        let verdict = if usage.allow(&client) { "allowed" } else { "denied" };
        println!("{client} is {verdict}, and has used {}", usage.used(&client));
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let args: Vec<String> = env::args().skip(1).collect();
    let [bind, seeds @ ..] = &args[..] else { return Err("usage: BIND [SEED...]".into()) };
    let node = Node::builder().settings_from_env().bind(bind).seeds(seeds).start()?;
    let usage = Arc::new(Mutex::new(Usage::new(&node, 10, 60, UNIX_EPOCH.elapsed()?)?));
    // Until now, there were no counts to hand over, so a signal could simply end a slow join.
    let is_ending = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, is_ending.clone())?;
    }
    println!("{} is up", node.addr());
    thread::spawn({
        let usage = usage.clone();
        move || serve(&usage)
    });

    while !is_ending.load(Ordering::SeqCst) {
        node.ensure_running()?;
        if let Err(error) = usage.lock().unwrap().tick(UNIX_EPOCH.elapsed()?) {
            eprintln!("cannot share the counts: {error}");
        }
        thread::sleep(TICK);
    }
    // Stop taking requests first, here by keeping the lock. Leaving then hands over the last
    // counts.
    let mut usage = std::mem::ManuallyDrop::new(usage.lock().unwrap());
    usage.tick(UNIX_EPOCH.elapsed()?)?;
    Ok(node.leave(Duration::from_secs(60))?)
}
