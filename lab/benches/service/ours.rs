//! Grapevine's side: a service that offers `role:api,cmd:add`, and one that finds it by gossip and
//! calls it.

use std::time::Duration;

use grapevine_cluster::keyring::{Keyring, SecretKey};
use grapevine_cluster::{Builder, Node};
use grapevine_service::{Failure, Service};
use serde::{Deserialize, Serialize};

use crate::Outcome;

const PATTERN: &str = "role:api,cmd:add";
/// The timeout for finding a provider.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
struct Numbers {
    left: i64,
    right: i64,
}

#[derive(Serialize, Deserialize)]
struct Sum {
    result: i64,
}

/// Returns a node builder, with an encryption key if `is_keyed` is set.
fn node(is_keyed: bool) -> Outcome<Builder> {
    let node = Node::builder();
    if !is_keyed {
        return Ok(node);
    }
    let key: SecretKey = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=".parse()?;
    Ok(node.keyring(Keyring::new(key)))
}

/// Starts a provider with the default settings.
pub fn provide(is_keyed: bool) -> Outcome<Service> {
    let service = Service::builder().listen("127.0.0.1:0").gossip(node(is_keyed)?).start()?;
    service.add(PATTERN, |numbers: Numbers| {
        let result = numbers
            .left
            .checked_add(numbers.right)
            .ok_or(Failure::new("overflow", "the sum is too large"))?;
        Ok(Sum { result })
    })?;
    Ok(service)
}

/// A service that calls the provider.
pub struct Client(Service);

impl Client {
    pub fn start(seed: &str, is_keyed: bool) -> Outcome<Client> {
        let service = Service::builder().gossip(node(is_keyed)?.seed(seed)).start()?;
        if service.wait_for(PATTERN, TIMEOUT).is_err() {
            return Err(format!("no provider of {PATTERN} was found within {TIMEOUT:?}").into());
        }
        Ok(Client(service))
    }

    pub fn add(&self, left: i64, right: i64) -> Outcome<()> {
        let sum: Sum = self.0.act((PATTERN, Numbers { left, right }))?;
        if sum.result == left + right { Ok(()) } else { Err("the sum is wrong".into()) }
    }
}
