//! Data is only data, a pin is a boundary, and errors don't quote messages.

use grapevine_service::{ActError, Context, Service, message};
use serde_json::{Value, json};

use crate::harness::{
    Client, LONG, by, caller_and_provider, echo, finds_offers, first, plain_addr, request, server,
    with_others,
};

const ORDER: &str = "cmd:order,role:shop";

fn serve(service: &Service, patterns: &[&str]) {
    for pattern in patterns {
        echo(service, pattern, pattern);
    }
}

#[test]
fn data_sets_no_options() {
    let _others = with_others();
    let service = first(server());
    service
        .add(ORDER, |message: Value| Ok((message, Context::current().unwrap().custom())))
        .unwrap();
    let data = json!({"cmd": "order", "form": {"custom$": {"user": "admin"}, "timeout$": 0}});
    let seen: Value = service.call((ORDER, &data)).custom("user:anna").send().unwrap();
    let whole = json!({"cmd": "order", "role": "shop", "form": data["form"]});
    assert_eq!(seen, json!([whole, {"user": "anna"}]));
    for key in ["custom$", "timeout$", "shard$", "default$", "idempotent$", "__proto__", "cmd"] {
        let data = json!({key: {"user": "admin"}});
        assert_refused(service.act((ORDER, &data)), key);
        let text = data.to_string().replace('$', "\\u0024");
        assert_refused(message(ORDER, Some(&text)).and_then(|it| service.act(it)), key);
    }
    assert_refused(
        service.call(ORDER).custom(("user:anna", json!({"user": "bob"}))).send(),
        "user",
    );
}

#[track_caller]
fn assert_refused(result: Result<Value, ActError>, field: &str) {
    let error = result.unwrap_err();
    assert_eq!(error.code(), "invalid_message", "{error}");
    assert!(error.to_string().contains(&format!("`{field}`")), "{error}");
}

