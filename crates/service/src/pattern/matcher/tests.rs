use std::collections::BTreeSet;

use proptest::prelude::*;
use serde_json::{Map, Value};

use super::*;
use crate::fields::Fields;
use crate::pattern::IntoPattern;
use crate::pattern::text;

fn message(text: &str) -> Map<String, Value> {
    text::parse_at_most(text, usize::MAX).unwrap()
}

fn matcher(patterns: &[&str]) -> Matcher<String> {
    let mut matcher = Matcher::new();
    for pattern in patterns {
        assert_eq!(
            matcher.insert(pattern.parse().unwrap(), pattern.to_string()),
            None,
            "{pattern}"
        );
    }
    matcher
}

fn best<'t, T>(matcher: &'t Matcher<T>, message: &impl Compared) -> Option<&'t T> {
    matcher.matching(message).first().map(|(_, item)| item)
}

fn found<'t>(matcher: &'t Matcher<String>, text: &str) -> Option<&'t str> {
    best(matcher, &message(text)).map(String::as_str)
}

/// These results were recorded with Seneca 3.38.
#[test]
fn selects_the_same_patterns_as_seneca() {
    let patterns = [
        "a:1",
        "a:1,b:2",
        "a:1,b:2,c:3",
        "a:1,c:3",
        "b:2",
        "b:2,c:3",
        "x:1",
        "x:*",
        "y:ab*",
        "role:api",
    ];
    let mut matcher = matcher(&patterns);
    matcher.insert("role:api,cmd:add".parse().unwrap(), "role:api,cmd:add".to_owned());
    let observed = [
        ("a:1,d:9", Some("a:1")),
        ("b:2,a:1", Some("a:1,b:2")),
        ("a:1,b:2,c:9", Some("a:1,b:2")),
        ("a:2,b:2", Some("b:2")),
        ("a:2", None),
        ("x:foo", Some("x:*")),
        ("x:1", Some("x:1")),
        ("x:", None),
        ("y:abc", Some("y:ab*")),
        ("y:zz", None),
        ("x:foo,a:1", Some("a:1")),
        ("role:api,cmd:zzz", Some("role:api")),
        ("role:api,cmd:add,left:1", Some("role:api,cmd:add")),
        ("{}", None),
        ("A:1", None),
        ("{a:null,b:2}", Some("b:2")),
    ];
    for (message, expected) in observed {
        assert_eq!(found(&matcher, message), expected, "{message}");
    }
}

#[test]
fn pattern_that_does_not_match_has_no_effect() {
    assert_eq!(found(&matcher(&["a:1", "a:1,b:2,c:9", "a:1,c:3"]), "a:1,b:2,c:3"), Some("a:1,c:3"));
    assert_eq!(found(&matcher(&["{}", "a:1,b:2", "b:3"]), "a:1,b:3"), Some("b:3"));
    assert_eq!(found(&matcher(&["a:1,b:2", "b:3"]), "a:1,b:3"), Some("b:3"));
    assert_eq!(found(&matcher(&["a:1,b:2,c:9", "a:1,c:3"]), "a:1,b:2,c:3"), Some("a:1,c:3"));
    assert_eq!(found(&matcher(&["x:1,y:1", "x:*,y:2", "y:2"]), "x:1,y:2"), Some("x:*,y:2"));
}

#[test]
fn most_specific_glob_wins_in_any_order_of_insertion() {
    let globs = ["x:*", "x:a*", "x:ab*", "x:*b*", "x:a??", "x:a?*", "x:?b*"];
    let expected = ["x:ab*", "x:a??", "x:?b*", "x:a?*", "x:*b*", "x:a*", "x:*"];
    for turn in 0..globs.len() {
        let mut turned = globs;
        turned.rotate_left(turn);
        let mut matcher = Matcher::new();
        for glob in turned {
            matcher.insert(glob.parse().unwrap(), glob);
        }
        for (place, glob) in expected.into_iter().enumerate() {
            assert_eq!(
                matcher.iter().map(|(_, glob)| *glob).collect::<Vec<_>>(),
                expected[place..]
            );
            assert_eq!(best(&matcher, &message("x:abc")), Some(&glob));
            matcher.remove(&glob.parse().unwrap());
        }
    }
}

