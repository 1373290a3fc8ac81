//! A parser for Seneca's relaxed JSON, the text form of patterns and messages:
//! `role:api,cmd:add,left:2`.
//!
//! Accepted text has the same meaning as in Seneca 3.38, except that integers keep 64 bits. Text
//! that Seneca guesses at, or drops silently, is refused: an unclosed brace, two commas in a row,
//! `a:b:1`, comments, text that begins with a backtick, duplicate keys, lists at the top level, and
//! numbers like `0xff` or `1.10`; see [`words`].

use std::collections::BTreeSet;
use std::fmt::{self, Write};

use serde::de::IgnoredAny;
use serde_json::{Map, Value};

use crate::json;
use crate::json::meaning::validate;
use crate::pattern::words::{self, ReadWord};

/// The maximum input length: 1 MiB.
pub(crate) const MAX_TEXT_BYTES: usize = 1 << 20;
/// The maximum nesting of objects and lists.
pub(crate) const MAX_DEPTH: usize = 64;

/// What it means if a key has no value.
#[derive(Clone, Copy, PartialEq)]
enum NoValue {
    Null,
    /// In a call, null would match no wildcard, so a more general action would run.
    Refused,
}

/// Refuses what an unset variable leaves of a pattern.
pub(crate) fn check_not_blank(text: &str) -> Result<(), String> {
    if text.trim().is_empty() {
        let advice = "write a pattern like role:api,cmd:add, or {} to match every message";
        return Err(format!("the text is blank; {advice}"));
    }
    Ok(())
}

/// Converts a call's pattern, with or without the outer braces, to one line of strict JSON. Errors
/// begin with their position in characters, counted from 1.
pub(crate) fn to_json(text: &str) -> Result<String, String> {
    check_not_blank(text)?;
    convert_at_most(text, usize::MAX, NoValue::Refused)
}

/// Like [`to_json`], for an object on a command line, where `1.10` and `007` are text; see
/// [`json::parse_typed`]. Strict JSON keeps its meaning.
pub(crate) fn typed_to_json(text: &str) -> Result<String, String> {
    check_not_blank(text)?;
    convert_typed(text, NoValue::Refused)
}

/// Parses what [`to_json`] accepts, but gives up after this many values, including nested ones.
/// Empty text is an empty object, and a key without a value is null.
pub(crate) fn parse_at_most(text: &str, values: usize) -> Result<Map<String, Value>, String> {
    parsed(convert_at_most(text, values, NoValue::Null))
}

/// Like [`parse_at_most`], for a pattern that a member has written.
pub(crate) fn parse_canonical(text: &str, values: usize) -> Result<Map<String, Value>, String> {
    parse_at_most(text, values).or_else(|_| {
        parsed(convert(text, values, words::canonical, words::like_seneca, NoValue::Null))
    })
}

/// Like [`parse_at_most`], but accepts a number however it is written.
pub(crate) fn parse_like_seneca(text: &str, values: usize) -> Result<Map<String, Value>, String> {
    parsed(convert(text, values, words::like_seneca, words::like_seneca, NoValue::Null))
}

/// Like [`parse_at_most`], but reads words as [`typed_to_json`] does.
pub(crate) fn parse_typed(text: &str) -> Result<Map<String, Value>, String> {
    parsed(convert_typed(text, NoValue::Null))
}

fn parsed(converted: Result<String, String>) -> Result<Map<String, Value>, String> {
    json::parse_object(&converted?).map_err(|error| json::problem(&error))
}

