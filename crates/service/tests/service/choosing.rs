//! Provider selection prefers the most specific pattern, then a local action, then the less busy of
//! two providers. Calls without a provider fail.

use std::collections::BTreeMap;
use std::thread;
use std::time::Instant;

use grapevine_service::{ActError, Service};
use serde_json::{Value, json};

use crate::common::{ms, secs};
use crate::harness::{
    Client, Fake, Gate, LONG, all_are_called, by, caller_and_provider, echo, finds, finds_offers,
    first, join, refused, request, server, until, with_others,
};

#[test]
fn the_most_specific_pattern_wins_and_then_this_program() {
    let _others = with_others();
    let (here, there) = caller_and_provider(server());
    echo(&there, "a:1,b:2", "there");
    finds(&here, "a:1,b:2");
    echo(&here, "a:1", "here");
    assert_eq!(by(&here.act::<Value>("a:1,b:2").unwrap()), "there");
    assert_eq!(by(&here.act::<Value>("a:1").unwrap()), "here");
    echo(&here, "a:1,b:2", "here, as specific");
    assert_eq!(by(&here.act::<Value>("a:1,b:2").unwrap()), "here, as specific");
    assert_eq!(by(&there.act::<Value>("a:1,b:2").unwrap()), "there");
}

#[test]
fn call_goes_to_the_selected_member() {
    let _others = with_others();
    let caller = first(server());
    let (one, two) = (join(&caller, server()), join(&caller, server()));
    for (service, name) in [(&caller, "own"), (&one, "one"), (&two, "two")] {
        echo(service, "cmd:render", name);
    }
    echo(&two, "cmd:render,size:large", "two, large");
    finds_offers(&caller, "cmd:render", 3);
    finds(&caller, "cmd:render,size:large");
    for (service, name) in [(&caller, "own"), (&one, "one"), (&two, "two")] {
        let call = || caller.call("cmd:render,size:small").to(service.node().addr());
        assert!((0..5).all(|_| by(&call().send::<Value>().unwrap()) == name));
    }
    let large = caller.call("cmd:render,size:large").to(two.node().addr());
    assert_eq!(by(&large.send::<Value>().unwrap()), "two, large");
    let unknown = caller.call("cmd:print").to(one.node().addr()).send::<Value>();
    assert!(matches!(unknown, Err(ActError::NotFound { .. })), "{unknown:?}");
}

/// A router adds a key to its message. The new call reaches the shard, not the router.
#[test]
fn a_handler_that_sends_its_message_on_reaches_the_more_specific_action() {
    let _others = with_others();
    let (router, shard) = caller_and_provider(server());
    echo(&shard, "shard:1,timeline:list", "shard");
    finds(&router, "shard:1,timeline:list");
    let handle = router.clone();
    router
        .add("timeline:list", move |mut message: Value| {
            message["shard"] = json!(1);
            Ok(handle.act::<Value>(message)?)
        })
        .unwrap();
    assert_eq!(by(&router.act::<Value>("timeline:list,user:anna").unwrap()), "shard");
    // The handler owns a handle to the service, so dropping it would not stop the service.
    router.close();
}

#[test]
fn among_the_others_the_most_specific_pattern_wins() {
    let _others = with_others();
    let caller = first(Service::builder());
    let (general, special) =
        (join(&caller, server().fallback("role:api")), join(&caller, server()));
    echo(&general, "role:api", "general");
    echo(&special, "role:api,cmd:special", "special");
    let outside = Fake::start(|line| line.answer(&json!({"by": "outside"})));
    caller.client(&outside.addr(), "role:api,zone:eu").unwrap();
    finds_offers(&caller, "role:api", 1);
    finds_offers(&caller, "role:api,cmd:special", 1);
    for _ in 0..20 {
        assert_eq!(by(&caller.act::<Value>("role:api,cmd:special").unwrap()), "special");
        assert_eq!(by(&caller.act::<Value>("role:api,cmd:other").unwrap()), "general");
        assert_eq!(by(&caller.act::<Value>("role:api,zone:eu").unwrap()), "outside");
    }
    special.remove("role:api,cmd:special").unwrap();
    finds_offers(&caller, "role:api,cmd:special", 0);
    assert_eq!(by(&caller.act::<Value>("role:api,cmd:special").unwrap()), "general");
}