/// In these cases, `patrun` finds no pattern, or one that does not match.
#[test]
fn differs_from_patrun_as_documented() {
    assert_eq!(found(&matcher(&["x:1,y:1", "x:*,y:2"]), "x:1,y:2"), Some("x:*,y:2"));
    assert_eq!(found(&matcher(&["x:a*,y:1", "x:*,y:2"]), "x:abc,y:2"), Some("x:*,y:2"));
    for value in ["[]", "[1]", "{}", "{ab:1}"] {
        let globs = matcher(&["x:ab*", "x:*e*", "x:?*"]);
        assert_eq!(found(&globs, &format!("x:{value}")), None, "{value}");
        assert_eq!(found(&matcher(&["x:*"]), &format!("x:{value}")), Some("x:*"), "{value}");
    }
    assert_eq!(found(&matcher(&["x:'null'"]), "x:null"), None);
    assert_eq!(found(&matcher(&["x:undefined"]), "y:1"), None);
    assert_eq!(found(&matcher(&["x:*"]), "x:constructor"), Some("x:*"));
    assert_eq!(found(&matcher(&["toString:*"]), "x:1"), None);
    assert_eq!(found(&matcher(&["'':1", "'':1,a:2"]), "'':1,a:2"), Some("'':1,a:2"));
}

#[test]
fn removed_patterns_leave_no_branches() {
    let mut matcher = matcher(&["a:1", "a:1,b:2", "a:1,c:3", "x:1", "x:*", "x:*,y:1"]);
    let pattern = |text: &str| text.parse::<Pattern>().unwrap();
    assert_eq!(matcher.remove(&pattern("a:1,b:2")).as_deref(), Some("a:1,b:2"));
    assert_eq!(matcher.remove(&pattern("x:1")).as_deref(), Some("x:1"));
    for absent in ["a:1,b:2", "x:1", "c:3", "{}", "x:1,y:1", "x:**"] {
        assert_eq!(matcher.remove(&pattern(absent)), None, "{absent}");
    }
    assert_eq!(found(&matcher, "a:1,b:2,c:3"), Some("a:1,c:3"));
    assert_eq!(found(&matcher, "x:1"), Some("x:*"));
    assert_eq!(matcher.remove(&pattern("x:*")).as_deref(), Some("x:*"));
    assert_eq!((found(&matcher, "x:1"), found(&matcher, "x:1,y:1")), (None, Some("x:*,y:1")));
    assert_eq!(matcher.iter().count(), 3);
    for text in ["a:1", "a:1,c:3", "x:*,y:1"] {
        assert_eq!(matcher.remove(&pattern(text)).as_deref(), Some(text));
    }
    assert!(matcher.iter().count() == 0 && matcher.root.is_empty(), "nothing is left");
}

#[test]
fn matches_are_listed_from_the_most_specific() {
    for ranked in
        [["a:1,b:2", "a:1,c:3", "a:1"], ["a:1,b:2", "a:1,b:*", "a:1"], ["a:1", "b:2", "{}"]]
    {
        let matcher = matcher(&ranked);
        let matching = matcher.matching(&message("a:1,b:2,c:3"));
        assert_eq!(Vec::from_iter(matching.iter().map(|(_, text)| text)), ranked);
    }
}

#[test]
fn inserting_again_replaces_the_item() {
    let mut matcher = Matcher::default();
    let pattern: Pattern = "a:1,b:x*".parse().unwrap();
    assert_eq!(
        (matcher.insert(pattern.clone(), 1), matcher.insert(pattern.clone(), 2)),
        (None, Some(1))
    );
    assert_eq!((matcher.iter().count(), matcher.get_mut(&pattern)), (1, Some(&mut 2)));
    *matcher.get_mut(&pattern).unwrap() = 3;
    assert_eq!(matcher.iter().collect::<Vec<_>>(), [(&pattern, &3)]);
    let longer: Pattern = "a:1,b:x*,c:1".parse().unwrap();
    assert_eq!(
        (matcher.get_mut(&"a:1".parse().unwrap()).is_none(), matcher.get_mut(&longer)),
        (true, None)
    );
    assert_eq!(matcher.get_mut(&longer), None);
}

