//! A sharded cache with invalidation. One member loads each key from the database, and the others
//! get it from that member and keep a copy.
//!
//! The owner may not have seen an invalidation yet when another member asks it for the new value.
//! So every request says how old the value may be, and every reply how old it is, like `max-age`
//! and `Age` in HTTP (RFC 9111, section 4.2.3). That needs neither versions nor synchronized
//! clocks. It promises that:
//!
//! - on a healthy network, no read is stale a second after `invalidate`;
//! - whatever crashes or is cut off, no read gets a value that was loaded over `max_age` before;
//! - a read only fails if the database does.
//!
//! **Reads can be stale** for up to `max_age` in a partition, or if a writer crashes before its
//! invalidation is out. Concurrent misses for one key each go to the database.
//!
//! ```sh
//! mkdir data    # stands in for the database
//! cargo run --example cache -- data 127.0.0.1:4444 127.0.0.1:4445 127.0.0.1:5556
//! cargo run --example cache -- data 127.0.0.1:5555 127.0.0.1:4445 127.0.0.1:5556
//! ```
//!
//! The first address accepts calls, and gossip uses the next port up. Both members are seeds, so
//! that either can restart while the other is down.
//!
//! Type `KEY=VALUE` to write, `KEY` to read, and Ctrl-D to leave. To copy this file, you need the
//! `env_logger` and `serde` crates.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{env, error::Error, fs, io, process, thread};

use grapevine_cluster::{Delivery, Node, RecvTimeoutError, Subscription, Topic};
use grapevine_service::Service;
use serde::{Deserialize, Serialize};

const GET: &str = "role:cache,cmd:get";
/// How long to wait for the owner before going to the database. Allow for your slowest query.
const OWNER_TIMEOUT: Duration = Duration::from_secs(1);
/// Each member may hold this many items, so choose it by their size.
const MAX_ENTRIES: usize = 100_000;

/// What you cache. For bytes, use a `grapevine_cluster::Value`, or calls send them as a list of
/// numbers.
pub type Item = Option<String>;
type Load = dyn Fn(&str) -> io::Result<Item> + Send + Sync;

#[derive(Serialize, Deserialize)]
struct Request {
    key: String,
    max_age: Duration,
}

#[derive(Serialize, Deserialize)]
struct Reply {
    item: Item,
    age: Duration,
}

pub struct Cache {
    service: Service,
    invalidations: Topic,
    store: Arc<Store>,
}

struct Store {
    load: Box<Load>,
    max_age: Duration,
    state: Mutex<State>,
}

struct State {
    /// Each item, and when its query began.
    items: HashMap<String, (Item, Instant)>,
    invalidated: HashMap<String, Instant>,
    /// We may have missed any invalidation before this time.
    complete_since: Instant,
}

impl Cache {
    /// `load` must see every write that has completed, so don't let it read from a lagging replica.
    pub fn start(
        service: &Service,
        max_age: Duration,
        load: impl Fn(&str) -> io::Result<Item> + Send + Sync + 'static,
    ) -> Result<Cache, Box<dyn Error>> {
        let invalidations = service.node().topic("cache/invalidate")?;
        let messages = invalidations.subscribe();
        service.wait_joined(Duration::from_secs(60))?;
        let state = Mutex::new(State::new());
        let store = Arc::new(Store { load: Box::new(load), max_age, state });

        let follower = store.clone();
        thread::spawn(move || follower.follow(&messages));
        let owner = store.clone();
        service.add(GET, move |Request { key, max_age }| {
            Ok(owner.get(&key, max_age, |_| owner.query(&key))?)
        })?;
        Ok(Cache { service: service.clone(), invalidations, store })
    }

    pub fn get(&self, key: &str) -> io::Result<Item> {
        let ask_owner = |max_age| {
            let call = self.service.call((GET, Request { key: key.to_owned(), max_age }));
            let reply = call.shard(key).idempotent().timeout(OWNER_TIMEOUT).send();
            reply.or_else(|_| self.store.query(key))
        };
        Ok(self.store.get(key, self.store.max_age, ask_owner)?.item)
    }

