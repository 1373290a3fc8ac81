//! How much memory it takes to read a line, whatever its fields contain.

use allocation_counter::measure;
use serde_json::json;

use super::*;
use crate::context::Waiter;
use crate::error::Failure;
use crate::work::Need;

const BUDGET: usize = 256 << 10;
/// Parsing all of even the shorter values would take several times as much.
const MAX_PEAK: u64 = 1 << 20;
/// How much a queued request may hold beyond what is counted.
const MAX_UNCOUNTED: usize = 1 << 10;

/// The fields come from the code that writes the lines, so this covers new ones too.
#[test]
fn no_field_of_a_request_or_a_response_takes_unlimited_memory() {
    let request = full_request();
    let mut head = Request::read(&request, "me").ok().unwrap().envelope.head("me", 1);
    add_clock_start(&mut head, 0);
    let failure = Failure::new("code", "text").with_details(json!({"status": 1}));
    let outcomes = [Ok("{}".to_owned()), Err(ActError::Failed(failure))];
    let not_found = json!({"code": code::NOT_FOUND, "message": ""});
    let values = costly_values();

    try_every_field(&request, &values, read_request);
    for response in [
        answer(&head, 2, &Ok(write_outcomes(&outcomes, usize::MAX))),
        too_long(&head, 2, 3),
        json!({"id": "1", "kind": "res", "error": not_found}).to_string().into_bytes(),
    ] {
        try_every_field(&response, &values, read_response);
    }
}

#[test]
fn errors_share_a_budget_and_keep_their_code_without_it() {
    let failure = Failure::new("bad_rows", "no").with_details(json!(vec![[0]; 250]));
    let outcomes = write_outcomes(&vec![Err(ActError::Failed(failure.clone())); 9], usize::MAX);
    let budget = MemoryBudget::new(BUDGET);
    let mut errors = Vec::new();
    for outcome in read_outcomes(&outcomes, &budget).unwrap() {
        errors.push(outcome.unwrap_err().into_error(false, "", Duration::ZERO, 0));
    }
    assert_eq!(errors[0], ActError::Failed(failure));
    assert_eq!((errors[8].code(), errors[8].details()), ("bad_rows", None));
    assert!(errors[8].to_string().starts_with("no (the error's details were dropped"));
}

fn full_request() -> Vec<u8> {
    let pattern: Pattern = "a:1".parse().unwrap();
    // Without `..`, so that a new field has to be filled in.
    let metadata = Metadata {
        is_exact: true,
        transaction: "t".into(),
        custom: Some(r#"{"user":1}"#.into()),
        passed: vec![pattern.clone()],
        passed_here: vec![pattern.clone()],
        made_by: vec![pattern.clone()],
        pattern_keys: Some(["a".to_owned()].into()),
        pins: vec![pattern.clone()],
        is_routed: true,
        need: Need::Certain,
        detached_depth: 1,
        waiter: Waiter::Caller,
    };
    let time = Duration::from_secs(1);
    let mode = Some(Mode::Tell);
    let choice = Choice { pattern: &pattern, unless_joining: true, as_fallback: true };
    let mut line =
        request("other", 0, mode, time, &metadata, Some(Routing::Chosen(choice)), r#"{"a":1}"#);
    restrict(&mut line, time, Some(r#"["cluster"]"#));
    with_id("1", &line)
}

/// JSON that grows when it is parsed, both within and beyond the limit on a field's length.
fn costly_values() -> Vec<String> {
    let pattern = Vec::from_iter((0..64).map(|key| format!("k{key}:1"))).join(",");
    let mut values =
        vec![json!(vec![pattern; 64]).to_string(), json!(vec!["k".repeat(256); 64]).to_string()];
    let list = |item: &str, bytes| format!("[{}]", vec![item; bytes / (item.len() + 1)].join(","));
    let relaxed = format!("a$:{}", list("{a:{a:1}}", FIELD_BYTES / 2));
    values.push(format!(r#""{relaxed}""#));
    values.push(format!(r#""No matching action pattern found for {relaxed}, and no default""#));
    values.push(list(r#"{"":{"":0}}"#, FIELD_BYTES / 2));
    values.push(list("{}", FIELD_BYTES));
    values.push(list(r#""""#, 2 * FIELD_BYTES));
    values.push(format!(r#""{}""#, "\u{7f}".repeat(2 * FIELD_BYTES)));
    values
}

fn try_every_field(line: &[u8], values: &[String], read: fn(&[u8])) {
    let line: Value = serde_json::from_slice(line).unwrap();
    for pointer in pointers(&line) {
        let mut template = line.clone();
        *template.pointer_mut(&pointer).unwrap() = json!("HERE");
        for value in values {
            let line = template.to_string().replace(r#""HERE""#, value);
            let peak = measure(|| read(line.as_bytes())).bytes_max;
            assert!(peak < MAX_PEAK, "{pointer} takes {peak} bytes with {value:.50}");
        }
    }
}

/// Returns the JSON pointers to a value and to everything in it.
fn pointers(value: &Value) -> Vec<String> {
    let children: Vec<(String, &Value)> = match value {
        Value::Object(fields) => fields.iter().map(|(key, it)| (key.clone(), it)).collect(),
        Value::Array(list) => list.iter().enumerate().map(|(n, it)| (n.to_string(), it)).collect(),
        _ => Vec::new(),
    };
    let mut all = vec![String::new()];
    for (key, child) in children {
        all.extend(pointers(child).iter().map(|rest| format!("/{key}{rest}")));
    }
    all
}

fn read_request(line: &[u8]) {
    let Ok(request) = Request::read(line, "me") else { return };
    assert!(request.receiver.is_none_or(|receiver| receiver.len() <= FIELD_BYTES));
    let _ = request.chosen();
    let Ok(message) = request.message() else { return };
    let budget = MemoryBudget::new(BUDGET);
    let mut metadata = None;
    let kept = measure(|| metadata = request.metadata(&message, &budget).ok()).bytes_current;
    let Some(metadata) = metadata else { return };
    assert!(kept as usize <= metadata.bytes() + MAX_UNCOUNTED, "{kept} bytes are kept");
    // An inbox parses this for its application.
    let _ = metadata.custom.map(|custom| serde_json::from_str::<Value>(&custom));
}

fn read_response(line: &[u8]) {
    let budget = MemoryBudget::new(BUDGET);
    let Ok(response) = Response::read(line, &budget) else { return };
    let outcomes = match response.outcome {
        Ok(result) => read_outcomes(result, &budget).unwrap_or_default(),
        error => vec![error],
    };
    for error in outcomes.into_iter().filter_map(Result::err) {
        let is_not_run = error.is_not_run(&Fields::read("{}").unwrap());
        error.into_error(is_not_run, "", Duration::ZERO, 0);
    }
}
