//! Limits: long lines, slow senders, slow readers, and many connections.

use std::time::Instant;

use grapevine_service::{ActError, Service, ServiceConfig};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::common::{ms, secs, skip};
use crate::harness::{
    Client, Gate, LONG, by, caller_and_provider, echo, finds, first, join, refused, request,
    server, until, with_others,
};

fn code(answer: &Value) -> &str {
    answer["error"]["code"].as_str().unwrap()
}

/// Returns a request of exactly this length.
fn line_of(bytes: usize) -> Value {
    let mut line = request("x/1", &json!({"a": 1, "text": ""}));
    line["act"]["text"] = json!("x".repeat(bytes - line.to_string().len()));
    line
}

#[test]
fn lines_over_the_limit_are_skipped() {
    let _others = with_others();
    let service = first(server().message_bytes(2_000));
    service.add("a:1", |_: Value| Ok(json!({"by": "it"}))).unwrap();
    let mut client = Client::of(&service);
    assert_eq!(by(&client.ask(&line_of(2_000))["res"]), "it");
    // The ID comes first, as with Seneca.
    let long = |bytes| {
        let act = json!({"a": 1, "text": "x".repeat(bytes)});
        format!(r#"{{"id":"x/long","kind":"act","origin":"tester","sync":true,"act":{act}}}"#)
    };
    let named = Some(json!("x/long"));
    let lines = [
        (long(2_000), &named),
        (long(1_000_000), &named),
        ("x".repeat(2_001), &None),
        ("{".repeat(1_000_000), &None),
    ];
    for (n, (line, id)) in lines.into_iter().enumerate() {
        // A valid request follows in the same write.
        client.send_bytes(format!("{line}\r\n{}\n", line_of(1_000 + n)).as_bytes());
        let answer = client.line().expect("an error");
        assert_eq!((code(&answer), answer.get("id")), ("line_too_long", id.as_ref()));
        assert!(answer["error"]["message"].as_str().unwrap().contains("2000 bytes"), "{answer}");
        assert_eq!(by(&client.line().unwrap()["res"]), "it");
    }
    assert_eq!(refused(&service.stats(), "line_too_long"), 4);
    // Results have the same limit.
    service.add("large:1", |_: Value| Ok(json!({"text": "x".repeat(2_000)}))).unwrap();
    let answer = client.act("x/2", &json!({"large": 1}));
    assert_eq!(code(&answer), "result_not_objarr");
    assert!(answer["error"]["message"].as_str().unwrap().contains("message_bytes"), "{answer}");
    assert_eq!(by(&client.act("x/3", &json!({"a": 1}))["res"]), "it");
}

#[test]
fn errors_tell_which_limit_a_call_exceeds() {
    let _others = with_others();
    let caller = first(Service::builder().message_bytes(10_000));
    let small = join(&caller, server().message_bytes(2_000));
    echo(&small, "a:1", "it");
    finds(&caller, "a:1");
    let message = |bytes: usize| json!({"a": 1, "text": "x".repeat(bytes)});
    let error = caller.act::<Value>(message(10_000)).unwrap_err();
    assert!(matches!(error, ActError::MessageTooLarge { limit: 10_000, .. }), "{error}");
    assert_eq!(small.stats().requests, 0);
    let error = caller.act::<Value>(message(5_000)).unwrap_err();
    assert!(
        matches!(error, ActError::MessageTooLarge { len: 5_001.., limit: 2_000, .. }),
        "{error:?}"
    );
    assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), "it");
    assert_eq!(caller.stats().providers[0].connections, 1, "the connection stays open");
    // Nothing was run, so the call may move to a provider with a higher limit.
    let large = join(&caller, server());
    echo(&large, "a:1", "large");
    until("both are found", || caller.services().len() == 2);
    for _ in 0..20 {
        assert_eq!(by(&caller.act::<Value>(message(5_000)).unwrap()), "large");
    }
    // The limit does not apply to local calls.
    echo(&caller, "b:1", "here");
    assert!(caller.act::<Value>(("b:1", json!({"text": "x".repeat(20_000)}))).is_ok());
}

