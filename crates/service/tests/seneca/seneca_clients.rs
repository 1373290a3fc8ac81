//! Real clients call our service: results, errors and unknown actions.

use grapevine_service::Failure;
use serde_json::{Value, json};

use crate::node::{Client, Server};
use crate::service::{TestService, settings, versions};

#[test]
fn a_message_is_an_object_a_text_or_both() {
    for version in versions() {
        let ours = TestService::start();
        let mut client = ours.client(version);
        let numbers = json!({ "left": 2, "right": 3 });
        assert_eq!(
            client.call("role:api,cmd:add", numbers.clone()),
            json!({ "ok": { "result": 5 } })
        );
        assert_eq!(
            client.call("role:api,cmd:mcl,left:2,right:3", json!({})),
            json!({ "ok": { "result": 6 } })
        );
        let act = json!({ "role": "api", "cmd": "mcl", "left": -4, "right": 3 });
        let id = client.send(json!({ "act": act }));
        assert_eq!(client.answer(id), json!({ "ok": { "result": -12 } }));
        // If both contain the same key, the value in the text wins.
        assert_eq!(
            client.call("role:api,cmd:add,left:10", numbers),
            json!({ "ok": { "result": 13 } })
        );
        client.end();
    }
}

#[test]
fn results_of_every_kind() {
    let kinds = [
        json!({}),
        json!([]),
        json!([1, [2, [3]], { "four": null }]),
        json!({ "ä 😀 \u{2028}\u{7f}": "\u{0}\n\t\"\\/ ßñ漢字 \u{1f469}\u{200d}\u{1f680}" }),
        json!({
            "numbers": [0, -1, 1.5, 1e21, 1e-7, 9_007_199_254_740_991_i64],
            "no": null,
            "yes": true
        }),
        // These names have a meaning elsewhere in Seneca.
        json!({
            "a$": 1, "meta$": { "x": 1 }, "error": "no", "code": "c", "message": "m", "length": 3,
            "then": 4, "id": 5
        }),
        json!({ "text": "x".repeat(350_000), "numbers": (0..20_000).collect::<Vec<_>>() }),
    ];
    for version in versions() {
        let ours = TestService::start();
        let mut client = ours.client(version);
        for what in &kinds {
            assert_eq!(
                client.call("role:api,cmd:echo", json!({ "what": what })),
                json!({ "ok": { "what": what } })
            );
            assert_eq!(
                client.call("role:api,cmd:same", json!({ "what": what })),
                json!({ "ok": what })
            );
        }
        assert_eq!(
            client.call("role:api,cmd:list", json!({})),
            json!({ "ok": ["one", 2, { "three": 3 }] })
        );
        assert_eq!(client.call("role:api,cmd:empty", json!({})), json!({ "ok": null }));
        client.end();
    }
}

/// Real Seneca handlers also see some of Seneca's own fields, but ours see only the message.
#[test]
fn a_handler_sees_the_message_alone() {
    for version in versions() {
        let ours = TestService::start();
        let mut client = ours.client(version);
        let message = json!({ "n": 1, "custom$": { "x": 1 }, "nested": { "kept$": 2 } });
        let seen = json!({ "n": 1, "nested": { "kept$": 2 }, "role": "api", "cmd": "seen" });
        assert_eq!(client.call("role:api,cmd:seen", message), json!({ "ok": { "seen": seen } }));
        client.end();
    }
}

#[test]
fn an_error_keeps_its_code_and_does_not_affect_other_calls() {
    for version in versions() {
        let ours = TestService::start();
        let mut client = ours.client(version);
        let held = client.send(json!({ "act": "role:api,cmd:hold", "message": { "number": 1 } }));
        ours.wait_for_held(1);
        assert_own_code(
            &client.call("role:api,cmd:fail", json!({})),
            "shelf_empty",
            "the shelf is empty",
        );
        let panicked = &client.call("role:api,cmd:panic", json!({}));
        assert_own_code(panicked, "handler_panicked", "the handler panicked: the shelf fell down");
        let unreadable = &client.call("role:api,cmd:add", json!({ "left": 1 }))["error"];
        assert_eq!(
            (&unreadable["code"], &unreadable["seneca"]),
            (&json!("invalid_message"), &json!(true))
        );
        ours.release();
        assert_eq!(client.answer(held), json!({ "ok": { "held": 1 } }));
        client.end();
    }
}

/// Checks every field in which programs for either version look for the code.
fn assert_own_code(answer: &Value, code: &str, text: &str) {
    let error = &answer["error"];
    assert_eq!(
        (&error["code"], &error["seneca"]),
        (&json!("act_execute"), &json!(true)),
        "{answer}"
    );
    let codes = [&error["orig"], &error["orig_orig"], &error["details_orig"]];
    assert_eq!(codes, [code, code, code], "{answer}");
    assert!(error["message"].as_str().is_some_and(|message| message.contains(text)), "{answer}");
}

