//! Converting JSON as a stream gives the same results as converting it through a tree.

#[macro_use]
extern crate grapevine_watchdog;

use std::fmt;

use base64ct::{Base64, Encoding};
use fastrand::Rng;
use grapevine_cluster::{Error, Node, Value};
use grapevine_embed::{value_for, value_from_json, value_from_text};
use grapevine_service::json::{LONE_SURROGATE, check_exact, has_lone_surrogate};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const NUMBERS: &str = "0 -0 -0.0 1 -1 127 128 -32 -33 255 256 65535 65536 -129 -32769 4294967296 \
    9007199254740993 18446744073709551615 -9223372036854775808 0.1 1.0 1.10 1e2 1E-7 5e-324 1e22 \
    1.7976931348623157e308 0.30000000000000004 0.10000000000000001";
const STRINGS: &str = r#"a b \u0061 é \u00e9 😀 \ud83d\ude00 \n\t\"\\\/ \u0000 \u007f\u0085 ¢ 7 Af8= Af8
    $bytes $bytes $serde_json::private::Number"#;
const REFUSED: &str = r#"18446744073709551616 -9223372036854775809 0.12345678901234567890123 1e999
    1e-999 "\ud83d" "\udc00x" {"$serde_json::private::RawValue":"1"} 01 tru , "a"#;

/// The oracle, which keeps the order and the repeated keys of a map.
enum Tree {
    Scalar(serde_json::Value),
    Bytes(Vec<u8>),
    List(Vec<Tree>),
    Map(Vec<(String, Tree)>),
}

struct TreeVisitor;

macro_rules! scalars {
    ($($method:ident($type:ty))*) => {$(
        fn $method<E>(self, value: $type) -> Result<Tree, E> {
            Ok(Tree::Scalar(value.into()))
        }
    )*};
}

impl<'de> Visitor<'de> for TreeVisitor {
    type Value = Tree;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    scalars!(visit_bool(bool) visit_i64(i64) visit_u64(u64) visit_f64(f64) visit_str(&str));

    fn visit_unit<E>(self) -> Result<Tree, E> {
        Ok(Tree::Scalar(().into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Tree, A::Error> {
        let items = std::iter::from_fn(|| items.next_element().transpose());
        Ok(Tree::List(items.collect::<Result<_, _>>()?))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut pairs: A) -> Result<Tree, A::Error> {
        let pairs = std::iter::from_fn(|| pairs.next_entry::<String, Tree>().transpose());
        let pairs = pairs.collect::<Result<Vec<_>, _>>()?;
        if let [(key, Tree::Scalar(serde_json::Value::String(text)))] = &pairs[..]
            && key == "$bytes"
            && let Ok(bytes) = Base64::decode_vec(text)
        {
            return Ok(Tree::Bytes(bytes));
        }
        Ok(Tree::Map(pairs))
    }
}

impl<'de> Deserialize<'de> for Tree {
    fn deserialize<D: Deserializer<'de>>(decoder: D) -> Result<Tree, D::Error> {
        decoder.deserialize_any(TreeVisitor)
    }
}

impl Serialize for Tree {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Tree::Scalar(scalar) => scalar.serialize(serializer),
            Tree::Bytes(bytes) => serializer.serialize_bytes(bytes),
            Tree::List(items) => serializer.collect_seq(items),
            Tree::Map(pairs) => serializer.collect_map(pairs.iter().map(|(key, it)| (key, it))),
        }
    }
}

fn through_a_tree(text: &str) -> Result<Value, Error> {
    if has_lone_surrogate(text.as_bytes()) {
        return Err(Error::encode(LONE_SURROGATE));
    }
    let tree: Tree = serde_json::from_str(text)
        .map_err(|error| Error::encode(format!("it is not JSON: {error}")))?;
    check_exact(text).map_err(Error::encode)?;
    Value::encode(&tree)
}