/// Seneca's clients send 350 kB and more. The default limit is 8 MiB.
#[test]
fn large_messages_and_results_arrive_whole() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    echo(&provider, "a:1", "it");
    finds(&caller, "a:1");
    assert_eq!(ServiceConfig::default().message_bytes, 8 << 20);
    for bytes in [350_000, 1_200_000] {
        let text: String = "abcdefghij".repeat(bytes / 10);
        // In an unoptimized build, encryption takes a second per megabyte, or more on a busy
        // machine.
        let call = caller.call(json!({"a": 1, "text": text})).timeout(5 * LONG);
        let result: Value = call.send().unwrap();
        assert_eq!(result["message"]["text"], text);
    }
    assert_eq!(caller.stats().providers[0].connections, 1);
}

#[test]
fn a_client_that_sends_too_slowly_is_disconnected() {
    let _others = with_others();
    let service = first(server().line_time(ms(300)));
    echo(&service, "a:1", "it");
    let (mut idle, mut halted) = (Client::of(&service), Client::of(&service));
    halted.send_bytes(b"{\"id\":");
    let begun = Instant::now();
    let mut trickling = Client::of(&service);
    // Each byte arrives soon after the previous one.
    let mut sent = 0;
    while trickling.try_send(b" ").is_ok() {
        sent += 1;
        assert!(begun.elapsed() < secs(60), "{sent} bytes");
        std::thread::sleep(ms(5));
    }
    for client in [&mut trickling, &mut halted] {
        let answer = client.line().expect("an error");
        assert_eq!(code(&answer), "line_too_slow");
        assert_eq!(client.ends(), 0);
    }
    assert!(begun.elapsed() >= ms(300));
    assert_eq!(refused(&service.stats(), "line_too_slow"), 2);
    // There is no timeout between lines.
    assert_eq!(by(&idle.act("x/1", &json!({"a": 1}))["res"]), "it");
    until("the others are closed", || service.stats().connections == 1);
}

/// Waits until the system's buffers are full of answers that the client has not read.
fn fill_buffers(client: &Client) {
    let mut arrived = 0;
    until("no more arrives", || {
        std::mem::replace(&mut arrived, client.arrived()) == client.arrived() && arrived > 1_000
    });
}

/// Offers an answer that takes no time to encode. A client may stall for only 10 s.
fn offer_large(service: &Service, bytes: usize) {
    let answer = RawValue::from_string(format!("[\"{}\"]", "x".repeat(bytes))).unwrap();
    service.add("large:1", move |_: Value| Ok(answer.clone())).unwrap();
}

/// Handlers wait when the memory for answers is used up, while the client reads them.
#[test]
fn large_answers_wait_for_a_slow_client() {
    const CALLS: usize = 60;
    let _others = with_others();
    let service = first(server().message_bytes(1 << 20).buffered_bytes(4 << 20));
    offer_large(&service, 900_000);
    let mut client = Client::of(&service);
    (0..CALLS).for_each(|n| client.send(&request(&format!("x/{n}"), &json!({"large": 1}))));
    fill_buffers(&client);
    for _ in 0..CALLS {
        assert!(client.line_or_part() > Some(900_000));
    }
}

/// If there is no memory to buffer the rest of an answer, its handler finishes sending it.
#[test]
fn large_answers_arrive_although_the_memory_for_them_is_used_up() {
    let _others = with_others();
    let service = first(server().buffered_bytes(32 << 20));
    offer_large(&service, 8_000_000);
    let mut clients: Vec<Client> = (0..12).map(|_| Client::of(&service)).collect();
    for (n, client) in clients.iter_mut().enumerate() {
        client.send(&request(&format!("x/{n}"), &json!({"large": 1})));
        fill_buffers(client);
    }
    for client in &mut clients {
        assert!(client.line_or_part() > Some(8_000_000));
    }
}

