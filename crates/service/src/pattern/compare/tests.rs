use proptest::prelude::*;
use serde_json::json;

use super::*;

/// The expected texts are the output of `String(JSON.parse(…))` in Node.js 20.
#[test]
fn numbers_become_text_like_in_javascript() {
    let printed = [
        ("0", "0"),
        ("-0", "0"),
        ("-0.0", "0"),
        ("1.0", "1"),
        ("-1.50", "-1.5"),
        ("0.1", "0.1"),
        ("123456789", "123456789"),
        ("1e20", "100000000000000000000"),
        ("1e21", "1e+21"),
        ("-1e21", "-1e+21"),
        ("1.5e21", "1.5e+21"),
        ("123456789012345678901234567890", "1.2345678901234568e+29"),
        ("1e-6", "0.000001"),
        ("1.5e-6", "0.0000015"),
        ("1e-7", "1e-7"),
        ("-1.25e-7", "-1.25e-7"),
        ("5e-324", "5e-324"),
        ("1.7976931348623157e308", "1.7976931348623157e+308"),
        ("9007199254740991", "9007199254740991"),
        ("9007199254740993.0", "9007199254740992"),
        ("18446744073709551615.0", "18446744073709552000"),
        ("-9223372036854775808.0", "-9223372036854776000"),
        ("12345678901234567890.0", "12345678901234567000"),
        ("100.25", "100.25"),
        ("4.35", "4.35"),
        ("1e2", "100"),
        ("123e-20", "1.23e-18"),
        ("123456.789e3", "123456789"),
    ];
    for (written, expected) in printed {
        let number: Value = serde_json::from_str(written).unwrap();
        assert_eq!(as_text(&number).unwrap(), expected, "{written}");
    }
}

#[test]
fn other_values_become_text_like_in_javascript() {
    assert_eq!(as_text(&Value::Null), None);
    assert_eq!(as_text(&json!(true)).unwrap(), "true");
    assert_eq!(as_text(&json!(false)).unwrap(), "false");
    assert_eq!(as_text(&json!("")).unwrap(), "");
    for structure in [json!([]), json!(["x"]), json!({ "a": 1 })] {
        let text = as_text(&structure).unwrap();
        assert!(
            value_matches("*", &text) && !value_matches("x", &text) && !value_matches("?", &text),
            "{text}"
        );
    }
}

#[test]
fn strings_are_compared_without_copying() {
    let text = json!("x".repeat(100_000));
    assert!(matches!(as_text(&text), Some(Cow::Borrowed(compared)) if compared.len() == 100_000));
}

#[test]
fn stars_and_question_marks_escape_each_other() {
    let agreeing = [
        ("a**b", "a*b"),
        ("a*?b", "a?b"),
        ("a***b", "a*zzb"),
        ("a**?b", "a*zb"),
        ("a*?*b", "a?zzb"),
        ("a****b", "a**b"),
        ("a?*b", "azb"),
        ("*", ""),
        ("a*\nb", "a zz\nb"),
        ("a*", "a\n"),
        ("??", "\u{1f600}"),
        ("?*", "\u{1f600}"),
        ("*\u{1f600}?", "x\u{1f600}y"),
    ];
    for (glob, text) in agreeing {
        assert!(glob_matches(glob, text), "{glob} {text}");
    }
    for (glob, text) in [
        ("a**b", "azzb"),
        ("?", "\u{1f600}"),
        ("*a", "a\n"),
        ("?", ""),
        ("ab*", "Abc"),
        ("a?*b", "ab"),
    ] {
        assert!(!glob_matches(glob, text), "{glob} {text}");
    }
}

#[test]
fn long_text_matches_no_glob_but_the_star() {
    let text = "a".repeat(MAX_GLOBBED_BYTES + 1);
    assert!(
        glob_matches("*", &text) && !glob_matches("a*", &text) && glob_matches("a*", &text[1..])
    );
}