/// This is the worst case: the search visits every branch of 4,000 patterns with 64 pairs each, and
/// finds nothing.
#[test]
fn worst_case_visits_each_branch_once() {
    let mut matcher = Matcher::new();
    for number in 0..4_000 {
        let bits = (0..63).map(|key| {
            format!("k{key:02}{}", if key < 12 { number >> key & 1 } else { number % 2 })
        });
        let pairs = bits
            .map(|key| (key, Value::from("*")))
            .chain([(format!("z{number}"), Value::from("never"))]);
        matcher.insert(pairs.collect::<Value>().into_pattern().unwrap(), number);
    }
    let message: Map<String, Value> = matcher
        .iter()
        .flat_map(|(pattern, _)| {
            pattern.pairs().map(|(key, _)| (key.to_owned(), Value::from("x".repeat(1_000))))
        })
        .collect();
    assert_eq!(best(&matcher, &message), None);
}

/// `tests/seneca/record_patterns.js` recorded these cases with the real `patrun` 7.3, which got only
/// the patterns that match each message.
#[test]
fn finds_the_same_patterns_as_the_real_patrun() {
    let mut compared = 0;
    for line in include_str!("../../../tests/recorded/patrun.jsonl").lines() {
        let line: Vec<Value> = serde_json::from_str(line).unwrap();
        let (patterns, cases) = line.split_first().unwrap();
        let mut matcher = Matcher::new();
        // They were recorded with the most specific globs first.
        for (place, pattern) in patterns.as_array().unwrap().iter().enumerate().rev() {
            // Patrun skips a key without a value, which we refuse.
            let mut fields = pattern.as_object().unwrap().clone();
            fields.retain(|_, value| !value.is_null());
            let pattern = Value::Object(fields).into_pattern().unwrap();
            // If a pattern appears twice, the last one wins.
            if matcher.get_mut(&pattern).is_none() {
                matcher.insert(pattern, place as i64);
            }
        }
        for case in cases {
            let (message, expected) = (case[0].as_object().unwrap(), case[1].as_i64().unwrap());
            if message.values().any(|value| value.is_array() || value.is_object()) {
                continue;
            }
            assert_eq!(best(&matcher, message).unwrap_or(&-1), &expected, "{patterns} {case}");
            compared += 1;
        }
    }
    assert!(compared > 3_500, "{compared}");
}

#[test]
fn work_does_not_grow_with_unrelated_patterns() {
    work::assert_scales(|patterns| {
        let mut matcher = Matcher::new();
        for pattern in patterns {
            matcher.insert(pattern.clone(), ());
        }
        for pattern in patterns {
            // A pin is looked up like a message, and these globs match their own text.
            assert_eq!(matcher.matching(pattern).len(), 1, "{pattern}");
            assert!(matcher.get_mut(pattern).is_some());
        }
        for pattern in patterns {
            assert!(matcher.remove(pattern).is_some());
        }
        assert!(matcher.root.is_empty());
    });
}

#[test]
fn work_for_a_call_does_not_grow_with_unrelated_patterns() {
    work::assert_scales(|patterns| {
        let mut matcher = Matcher::new();
        for pattern in patterns {
            matcher.insert(pattern.clone(), ());
        }
        for pattern in patterns {
            let text = Value::from_iter(pattern.pairs()).to_string();
            assert_eq!(matcher.matching(&Fields::read(&text).unwrap()).len(), 1, "{pattern}");
        }
    });
}

#[test]
fn long_text_finds_the_star_among_many_globs() {
    let mut matcher = Matcher::new();
    for glob in (0..20).map(|number| format!("x:a{number}*")).chain(["x:*".to_owned()]) {
        matcher.insert(glob.parse().unwrap(), glob);
    }
    assert_eq!(found(&matcher, &format!("x:a19{}", "a".repeat(2_000))), Some("x:*"));
    assert_eq!(found(&matcher, "x:[1]"), Some("x:*"));
}

fn pattern() -> impl Strategy<Value = Pattern> {
    pattern_of("[a-e]", "[12]|[12]|\\*|1\\*|\\?|12")
}