/// A client that does not read its answers is disconnected when the memory for them is used up. It
/// does not delay others before that.
#[test]
#[ignore = "slow"]
fn a_client_that_does_not_read_its_answers_is_disconnected() {
    let _others = with_others();
    let service = first(server().workers(1).message_bytes(1 << 20).buffered_bytes(4 << 20));
    service.add("large:1", |_: Value| Ok(json!({"text": "x".repeat(200_000)}))).unwrap();
    echo(&service, "a:1", "it");
    let mut fine = Client::of(&service);
    // Repeated answers, for requests with the same ID, count like any other.
    for is_repeated in [false, true] {
        let mut unread = Client::of(&service);
        until("it is taken in", || service.stats().connections == 2);
        let mut asked = 0;
        until("it is disconnected", || {
            // The OS buffers a few more megabytes.
            if asked < 200 {
                let id = format!("{is_repeated}/{}", if is_repeated { 0 } else { asked });
                let line = request(&id, &json!({"large": 1}));
                let _ = unread.try_send(format!("{line}\n").as_bytes());
            }
            asked += 1;
            let begun = Instant::now();
            assert_eq!(
                by(&fine.act(&format!("fine/{is_repeated}/{asked}"), &json!({"a": 1}))["res"]),
                "it"
            );
            // A reader without progress is disconnected after 10 s. Handlers do not wait for that.
            assert!(begun.elapsed() < secs(9), "{:?}", begun.elapsed());
            service.stats().connections == 1
        });
        while unread.line_or_part().is_some() {}
        until("its requests have run", || service.stats().queue == 0);
    }
    assert_eq!(refused(&service.stats(), "answers_not_read"), 2);
}

#[test]
fn clients_that_close_their_sending_side_get_all_answers() {
    let _others = with_others();
    let service = first(server());
    let gate = Gate::new(&service, "slow:1");
    service.add("large:1", |_: Value| Ok(json!({"text": "x".repeat(4_000_000)}))).unwrap();
    let mut client = Client::of(&service);
    client.send(&request("x/1", &json!({"slow": 1})));
    gate.begun();
    client.send(&request("x/2", &json!({"large": 1})));
    client.close_sending();
    gate.open();
    fill_buffers(&client);
    let mut answers = [client.line().unwrap(), client.line().unwrap()];
    answers.sort_by_key(|answer| answer["id"].to_string());
    assert_eq!(answers[1]["res"]["text"].as_str().unwrap().len(), 4_000_000);
    assert_eq!(client.ends(), 0);
    until("it is gone", || service.stats().connections == 0);
}

#[test]
fn calls_work_beside_hundreds_of_idle_connections() {
    if skip::without_descriptors() {
        return;
    }
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    echo(&provider, "a:1", "it");
    finds(&caller, "a:1");
    let mut idle: Vec<Client> = (0..400).map(|_| Client::of(&provider)).collect();
    until("they are open", || provider.stats().connections == 400);
    for n in 0..40 {
        assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), "it");
        let idle = &mut idle[n * 10];
        assert_eq!(by(&idle.act(&format!("{n}"), &json!({"a": 1}))["res"]), "it");
    }
    drop(idle);
    until("they are closed", || provider.stats().connections == 1);
}

#[test]
fn the_connection_that_was_idle_the_longest_is_closed() {
    let _others = with_others();
    let service = first(server().connections(3));
    let gate = Gate::new(&service, "slow:1");
    echo(&service, "a:1", "it");
    let mut clients = [(); 3].map(|()| Client::of(&service));
    // The service compares times in milliseconds.
    for (n, client) in clients.iter_mut().enumerate() {
        client.act(&format!("{n}"), &json!({"a": 1}));
        std::thread::sleep(ms(3));
    }
    clients[0].send(&request("slow/0", &json!({"slow": 1})));
    gate.begun();
    let mut fourth = Client::of(&service);
    assert_eq!(by(&fourth.act("4", &json!({"a": 1}))["res"]), "it");
    assert_eq!(clients[1].ends(), 0, "the first client has a running request");
    assert_eq!(by(&clients[2].act("5", &json!({"a": 1}))["res"]), "it");
    for (n, client) in [&mut clients[2], &mut fourth].into_iter().enumerate() {
        client.send(&request(&format!("slow/{}", n + 1), &json!({"slow": 1})));
        gate.begun();
    }
    // All connections are busy.
    let mut refused_one = Client::of(&service);
    assert_eq!(refused_one.ends(), 0);
    until("it is counted", || refused(&service.stats(), "too_many_connections") == 1);
    assert_eq!(service.stats().connections, 3);
    gate.open();
    assert!(clients[0].line().is_some() && clients[2].line().is_some() && fourth.line().is_some());
    assert_eq!(by(&Client::of(&service).act("6", &json!({"a": 1}))["res"]), "it");
}