fn word(rng: &mut Rng, words: &'static str) -> &'static str {
    rng.choice(words.split_whitespace().collect::<Vec<_>>()).unwrap()
}

fn nested(depth: usize, inside: &str) -> String {
    format!("{}{inside}{}", "[".repeat(depth), "]".repeat(depth))
}

fn random_json(rng: &mut Rng, depth: usize) -> String {
    // From 16 items on, a header takes more than one byte.
    let len = if rng.u8(..8) == 0 { rng.usize(14..19) } else { rng.usize(..4) };
    match rng.u8(..if depth == 0 { 7 } else { 14 }) {
        _ if rng.u8(..) == 0 => word(rng, REFUSED).to_owned(),
        0 => word(rng, "null true false").to_owned(),
        1 => word(rng, NUMBERS).to_owned(),
        2 => (rng.i64(..) >> rng.u8(..64)).to_string(),
        3 => format!("{:e}", f64::from_bits(rng.u64(..0x7ff0 << 48))),
        4 => format!("\"{}\"", word(rng, STRINGS)),
        5 => format!("\"{}\"", word(rng, STRINGS).repeat(rng.usize(..300))),
        6 => format!(r#"{{"$bytes": "{}"}}"#, Base64::encode_string(&vec![0xfe; rng.usize(..300)])),
        7..10 => {
            let items: Vec<_> = (0..len).map(|_| random_json(rng, depth - 1)).collect();
            format!("[{}]", items.join(" ,\n"))
        }
        10..13 => {
            let pair = |index| {
                let suffix = if len < 4 { String::new() } else { format!("{index}") };
                format!("\"{}{suffix}\" :{}", word(rng, STRINGS), random_json(rng, depth - 1))
            };
            format!("{{{}}}", (0..len).map(pair).collect::<Vec<_>>().join(","))
        }
        _ => nested(rng.choice([30, 61, 62, 63, 64, 126]).unwrap(), &random_json(rng, depth - 1)),
    }
}

#[test]
fn bytes_and_refusals_are_the_same_as_through_a_tree() {
    let mut refused = 0;
    for seed in 0..10_000 {
        let text = random_json(&mut Rng::with_seed(seed), 3);
        let shown = |result: Result<Value, Error>| result.map_err(|error| error.to_string());
        let value = shown(value_from_json(&text));
        assert_eq!(value, shown(through_a_tree(&text)), "seed {seed}: {text}");
        let Ok(value) = value else {
            refused += 1;
            continue;
        };
        for printed in [value.to_string(), serde_json::to_string(&value).unwrap()] {
            assert_eq!(through_a_tree(&printed).unwrap(), value, "seed {seed}: {printed}");
        }
        assert_eq!(Value::encode(&value).unwrap(), value, "seed {seed}");
        assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), value, "seed {seed}");
    }
    assert!((1_000..5_000).contains(&refused), "{refused} were refused");
}

#[test]
fn headers_of_five_bytes_are_the_same_too() {
    let pairs: Vec<String> = (0..65_536).map(|index| format!("\"{index}\":0")).collect();
    let text = format!("[[{}0],{{{}}}]", "0,".repeat(65_535), pairs.join(","));
    assert!(value_from_json(&text).unwrap() == through_a_tree(&text).unwrap());
}

#[test]
fn memory_follows_the_bytes() {
    let text = format!("[{}0]", r#"{"a":[]},"#.repeat(100_000));
    let used = allocation_counter::measure(|| {
        let value = value_from_json(&text).unwrap();
        assert!(value.to_string() == text && serde_json::to_string(&value).unwrap() == text);
    });
    assert!(used.bytes_max < 4 * text.len() as u64, "{used:?}");
}

#[test]
fn an_oversized_value_is_refused_without_parsing_the_rest() {
    let node = Node::builder().bind("127.0.0.1:0").start().unwrap();
    let broken_list = format!("[{}", "[],".repeat(5_000_000));
    for text in [broken_list, format!("\"{}\"", "x".repeat(15_000_000))] {
        let used = allocation_counter::measure(|| {
            let refusal = value_for(&node, &text).unwrap_err();
            assert!(matches!(refusal, Error::ValueTooLarge { limit: 65_536, .. }), "{refusal}");
        });
        assert!(used.bytes_max < 5 << 20, "{used:?}");
    }
}

#[test]
fn typed_json_that_cannot_be_stored_does_not_become_a_string() {
    for text in [nested(64, ""), nested(128, ""), nested(5_000, "1"), nested(1, "1e999")] {
        assert!(matches!(value_from_text(&text), Err(Error::Encode { .. })), "{text}");
    }
    assert_eq!(value_from_text("1e999").unwrap().as_str(), Some("1e999"));
}