fn pattern_of(key: &'static str, value: &'static str) -> impl Strategy<Value = Pattern> {
    prop::collection::btree_map(key, value, 0..4).prop_map(|pairs| {
        let pairs: Value =
            pairs.into_iter().map(|(key, value)| (key, Value::from(value))).collect();
        pairs.into_pattern().unwrap()
    })
}

/// Many keys, but mostly the same one. The last two have different orders in UTF-8 and UTF-16.
const CROWDED_KEY: &str = "a|a|[a-n]|[\u{ff5e}\u{1f600}]";

fn asked() -> impl Strategy<Value = Map<String, Value>> {
    let text = "[12]|[12]|12".prop_map(Value::from);
    let value = prop_oneof![
        8 => text,
        1 => Just(Value::Null),
        1 => Just(Value::from(1)),
        1 => Just(Value::from(vec![1])),
    ];
    prop::collection::btree_map("[a-e]", value, 0..6).prop_map(|pairs| pairs.into_iter().collect())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_match_is_found_among_many_branches(
        pool in prop::collection::vec(pattern_of(CROWDED_KEY, "[12*?]{0,4}"), 100),
        toggled in prop::collection::vec(0..100_usize, 0..250),
        asked in prop::collection::vec(
            prop::collection::btree_map(CROWDED_KEY, "[12]{0,3}|[12*?]{0,3}", 0..12),
            1..6,
        ),
    ) {
        let mut matcher = Matcher::new();
        let mut kept = BTreeSet::new();
        for pattern in toggled.into_iter().map(|place| &pool[place]) {
            if kept.remove(pattern) {
                prop_assert!(matcher.remove(pattern).is_some());
            } else {
                kept.insert(pattern);
                prop_assert!(matcher.insert(pattern.clone(), ()).is_none());
            }
        }
        let mut kept = Vec::from_iter(kept);
        kept.sort_by(|a, b| match difference(a, b) {
            Difference::Lengths(one, other) => one.cmp(&other),
            Difference::Values { one, other, .. } if !is_glob(one) && !is_glob(other) => {
                one.cmp(other)
            }
            difference => difference.order(),
        });
        prop_assert!(matcher.iter().map(|(pattern, ())| pattern).eq(kept.iter().copied()));
        kept.sort_by(|a, b| precedence(a, b));
        for pairs in asked {
            let message = Map::from_iter(pairs.into_iter().map(|(key, text)| (key, text.into())));
            let expected = kept.iter().copied().filter(|it| it.matches(&message));
            let found = matcher.matching(&message).into_iter().map(|(pattern, ())| pattern);
            prop_assert_eq!(Vec::from_iter(found), Vec::from_iter(expected));
        }
    }
}

proptest! {
    #[test]
    fn every_match_is_found_whatever_was_there_before(
        patterns in prop::collection::vec(pattern(), 0..12),
        removed in any::<u16>(),
        asked in prop::collection::vec(asked(), 1..6),
    ) {
        let is_removed = |pattern: &Pattern| {
            let first = patterns.iter().position(|other| other == pattern).unwrap();
            removed >> first & 1 == 1
        };
        let (mut changed, mut fresh) =
            (Matcher::new(), Matcher::new());
        patterns.iter().for_each(|pattern| drop(changed.insert(pattern.clone(), pattern.clone())));
        let kept: BTreeSet<&Pattern> =
            patterns.iter().filter(|pattern| !is_removed(pattern)).collect();
        for pattern in patterns.iter().collect::<BTreeSet<_>>() {
            prop_assert!(changed.get_mut(pattern).is_some_and(|item| item == pattern));
            if is_removed(pattern) {
                prop_assert!(changed.remove(pattern).is_some_and(|item| item == *pattern));
            }
        }
        // The order of insertion does not matter.
        kept.iter().for_each(|pattern| drop(fresh.insert((*pattern).clone(), (*pattern).clone())));
        prop_assert_eq!(changed.iter().count(), kept.len());
        prop_assert!(changed.iter().eq(fresh.iter()));
        for message in &asked {
            let mut expected = Vec::from_iter(kept.iter().copied().filter(|it| it.matches(message)));
            expected.sort_by(|a, b| precedence(a, b));
            let found = changed.matching(message).into_iter().map(|(_, item)| item);
            prop_assert_eq!(Vec::from_iter(found), expected);
        }
    }
}