/// A connection has at most 1,024 pending requests. The service reads the next one when one is
/// answered.
#[test]
fn one_connection_cannot_take_the_whole_queue() {
    let _others = with_others();
    let service = first(server().workers(1));
    let gate = Gate::new(&service, "slow:1");
    let mut greedy = Client::of(&service);
    for n in 0..1_100 {
        greedy.send(&request(&format!("{n}"), &json!({"slow": 1})));
    }
    gate.begun();
    until("it waits", || service.stats().queue == 1_023);
    // One more request was read, and its reader waits.
    until("its reader waits", || service.stats().requests == 1_025);
    let mut other = Client::of(&service);
    other.send(&request("other", &json!({"slow": 1})));
    until("another one has its place", || service.stats().queue == 1_024);
    assert_eq!(service.stats().requests, 1_026);
    gate.open();
    assert_eq!(
        (0..1_100)
            .filter_map(|_| greedy.line())
            .filter(|answer| answer.get("res").is_some())
            .count(),
        1_100
    );
    assert!(other.line().unwrap().get("res").is_some());
}

#[test]
fn calls_that_expire_behind_a_hung_handler_free_their_connection() {
    let _others = with_others();
    let service = first(server().workers(1));
    let hung = Gate::new(&service, "hung:1");
    echo(&service, "a:1", "healthy");
    service.call("hung:1").tell().unwrap();
    let mut client = Client::of(&service);
    for n in 0..1_024 {
        let mut call = request(&n.to_string(), &json!({"hung": 1}));
        if n == 0 {
            call["timeout"] = 1_500.into();
        }
        client.send(&call);
    }
    client.send(&request("other", &json!({"a": 1})));
    while client.line().unwrap()["res"]["by"] != "healthy" {}
    hung.open();
}

/// The long lines of all connections share a memory budget.
#[test]
#[ignore = "slow"]
fn long_lines_stay_within_the_memory_budget() {
    let _others = with_others();
    let service = first(server().message_bytes(256 << 10).buffered_bytes(1 << 20).workers(1));
    let gate = Gate::new(&service, "slow:1");
    let large = |id: &str| request(id, &json!({"slow": 1, "text": "x".repeat(225_000)}));
    let mut clients: Vec<Client> = (0..8).map(|_| Client::of(&service)).collect();
    for (n, client) in clients.iter_mut().enumerate() {
        let _ = client.try_send(format!("{}\n", large(&n.to_string())).as_bytes());
    }
    gate.begun();
    until("some are refused", || refused(&service.stats(), "overloaded") > 0);
    // Short lines are not affected.
    let mut small = Client::of(&service);
    small.send(&request("small", &json!({"slow": 1})));
    until("it waits", || service.stats().requests > 0);
    gate.open();
    assert!(small.line().unwrap().get("res").is_some());
    let answers: Vec<Value> =
        clients.iter_mut().map(|client| client.line().expect("an answer")).collect();
    let done = answers.iter().filter(|answer| answer.get("res").is_some()).count();
    assert!((2..8).contains(&done), "{done}");
    assert!(
        answers.iter().all(|answer| answer.get("res").is_some() || code(answer) == "overloaded")
    );
    // The memory is available again.
    for n in 0..20 {
        let mut client = Client::of(&service);
        assert!(client.ask(&large(&format!("again/{n}"))).get("res").is_some());
    }
}