/// With two providers, each call goes to the one with fewer pending calls.
#[test]
fn the_less_loaded_of_two_gets_the_call() {
    let _others = with_others();
    let caller = first(Service::builder());
    let providers = [join(&caller, server()), join(&caller, server())];
    let gates = providers.each_ref().map(|provider| Gate::new(provider, "a:1"));
    all_are_called(&caller, &[&providers[0], &providers[1]]);
    finds_offers(&caller, "a:1", 2);
    let before: u64 = calls(&caller);
    thread::scope(|scope| {
        for _ in 0..10 {
            let before = in_flight(&caller);
            scope.spawn(|| caller.act::<Value>("a:1").unwrap());
            until("the call is pending", || {
                in_flight(&caller).iter().sum::<usize>() == before.iter().sum::<usize>() + 1
            });
        }
        assert_eq!(in_flight(&caller), [5, 5]);
        // One provider has answered four calls, so it gets the next four.
        (0..5).for_each(|_| drop((gates[0].begun(), gates[1].begun())));
        (0..4).for_each(|_| gates[0].let_one_end());
        until("four are done", || in_flight(&caller).iter().sum::<usize>() == 6);
        for _ in 0..4 {
            scope.spawn(|| caller.act::<Value>("a:1").unwrap());
            gates[0].begun();
        }
        assert_eq!(gates[1].more_begun(), 0);
        gates.into_iter().for_each(Gate::open);
    });
    assert_eq!(in_flight(&caller), [0, 0]);
    assert_eq!(calls(&caller) - before, 14);
}

fn calls(caller: &Service) -> u64 {
    caller.stats().providers.iter().map(|provider| provider.calls).sum()
}

fn in_flight(caller: &Service) -> Vec<usize> {
    caller.stats().providers.iter().map(|provider| provider.in_flight).collect()
}

/// Calls are distributed evenly over idle providers.
#[test]
fn idle_providers_share_the_calls() {
    let _others = with_others();
    let caller = first(Service::builder());
    let providers: Vec<Service> = (0..4).map(|_| join(&caller, server())).collect();
    for (n, provider) in providers.iter().enumerate() {
        echo(provider, "a:1", &n.to_string());
    }
    finds_offers(&caller, "a:1", 4);
    all_are_called(&caller, &providers.iter().collect::<Vec<_>>());
    let mut shares: BTreeMap<String, usize> = BTreeMap::new();
    for _ in 0..200 {
        *shares.entry(by(&caller.act::<Value>("a:1").unwrap()).to_owned()).or_default() += 1;
    }
    // 50 each, with a standard deviation of 6.
    assert!(
        shares.len() == 4 && shares.values().all(|share| (14..=86).contains(share)),
        "{shares:?}"
    );
}

#[test]
fn calls_without_a_provider_fail_at_once() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    echo(&provider, "role:api,cmd:add", "add");
    finds(&caller, "role:api,cmd:add");
    for service in [&caller, &provider] {
        let begun = Instant::now();
        // Try a message within an offered pattern, one outside every pattern, and an empty one.
        for message in ["role:api,cmd:nosuch", "role:none", "{}"] {
            let error = service.act::<Value>(message).unwrap_err();
            assert!(matches!(error, ActError::NotFound { .. }), "{message}: {error}");
            assert_eq!(error.code(), "act_not_found");
        }
        let error = service.act::<Value>("role:api,cmd:nosuch").unwrap_err().to_string();
        assert!(error.contains("cmd:nosuch"), "{error}");
        assert!(matches!(service.call("role:none").tell(), Err(ActError::NotFound { .. })));
        assert!(matches!(
            service.call("role:none").shard("key").send::<Value>(),
            Err(ActError::NotFound { .. })
        ));
        assert!(begun.elapsed() < secs(10), "{:?}", begun.elapsed());
    }
    assert_eq!(provider.stats().requests, 0, "no call was sent");
}

#[test]
fn wait_for_returns_when_the_action_is_offered() {
    let _others = with_others();
    let caller = first(server());
    assert!(caller.wait_for("a:1", ms(1)).is_err());
    assert!(caller.wait_for("a:1:2", LONG).is_err(), "this is not a message");
    thread::scope(|scope| {
        let waiting = scope.spawn(|| caller.wait_for("a:1,x:7", LONG).is_ok());
        let provider = join(&caller, server());
        echo(&provider, "a:1", "there");
        assert!(waiting.join().unwrap());
        // Local actions and services outside the cluster don't depend on gossip.
        let waiting = scope.spawn(|| caller.wait_for("b:1", LONG).is_ok());
        echo(&caller, "b:1", "here");
        assert!(waiting.join().unwrap());
        let waiting = scope.spawn(|| caller.wait_for(json!({"c": 1}), LONG).is_ok());
        caller.client("127.0.0.1:1", "c:1").unwrap();
        assert!(waiting.join().unwrap());
        let waiting = scope.spawn(|| caller.wait_for("d:1", LONG).is_ok());
        caller.close();
        assert!(!waiting.join().unwrap());
    });
}

