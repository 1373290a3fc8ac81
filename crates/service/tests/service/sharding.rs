//! Sharding: all callers use the same provider for a key. Few keys move when a provider is added or
//! removed.

use std::collections::BTreeMap;
use std::thread;

use grapevine_service::Service;
use serde_json::{Value, json};

use crate::harness::{
    Fake, LONG, by, echo, finds_offers, first, join, refusing, server, with_others,
};

/// Returns the provider of each key.
fn places(caller: &Service, keys: std::ops::Range<usize>) -> BTreeMap<usize, String> {
    let place = |key: usize| {
        (key, by(&caller.call("a:1").shard(key.to_string()).send::<Value>().unwrap()).to_owned())
    };
    let halves = [keys.start..keys.len() / 2, keys.len() / 2..keys.end];
    thread::scope(|scope| {
        let halves = halves.map(|keys| scope.spawn(move || keys.map(place).collect::<Vec<_>>()));
        halves.into_iter().flat_map(|half| half.join().unwrap()).collect()
    })
}

fn provider(seed: &Service, name: &str) -> Service {
    let provider = join(seed, server());
    provider.wait_joined(LONG).unwrap();
    echo(&provider, "a:1", name);
    provider
}

#[test]
fn a_key_has_the_same_provider_from_every_caller() {
    let _others = with_others();
    let callers = first(Service::builder());
    let other = join(&callers, Service::builder());
    // One member offers only another action, and one has this action but accepts no calls.
    let server_only = join(&callers, server());
    echo(&server_only, "b:1", "other");
    let private = join(&callers, Service::builder());
    echo(&private, "a:1", "private");
    let providers = ["0", "1", "2"].map(|name| provider(&callers, name));
    let everyone: Vec<&Service> =
        [&callers, &other, &server_only, &private].into_iter().chain(&providers).collect();
    for service in &everyone {
        let own = providers.iter().any(|provider| std::ptr::eq(provider, *service));
        finds_offers(
            service,
            "a:1",
            if own {
                2 + usize::from(service.node().member(service.node().addr()).is_some())
            } else {
                3
            },
        );
    }
    let expected = places(&callers, 0..100);
    for (n, service) in everyone.iter().enumerate() {
        assert_eq!(places(service, 0..100), expected, "caller {n}");
    }
    let mut names: Vec<&String> = expected.values().collect();
    names.sort();
    names.dedup();
    assert_eq!(names, ["0", "1", "2"]);
}

/// Other members know only the patterns within the pins. The provider has to use the same ones.
#[test]
fn pins_do_not_change_the_provider_of_a_key() {
    let _others = with_others();
    let caller = first(Service::builder());
    let start = |name: &str| {
        let provider = join(&caller, server().pin("a:1,cmd:*").pin("c:1,cmd:*,zone:*"));
        echo(&provider, "cmd:*", name);
        provider
    };
    let providers = ["0", "1", "2"].map(start);
    for service in providers.iter().chain([&caller]) {
        assert!(service.wait_for("a:1,cmd:x", crate::harness::LONG).is_ok());
        // A provider that is joining leaves its shards to the others.
        service.wait_joined(crate::harness::LONG).unwrap();
        finds_offers(service, "a:1,cmd:*", 3);
    }
    let message = json!({"a": 1, "cmd": "x"});
    for key in 0..50 {
        let key = key.to_string();
        let expected = caller.call(&message).shard(&key).send::<Value>().unwrap();
        for provider in &providers {
            assert_eq!(
                provider.call(&message).shard(&key).send::<Value>().unwrap(),
                expected,
                "{key}"
            );
        }
    }
    // Actions outside the pins run locally.
    for (provider, name) in providers.iter().zip(["0", "1", "2"]) {
        assert_eq!(by(&provider.call("b:1,cmd:x").shard("k").send::<Value>().unwrap()), name);
    }
}

#[test]
#[ignore = "slow"]
fn only_the_share_of_an_added_or_removed_provider_moves() {
    let _others = with_others();
    const KEYS: usize = 500;
    let caller = first(Service::builder());
    let mut providers: Vec<Service> = (0..4).map(|n| provider(&caller, &n.to_string())).collect();
    finds_offers(&caller, "a:1", 4);
    let four = places(&caller, 0..KEYS);

    providers.push(provider(&caller, "4"));
    finds_offers(&caller, "a:1", 5);
    let five = places(&caller, 0..KEYS);
    let moved: Vec<&usize> = five.keys().filter(|key| five[key] != four[key]).collect();
    println!("one more than 4: {} of {KEYS} keys move, a fifth is {}", moved.len(), KEYS / 5);
    assert!(moved.iter().all(|key| five[key] == "4"), "keys move only to the new provider");
    // The mean is 100, with a standard deviation of 9.
    assert!((45..=155).contains(&moved.len()), "{}", moved.len());

    let gone = providers.remove(1);
    gone.close();
    finds_offers(&caller, "a:1", 4);
    let left = places(&caller, 0..KEYS);
    let moved: Vec<&usize> = left.keys().filter(|key| left[key] != five[key]).collect();
    println!("one of 5 goes: {} of {KEYS} keys move", moved.len());
    assert!(moved.iter().all(|key| five[key] == "1"), "only keys of the removed provider move");
    assert_eq!(moved.len(), five.values().filter(|name| *name == "1").count());
    let mut shares: BTreeMap<&str, usize> = BTreeMap::new();
    left.values().for_each(|name| *shares.entry(name).or_default() += 1);
    println!("shares of {KEYS} keys: {shares:?}");
    assert!(
        shares.len() == 4 && shares.values().all(|share| (65..=185).contains(share)),
        "{shares:?}"
    );
    // All other keys keep their provider.
    assert!(five.iter().all(|(key, name)| name == "1" || left[key] == *name));
}

#[test]
fn keys_of_an_unreachable_provider_go_to_the_next_one() {
    let _others = with_others();
    let caller = first(Service::builder());
    let fakes =
        ["0", "1", "2"].map(|name| Fake::start(move |line| line.answer(&json!({"by": name}))));
    fakes.iter().for_each(|fake| caller.client(&fake.addr(), "a:1").unwrap());
    let three = places(&caller, 0..300);
    let (_socket, gone) = refusing();
    caller.client(&gone, "a:1").unwrap();
    assert_eq!(
        places(&caller, 0..300),
        three,
        "keys of the unreachable provider stay where they were"
    );
    let errors = caller.stats().call_errors;
    assert_eq!(errors, 0);
}
