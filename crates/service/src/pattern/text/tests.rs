use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::pattern::compare::as_text;

fn parse(text: &str) -> Result<Map<String, Value>, String> {
    parse_at_most(text, usize::MAX)
}

fn refused(text: &str) -> String {
    parse(text).unwrap_err().to_string()
}

#[test]
fn reads_the_usual_forms_of_seneca() {
    let expected = json!({ "role": "api", "cmd": "add", "left": 2, "right": 3 });
    for text in [
        "role:api,cmd:add,left:2,right:3",
        "{role:api,cmd:add,left:2,right:3}",
        " { role : api , 'cmd':\"add\"\n, left: 2,\tright:3, } ",
        "role:api cmd:add\r\nleft:2 right:3",
        r#"{"role":"api","cmd":"add","left":2,"right":3}"#,
    ] {
        assert_eq!(Value::Object(parse(text).unwrap()), expected, "{text}");
    }
    for text in ["", " \n", "{}", "{ }"] {
        assert!(parse(text).unwrap().is_empty(), "{text}");
    }
}

#[test]
fn values_have_their_types() {
    let text = "a:true,b:false,c:null,d:,e:1.5,f:-2,g:x1,h:'1',\
        i:{j:[1,[],{k:l}]},m:[1 'x y',],n:True,o:it's";
    let read = json!({
        "a": true, "b": false, "c": null, "d": null, "e": 1.5, "f": -2, "g": "x1", "h": "1",
        "i": { "j": [1, [], { "k": "l" }] }, "m": [1, "x y"], "n": "True", "o": "it's",
    });
    assert_eq!(Value::Object(parse(text).unwrap()), read);
}

#[test]
fn whole_numbers_are_integers() {
    let text = r#"{"a":1.0,"b":1e3,"c":-0,"d":18446744073709551615,"e":-9223372036854775808,
        "f":9007199254740993}"#;
    let read = Value::Object(parse(text).unwrap()).to_string();
    assert_eq!(
        read,
        r#"{"a":1,"b":1000,"c":0,"d":18446744073709551615,"e":-9223372036854775808,"f":9007199254740993}"#
    );
}

#[test]
fn numbers_that_would_change_are_refused_except_in_options() {
    let words = "1.10 007 +49 1e3 1234e56 1.0 -0 .5 1. 0.0000001 0.1234567890123456789 1e-999 \
        18446744073709551616 -9223372036854775809 100000000000000000000";
    for word in words.split(' ') {
        for shape in ["a:X", "{a:X}", "a:[1,X]", "a:{b:X}", "a:{b$:X}", "b$:1,a:X", "\"a\":X"] {
            let text = shape.replace('X', word);
            assert!(refused(&text).contains("put it in quotes"), "{text}");
        }
        assert_eq!(parse(&format!("a:'{word}'")).unwrap()["a"], word);
        let read = parse(&format!("shard$:{word},default$:{{a:[{word}]}}")).unwrap();
        assert_eq!(read["shard$"].as_f64(), word.parse().ok(), "{word}");
        assert_eq!(read["default$"]["a"][0], read["shard$"], "{word}");
    }
}

#[test]
fn command_lines_keep_text_but_refuse_numbers_that_would_change() {
    assert_eq!(parse_typed("v:1.10").unwrap()["v"], "1.10");
    for word in ["1.0", "-0.0", "0.0000001"] {
        assert!(parse_typed(&format!("v:{word}")).unwrap_err().contains("quotes"), "{word}");
        assert!(parse_typed(&format!("timeout$:{word}")).unwrap()["timeout$"].is_number());
    }
}

#[test]
fn errors_have_a_reason_and_a_position() {
    for (text, problem) in [
        ("{a:1", "at character 1: this brace is never closed"),
        ("é:[1,2", "at character 3: this bracket is never closed"),
        ("a:'é", "at character 3: this quote is never closed"),
        ("a:1}", "at character 4: unexpected `}` after the end of the object"),
        ("{a:1}x", "at character 6: unexpected `x` after the end of the object"),
        ("foo", "at character 4: a key must be followed by a colon and its value"),
        ("a:1,,b:2", "at character 5: expected a key, not `,`"),
        (":1", "at character 1: expected a key, not `:`"),
        ("a:[1,,2]", "at character 6: expected a value, not `,`"),
        ("a:[1,", "at character 3: this bracket is never closed"),
        ("a:]", "at character 3: expected a value, not `]`"),
        ("a:[1}", "at character 5: unexpected `}`"),
        ("a:x y", "at character 6: a key must be followed by a colon and its value"),
        ("a:127.0.0.1:80", "at character 12: a value that contains a colon needs quotes"),
        (
            "a:'x'y:1",
            "at character 6: expected a comma before `y`; or put the whole text in quotes",
        ),
        ("a:x#y", "at character 3: comments are not supported; quote text that contains # or //"),
        ("a:`x`", "at character 3: text in backticks is not supported; put it in ' or \" quotes"),
        ("a:x\u{a0}y", "at character 3: control characters and unusual whitespace need quotes"),
        ("a:'\\q'", "at character 3: invalid escape"),
        ("a:'\\u12g4'", "at character 3: invalid escape"),
        ("a:'\\ud83d'", "at character 3: unexpected end of hex escape"),
        ("a:'\\", "at character 3: this quote is never closed"),
        ("a:1,b:1e999", "at character 7: this number is too large; put it in quotes"),
        (
            "a:0xff",
            "at character 3: write this number with decimal digits only, or put it in quotes",
        ),
        ("a:1,a:2", "at character 5: duplicate key `a`"),
        ("[1,2]", "at character 1: expected a key, not `[`"),
    ] {
        assert_eq!(refused(text), problem, "{text}");
    }
}