fn is_strict(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

fn convert_typed(text: &str, no_value: NoValue) -> Result<String, String> {
    if validate(text).is_ok() {
        return convert_at_most(text, usize::MAX, no_value);
    }
    convert(text, usize::MAX, words::typed, |word| Ok(json::parse_typed(word)), no_value)
}

fn convert_at_most(text: &str, values: usize, no_value: NoValue) -> Result<String, String> {
    if !is_strict(text) {
        return convert(text, values, words::exact, words::like_seneca, no_value);
    }
    // In strict JSON, `1.10` can only be a number.
    let object = convert(text, values, words::like_seneca, words::like_seneca, no_value)?;
    json::check_fields(text)?;
    Ok(object)
}

fn convert(
    text: &str,
    room: usize,
    read_word: ReadWord,
    read_option: ReadWord,
    no_value: NoValue,
) -> Result<String, String> {
    let json = String::new();
    let mut parser = Parser {
        text,
        json,
        at: 0,
        depth: 0,
        room,
        read_word,
        read_option,
        is_in_option: false,
        no_value,
    };
    if text.len() > MAX_TEXT_BYTES {
        return parser
            .fail(format!("it is {} bytes long (the limit is {MAX_TEXT_BYTES})", text.len()));
    }
    parser.skip_space();
    if parser.takes('{') {
        parser.object()?;
    } else {
        parser.pairs()?;
    }
    parser.skip_space();
    match parser.peek() {
        None => Ok(parser.json),
        Some(c) => {
            parser.fail(format!("unexpected `{}` after the end of the object", c.escape_debug()))
        }
    }
}

/// Writes a key in a form that [`to_json`] reads back.
pub(crate) fn write_key(f: &mut impl fmt::Write, key: &str) -> fmt::Result {
    if is_plain(key) { f.write_str(key) } else { write_quoted(f, key) }
}

/// Writes a value in a form that [`to_json`] reads back. Only its text is preserved, not its type.
pub(crate) fn write_value(f: &mut impl fmt::Write, text: &str) -> fmt::Result {
    // The Seneca plugin parses these patterns too.
    if is_plain(text) && words::survives_seneca(text) {
        f.write_str(text)
    } else {
        write_quoted(f, text)
    }
}

fn write_quoted(f: &mut impl fmt::Write, text: &str) -> fmt::Result {
    write!(f, "{}", Value::from(text))
}

fn is_plain(text: &str) -> bool {
    !text.is_empty()
        && !text.starts_with(['"', '\''])
        && !text.contains(ends_plain)
        && why_not_plain(text).is_none()
}

fn ends_plain(c: char) -> bool {
    is_space(c) || matches!(c, '{' | '}' | '[' | ']' | ':' | ',')
}

/// Seneca treats other whitespace as text. Users can't see the difference, so we require quotes.
fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\r' | '\n')
}

fn why_not_plain(text: &str) -> Option<&'static str> {
    if text.starts_with('`') {
        Some("text in backticks is not supported; put it in ' or \" quotes")
    } else if text.contains('#') || text.contains("//") || text.contains("/*") {
        Some("comments are not supported; quote text that contains # or //")
    } else if text.contains(|c: char| c.is_control() || c.is_whitespace()) {
        Some("control characters and unusual whitespace need quotes")
    } else {
        None
    }
}

struct Parser<'t> {
    text: &'t str,
    /// What has been read so far, as strict JSON.
    json: String,
    /// The position in bytes.
    at: usize,
    depth: usize,
    /// How many more values may follow.
    room: usize,
    read_word: ReadWord,
    /// Replaces `read_word` under a top-level key that ends in `$`.
    read_option: ReadWord,
    is_in_option: bool,
    no_value: NoValue,
}

impl<'t> Parser<'t> {
    /// Parses the rest of an object, after its opening brace.
    fn object(&mut self) -> Result<(), String> {
        let opening = self.at - 1;
        self.pairs()?;
        if self.takes('}') { Ok(()) } else { self.fail_at(opening, "this brace is never closed") }
    }

    /// Parses pairs up to a closing brace or the end.
    fn pairs(&mut self) -> Result<(), String> {
        let mut keys = BTreeSet::new();
        self.json.push('{');
        loop {
            self.skip_space();
            let start = self.at;
            if matches!(self.peek(), None | Some('}')) {
                self.close('}');
                return Ok(());
            }
            let key = self.key()?;
            if self.depth == 0 {
                self.is_in_option = key.ends_with('$');
            }
            self.skip_space();
            if !self.takes(':') {
                return self.fail("a key must be followed by a colon and its value");
            }
            self.skip_space();
            self.write(&key.as_str().into());
            self.json.push(':');
            if matches!(self.peek(), None | Some(',' | '}')) {
                if self.no_value == NoValue::Refused {
                    let key = json::shown_key(&key);
                    let advice = "give it one, or write null or \"\"";
                    return self.fail(format!("the key {key} has no value; {advice}"));
                }
                self.write(&Value::Null);
            } else {
                self.value()?;
            }
            if keys.contains(&key) {
                return self.fail_at(start, format!("duplicate key `{}`", key.escape_debug()));
            }
            keys.insert(key);
            self.separator('}')?;
        }
    }

    /// Parses the rest of a list, after its opening bracket.
    fn list(&mut self) -> Result<(), String> {
        let opening = self.at - 1;
        self.json.push('[');
        loop {
            self.skip_space();
            if self.takes(']') {
                self.close(']');
                return Ok(());
            }
            if self.peek().is_none() {
                return self.fail_at(opening, "this bracket is never closed");
            }
            self.value()?;
            self.separator(']')?;
        }
    }