#[test]
fn calls_that_expect_no_answer_do_not_wait() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let gate = Gate::new(&provider, "a:1");
    finds(&caller, "a:1");
    for service in [&caller, &provider] {
        service.call("a:1,n:5").tell().unwrap();
        // The handler runs, and does not return yet.
        assert_eq!(gate.begun()["n"], 5);
    }
    gate.open();
    let stats = caller.stats();
    assert_eq!((stats.calls, refused(&stats, "late_response")), (1, 0), "no answer was sent");
    // Requests that expect no answer get neither results nor errors.
    let mut client = Client::of(&provider);
    for act in [json!({"a": 1, "n": 6}), json!({"none": 1}), json!({"a": {"deep": 1}})] {
        let mut line = request("x/1", &act);
        line["sync"] = json!(false);
        client.send(&line);
    }
    let answer = client.act("x/2", &json!({"a": 1, "n": 7}));
    assert_eq!((answer["id"].as_str(), &answer["res"]["message"]["n"]), (Some("x/2"), &json!(7)));
}

#[test]
fn a_pin_is_enforced() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server().pin("role:api").pin("role:shop,cmd:*"));
    for pattern in ["role:api,cmd:add", "role:secret", "cmd:any", "role:shop"] {
        echo(&provider, pattern, pattern);
    }
    // The last one.
    finds(&caller, "role:shop,cmd:buy");
    let offered: Vec<String> =
        caller.services()[0].patterns.iter().map(ToString::to_string).collect();
    assert_eq!(offered, ["cmd:*,role:shop", "cmd:add,role:api"]);
    assert!(matches!(caller.act::<Value>("role:secret"), Err(ActError::NotFound { .. })));
    assert_eq!(by(&caller.act::<Value>("role:api,cmd:add").unwrap()), "role:api,cmd:add");
    assert_eq!(by(&caller.act::<Value>("role:shop,cmd:buy").unwrap()), "role:shop");
    // Local calls aren't affected.
    assert_eq!(by(&provider.act::<Value>("role:secret").unwrap()), "role:secret");
    // Clients that ignore the advertisement get the same error as from Seneca.
    let mut client = Client::of(&provider);
    for (n, act) in
        [json!({"role": "secret"}), json!({"role": "shop"}), json!({"cmd": "any"}), json!({})]
            .iter()
            .enumerate()
    {
        let answer = client.act(&n.to_string(), act);
        assert_eq!(answer["error"]["code"], "act_not_found", "{act}");
        assert_eq!(
            (&answer["error"]["seneca"], &answer["error"]["eraro"]),
            (&json!(true), &json!(true))
        );
    }
    assert_eq!(
        client.act("ok", &json!({"role": "api", "cmd": "add"}))["res"]["by"],
        "role:api,cmd:add"
    );
}

/// Other members know the action by a longer pattern than the one it was registered with.
#[test]
fn own_action_is_preferred_if_all_have_the_same_pin() {
    let _others = with_others();
    let first = first(server().pin("role:api,cmd:add"));
    let second = join(&first, server().pin("role:api,cmd:add"));
    echo(&first, "cmd:add", "first");
    echo(&second, "cmd:add", "second");
    for (service, name) in [(&first, "first"), (&second, "second")] {
        finds_offers(service, "cmd:add,role:api", 2);
        for _ in 0..10 {
            assert_eq!(by(&service.act::<Value>("role:api,cmd:add").unwrap()), name);
        }
    }
}

#[test]
fn a_call_takes_one_hop() {
    let _others = with_others();
    let caller = first(server());
    let (adder, other) = (join(&caller, server()), join(&caller, server()));
    echo(&adder, "role:api,cmd:add", "add");
    echo(&other, "role:api,cmd:mcl", "mcl");
    for cmd in ["add", "mcl"] {
        finds(&caller, &format!("role:api,cmd:{cmd}"));
        assert_eq!(by(&caller.act::<Value>(("role:api", json!({"cmd": cmd}))).unwrap()), cmd);
    }
    let requests = [&caller, &adder, &other].map(|service| service.stats().requests);
    assert_eq!(requests, [0, 1, 1]);
}

#[test]
fn metrics_have_buckets_that_add_up() {
    let _others = with_others();
    let service = server().start().unwrap();
    echo(&service, "a:1", "a");
    for _ in 0..3 {
        service.act::<serde_json::Value>("a:1").unwrap();
    }
    let text = service.metrics();
    let value = |name: &str| {
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix("grapevine_service_")?.strip_prefix(name));
        line.unwrap_or_else(|| panic!("{name}: {text}")).trim().parse::<f64>().unwrap()
    };
    assert_eq!(value("calls_total"), 3.0);
    assert_eq!(value("call_duration_seconds_bucket{le=\"10\"}"), 3.0);
    assert_eq!(value("call_duration_seconds_bucket{le=\"+Inf\"}"), 3.0);
    assert_eq!(value("call_duration_seconds_count"), 3.0);
    assert!(value("call_duration_seconds_sum") > 0.0);
}
