use grapevine::{Delivery, Error, Node, Topic};
use std::{collections::HashMap, sync::Mutex};

fn invalidate(node: &Node, key: &str) -> Result<(), Error> {
    Topic::new(node, "invalidations")?.publish(key)
}

/// Runs until the node stops, so give it a thread. Start caching once the node has joined.
fn follow(node: &Node, cache: &Mutex<HashMap<String, Vec<u8>>>) -> Result<(), Error> {
    for delivery in Topic::new(node, "invalidations")?.subscribe().iter() {
        let mut cache = cache.lock().unwrap();
        match delivery {
            Delivery::Message(message) => match message.value.as_str() {
                Some(key) => drop(cache.remove(key)),
                None => cache.clear(), // not a string, so we can't tell which entry is stale
            },
            Delivery::Missed { .. } => cache.clear(),
        }
    }
    Ok(())
}