#[test]
fn custom_data_counts_toward_the_memory_of_waiting_requests() {
    let _others = with_others();
    let service = first(server().workers(1).message_bytes(10_000).buffered_bytes(40_000));
    let _gate = Gate::new(&service, "a:1");
    let mut client = Client::of(&service);
    let message = json!({"a": 1, "custom$": {"text": "x".repeat(9_000)}});
    for n in 0..5 {
        client.send(&request(&format!("x/{n}"), &message));
    }
    assert_eq!(code(&client.line().unwrap()), "overloaded");
}

/// Requests wait as text, and share a memory budget.
#[test]
fn waiting_requests_use_no_more_memory_than_allowed() {
    let _others = with_others();
    let service = first(server().workers(1).message_bytes(10_000).buffered_bytes(40_000));
    let gate = Gate::new(&service, "a:1");
    let mut client = Client::of(&service);
    let mut send = |n: usize, value: Value| {
        client.send(&request(&format!("x/{n}"), &json!({"a": 1, "value": value})))
    };
    send(0, json!(0));
    gate.begun();
    // Each request is 9,000 bytes long, and would take ten times as much when parsed.
    (1..=3).for_each(|n| send(n, json!(vec![json!({}); 3_000])));
    let refusal = client.line().unwrap();
    assert_eq!((&refusal["id"], code(&refusal)), (&json!("x/3"), "overloaded"));
    assert_eq!(service.stats().queue, 2);
    // Half of the memory is left for other actions.
    echo(&service, "b:1", "");
    assert!(client.act("y/1", &json!({"b": 1, "text": "x".repeat(9_000)}))["res"].is_object());
    gate.open();
    for n in 0..3 {
        let answer = client.line().unwrap();
        assert_eq!(answer["id"], format!("x/{n}"), "{answer}");
    }
}

/// The largest message exceeds the budget once it is parsed, but must not require an idle service.
#[test]
fn largest_message_is_possible_beside_small_ones() {
    let _others = with_others();
    let service = first(server().message_bytes(10_000).buffered_bytes(100_000));
    let gate = Gate::new(&service, "slow:1");
    echo(&service, "a:1", "it");
    let (mut slow, mut client) = (Client::of(&service), Client::of(&service));
    slow.send(&request("x/1", &json!({"slow": 1})));
    gate.begun();
    let large = json!({"a": 1, "value": vec![json!({"b": 0}); 1_000]});
    assert_eq!(by(&client.act("x/2", &large)["res"]), "it");
    gate.open();
    assert!(slow.line().unwrap().get("res").is_some());
}

/// Short JSON can take a lot of memory once it is parsed.
#[test]
fn parsed_messages_count_with_their_size_in_memory() {
    let _others = with_others();
    let service = first(server().workers(2).message_bytes(10_000).buffered_bytes(100_000));
    let gate = Gate::new(&service, "a:1");
    let large = json!({"a": 1, "value": vec![json!({"b": 0}); 1_000]});
    let mut client = Client::of(&service);
    client.send(&request("x/1", &large));
    gate.begun();
    // The budget isn't enough for two of them.
    assert_eq!(code(&client.act("x/2", &large)), "overloaded");
    gate.open();
    assert_eq!(client.line().unwrap()["id"], "x/1");
    assert_eq!(client.act("x/3", &large)["id"], "x/3");
}

#[test]
fn expired_calls_behind_hung_handlers_give_back_their_memory() {
    let _others = with_others();
    let settings = server().workers(1).message_bytes(16_000).buffered_bytes(64_000);
    let (caller, provider) = caller_and_provider(settings);
    let gates = Vec::from_iter((0..5).map(|n| Gate::new(&provider, &format!("a:{n}"))));
    echo(&provider, "a:5", "healthy");
    finds(&caller, "a:5");
    let call = |n| caller.call(json!({"a": n, "data": "x".repeat(12_000)}));
    for (n, gate) in gates.iter().enumerate() {
        caller.call(json!({"a": n})).tell().unwrap();
        gate.begun();
        call(n).timeout(ms(100)).send::<Value>().unwrap_err();
    }
    until("the healthy action answers", || call(5).send::<Value>().is_ok());
}
