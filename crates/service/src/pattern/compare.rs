//! Compares message values with pattern values as Seneca does: as text, exactly or by glob.

use std::borrow::Cow;
use std::str::EncodeUtf16;

use serde_json::{Map, Number, Value};

use crate::json::is_integer;

/// Values longer than this many bytes match no glob except `*`, which bounds the work per glob.
/// This is four times the limit for pattern values.
pub(crate) const MAX_GLOBBED_BYTES: usize = 1024;

/// The text that stands for every object and list.
pub(crate) const STRUCTURE: &str = "[object Object]";

/// Converts a value to text like JavaScript's `String(value)`, so `1.0` becomes `1`, but keeps
/// every digit of an integer. Returns `None` for null, which matches nothing.
pub(crate) fn as_text(value: &Value) -> Option<Cow<'_, str>> {
    match value {
        Value::Null => None,
        Value::Bool(true) => Some("true".into()),
        Value::Bool(false) => Some("false".into()),
        Value::Number(number) => Some(number_as_text(number).into()),
        Value::String(text) => Some(text.into()),
        Value::Array(_) | Value::Object(_) => Some(STRUCTURE.into()),
    }
}

/// A message that can be matched against patterns.
pub(crate) trait Compared {
    /// Returns a key's value as text, or `None` if it is missing or null.
    fn compared(&self, key: &str) -> Option<Cow<'_, str>>;

    /// Returns every key, once each, or `None` if there are more than `limit` or
    /// they can't be listed. This saves a search from asking for the keys of thousands of patterns.
    fn keys_up_to(&self, _limit: usize) -> Option<Vec<Cow<'_, str>>> {
        None
    }

    /// Returns the keys that came from the caller's pattern, if the message also contains data.
    fn pattern_keys(&self) -> Option<&[String]> {
        None
    }

    fn is_data(&self, key: &str) -> bool {
        self.pattern_keys().is_some_and(|keys| !keys.iter().any(|named| named == key))
    }
}

impl Compared for Map<String, Value> {
    fn compared(&self, key: &str) -> Option<Cow<'_, str>> {
        self.get(key).and_then(as_text)
    }

    fn keys_up_to(&self, limit: usize) -> Option<Vec<Cow<'_, str>>> {
        (self.len() <= limit).then(|| self.keys().map(Cow::from).collect())
    }
}

/// Returns whether `text` matches a pattern value.
pub(crate) fn value_matches(pattern: &str, text: &str) -> bool {
    if is_glob(pattern) { glob_matches(pattern, text) } else { pattern == text }
}

/// Returns whether a pattern value is a glob.
pub(crate) fn is_glob(pattern: &str) -> bool {
    pattern.bytes().any(|byte| matches!(byte, b'*' | b'?'))
}

/// Returns whether a text matches a glob: `*` is any text, `?` one UTF-16 unit, `**` a star, and
/// `*?` a question mark.
///
/// The number of steps is at most the product of both lengths.
pub(crate) fn glob_matches(glob: &str, text: &str) -> bool {
    if glob == "*" {
        return true;
    }
    let is_short_text = text.len() <= MAX_GLOBBED_BYTES && text != STRUCTURE;
    is_short_text && accepts(tokens(glob), text.encode_utf16().map(Token::Unit))
}

/// Returns whether every text that matches `inner` also matches `outer`. `true` is always correct.
/// `false` may be wrong if either is a glob, as for `?*` and `*a`.
pub(crate) fn covers(outer: &str, inner: &str) -> bool {
    outer == "*" || accepts(tokens(outer), tokens(inner))
}

/// Returns whether some text may match both values. `false` is always correct.
pub(crate) fn overlap(one: &str, other: &str) -> bool {
    match (is_glob(one), is_glob(other)) {
        (_, false) => value_matches(one, other),
        (false, true) => glob_matches(other, one),
        (true, true) => agree(fixed_start(one), fixed_start(other)) && end_alike(one, other),
    }
}

/// Returns a glob's tokens before its first star.
pub(super) fn fixed_start(glob: &str) -> impl Iterator<Item = Token> {
    tokens(glob).take_while(|token| *token != Token::AnyText)
}

/// Returns a glob's tokens after its last star, and their number.
pub(super) fn fixed_end(glob: &str) -> (impl Iterator<Item = Token>, usize) {
    // Escapes can only be recognized from the left.
    let mut rest = tokens(glob);
    let mut end = rest.clone();
    let mut length = 0;
    while let Some(token) = rest.next() {
        length += 1;
        if token == Token::AnyText {
            end = rest.clone();
            length = 0;
        }
    }
    (end, length)
}

