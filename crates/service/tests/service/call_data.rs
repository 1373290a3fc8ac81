//! A call's data stays text, but has to mean what a tree of it would, and get the same refusals.

use std::collections::BTreeSet;
use std::thread;

use fastrand::Rng;
use grapevine_service::{ActError, Failure, Service, json, message};
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::harness::{Client, LONG, caller_and_provider, finds, first, server, with_others};

const PATTERN: &str = r#"{"cmd":"echo","same":{"a":[1,-0.0],"b":"\u00e4"}}"#;
const REPEATED: &str = "an object has the same key twice";
const TOO_LARGE: &str = "an integer doesn't fit in 64 bits";
const TOO_PRECISE: &str = "a number has more digits than a 64-bit float can hold";
const TOO_DEEP: &str = "nested more than 127 levels deep";
const CUT: &str = "a string contains a lone surrogate";

/// Several of these are spellings of the same text.
const STRINGS: &str = r#"a \u0061 b ä \u00e4 \u00E4 🍇 \ud83c\uDF47 \n \u000a / \/ \\ \\\" \u005c \"
    \b \u0008 \f \r \t }] {[ :, 1e999 \\ud800 $bytes AP8= x24 a-key-that-is-longer-than-32-bytes"#;
const RARE_STRINGS: &str = r"cmd c\u006dd same a$ a\u0024 __proto__ \ud83c \udf47\ud83c";
const SCALARS: &str = r#"null true false 0 -0 -0.0 1.10 1E2 1e-7 0.30000000000000004 5e-324
    0.10000000000000001 1.7976931348623157e308 18446744073709551615 -9223372036854775808
    9007199254740993 999999999999999 "echo" {"$bytes":"AP8="} {"b":"ä","a":[1,0.0]}"#;
const RARE_SCALARS: &str = "18446744073709551616 -9223372036854775809 100000000000000000000 1e999 \
    1e-999 4e-324 0.1000000000000000000001 9007199254740993.0 01 1. tru";

/// JSON as it is written.
enum Tree {
    Scalar(String),
    List(Vec<Tree>),
    Object(Vec<(String, Tree)>),
}

fn pick(rng: &mut Rng, usual: &str, rare: &str) -> String {
    let words = Vec::from_iter(if rng.u8(..16) == 0 { rare } else { usual }.split_whitespace());
    words[rng.usize(..words.len())].to_owned()
}

fn string(rng: &mut Rng) -> String {
    let end = if rng.u8(..8) == 0 { " " } else { "" };
    format!("\"{}{end}\"", pick(rng, STRINGS, RARE_STRINGS))
}

fn object(rng: &mut Rng, levels: u8) -> Tree {
    Tree::Object((0..rng.u8(..5)).map(|_| (string(rng), tree(rng, levels))).collect())
}

fn tree(rng: &mut Rng, levels: u8) -> Tree {
    match rng.u8(..if levels == 0 { 24 } else { 41 }) {
        0..12 => Tree::Scalar(pick(rng, SCALARS, RARE_SCALARS)),
        12..18 => Tree::Scalar(string(rng)),
        18..22 => Tree::Scalar(format!("{:e}", f64::from_bits(rng.u64(..0x7ff0 << 48)))),
        22..24 => Tree::Scalar(format!("{}.{}", rng.u32(..), rng.u32(..) >> rng.u8(..32))),
        24..30 => Tree::List((0..rng.u8(..4)).map(|_| tree(rng, levels - 1)).collect()),
        30..40 => object(rng, levels - 1),
        _ => (0..rng.u8(122..128)).fold(tree(rng, 0), |inner, _| Tree::List(vec![inner])),
    }
}

impl Tree {
    fn write(&self, gap: &str) -> String {
        let field = |(key, value): &(String, Tree)| format!("{key}{gap}:{}", value.write(gap));
        let comma = format!(",{gap}");
        match self {
            Tree::Scalar(text) => format!("{gap}{text}{gap}"),
            Tree::List(items) => {
                format!("[{}]", Vec::from_iter(items.iter().map(|it| it.write(gap))).join(&comma))
            }
            Tree::Object(fields) => {
                format!("{{{gap}{}}}", Vec::from_iter(fields.iter().map(field)).join(&comma))
            }
        }
    }

    fn depth(&self) -> usize {
        match self {
            Tree::Scalar(text) => text.starts_with('{') as usize + text.ends_with("]}") as usize,
            Tree::List(items) => 1 + items.iter().map(Tree::depth).max().unwrap_or(0),
            Tree::Object(fields) => 1 + fields.iter().map(|it| it.1.depth()).max().unwrap_or(0),
        }
    }

    /// Returns the first thing that parsing would change, and its key if this is an object.
    fn first_change(&self) -> Option<(String, &'static str)> {
        match self {
            Tree::Scalar(text) => Some((String::new(), rounding_of(text)?)),
            Tree::List(items) => items.iter().find_map(Tree::first_change),
            Tree::Object(fields) => {
                let mut seen = BTreeSet::new();
                fields.iter().find_map(|(key, value)| {
                    let key: String = serde_json::from_str(key).unwrap();
                    if !seen.insert(key.clone()) {
                        return Some((key, REPEATED));
                    }
                    Some((key, value.first_change()?.1))
                })
            }
        }
    }
}

fn rounding_of(text: &str) -> Option<&'static str> {
    let float: f64 = text.parse().ok()?;
    if let Ok(integer) = text.parse::<i128>() {
        let fits = (i64::MIN.into()..=u64::MAX.into()).contains(&integer);
        return (!fits).then_some(TOO_LARGE);
    }
    let digits = |text: &str| {
        text.split(['e', 'E']).next().unwrap().trim_matches(['-', '0', '.']).replace('.', "")
    };
    let decimals = digits(text).len().saturating_sub(1);
    let forms = [format!("{float:e}"), format!("{float:.decimals$e}")];
    (!forms.iter().any(|form| digits(form) == digits(text))).then_some(TOO_PRECISE)
}

/// Returns the message that arrives, or a part of the error.
fn expected(data: &Tree, text: &str) -> Result<Value, String> {
    if ["\"\\ud83c\"", "\"\\ud83c \"", "\"\\udf47"].iter().any(|cut| text.contains(cut)) {
        return Err(CUT.to_owned());
    }
    if data.depth() > 127 && serde_json::from_str::<&RawValue>(text).is_ok() {
        return Err(TOO_DEEP.to_owned());
    }
    let parsed = json::parse(text).map_err(|error| format!("the data is not JSON: {error}"))?;
    if let Some((key, problem)) = data.first_change() {
        return Err(format!("in the field `{}`, {problem}", key.escape_debug()));
    }
    let mut fields = parsed.as_object().unwrap().clone();
    if fields.len() == 1 && fields.contains_key("$bytes") {
        return Err("put the bytes in one of its fields".to_owned());
    }
    if fields.keys().any(|key| key.ends_with('$') || key == "__proto__") {
        return Err("are reserved".to_owned());
    }
    for (key, value) in json::parse(PATTERN).unwrap().as_object().unwrap() {
        if fields.insert(key.clone(), value.clone()).is_some_and(|given| given != *value) {
            return Err("the pattern gives it another value".to_owned());
        }
    }
    Ok(fields.into())
}

/// Answers with the text of the message.
fn add_echo(service: &Service) {
    service.add("cmd:echo", |message: Box<RawValue>| Ok([message.get().to_owned()])).unwrap();
}

#[test]
fn data_means_what_its_tree_would() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    add_echo(&provider);
    finds(&caller, "cmd:echo");
    let mut errors = String::new();
    let mut arrived = 0;
    for seed in 0..4_000 {
        let mut rng = Rng::with_seed(seed);
        let data = object(&mut rng, 3);
        let text = data.write(["", "", " ", "\r\n\t"][rng.usize(..4)]);
        let service = if seed % 8 == 0 { &caller } else { &provider };
        let outcome = message(PATTERN, Some(&text)).and_then(|it| service.act::<[String; 1]>(it));
        match (outcome, expected(&data, &text)) {
            (Ok([received]), Ok(expected)) => {
                assert_eq!(json::parse(&received).unwrap(), expected, "seed {seed}: {text}");
                assert!(!received.contains(['\r', '\n', '\t']), "seed {seed}: {received}");
                assert_eq!(json::check_exact(&received), Ok(()), "seed {seed}: {received}");
                let [typed]: [String; 1] = provider.act(&expected).unwrap();
                assert_eq!(json::parse(typed).unwrap(), expected, "seed {seed}: {text}");
                arrived += 1;
            }
            (Err(ActError::InvalidMessage { problem, .. }), Err(part)) => {
                assert!(problem.contains(&part), "seed {seed}: {text}: {problem}, not {part}");
                errors.push_str(&problem);
            }
            other => panic!("seed {seed}: {text}: {other:?}"),
        }
    }
    assert!(arrived > 1_000, "{arrived}");
    for kind in [REPEATED, TOO_LARGE, TOO_PRECISE, CUT, TOO_DEEP, "reserved", "another value"] {
        assert!(errors.contains(kind), "{kind}");
    }
}

