//! More than two processes: a real client of a cluster, pins, nested calls, chains and loops.

use grapevine_service::{ActError, Failure, Service};
use serde_json::{Value, json};

use crate::node::{Client, Server};
use crate::service::{TIMEOUT, TestService, settings, versions, wait_until};

/// The two roles in the README of seneca-gossip: a client with the pin role:api, and a service,
/// here one of three. The service runs calls from outside the cluster itself, and never passes
/// them on.
#[test]
fn a_client_of_one_service_in_a_cluster_of_three() {
    if versions().is_empty() {
        return;
    }
    let first = TestService::start_as(settings().pin("role:api"));
    let seed = first.service.node().addr().to_string();
    let others = ["second", "third"].map(|_| {
        TestService::start_as(
            settings().pin("role:api").gossip(grapevine_cluster::Node::builder().seed(&seed)),
        )
    });
    for (ours, name) in
        [&first, &others[0], &others[1]].into_iter().zip(["first", "second", "third"])
    {
        ours.service
            .add("role:api,cmd:name", move |_: Value| Ok(json!({ "name": name })))
            .expect("an action");
    }
    others[0]
        .service
        .add("role:api,cmd:second", |_: Value| Ok(json!({ "second": true })))
        .expect("an action");
    assert!(first.service.wait_for("role:api,cmd:second", TIMEOUT).is_ok());
    wait_until("all services know each other", || {
        [&first, &others[0], &others[1]].iter().all(|ours| ours.service.services().len() == 3)
    });
    for version in versions() {
        let mut client = first.client(version);
        assert_eq!(
            client.call("role:api,cmd:add,left:2,right:3", json!({})),
            json!({ "ok": { "result": 5 } })
        );
        assert_eq!(
            client.call("role:api,cmd:mcl,left:2,right:3", json!({})),
            json!({ "ok": { "result": 6 } })
        );
        for _ in 0..20 {
            assert_eq!(
                client.call("role:api,cmd:name", json!({})),
                json!({ "ok": { "name": "first" } })
            );
        }
        assert_eq!(client.call("role:api,cmd:second", json!({}))["error"]["code"], "act_not_found");
        client.end();
    }
    assert_eq!(others.each_ref().map(|ours| ours.service.stats().requests), [0, 0]);
    // Its own calls go to the other services.
    assert_eq!(first.service.act::<Value>("role:api,cmd:second"), Ok(json!({ "second": true })));
    assert_eq!(others[0].service.stats().requests, 1);
}

#[test]
fn a_pin_is_enforced() {
    for version in versions() {
        let ours = TestService::start_as(settings().pin("role:api,cmd:*").pin("role:other"));
        for pattern in ["role:secret,cmd:add", "role:api", "role:other,cmd:add"] {
            ours.service
                .add(pattern, move |_: Value| Ok(json!({ "ran": pattern })))
                .expect("an action");
        }
        let mut client = ours.client_with(version, json!({}));
        let ran = |pattern: &str| json!({ "ok": { "ran": pattern } });
        assert_eq!(client.call("role:other,cmd:add", json!({})), ran("role:other,cmd:add"));
        assert_eq!(client.call("role:api,cmd:any", json!({})), ran("role:api"));
        for outside in ["role:secret,cmd:add", "role:api"] {
            let error = &client.call(outside, json!({}))["error"];
            assert_eq!(error["code"], "act_not_found", "{version} {outside}");
            // An action outside the pin gives the same error as an unknown one.
            let unknown = &client.call("role:unknown,cmd:add", json!({}))["error"];
            assert_eq!(unknown["code"], "act_not_found");
            assert_eq!(
                ours.service.act::<Value>(outside),
                Ok(json!({ "ran": outside })),
                "its own calls are not affected"
            );
        }
        client.end();
    }
}