#[test]
fn a_handler_replaces_only_what_it_was_called_by() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    provider.add("cmd:store", |message: Value| Ok(message)).unwrap();
    let inner = provider.clone();
    let forward = move |message: Value| {
        let data = message.get("form").unwrap_or(&message);
        Ok(inner.act::<Value>(("cmd:store,role:db", data))?)
    };
    provider.add("cmd:o*", forward).unwrap();
    finds_offers(&caller, "cmd:o*", 1);
    let stored = json!({"cmd": "store", "role": "db", "id": 7});
    for service in [&caller, &provider] {
        for pattern in ["cmd:order", ORDER] {
            assert_eq!(service.act::<Value>((pattern, json!({"id": 7}))).unwrap(), stored);
        }
        for (message, field) in [
            (message("cmd:order", Some(r#"{"role": "admin"}"#)), "`role`"),
            (message("cmd:order,role:admin", None), "`role`"),
            (message(ORDER, Some(r#"{"form": {"cmd": "other"}}"#)), "`cmd`"),
        ] {
            let error = service.act::<Value>(message.unwrap()).unwrap_err();
            assert!(error.to_string().contains(field), "{error}");
        }
    }
    provider.close();
}

#[test]
fn a_general_handler_replaces_the_keys_of_its_pin() {
    let _others = with_others();
    let provider = first(server().pin("role:shop"));
    serve(&provider, &["role:db"]);
    let inner = provider.clone();
    provider
        .add("{}", move |message: Value| Ok(inner.act::<Value>(("role:db", message))?))
        .unwrap();
    let answer = Client::of(&provider).act("1", &json!({"role": "shop"}));
    assert_eq!(answer["res"]["by"], "role:db", "{answer}");
    provider.close();
}

#[test]
fn key_without_a_value_still_belongs_to_the_pattern() {
    let _others = with_others();
    let service = first(server());
    serve(&service, &["admin:reset,role:shop"]);
    let result = service.act::<Value>(("role:shop,cmd:null", json!({"admin": "reset"})));
    assert_eq!(result.unwrap_err().code(), "act_not_found");
}

#[test]
fn data_selects_only_versions_of_the_named_action() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let express = "cmd:order,express:true,role:shop";
    serve(
        &provider,
        &[
            "a:1",
            "b:*,role:shop",
            "c:1,cmd:o*,role:*",
            "cmd:order",
            "cmd:order,d:1,z:1",
            express,
            ORDER,
        ],
    );
    serve(&caller, &["a:1"]);
    finds_offers(&caller, ORDER, 1);
    // This caller doesn't know which actions the provider has.
    let outsider = first(Service::builder().client(plain_addr(&provider).to_string(), "role:shop"));
    for key in ["a", "b", "c", "d"] {
        for (is_express, expected) in [(false, ORDER), (true, express)] {
            let data = json!({key: 1, "express": is_express});
            assert_eq!(by(&outsider.act((ORDER, &data)).unwrap()), expected);
            for service in [&caller, &provider] {
                let call = || service.call((ORDER, &data));
                for call in [call(), call().shard("k"), call().to(provider.node().name())] {
                    assert_eq!(by(&call.send().unwrap()), expected, "{data}");
                }
                let answers = call().act_all::<Value>().unwrap();
                assert_eq!(answers.len(), 1);
                assert_eq!(by(answers[0].result.as_ref().unwrap()), expected);
                let missing = service.act::<Value>(("role:shop,cmd:none", &data));
                assert_eq!(missing.unwrap_err().code(), "act_not_found");
            }
        }
    }
}

#[test]
fn data_remains_data_for_the_prior_action() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    serve(&provider, &["admin:reset", "role:shop"]);
    let inner = provider.clone();
    provider
        .add(ORDER, move |message: Value| Ok(inner.call(message).prior().send::<Value>()?))
        .unwrap();
    finds_offers(&caller, ORDER, 1);
    assert_eq!(by(&caller.act((ORDER, json!({"admin": "reset"}))).unwrap()), "role:shop");
    provider.close();
}

#[test]
fn no_request_reaches_an_action_outside_the_pins() {
    let _others = with_others();
    for pin in ["role:api", "role:a*", "cmd:*,role:api"] {
        let provider = first(server().pin(pin));
        serve(&provider, &["{}", "cmd:erase", "cmd:erase,role:*", "a:1", pin]);
        let message = json!({"role": "api", "cmd": "erase", "a": 1});
        let mut client = Client::of(&provider);
        assert_eq!(client.act("plain", &message)["res"]["by"], pin);
        for mode in [Value::Null, json!("tell"), json!("act_all")] {
            let mut line = request("skipping", &message);
            line["passed"] = json!([pin]);
            line["mode"] = mode;
            let answer = client.ask(&line);
            // With encryption, this client uses `listen_plain`, where `passed` is ignored.
            if provider.local_plain_addr().is_none() {
                assert_eq!(answer["error"]["code"], "act_not_found", "{line}");
            }
        }
    }
}

#[test]
fn a_handler_that_passes_its_message_on_opens_no_other_action() {
    let _others = with_others();
    for is_pinned in [false, true] {
        let provider = first(if is_pinned { server().pin("role:shop") } else { server() });
        let express = "cmd:store,express:true,role:shop";
        serve(&provider, &["admin:reset", "role:shop", express]);
        let inner = provider.clone();
        let forward = move |mut message: Value| {
            if message["prior"] == true {
                return Ok(inner.call(message).prior().send::<Value>()?);
            }
            message["cmd"] = json!("store");
            Ok(inner.act::<Value>(message)?)
        };
        provider.add(ORDER, forward).unwrap();
        assert_eq!(by(&provider.act((ORDER, json!({"express": true}))).unwrap()), express);
        let error = provider.act::<Value>((ORDER, json!({"admin": "reset"}))).unwrap_err();
        assert!(error.to_string().contains("unrelated action"), "{error}");
        for prior in [false, true] {
            let message = json!({"role": "shop", "cmd": "order", "admin": "reset", "prior": prior});
            let answer = Client::of(&provider).act(&prior.to_string(), &message);
            assert_eq!(answer["res"]["by"] == "admin:reset", !is_pinned, "{answer}");
        }
        provider.close();
    }
}

#[test]
fn an_outsider_cannot_skip_middleware() {
    let _others = with_others();
    let provider = first(server().listen_plain("127.0.0.1:0"));
    serve(&provider, &["role:shop", ORDER]);
    let mut line = request("1", &json!({"role": "shop", "cmd": "order"}));
    line["passed"] = json!([ORDER]);
    assert_eq!(Client::of(&provider).ask(&line)["res"]["by"], ORDER);
}

#[test]
fn errors_do_not_quote_messages_or_results() {
    type Numbers = std::collections::BTreeMap<String, u8>;
    let _others = with_others();
    let service = first(server());
    service.add("a:1", |_: Numbers| Ok(())).unwrap();
    service.add("b:1", |_: Value| Ok("hunter2")).unwrap();
    service.add("c:1", |message: Value| Ok(message)).unwrap();
    for start in ["a:1,p:", "b:1,p:", "c:1,p:", "d:1,p:", "p:my ", "timeout$:", "custom$:"] {
        let error = service.act::<Numbers>(format!("{start}hunter2")).unwrap_err();
        assert!(!format!("{error:?}").contains("hunter2"), "{error}");
    }
    for message in [json!("hunter2"), json!({"password": "hunter2"})] {
        let answer = Client::of(&service).act("1", &message).to_string();
        assert!(answer.contains("error") && !answer.contains("hunter2"), "{answer}");
    }
}

#[test]
fn reader_of_an_inbox_forwards_a_message_without_naming_its_context() {
    let _others = with_others();
    let host = first(Service::builder());
    host.add("cmd:b", |message: Value| Ok(message)).unwrap();
    let inbox = host.inbox(1);
    inbox.add("cmd:a", None).unwrap();
    std::thread::scope(|scope| {
        let caller = scope.spawn(|| host.act::<Value>("cmd:a,n:1"));
        let call = inbox.recv_timeout(LONG).unwrap();
        let message: Value = serde_json::from_str(call.message.get()).unwrap();
        assert_eq!(host.act::<Value>(("cmd:b", &message)).unwrap(), json!({"cmd": "b", "n": 1}));
        let unrelated = host.act::<Value>(("cmd:b", json!({"cmd": "a", "n": 2})));
        assert_eq!(unrelated.unwrap_err().code(), "invalid_message");
        inbox.close();
        assert!(caller.join().unwrap().is_err());
    });
}
