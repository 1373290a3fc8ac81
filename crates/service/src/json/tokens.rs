//! Walks through valid JSON without parsing it. Other text gives meaningless tokens, but no panic.
//!
//! The CLI is built for size, where iterator adapters aren't inlined, so these are plain loops.

use grapevine_cluster::support::RESERVED_KEY;

use crate::json::keys::unquoted;

/// The deepest nesting that serde_json accepts.
const MAX_DEPTH: usize = 127;
/// Every number of up to this many characters, without an exponent, survives parsing.
const EXACT_CHARS: usize = f64::DIGITS as usize;

/// The objects, keys and numbers in JSON. Serde doesn't reveal how a number was written.
pub(super) struct Tokens<'a> {
    text: &'a str,
    at: usize,
    depth: usize,
    shape: Shape,
}

pub(super) enum Token<'a> {
    ObjectStart,
    ObjectEnd,
    /// A key with its quotes, and its position in the text.
    Key(&'a str, usize),
    /// A number that is long or has an exponent, so that parsing may round it.
    Number(&'a str),
}

/// What a walk through all of a text has found out.
#[derive(Clone, Copy, Default)]
pub(crate) struct Shape {
    /// The deepest nesting of lists and objects.
    pub(super) depth: usize,
    /// Whether there is whitespace outside of strings.
    pub(crate) has_spaces: bool,
    has_reserved_key: bool,
}

impl Shape {
    pub(crate) fn of(text: &str) -> Shape {
        Tokens::new(text).finish()
    }

    pub(crate) fn is_too_deep(self) -> bool {
        self.depth > MAX_DEPTH
    }

    pub(crate) fn check_depth(self) -> Result<(), String> {
        if self.is_too_deep() {
            return Err(format!("it is nested more than {MAX_DEPTH} levels deep; flatten it"));
        }
        Ok(())
    }

    /// Refuses what a handler or a caller that is written in Rust couldn't parse safely.
    pub(crate) fn check(self) -> Result<(), String> {
        if self.has_reserved_key {
            return Err(format!("the key {RESERVED_KEY} is reserved"));
        }
        self.check_depth()
    }
}

impl<'a> Tokens<'a> {
    pub(super) fn new(text: &'a str) -> Tokens<'a> {
        Tokens { text, at: 0, depth: 0, shape: Shape::default() }
    }

    /// Skips the remaining tokens.
    pub(super) fn finish(mut self) -> Shape {
        while self.next().is_some() {}
        self.shape
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        let json = self.text.as_bytes();
        while self.at < json.len() {
            let start = self.at;
            let first = json[start];
            self.at += 1;
            match first {
                b'"' => {
                    self.at = string_end(json, start);
                    if is_before_colon(json, self.at) {
                        let key = &self.text[start..self.at];
                        if key.len() > RESERVED_KEY.len() && is_reserved(key) {
                            self.shape.has_reserved_key = true;
                        }
                        return Some(Token::Key(key, start));
                    }
                }
                b'-' | b'0'..=b'9' => {
                    let mut has_exponent = false;
                    while self.at < json.len() {
                        match json[self.at] {
                            b'0'..=b'9' | b'.' | b'+' | b'-' => {}
                            b'e' | b'E' => has_exponent = true,
                            _ => break,
                        }
                        self.at += 1;
                    }
                    if has_exponent || self.at - start > EXACT_CHARS {
                        return Some(Token::Number(&self.text[start..self.at]));
                    }
                }
                b'[' | b'{' => {
                    self.depth += 1;
                    if self.depth > self.shape.depth {
                        self.shape.depth = self.depth;
                    }
                    if first == b'{' {
                        return Some(Token::ObjectStart);
                    }
                }
                b']' | b'}' => {
                    self.depth = self.depth.saturating_sub(1);
                    if first == b'}' {
                        return Some(Token::ObjectEnd);
                    }
                }
                ..=b' ' => self.shape.has_spaces = true,
                _ => {}
            }
        }
        None
    }
}

/// Returns the position after the string whose opening quote is at `start`, or the end of the text.
pub(crate) fn string_end(json: &[u8], start: usize) -> usize {
    let mut at = start + 1;
    while let Some(distance) = memchr::memchr(b'"', &json[at..]) {
        let quote = at + distance;
        let mut backslashes = 0;
        while json[quote - backslashes - 1] == b'\\' {
            backslashes += 1;
        }
        at = quote + 1;
        if backslashes % 2 == 0 {
            return at;
        }
    }
    json.len()
}

/// Appends JSON without the whitespace between its tokens.
pub(crate) fn push_compact(out: &mut String, text: &str) {
    let json = text.as_bytes();
    let mut copied = 0;
    let mut at = 0;
    while at < json.len() {
        match json[at] {
            b'"' => at = string_end(json, at),
            ..=b' ' => {
                out.push_str(&text[copied..at]);
                at += 1;
                copied = at;
            }
            _ => at += 1,
        }
    }
    out.push_str(&text[copied..]);
}

fn is_before_colon(json: &[u8], mut at: usize) -> bool {
    while at < json.len() && json[at] <= b' ' {
        at += 1;
    }
    at < json.len() && json[at] == b':'
}

/// Escapes can hide the key, but few keys begin like it.
fn is_reserved(key: &str) -> bool {
    (key.starts_with("\"$") || key.starts_with("\"\\u0024")) && unquoted(key) == RESERVED_KEY
}
