use proptest::prelude::*;
use serde_json::json;

use super::*;

fn pattern(text: &str) -> Pattern {
    text.parse().unwrap()
}

fn refused(pattern: impl IntoPattern) -> String {
    pattern.into_pattern().unwrap_err().to_string()
}

#[test]
fn all_input_types_give_the_same_pattern() {
    let object = json!({ "role": "api", "cmd": "add" });
    let expected = pattern("role:api,cmd:add");
    assert_eq!(expected.to_string(), "cmd:add,role:api");
    assert_eq!("{cmd:add,role:'api'}".into_pattern().unwrap(), expected);
    assert_eq!("cmd:add,role:api".to_owned().into_pattern().unwrap(), expected);
    assert_eq!((&object).into_pattern().unwrap(), expected);
    assert_eq!(("cmd:add", json!({ "role": "api" })).into_pattern().unwrap(), expected);
    assert_eq!(("cmd:add", &object).into_pattern().unwrap(), expected);
    assert!(refused(("cmd:other", &object)).contains("`cmd` has two values"));
    assert_eq!(object.into_pattern().unwrap(), expected);
    assert_eq!((&expected).into_pattern().unwrap(), expected);
}

#[test]
fn values_are_compared_as_text() {
    assert_eq!(
        json!({ "a": 1.0, "b": true, "c": "1.0", "d": 1e21 }).into_pattern().unwrap().to_string(),
        r#"a:1,b:true,c:"1.0",d:1e+21"#
    );
    assert_eq!(pattern(r#"{"a":1.0}"#), pattern("a:'1'"));
    assert_ne!(pattern(r#"{"a":1.0}"#), pattern("a:'1.0'"));
    assert!(pattern("a:1").matches(json!({ "a": "1" }).as_object().unwrap()));
    assert!(!pattern("a:1").matches(json!({ "a": "1.0" }).as_object().unwrap()));
}

#[test]
fn large_integers_keep_their_digits() {
    for (id, neighbor) in [
        (json!(1_724_442_618_569_203_714_u64), json!(1_724_442_618_569_203_715_u64)),
        (json!(u64::MAX), json!(u64::MAX - 1)),
        (json!(i64::MIN), json!(i64::MIN + 1)),
    ] {
        let own = pattern(&format!("id:{id}"));
        let matches = |id: &Value| own.matches(json!({ "id": id }).as_object().unwrap());
        assert!(matches(&id) && matches(&id.to_string().into()) && !matches(&neighbor), "{id}");
        assert_eq!(json!({ "id": id }).into_pattern().unwrap(), own);
        assert_eq!(own.to_string(), format!("id:\"{id}\""), "Seneca would round it without quotes");
    }
}

#[test]
fn integers_beyond_64_bits_need_quotes() {
    for id in ["18446744073709551616", "-9223372036854775809", "100000000000000000000"] {
        assert!(refused(format!("id:{id}")).ends_with("put it in quotes"), "{id}");
        assert!(refused(format!(r#"{{"id":{id}}}"#)).contains("`id`"), "{id}");
        assert_eq!(pattern(&format!("id:'{id}'")).compared("id").unwrap(), id);
    }
}

/// A member that couldn't read one of these would ignore all of the sender's patterns.
#[test]
fn numbers_as_javascript_prints_them_are_read_from_members() {
    let words = "1724442618569203700 18446744073709552000 -9223372036854776000 \
        100000000000000000000 1e+21 1.5e-7 0.000001";
    for word in words.split(' ') {
        let text = format!("id:{word}");
        let read: Pattern = serde_json::from_value(json!(text)).unwrap();
        assert_eq!(read.compared("id").unwrap(), word);
        assert_eq!(read.to_string(), text);
    }
    assert!(serde_json::from_value::<Pattern>(json!("v:1.10")).is_err());
}

#[test]
fn directives_are_left_out_but_other_keys_need_a_value() {
    assert_eq!(
        json!({ "b": 1, "default$": {}, "c$d": 2 }).into_pattern().unwrap(),
        pattern("b:1,c$d:2")
    );
    assert!("a:,b:1".into_pattern().is_err() && "b:null".into_pattern().is_err());
    assert!(pattern("{}").matches(&Map::new()));
}

#[test]
fn canonical_text_has_quotes_only_where_needed() {
    for (text, canonical) in [
        ("a:'127.0.0.1:80'", r#"a:"127.0.0.1:80""#),
        ("'a b':'null'", r#""a b":"null""#),
        ("a:'',b:'\\''", r#"a:"",b:"'""#),
        ("a:'x#y',b:'//x',c:x/y", r#"a:"x#y",b:"//x",c:x/y"#),
        ("a:'007',b:7,c:'0x10',d:'7'", r#"a:"007",b:7,c:"0x10",d:7"#),
        ("a:*,b:x?,c:it's,é:日本", "a:*,b:x?,c:it's,é:日本"),
    ] {
        assert_eq!(pattern(text).to_string(), canonical);
        assert_eq!(pattern(canonical), pattern(text));
    }
    assert_eq!(format!("{:?}", pattern("b:1,a:2")), "Pattern(a:2,b:1)");
}

#[test]
fn keys_are_sorted_by_utf16_units() {
    assert_eq!(
        pattern("\u{ff21}:1,\u{1f600}:2,a:3,B:4").to_string(),
        "B:4,a:3,\u{1f600}:2,\u{ff21}:1"
    );
}

#[test]
fn invalid_patterns_are_refused_with_a_reason() {
    assert_eq!(
        refused("a"),
        "invalid pattern: at character 2: a key must be followed by a colon and its value"
    );
    let kind = "use text, a number, true or false";
    assert_eq!(
        refused("a:[1]"),
        format!("invalid pattern: the value of the key `a` is a list; {kind}")
    );
    assert_eq!(
        refused(json!({ "a": {} })),
        format!("invalid pattern: the value of the key `a` is an object; {kind}")
    );
    assert!(refused(json!([1])).contains("expected a JSON object"));
    assert!(refused(("a:1", json!("b:2"))).contains("expected a JSON object"));
}

#[test]
fn limits_are_enforced() {
    let pairs =
        |count: usize| -> Value { (0..count).map(|i| (format!("k{i}"), json!(i))).collect() };
    assert_eq!(pairs(MAX_PAIRS).into_pattern().unwrap().pairs().count(), MAX_PAIRS);
    assert_eq!(
        refused(pairs(MAX_PAIRS + 1)),
        "invalid pattern: it has 65 pairs, but the limit is 64"
    );

    let (most, more) = ("é".repeat(128), "é".repeat(129));
    json!({ &most: &most }).into_pattern().unwrap();
    assert_eq!(
        refused(json!({ &more: 1 })),
        "invalid pattern: a key is 258 bytes long (the limit is 256)"
    );
    assert_eq!(
        refused(json!({ "k": &more })),
        "invalid pattern: the value of the key `k` is 258 bytes long (the limit is 256)"
    );
}

#[test]
fn a_pattern_is_within_those_that_match_all_its_messages() {
    for (inner, outer, expected) in [
        ("role:api,cmd:add", "role:api", true),
        ("cmd:add", "role:api", false),
        ("{}", "role:api", false),
        ("role:api", "{}", true),
        ("role:api", "role:a*", true),
        ("role:a*", "role:api", false),
        ("role:ab*", "role:a*", true),
        ("role:*x", "role:a*", false),
        ("role:secret", "role:api", false),
        ("role:1", "role:'1'", true),
    ] {
        assert_eq!(pattern(inner).is_within(&pattern(outer)), expected, "{inner} within {outer}");
    }
}

#[test]
fn catch_all_is_braces_as_text_and_empty_in_json() {
    assert_eq!(pattern("{}").to_string(), "{}");
    assert_eq!(serde_json::to_value(pattern("{}")).unwrap(), "");
    assert_eq!(serde_json::from_value::<Pattern>("".into()).unwrap(), pattern("{}"));
}

#[test]
fn serializes_as_canonical_text() {
    let text = serde_json::to_string(&pattern("b:'x y',a:1")).unwrap();
    assert_eq!(text, r#""a:1,b:\"x y\"""#);
    assert_eq!(serde_json::from_str::<Pattern>(&text).unwrap(), pattern("b:'x y',a:1"));
    assert!(
        serde_json::from_str::<Pattern>(r#""a""#)
            .unwrap_err()
            .to_string()
            .contains("followed by a colon")
    );
}

fn any_pattern() -> impl Strategy<Value = Pattern> {
    prop::collection::btree_map("[a-d]|.{0,4}", "[ab*?]{0,3}|.{0,4}", 0..5).prop_map(|pairs| {
        let pairs: Value = pairs.into_iter().map(|(key, value)| (key, json!(value))).collect();
        pairs.into_pattern().unwrap()
    })
}

fn small_pattern() -> impl Strategy<Value = Pattern> {
    let value = "a|b|ab|\\*|a\\*|\\*b|a\\?|\\?";
    prop::collection::btree_map("[a-c]", value, 0..3).prop_map(|pairs| {
        Pattern::sorted(pairs.into_iter().map(|(key, value)| (key.into(), value.into())).collect())
    })
}

fn small_message() -> impl Strategy<Value = Map<String, Value>> {
    prop::collection::btree_map("[a-c]", "a|b|ab|ba|aab", 0..4)
        .prop_map(|pairs| pairs.into_iter().map(|(key, value)| (key, json!(value))).collect())
}

proptest! {
    #[test]
    fn canonical_text_parses_to_the_same_pattern(pattern in any_pattern()) {
        prop_assert_eq!(pattern.to_string().parse::<Pattern>().unwrap(), pattern);
    }

    #[test]
    fn members_read_every_value_that_looks_like_a_number(
        text in "[+-]?[0-9]{0,18}0{0,5}(\\.[0-9]{0,3})?(e[+-]?[0-9]{1,3})?",
    ) {
        let pattern = json!({ "id": text }).into_pattern().unwrap();
        prop_assert_eq!(Pattern::from_canonical(&pattern.to_string()).unwrap(), pattern);
    }

    #[test]
    fn a_pin_matches_the_messages_of_patterns_within_it(
        mine in small_pattern(),
        pin in small_pattern(),
        message in small_message(),
    ) {
        if mine.is_within(&pin) && mine.matches(&message) {
            prop_assert!(pin.matches(&message));
        }
    }
}