#[test]
fn limits_are_enforced() {
    let nested = |depth: usize| format!("a:{}{}", "[".repeat(depth), "]".repeat(depth));
    parse(&nested(MAX_DEPTH)).unwrap();
    assert_eq!(
        refused(&nested(MAX_DEPTH + 1)),
        "at character 67: objects and lists are nested more than 64 deep"
    );
    assert!(refused(&"{a:".repeat(100_000)).contains("nested more than"));

    let long = |bytes: usize| format!("a:{}", "x".repeat(bytes - 2));
    parse(&long(MAX_TEXT_BYTES)).unwrap();
    assert!(refused(&long(MAX_TEXT_BYTES + 1)).contains("the limit is 1048576"));
}

/// Compares numbers as floating-point numbers, like JavaScript.
fn same(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Number(one), Value::Number(other)) => one.as_f64() == other.as_f64(),
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| same(one, other))
        }
        (Value::Object(one), Value::Object(other)) => {
            let both = |(key, one)| other.get(key).is_some_and(|other| same(one, other));
            one.len() == other.len() && one.iter().all(both)
        }
        _ => one == other,
    }
}

/// Accepted text means the same as in Seneca 3.38. Text on which both versions agree is accepted,
/// though an application may have to quote a number in it.
#[test]
fn reads_the_same_as_the_real_seneca() {
    let (mut accepted, mut agreed) = (0, 0);
    for line in include_str!("../../../tests/recorded/jsonic.jsonl").lines() {
        let (text, by_3, by_0): (String, Value, Value) = serde_json::from_str(line).unwrap();
        match parse_like_seneca(&text, usize::MAX) {
            Ok(object) => {
                match parse(&text) {
                    Ok(exact) => {
                        accepted += 1;
                        assert_eq!(exact, object, "{text:?}");
                    }
                    Err(error) => assert!(error.contains("this number"), "{text:?}: {error}"),
                }
                assert!(
                    same(&Value::Object(object), &by_3),
                    "{text:?}: {:?}, not {by_3}",
                    parse(&text)
                );
            }
            Err(error) => {
                assert!(parse(&text).is_err(), "{text:?}");
                let agree = !by_3.is_null() && same(&by_3, &by_0);
                let on_purpose =
                    ["duplicate key", ", not `,`", "comments are not supported", "decimal digits"];
                assert!(
                    !agree || on_purpose.iter().any(|reason| error.to_string().contains(reason)),
                    "{text:?}: {error}"
                );
            }
        }
        agreed += usize::from(same(&by_3, &by_0) && !by_3.is_null());
    }
    assert!(accepted > 300 && agreed > 50, "{accepted} accepted, {agreed} agreed on");
}

/// Generates nested JSON with random keys and strings.
fn json_value() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<u64>().prop_map(Value::from),
        (-1e6..1e6).prop_map(Value::from),
        ".*".prop_map(Value::from),
    ];
    leaf.prop_recursive(4, 32, 6, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..6).prop_map(Value::from),
            prop::collection::btree_map(".{0,6}", inner, 0..6)
                .prop_map(|map| map.into_iter().collect()),
        ]
    })
}

proptest! {
    #[test]
    fn reads_all_json(value in json_value()) {
        let object = json!({ "a": value });
        for text in [object.to_string(), format!("{object:#}")] {
            prop_assert!(same(&Value::Object(parse(&text).unwrap()), &object));
        }
    }

    #[test]
    fn random_text_causes_no_panic(text in ".{0,40}") {
        let _ = parse(&text);
    }

    #[test]
    fn random_syntax_causes_no_panic(
        text in r#"([a-c1é`#/\\ \n]|[:,{}\[\]"']|\\u[0-9a-fd]{0,5}|-?0[xob_.e+19]{0,5}){0,20}"#,
    ) {
        let _ = parse(&text);
    }

    #[test]
    fn written_pairs_are_read_back(
        key in ".{0,8}",
        text in ".{0,8}|-?[0-9.e_x+]{1,6}|true|false|null",
    ) {
        let mut written = String::new();
        write_key(&mut written, &key).unwrap();
        written.push(':');
        write_value(&mut written, &text).unwrap();
        let read = Value::Object(parse(&written).unwrap());
        let expected = json!({ &key: text });
        prop_assert_eq!(read.as_object().unwrap().len(), 1);
        prop_assert_eq!(as_text(&read[&key]), as_text(&expected[&key]), "{}", written);
    }
}