#[test]
fn a_copy_of_the_patterns_field_may_be_written_differently() {
    let data = |same| message(PATTERN, Some(&format!(r#"{{"same": {same}, "n": 1}}"#))).unwrap();
    assert_eq!(Vec::from_iter(data(r#"{"b": "ä", "a": [1, -0.00]}"#).data().keys()), ["n"]);
    for other in [r#"{"b":"ä","a":[1.0,-0.0]}"#, r#"{"b":"ä","a":[-0.0,1]}"#, r#"{"b":"ä"}"#] {
        assert_eq!(data(other).data().len(), 2, "{other}");
    }
}

#[test]
fn rust_data_arrives_like_its_json_value() {
    #[derive(Serialize)]
    struct Data {
        single: f32,
        raw: Box<RawValue>,
        #[serde(flatten)]
        more: Value,
    }
    let _others = with_others();
    let service = first(server());
    add_echo(&service);
    let data = |raw: &str, more| Data {
        single: 0.1,
        raw: RawValue::from_string(raw.to_owned()).unwrap(),
        more,
    };
    let send = |data: Data| service.act::<[String; 1]>(("cmd:echo", data));
    let [received] = send(data("[\n100000000000000000000]", json!({}))).unwrap();
    let written = r#"{"single":0.10000000149011612,"raw":[100000000000000000000],"cmd":"echo"}"#;
    assert_eq!(received, written);
    for refused in [data(r#""\ud800""#, json!({})), data("1", json!({"single": 2}))] {
        assert_eq!(send(refused).unwrap_err().code(), "invalid_message");
    }
}

#[test]
fn nesting_is_limited_even_if_nobody_parses_the_text() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
    let raw = move |depth| RawValue::from_string(nested(depth)).unwrap();
    add_echo(&provider);
    provider.add("cmd:give", move |it: Value| Ok::<_, Failure>(raw(depth_in(&it)))).unwrap();
    let inbox = provider.inbox(4);
    inbox.add("cmd:inbox", None).unwrap();
    finds(&caller, "cmd:inbox");
    let mut client = Client::of(&provider);
    for (depth, is_allowed) in [(127, true), (128, false)] {
        let act = format!(r#"{{"cmd":"echo","x":{}}}"#, nested(depth - 1));
        client
            .send_bytes(format!("{{\"id\":{depth},\"kind\":\"act\",\"act\":{act}}}\n").as_bytes());
        let code = client.line().unwrap()["error"]["code"].clone();
        assert_eq!(code, json!((!is_allowed).then_some("invalid_message")));
        for service in [&caller, &provider] {
            let act = |pattern, data| service.act::<Box<RawValue>>((pattern, data)).err();
            let error = act("cmd:echo", json!({"x": json::parse(nested(depth - 1)).unwrap()}));
            assert_eq!(json!(error.as_ref().map(ActError::code)), code);
            let from_inbox = thread::scope(|scope| {
                scope.spawn(|| {
                    inbox.answer(inbox.recv_timeout(LONG).unwrap().context.id(), Ok(raw(depth)))
                });
                act("cmd:inbox", json!({}))
            });
            for error in [from_inbox, act("cmd:give", json!({"depth": depth}))] {
                let code = error.as_ref().map(ActError::code);
                assert_eq!(code, (!is_allowed).then_some("result_not_objarr"));
            }
        }
    }
}

fn depth_in(message: &Value) -> usize {
    message["depth"].as_u64().unwrap() as usize
}