    /// Skips the comma or whitespace after a pair or an element.
    fn separator(&mut self, closing: char) -> Result<(), String> {
        let Some(room) = self.room.checked_sub(1) else { return self.fail("too many values") };
        self.room = room;
        self.json.push(',');
        let end = self.at;
        self.skip_space();
        if self.takes(',') {
            return Ok(());
        }
        match self.peek() {
            None => Ok(()),
            Some(c) if c == closing => Ok(()),
            Some(':') => self.fail("a value that contains a colon needs quotes"),
            Some(c) if c == '}' || c == ']' => self.fail(format!("unexpected `{c}`")),
            Some(_) if self.at > end => Ok(()),
            Some(c) => self.fail(format!(
                "expected a comma before `{}`; or put the whole text in quotes",
                c.escape_debug()
            )),
        }
    }

    fn key(&mut self) -> Result<String, String> {
        match self.peek() {
            Some(quote @ ('"' | '\'')) => self.quoted(quote),
            _ => self.plain("a key").map(str::to_owned),
        }
    }

    fn value(&mut self) -> Result<(), String> {
        let scalar = match self.peek() {
            Some(quote @ ('"' | '\'')) => Value::String(self.quoted(quote)?),
            Some('{') => return self.nested(Parser::object),
            Some('[') => return self.nested(Parser::list),
            _ => {
                let start = self.at;
                let text = self.plain("a value")?;
                let read = if self.is_in_option { self.read_option } else { self.read_word };
                read(text).or_else(|problem| self.fail_at(start, problem))?
            }
        };
        self.write(&scalar);
        Ok(())
    }

    fn write(&mut self, scalar: &Value) {
        // Writing to a string does not fail.
        let _ = write!(self.json, "{scalar}");
    }

    /// Ends a list or an object, whose last item has been written with a comma.
    fn close(&mut self, bracket: char) {
        if self.json.ends_with(',') {
            self.json.pop();
        }
        self.json.push(bracket);
    }

    fn nested(&mut self, read: fn(&mut Self) -> Result<(), String>) -> Result<(), String> {
        if self.depth == MAX_DEPTH {
            return self.fail(format!("objects and lists are nested more than {MAX_DEPTH} deep"));
        }
        self.at += 1;
        self.depth += 1;
        let value = read(self);
        self.depth -= 1;
        value
    }

    fn plain(&mut self, what: &str) -> Result<&'t str, String> {
        let rest = self.rest();
        let text = &rest[..rest.find(ends_plain).unwrap_or(rest.len())];
        if let Some(problem) = why_not_plain(text) {
            return self.fail(problem);
        }
        match self.peek() {
            Some(c) if text.is_empty() => self.fail(format!("expected {what}, not `{c}`")),
            None => self.fail(format!("expected {what}, not the end of the text")),
            Some(_) => {
                self.at += text.len();
                Ok(text)
            }
        }
    }

    /// Parses a quoted string, which supports JSON's escapes plus `\'`.
    fn quoted(&mut self, quote: char) -> Result<String, String> {
        let opening = self.at;
        self.at += 1;
        let mut json = String::from('"');
        let mut rest = self.rest().chars();
        while let Some(c) = rest.next() {
            match c {
                _ if c == quote => {
                    self.at = self.text.len() - rest.as_str().len();
                    json.push('"');
                    return serde_json::from_str(&json)
                        .or_else(|error| self.fail_at(opening, json::problem(&error)));
                }
                '\\' => match rest.next() {
                    Some('\'') => json.push('\''),
                    Some(escaped) => {
                        json.push('\\');
                        json.push(escaped);
                    }
                    None => break,
                },
                '"' => json.push_str("\\\""),
                _ => json.push(c),
            }
        }
        self.fail_at(opening, "this quote is never closed")
    }

    fn skip_space(&mut self) {
        self.at = self.text.len() - self.rest().trim_start_matches(is_space).len();
    }

    /// Consumes the next character if it is `wanted`, and returns whether it did.
    fn takes(&mut self, wanted: char) -> bool {
        let is_next = self.rest().starts_with(wanted);
        if is_next {
            self.at += wanted.len_utf8();
        }
        is_next
    }

    fn peek(&self) -> Option<char> {
        self.rest().chars().next()
    }

    fn rest(&self) -> &'t str {
        self.text.get(self.at..).unwrap_or_default()
    }

    fn fail<T>(&self, problem: impl Into<String>) -> Result<T, String> {
        self.fail_at(self.at, problem)
    }

    fn fail_at<T>(&self, at: usize, problem: impl Into<String>) -> Result<T, String> {
        let before = self.text.get(..at).unwrap_or(self.text);
        Err(format!("at character {}: {}", before.chars().count() + 1, problem.into()))
    }
}

#[cfg(test)]
mod tests;