/// A matcher that backtracks to every star would not finish.
#[test]
fn glob_with_many_stars_is_matched_quickly() {
    let glob = format!("{}b", "*a".repeat(127));
    assert!(!glob_matches(&glob, &"a".repeat(MAX_GLOBBED_BYTES)));
    assert!(glob_matches(&glob, &format!("{}b", "a".repeat(MAX_GLOBBED_BYTES - 1))));
    assert!(!covers(&glob, &"a?".repeat(127)));
}

#[test]
fn covers_recognizes_included_globs() {
    for (outer, inner) in [
        ("*", "a*"),
        ("*", "x"),
        ("a*", "ab*"),
        ("a*", "a?"),
        ("a?", "ab"),
        ("a*c", "a*b*c"),
        ("a", "a"),
        ("a**", "a*?*"),
    ] {
        let expected = (outer, inner) != ("a**", "a*?*");
        assert_eq!(covers(outer, inner), expected, "{outer} {inner}");
    }
    for (outer, inner) in
        [("a*", "*"), ("a?", "a*"), ("?", "*"), ("a*", "*b"), ("a", "b"), ("a", "a*"), ("?", "??")]
    {
        assert!(!covers(outer, inner), "{outer} {inner}");
    }
}

fn glob() -> impl Strategy<Value = String> {
    "[ab*]{0,5}|[ab*?]{0,5}|[ab*?\u{1f600}]{0,7}"
}

fn text() -> impl Strategy<Value = String> {
    "[ab]{0,6}|[ab*?]{0,6}|[ab*?\u{1f600}]{0,9}"
}

/// Implements the definition of globs directly, in exponential time.
fn stands_for_by_definition(glob: &[u16], text: &[u16]) -> bool {
    let (star, question) = (u16::from(b'*'), u16::from(b'?'));
    match glob {
        [] => text.is_empty(),
        [first, escaped, rest @ ..]
            if *first == star && (*escaped == star || *escaped == question) =>
        {
            text.first() == Some(escaped) && stands_for_by_definition(rest, &text[1..])
        }
        [first, rest @ ..] if *first == star => {
            (0..=text.len()).any(|at| stands_for_by_definition(rest, &text[at..]))
        }
        [first, rest @ ..] => {
            !text.is_empty()
                && (*first == question || *first == text[0])
                && stands_for_by_definition(rest, &text[1..])
        }
    }
}

#[test]
fn globs_are_compared_without_allocating() {
    let allocations = allocation_counter::measure(|| assert!(overlap("a?c*-x", "abc*?*y-x")));
    assert_eq!(allocations.count_total, 0);
}

/// Whether two globs can match the same text up to the first star of either.
fn begin_alike(one: &[Token], other: &[Token]) -> bool {
    match (one, other) {
        ([] | [Token::AnyText, ..], _) | (_, [] | [Token::AnyText, ..]) => true,
        ([Token::Unit(a), ..], [Token::Unit(b), ..]) if a != b => false,
        ([_, one @ ..], [_, other @ ..]) => begin_alike(one, other),
    }
}

proptest! {
    #[test]
    fn globs_overlap_if_they_begin_and_end_alike(one in glob(), other in glob()) {
        if is_glob(&one) && is_glob(&other) {
            let mut lists = [&one, &other].map(|glob| Vec::from_iter(tokens(glob)));
            let starts_agree = begin_alike(&lists[0], &lists[1]);
            for list in &mut lists {
                list.reverse();
            }
            let ends_agree = begin_alike(&lists[0], &lists[1]);
            prop_assert_eq!(overlap(&one, &other), starts_agree && ends_agree);
        }
    }

    #[test]
    fn globs_match_by_their_definition(glob in glob(), text in text()) {
        let units = |text: &str| text.encode_utf16().collect::<Vec<_>>();
        let expected = stands_for_by_definition(&units(&glob), &units(&text));
        prop_assert_eq!(glob_matches(&glob, &text), expected);
    }

    #[test]
    fn covers_is_never_wrongly_true(outer in glob(), inner in glob(), text in text()) {
        prop_assert!(covers(&inner, &inner));
        let agree = |glob: &str| value_matches(glob, &text);
        prop_assert!(!covers(&outer, &inner) || !agree(&inner) || agree(&outer));
    }
}