/// Tests codes and details that could crash a real client.
#[test]
fn no_failure_of_a_handler_ends_a_client() {
    let codes = ["perm/denied", "action-error", "act_not_found", "action_timeout", "", "ä\n"];
    let details = [
        json!("text"),
        json!(5),
        json!(true),
        json!([1]),
        json!({ "length": 3 }),
        json!({ "code": 7, "orig$": 1 }),
    ];
    for version in versions() {
        let ours = TestService::start();
        let choice = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let added = ours.service.add("role:api,cmd:choose", move |message: Value| {
            let failure = Failure::new(choice(&message["code"]), choice(&message["text"]));
            Err::<(), _>(failure.with_details(message["details"].clone()))
        });
        added.expect("an action");
        let mut client = ours.client(version);
        for (code, details) in
            codes.iter().flat_map(|code| details.iter().map(move |details| (code, details)))
        {
            let message = json!({ "code": code, "text": "no more", "details": details });
            let answer = client.call("role:api,cmd:choose", message);
            let error = &answer["error"];
            assert!(
                error["message"].as_str().is_some_and(|text| text.contains("no more")),
                "{code} {details}: {answer}"
            );
            // Clients pass on the original error if its code begins with `perm/`.
            let whole = if code.starts_with("perm/") { *code } else { "act_execute" };
            assert_eq!(error["code"], whole, "{code} {details}: {answer}");
        }
        client.end();
    }
}

/// Real clients turn such results into errors, and cannot even receive some of them.
#[test]
fn a_result_that_is_no_object_is_an_error() {
    for version in versions() {
        let ours = TestService::start();
        let mut client = ours.client(version);
        for what in [json!(5), json!(0), json!("text"), json!(""), json!(true), json!(false)] {
            let error = &client.call("role:api,cmd:same", json!({ "what": what }))["error"];
            assert_eq!(error["code"], "result_not_objarr", "{what}");
        }
        client.end();
    }
}

#[test]
fn unknown_actions_fail_with_the_error_text_of_seneca() {
    let messages = [
        json!({}),
        json!({ "n": 1, "half": 1.5, "yes": true, "no": null, "minus": -7 }),
        json!({ "text": "it's", "quoted": "\"x\"", "lines": "a\nb\tc\\d" }),
        json!({ "my-key": 1, "ä": 2, "_a1": 3 }),
        json!({ "a": { "b": { "c": { "d": 1 } } } }),
        json!({ "list": [[1, [2, [3]]]], "none": [], "nothing": {} }),
    ];
    for version in versions() {
        let theirs = Server::start("3");
        let mut real = Client::start("3", theirs.port, &json!({}));
        let ours = TestService::start();
        let mut client = ours.client(version);
        for message in &messages {
            let expected = &real.call("role:api,cmd:nosuch", message.clone())["error"];
            let error = &client.call("role:api,cmd:nosuch", message.clone())["error"];
            assert_eq!((&error["code"], &error["seneca"]), (&json!("act_not_found"), &json!(true)));
            // Seneca shows the message as Node.js prints it, and we leave out its values.
            let around = |error: &Value| {
                let text = error["message"].as_str().unwrap();
                let (start, end) = (text.find('{').unwrap(), text.rfind('}').unwrap() + 1);
                text[..start].to_owned() + &text[end..]
            };
            assert_eq!(around(error), around(expected));
        }
        client.end();
        real.end();
    }
}

/// As with real servers, a default applies only if no provider can receive the message.
#[test]
fn a_default_applies_only_outside_of_the_pin() {
    for version in versions() {
        let ours = TestService::start();
        let mut client = ours.client(version);
        let default = json!({ "default$": { "result": 0 } });
        assert_eq!(
            client.call("role:other,cmd:add", default.clone()),
            json!({ "ok": { "result": 0 } })
        );
        assert_eq!(client.call("role:api,cmd:nosuch", default)["error"]["code"], "act_not_found");
        client.end();
    }
}

/// Only the call that exceeds the limit is refused. Later calls succeed.
#[test]
fn a_message_that_is_too_long_fails_alone() {
    for version in versions() {
        let ours = TestService::start_as(settings().message_bytes(10_000));
        let mut client = ours.client(version);
        for bytes in [20_000, 1_000_000] {
            let answer = client.call("role:api,cmd:echo", json!({ "what": "x".repeat(bytes) }));
            assert_eq!(answer["error"]["code"], "line_too_long", "{version}: {answer}");
            let sum = client.call("role:api,cmd:add", json!({ "left": 2, "right": 3 }));
            assert_eq!(sum, json!({ "ok": { "result": 5 } }), "{version}");
        }
        client.end();
    }
}

/// Seneca 0.9 has no custom data and no transactions.
#[test]
fn custom_data_transaction_and_error_details_are_transmitted() {
    for version in versions() {
        let ours = TestService::start();
        let mut client = ours.client(version);
        let failed = client.call("role:api,cmd:fail", json!({ "shelf": 7 }));
        assert_eq!(failed["error"]["shelf"], 7, "{version}: {failed}");
        let custom = json!({ "user": "anna" });
        let context =
            client.call("role:api,cmd:context", json!({ "custom$": custom, "tx$": "tx5" }));
        if *version == "3" {
            assert_eq!(context, json!({ "ok": { "custom": custom, "transaction": "tx5" } }));
        }
        client.end();
    }
}