/// We call a real server, whose handler calls our service before it answers.
#[test]
fn a_handler_of_theirs_calls_us_back() {
    for version in versions() {
        let ours = TestService::start();
        let far = ours.service.add("role:far,cmd:double", |message: Value| {
            let number = message["number"]
                .as_i64()
                .ok_or(Failure::new("no_number", "there is no number"))?;
            Ok(json!({ "double": 2 * number }))
        });
        far.expect("an action");
        let client = json!({ "port": ours.port(), "pin": "role:far" });
        let theirs = Server::start_at(version, 0, &json!({ "client": client, "role": "theirs" }));
        ours.service
            .client(&format!("127.0.0.1:{}", theirs.port), "role:theirs")
            .expect("a client");
        let relay = |message: Value| {
            let message = json!({ "act": "role:far,cmd:double", "message": message });
            ours.service.act::<Value>(("role:theirs,cmd:relay", message))
        };
        for number in 0..20 {
            assert_eq!(
                relay(json!({ "number": number })),
                Ok(json!({ "double": 2 * number })),
                "{version}"
            );
        }
        // Our handler's error passes through theirs and keeps its code.
        let error = relay(json!({})).expect_err("no number");
        assert!(matches!(error, ActError::Failed(_)), "{version}: {error:?}");
        assert_eq!(error.code(), "no_number", "{version}");

        // One level deeper: their client, our handler, their handler, our handler.
        let service = ours.service.clone();
        let deep = ours.service.add("role:api,cmd:deep", move |message: Value| {
            let message =
                json!({ "act": "role:far,cmd:double", "message": { "number": message["number"] } });
            Ok(service.act::<Value>(("role:theirs,cmd:relay", message))?)
        });
        deep.expect("an action");
        let mut client = ours.client(version);
        assert_eq!(
            client.call("role:api,cmd:deep,number:4", json!({})),
            json!({ "ok": { "double": 8 } })
        );
        let failed = client.call("role:api,cmd:deep", json!({}));
        assert_eq!(failed["error"]["details_orig"], "no_number", "through all of them: {failed}");
        client.end();
        // The handler owns a handle to the service, so dropping it would not stop the service.
        ours.service.close();
    }
}

/// Our service forwards calls from a client of one version to a server of the other one.
#[test]
fn calls_are_forwarded_between_two_versions() {
    for (calling, serving) in [("0.9", "3"), ("3", "0.9")] {
        if versions().is_empty() {
            return;
        }
        let theirs = Server::start_at(serving, 0, &json!({ "role": "theirs" }));
        let ours = TestService::start_as(
            settings().client(format!("127.0.0.1:{}", theirs.port), "role:theirs"),
        );
        let service = ours.service.clone();
        let forward = ours.service.add(
            "role:api,cmd:forward",
            move |mut message: serde_json::Map<String, Value>| {
                message.insert("role".to_owned(), json!("theirs"));
                message.insert("cmd".to_owned(), message["to"].clone());
                Ok(service.act::<Value>(message)?)
            },
        );
        forward.expect("an action");
        let mut client = ours.client(calling);
        let sum = client.call("role:api,cmd:forward,to:add,left:2,right:3", json!({}));
        assert_eq!(sum, json!({ "ok": { "result": 5 } }), "{calling} {serving}");
        let what = json!({ "text": "ä".repeat(100_000) });
        let echoed = client.call("role:api,cmd:forward,to:echo", json!({ "what": what }));
        assert!(echoed == json!({ "ok": { "what": what } }), "{calling} {serving}");
        for (to, code) in [("fail", "shelf_empty"), ("nosuch", "act_not_found")] {
            let error = &client.call("role:api,cmd:forward", json!({ "to": to }))["error"];
            assert_eq!(error["details_orig"], code, "{calling} {serving}");
        }
        client.end();
        ours.service.close();
    }
}

/// A message that returns to its sender is refused, and the call fails. This uses a 0.9.3 server,
/// because 3.38.0 exits when it forwards a message that came over TCP.
#[test]
fn message_loops_are_refused() {
    if versions().is_empty() {
        return;
    }
    let ours: Service = settings().start().expect("a service");
    let port = ours.local_addr().expect("it listens").port();
    let theirs =
        Server::start_at("0.9", 0, &json!({ "client": { "port": port, "pin": "role:circle" } }));
    ours.client(&format!("127.0.0.1:{}", theirs.port), "role:circle").expect("a client");
    let error = ours.act::<Value>("role:circle,cmd:any").expect_err("no service offers it");
    assert_eq!(error.code(), "message_loop", "{error:?}");
    assert_eq!(ours.stats().refused.get("message_loop"), Some(&1));
}

/// Our service has two clients whose pins overlap.
#[test]
fn the_more_specific_of_two_pins_is_used() {
    if versions().is_empty() {
        return;
    }
    let (old, new) =
        (Server::start("0.9"), Server::start_at("3", 0, &json!({ "pin": "role:api" })));
    let ours = settings()
        .client(format!("127.0.0.1:{}", old.port), "role:api")
        .client(format!("127.0.0.1:{}", new.port), "role:api,cmd:note");
    let ours = ours.start().expect("a service");
    let notes = |number: u64| Ok(json!({ "notes": number }));
    for number in 1..=3 {
        assert_eq!(ours.act::<Value>("role:api,cmd:note"), notes(number));
    }
    assert_eq!(ours.act::<Value>("role:api,cmd:noted"), notes(0), "the other server has no notes");
    let mut client = Client::start("3", new.port, &json!({}));
    assert_eq!(client.call("role:api,cmd:noted", json!({})), json!({ "ok": { "notes": 3 } }));
    client.end();
}