/// Whether two globs can match the same text after the last star of either.
fn end_alike(one: &str, other: &str) -> bool {
    let (one, one_length) = fixed_end(one);
    let (other, other_length) = fixed_end(other);
    let common = one_length.min(other_length);
    common == 0 || agree(one.skip(one_length - common), other.skip(other_length - common))
}

/// Whether two fixed parts can match the same text, as far as the shorter one goes.
fn agree(one: impl Iterator<Item = Token>, other: impl Iterator<Item = Token>) -> bool {
    one.zip(other).all(|(a, b)| stands_for(a, b) || stands_for(b, a))
}

/// Returns how specific a glob is: first by its literal UTF-16 units, then by its number of `?`.
pub(crate) fn specificity(glob: &str) -> (usize, usize) {
    let fixed = tokens(glob).filter(|token| matches!(token, Token::Unit(_))).count();
    let any = tokens(glob).filter(|token| *token == Token::AnyUnit).count();
    (fixed, any)
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Token {
    Unit(u16),
    AnyUnit,
    AnyText,
}

#[derive(Clone)]
struct Tokens<'t>(EncodeUtf16<'t>);

fn tokens(glob: &str) -> Tokens<'_> {
    Tokens(glob.encode_utf16())
}

impl Iterator for Tokens<'_> {
    type Item = Token;

    fn next(&mut self) -> Option<Token> {
        const STAR: u16 = b'*' as u16;
        const QUESTION_MARK: u16 = b'?' as u16;
        match self.0.next()? {
            QUESTION_MARK => Some(Token::AnyUnit),
            STAR => {
                // A star escapes a following star or question mark.
                match self.0.clone().next() {
                    Some(escaped @ (STAR | QUESTION_MARK)) => {
                        self.0.next();
                        Some(Token::Unit(escaped))
                    }
                    _ => Some(Token::AnyText),
                }
            }
            unit => Some(Token::Unit(unit)),
        }
    }
}

/// Returns whether `glob` matches `text`, which may be the tokens of another glob.
///
/// The part after an `AnyText` takes the first place where it fits, because that leaves the most
/// text for the rest. Earlier choices are therefore never revised.
fn accepts(mut glob: Tokens<'_>, mut text: impl Iterator<Item = Token> + Clone) -> bool {
    let mut last_any_text = None;
    loop {
        let mut glob_rest = glob.clone();
        let mut text_rest = text.clone();
        match (glob_rest.next(), text_rest.next()) {
            (Some(Token::AnyText), _) => {
                let is_last = glob_rest.clone().next().is_none();
                if is_last {
                    return true;
                }
                glob = glob_rest;
                last_any_text = Some((glob.clone(), text.clone()));
            }
            (None, None) => return true,
            (_, None) => return false,
            (Some(expected), Some(found)) if stands_for(expected, found) => {
                glob = glob_rest;
                text = text_rest;
            }
            _ => {
                // Let the last `AnyText` cover one more unit, and try again from there.
                let Some((glob_after, text_after)) = &mut last_any_text else { return false };
                text_after.next();
                glob = glob_after.clone();
                text = text_after.clone();
            }
        }
    }
}

fn stands_for(expected: Token, found: Token) -> bool {
    expected == found || (expected == Token::AnyUnit && found != Token::AnyText)
}

fn number_as_text(number: &Number) -> String {
    let text = number.to_string();
    if is_integer(&text) { text } else { float_as_text(number.as_f64().unwrap_or(f64::NAN)) }
}

/// Converts a number like ECMAScript's `Number::toString`: the shortest digits that are read back
/// as the same number, with an exponent from 1e21 and below 1e-6.
fn float_as_text(number: f64) -> String {
    if number == 0.0 {
        return "0".to_owned();
    }
    let scientific = format!("{:e}", number.abs());
    let Some((mantissa, exponent)) = scientific.split_once('e') else { return scientific };
    let Ok(exponent) = exponent.parse::<i32>() else { return scientific };
    let digits = mantissa.replace('.', "");
    let sign = if number < 0.0 { "-" } else { "" };
    match exponent {
        0..21 => {
            let whole = exponent as usize + 1;
            let zeros = "0".repeat(whole.saturating_sub(digits.len()));
            match digits.split_at_checked(whole) {
                Some((whole, fraction)) if !fraction.is_empty() => {
                    format!("{sign}{whole}.{fraction}")
                }
                _ => format!("{sign}{digits}{zeros}"),
            }
        }
        -6..0 => format!("{sign}0.{}{digits}", "0".repeat(-exponent as usize - 1)),
        _ => format!("{sign}{mantissa}e{exponent:+}"),
    }
}

#[cfg(test)]
mod tests;