    /// Call this after the write has committed. Beyond about 2,000 calls a second, it waits.
    pub fn invalidate(&self, key: &str) -> Result<(), grapevine_cluster::Error> {
        // Our own message would come too late for a read that follows right away.
        self.store.state.lock().unwrap().invalidate(Some(key));
        self.invalidations.publish(key)
    }
}

impl Store {
    /// Returns the cached item if it is young enough, or else has `fetch` get one that is.
    fn get(
        &self,
        key: &str,
        max_age: Duration,
        fetch: impl FnOnce(Duration) -> io::Result<Reply>,
    ) -> io::Result<Reply> {
        let state = self.state.lock().unwrap();
        let now = Instant::now();
        let changed = *state.invalidated.get(key).unwrap_or(&state.complete_since);
        let max_age = max_age.min(self.max_age).min(now - changed);
        let fresh = state.items.get(key).filter(|(_, loaded)| now - *loaded < max_age);
        if let Some((item, loaded)) = fresh {
            return Ok(Reply { item: item.clone(), age: now - *loaded });
        }
        drop(state);

        // The age counts from before the fetch, so an invalidation in the meantime still applies.
        let reply = fetch(max_age)?;
        let items = &mut self.state.lock().unwrap().items;
        if items.len() < MAX_ENTRIES || items.contains_key(key) {
            items.insert(key.to_owned(), (reply.item.clone(), now - reply.age));
        }
        Ok(reply)
    }

    fn query(&self, key: &str) -> io::Result<Reply> {
        Ok(Reply { item: (self.load)(key)?, age: Duration::ZERO })
    }

    /// Applies invalidations and drops what is too old to matter, until the node stops.
    fn follow(&self, messages: &Subscription<Delivery>) {
        let mut swept = Instant::now();
        loop {
            let delivery = messages.recv_timeout(self.max_age / 4);
            let mut state = self.state.lock().unwrap();
            match delivery {
                Ok(Delivery::Message(message)) => state.invalidate(message.value.as_str()),
                Ok(Delivery::Missed { .. }) => state.invalidate(None),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if swept.elapsed() >= self.max_age / 4 {
                state.items.retain(|_, (_, loaded)| loaded.elapsed() < self.max_age);
                state.invalidated.retain(|_, at| at.elapsed() < self.max_age);
                swept = Instant::now();
            }
        }
    }
}

impl State {
    fn new() -> State {
        State { items: HashMap::new(), invalidated: HashMap::new(), complete_since: Instant::now() }
    }

    /// Invalidates one key, or all of them.
    fn invalidate(&mut self, key: Option<&str>) {
        match key {
            Some(key) if self.invalidated.len() < MAX_ENTRIES => {
                self.invalidated.insert(key.to_owned(), Instant::now());
            }
            _ => *self = State::new(),
        }
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let args: Vec<String> = env::args().skip(1).collect();
    let [directory, listen, seeds @ ..] = &args[..] else {
        return Err("usage: DIRECTORY LISTEN [SEED...]".into());
    };
    let directory = PathBuf::from(directory);
    let draft = directory.join(format!("draft-{}", process::id()));
    let file_of = move |key: &str| directory.join(format!("{:02x?}", key.as_bytes()));
    let load = {
        let file_of = file_of.clone();
        move |key: &str| match fs::read_to_string(file_of(key)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            text => text.map(Some),
        }
    };
    let gossip = Node::builder().settings_from_env().seeds(seeds);
    let service = Service::builder().listen(listen).gossip(gossip).start()?;
    let cache = Cache::start(&service, Duration::from_secs(30), load)?;
    println!("{} is up", service.node().addr());

    for line in io::stdin().lines() {
        let line = line?;
        if let Some((key, value)) = line.split_once('=') {
            fs::write(&draft, value)?;
            fs::rename(&draft, file_of(key))?;
            cache.invalidate(key)?;
        } else {
            println!("{line} is {:?}", cache.get(&line)?);
        }
    }
    // Do this on SIGTERM too, as in `restart.rs`. After a crash, every member empties its cache.
    Ok(service.leave(Duration::from_secs(10))?)
}
