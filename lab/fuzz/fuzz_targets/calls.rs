//! The scanners for a call's JSON, compared with a parser that builds a tree.
#![no_main]

use std::collections::BTreeSet;
use std::fmt;

use grapevine_cluster::support::fits_float;
use grapevine_service::{json, message};
use libfuzzer_sys::fuzz_target;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

fuzz_target!(|text: &str| {
    // On invalid JSON, their answers mean nothing, but they must not panic.
    let is_exact = json::check_exact(text).is_ok();
    let is_cut = json::has_lone_surrogate(text.as_bytes());
    json::is_rounded(text);
    let _ = message(text, None);
    let _ = message(text, Some(text));
    let built = message("", Some(text));
    let Ok(tree) = json::parse(text) else {
        assert!(built.is_err());
        return;
    };
    if !text.contains("serde_json") && !text.contains("\\u00") {
        assert_eq!(is_cut, serde_json::from_str::<serde_json::Value>(text).is_err());
    }
    if is_cut {
        assert!(built.is_err());
        return;
    }
    // The oracle needs `RawValue`, which refuses serde_json's reserved key.
    if serde_json::from_str::<&RawValue>(text).is_err() {
        assert!(built.is_err());
        return;
    }
    assert_eq!(is_exact, survives(text.trim()));
    match built {
        Ok(built) => {
            assert!(is_exact && !built.data_json().contains(['\n', '\r', '\t']));
            assert_eq!(Some(built.data()), tree.as_object());
            // Each field of the data is found in a pattern that spells it differently.
            if let Ok(copy) = message(&tree.to_string(), Some(text)) {
                assert!(copy.data().is_empty());
            }
        }
        Err(error) => {
            let is_reserved = tree.to_string().contains('$') || tree.get("__proto__").is_some();
            assert!(!is_exact || !tree.is_object() || is_reserved, "{error}");
        }
    }
});

/// Whether valid JSON has neither a repeated key nor a number that gets rounded.
fn survives(text: &str) -> bool {
    match text.as_bytes()[0] {
        b'{' => serde_json::Deserializer::from_str(text).deserialize_map(Survives).unwrap(),
        b'[' => {
            let items: Vec<&RawValue> = serde_json::from_str(text).unwrap();
            items.iter().all(|item| survives(item.get()))
        }
        b'-' | b'0'..=b'9' if text.contains(['.', 'e', 'E']) => {
            let fits = prints_the_same(text);
            assert_eq!(fits_float(text), fits);
            fits
        }
        b'-' | b'0'..=b'9' => text.parse::<i64>().is_ok() || text.parse::<u64>().is_ok(),
        _ => true,
    }
}

fn prints_the_same(number: &str) -> bool {
    let digits = |text: &str| {
        text.split(['e', 'E']).next().unwrap().trim_matches(['-', '0', '.']).replace('.', "")
    };
    let float: f64 = number.parse().unwrap();
    let written = digits(number);
    let decimals = written.len().saturating_sub(1);
    written.len() <= 767
        && (written == digits(&format!("{float:e}"))
            || written == digits(&format!("{float:.decimals$e}")))
}

struct Survives;

impl<'de> Visitor<'de> for Survives {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<bool, A::Error> {
        let mut keys = BTreeSet::new();
        let mut all_survive = true;
        while let Some((key, value)) = object.next_entry::<String, &RawValue>()? {
            all_survive &= keys.insert(key) && survives(value.get());
        }
        Ok(all_survive)
    }
}
