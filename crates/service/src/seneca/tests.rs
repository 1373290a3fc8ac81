use std::time::Duration;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::error::Failure;

const INSTANCE: &str = "me/1/2/3";

fn read(line: &Value) -> Result<(String, bool, Option<Duration>), &'static str> {
    let text = line.to_string();
    let request = Request::read(text.as_bytes(), INSTANCE).map_err(|refused| refused.code)?;
    Ok((request.envelope.key(7), request.sync, request.timeout))
}

fn budget() -> Arc<MemoryBudget> {
    MemoryBudget::new(1 << 20)
}

fn parsed(line: &[u8]) -> Value {
    assert!(line.ends_with(b"}\n") && !line[..line.len() - 1].contains(&b'\n'));
    serde_json::from_slice(line).unwrap()
}

#[test]
fn written_requests_are_read_back() {
    let timeout = Duration::from_millis(1_500);
    let passed = vec!["x:1".parse().unwrap()];
    let metadata = Metadata {
        transaction: "000000000001".into(),
        custom: Some(r#"{"user":"anna"}"#.into()),
        pattern_keys: None,
        passed,
        passed_here: Vec::new(),
        ..Metadata::default()
    };
    let write = |timeout: Duration, act: &str| {
        with_id("abc", &request("other/1/2/3", 7, Some(Mode::Act), timeout, &metadata, None, act))
    };
    let act = r#"{"a":1,"b$":2}"#;
    let line = write(timeout, act);
    let request = Request::read(&line[..line.len() - 1], INSTANCE).ok().unwrap();
    assert_eq!(request.envelope.key(7), r#""other/1/2/3""abc/000000000001""#);
    assert!(request.sync && request.timeout == Some(timeout));
    let message = request.message().unwrap();
    assert_eq!(message.without_directives(), r#"{"a":1}"#);
    let read = request.metadata(&message, &budget()).unwrap();
    assert_eq!(
        (&read.transaction, &read.custom, &read.passed),
        (&metadata.transaction, &metadata.custom, &metadata.passed)
    );
    assert_eq!(request.deadline, None);
    let empty = write(timeout, "{}");
    assert_eq!(parsed(&empty)["act"], json!({"custom$": {"user": "anna"}}));

    // Shorter timeouts are rounded up to 1 ms.
    let hurried = write(Duration::from_micros(100), act);
    assert_eq!(parsed(&hurried)["timeout"], 1);

    let head = request.envelope.head(INSTANCE, 8);
    let line = answer(&head, 9, &Ok("[1]".to_owned()));
    let expected = json!({
        "id": "abc/000000000001", "kind": "res", "origin": "other/1/2/3", "accept": INSTANCE,
        "track": ["other/1/2/3"],
        "sync": true, "time": {"client_sent": 7.0, "listen_recv": 8, "listen_sent": 9}, "res": [1],
    });
    let got = parsed(&line);
    assert_eq!(got["time"]["client_sent"].as_f64(), Some(7.0));
    assert_eq!(got.as_object().unwrap().len(), expected.as_object().unwrap().len());
    for (key, value) in expected.as_object().unwrap().iter().filter(|(key, _)| *key != "time") {
        assert_eq!(got[key], *value, "{key}");
    }
    let response = Response::read(&line[..line.len() - 1], &budget()).unwrap();
    assert_eq!((response.id, response.outcome.unwrap()), ("abc/000000000001", "[1]"));
}

#[test]
fn fields_that_seneca_omits_are_optional() {
    let least = json!({"id": "a", "kind": "act", "act": {}});
    assert_eq!(read(&least), Ok((r#"7 "a""#.to_owned(), true, None)));
    let odd = json!({
        "id": 5, "kind": "act", "act": {}, "origin": [], "track": "x", "time": 1, "sync": null,
        "timeout": "x",
    });
    assert_eq!(read(&odd), Ok(("7 5".to_owned(), true, None)));
    let silent = json!({"id": "a", "kind": "act", "act": {}, "sync": false, "timeout": -1});
    assert_eq!(read(&silent), Ok((r#"7 "a""#.to_owned(), false, None)));
}

#[test]
fn invalid_requests_are_refused_with_a_code() {
    let refused = [
        (json!(1), INVALID_JSON),
        (json!({"kind": "act", "act": {}}), "no_message_id"),
        (json!({"id": "", "kind": "act", "act": {}}), "no_message_id"),
        (json!({"id": {"a": 1}, "kind": "act", "act": {}}), "no_message_id"),
        (json!({"id": "x".repeat(300), "kind": "act", "act": {}}), "no_message_id"),
        (json!({"id": "a", "kind": "res", "act": {}}), "invalid_kind_act"),
        (json!({"id": "a", "act": {}}), "invalid_kind_act"),
        (json!({"id": "a", "kind": "act"}), "no_data"),
        (json!({"id": "a", "kind": "act", "act": {}, "origin": INSTANCE}), "own_message"),
        (json!({"id": "a", "kind": "act", "act": {}, "track": ["x", INSTANCE]}), "message_loop"),
    ];
    for (line, code) in refused {
        assert_eq!(read(&line), Err(code), "{line}");
    }
    let line = parsed(&refusal(&Envelope::default().head(INSTANCE, 1), 2, "no_message_id", "why"));
    assert_eq!((&line["kind"], &line["error"]["code"]), (&json!("res"), &json!("no_message_id")));
    assert_eq!((&line["error"]["seneca"], &line["error"]["eraro"]), (&json!(true), &json!(true)));
}

#[test]
fn errors_survive_a_round_trip() {
    let failure = Failure::new("shelf_empty", "nothing left").with_details(json!({"shelf": 7}));
    let sent = [
        ActError::Failed(failure),
        ActError::Failed(Failure::new("act_execute", "no code of its own")),
        ActError::TimedOut { after: Duration::from_secs(1) },
        ActError::Overloaded { addr: "10.0.0.1:1".to_owned() },
    ];
    for error in sent {
        let line = answer(&Envelope::default().head(INSTANCE, 1), 2, &Err(error.clone()));
        let line = parsed(&line);
        let is_not_run = line.get("not_run").is_some();
        assert_eq!(is_not_run, error.is_not_run(), "{line}");
        let wire_error = WireError::read(&line["error"].to_string(), false, &budget());
        assert_eq!(
            wire_error.into_error(is_not_run, "10.0.0.1:1", Duration::from_secs(1), 7),
            error
        );
    }
}

/// `not_run` goes outside the error, because Seneca handlers pass errors on unchanged.
#[test]
fn not_run_is_sent_only_if_no_action_was_run() {
    let failure = Failure::new("printer_busy", "it prints");
    let cases = [
        (ActError::not_found("{}".to_owned()), true),
        (ActError::Failed(failure.clone()), false),
        (ActError::Failed(failure.clone().not_run()), true),
        // A handler passed this error on, and may have done something.
        (ActError::Failed(Failure::from(ActError::Failed(failure.not_run()))), false),
        (ActError::invalid_message("left is missing"), true),
    ];
    for (error, is_not_run) in cases {
        let line = answer(r#"{"id":"a","kind":"res","time":{"#, 2, &Err(error.clone()));
        let response = Response::read(&line[..line.len() - 1], &budget()).unwrap();
        assert_eq!(
            response.outcome.unwrap_err().is_not_run(&Fields::read("{}").unwrap()),
            is_not_run,
            "{error:?}"
        );
    }
    let line = refusal(r#"{"id":"a","kind":"res","time":{"#, 2, "own_message", "why");
    assert!(
        Response::read(&line[..line.len() - 1], &budget())
            .unwrap()
            .outcome
            .unwrap_err()
            .is_not_run(&Fields::read("{}").unwrap())
    );
    // This is Seneca's own error.
    let text = "seneca: No matching action pattern found for { role: 'api', cmd: 'nosuch' }, \
        and no default result provided (using a default$ property).";
    let error = WireError::read(
        &json!({"code": "act_not_found", "message": text}).to_string(),
        false,
        &budget(),
    );
    for (message, is_not_run) in [
        (json!({"role": "api", "cmd": "nosuch"}), true),
        (json!({"role": "api", "cmd": "outer"}), false),
    ] {
        assert_eq!(
            error.is_not_run(&Fields::read(&message.to_string()).unwrap()),
            is_not_run,
            "{message}"
        );
    }
    assert!(matches!(
        error.into_error(false, "", Duration::ZERO, 7),
        ActError::Failed(failure) if failure.code() == "act_not_found"
    ));
}

/// Seneca breaks the text of a long message into lines, and removes only the newlines.
#[test]
fn long_messages_are_recognized_in_errors_of_seneca() {
    let text = "seneca: No matching action pattern found for {  role: 'api',  cmd: 'nosuch',  \
        list: [ 1, [Array] ]}, and no default result provided (using a default$ property).";
    let error = WireError::read(
        &json!({"code": "act_not_found", "message": text}).to_string(),
        false,
        &budget(),
    );
    for (cmd, is_not_run) in [("nosuch", true), ("outer", false)] {
        let message = json!({"role": "api", "cmd": cmd, "list": [1, [[2]]]}).to_string();
        assert_eq!(error.is_not_run(&Fields::read(&message).unwrap()), is_not_run, "{cmd}");
    }
}

#[test]
fn rounded_numbers_are_recognized_in_errors_of_seneca() {
    for (sent, printed, is_not_run) in [
        ("1724442618569203714", "1724442618569203700", true),
        ("18446744073709551615", "18446744073709552000", true),
        ("1e20", "100000000000000000000", true),
        ("-0.0", "-0", true),
        ("7", "8", false),
    ] {
        let text =
            format!("No matching action pattern found for {{ id: {printed} }}, and no default");
        let error = json!({"code": "act_not_found", "message": text}).to_string();
        let error = WireError::read(&error, false, &budget());
        let message = format!(r#"{{"id":{sent}}}"#);
        assert_eq!(error.is_not_run(&Fields::read(&message).unwrap()), is_not_run, "{sent}");
    }
}

/// This is how lines that are too long get an answer.
#[test]
fn beginning_of_a_line_identifies_the_request() {
    let whole = r#"{"id":"a/1","kind":"act","origin":"o","sync":true,"time":{"client_sent":5},"act":{"text":"xxxxäxx"#;
    let envelope = Envelope::of_beginning(whole.as_bytes());
    let line = parsed(&too_long(&envelope.head(INSTANCE, 1), 2, 1_000));
    let error = WireError::read(&line["error"].to_string(), true, &budget());
    assert_eq!(
        error.into_error(true, "", Duration::ZERO, 7),
        ActError::MessageTooLarge { len: 7, limit: 1_000 }
    );
    assert_eq!(
        (&line["id"], &line["origin"], &line["time"]["client_sent"]),
        (&json!("a/1"), &json!("o"), &json!(5))
    );
    assert_eq!(Response::id_of_beginning(whole.as_bytes()), Some("a/1"));
    for len in 0..whole.len() {
        let envelope = Envelope::of_beginning(&whole.as_bytes()[..len]);
        assert_eq!(envelope.id.is_some(), len > r#"{"id":"a/1"#.len(), "{len}");
    }
    // The order of the fields does not matter, but the ID must come before the message.
    assert!(Envelope::of_beginning(b"{\"kind\":\"act\",\"id\":5,\"act\":{\"a").id.is_some());
    assert!(Envelope::of_beginning(b"{\"act\":{\"a\":\"").id.is_none());
    // The text is cut in the middle of a character.
    assert!(Envelope::of_beginning(b"{\"id\":5,\"act\":\"\xc3").id.is_some());
}

/// Each object contains the next one as a string. serde_json would parse that string as JSON again,
/// with more stack for each.
#[test]
fn nested_raw_values_are_refused() {
    let name = "$serde_json::private::RawValue";
    let mut text = "1".to_owned();
    while text.len() < 1 << 16 {
        text =
            format!("{}{{\"{name}\":{}}}{}", "[".repeat(125), Value::from(text), "]".repeat(125));
    }
    let line = format!(r#"{{"id":"x","kind":"act","act":{{"a":1,"b":{text}}}}}"#);
    let request = Request::read(line.as_bytes(), INSTANCE).ok().unwrap();
    assert!(request.message().err().unwrap().contains(name));
    let line = format!(r#"{{"id":"x","kind":"res","error":{{"a":1,"b":{text}}}}}"#);
    let error = Response::read(line.as_bytes(), &budget()).ok().unwrap().outcome.unwrap_err();
    assert!(error.into_error(true, "", Duration::ZERO, 7).to_string().contains(name));
}

/// These are errors as real servers send them for a handler with its own code.
#[test]
fn own_code_of_a_handler_is_found_in_both_versions() {
    let theirs = [
        json!({
            "code": "act_execute", "message": "seneca: Action failed: empty.",
            "orig": {"code": "shelf_empty", "message": "empty"},
        }),
        json!({
            "code": "act_execute", "message": "m",
            "orig": {"code": "action-error", "orig": {"code": "shelf_empty", "message": "empty"}},
        }),
        json!({
            "code": "act_execute", "message": "empty", "orig": {},
            "details": {"orig$": {"code": "shelf_empty"}},
        }),
    ];
    for error in theirs {
        let read = WireError::read(&error.to_string(), false, &budget()).into_error(
            false,
            "",
            Duration::ZERO,
            7,
        );
        assert_eq!(
            (read.clone().code(), read),
            ("shelf_empty", ActError::Failed(Failure::new("shelf_empty", "empty"))),
            "{error}"
        );
    }
    for odd in [json!("text"), json!(1), json!([]), json!({"code": 5, "orig": "x", "details": 7})] {
        assert_eq!(
            WireError::read(&odd.to_string(), false, &budget())
                .into_error(true, "", Duration::ZERO, 7)
                .code(),
            "act_execute"
        );
    }
}

proptest! {
    #[test]
    fn random_lines_cause_no_panic(line in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = Request::read(&line, INSTANCE).map(|request| request.message().map(drop));
        let _ = Response::read(&line, &budget());
    }

    /// Try values of every type in each field.
    #[test]
    fn unexpected_field_types_cause_no_panic(values in proptest::collection::vec(0usize..9, 8)) {
        let kinds = [
            json!(null), json!(true), json!(-1), json!(1e300), json!(""), json!("act"), json!([]),
            json!({}), json!([["x"]]),
        ];
        let fields = ["id", "kind", "origin", "track", "time", "sync", "timeout", "act"];
        let line: Value = fields
            .iter()
            .zip(&values)
            .map(|(field, kind)| ((*field).to_owned(), kinds[*kind].clone()))
            .collect();
        let text = line.to_string();
        if let Ok(request) = Request::read(text.as_bytes(), INSTANCE) {
            let _ = request.message().map(|fields| request.metadata(&fields, &budget()).map(drop));
            let line = answer(&request.envelope.head(INSTANCE, 1), 2, &Ok("null".to_owned()));
            parsed(&line);
        }
    }
}
