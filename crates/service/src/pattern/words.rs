//! What unquoted text means in Seneca's relaxed JSON.
//!
//! Seneca reads versions, phone numbers and hashes such as `1.10`, `+49` and `1234e56` as numbers.
//! Patterns compare values as text, so each would stand for another value than the one written.

use serde_json::{Number, Value};

use crate::json;
use crate::pattern::compare::as_text;

const NOT_DECIMAL: &str = "write this number with decimal digits only, or put it in quotes";
const TOO_LARGE: &str = "this number is too large; put it in quotes";
const CHANGED: &str = "this number would not stay as it is written; put it in quotes if it is \
                       text, and otherwise write its shortest form or pass it as data";

/// Converts unquoted text to a value, or says why it is refused.
pub(super) type ReadWord = fn(&str) -> Result<Value, &'static str>;

/// Reads a word in an application's pattern. A number must print back as it is written, and an
/// integer must fit in 64 bits.
pub(super) fn exact(word: &str) -> Result<Value, &'static str> {
    if json::is_integer(word) && !json::fits_integer(word) {
        return Err(TOO_LARGE);
    }
    canonical(word)
}

/// Reads a word in a pattern's canonical form, where a float below 1e21 may look like an integer.
pub(super) fn canonical(word: &str) -> Result<Value, &'static str> {
    unchanged(like_seneca(word)?, word)
}

/// Reads a word on a command line, where `1.10` is text; see [`json::parse_typed`]. `1.0` is
/// refused, because it is a number there, which a pattern can't tell from `1`.
pub(super) fn typed(word: &str) -> Result<Value, &'static str> {
    unchanged(json::parse_typed(word), word)
}

/// Reads a word as Seneca does, except that integers keep 64 bits.
pub(super) fn like_seneca(word: &str) -> Result<Value, &'static str> {
    match word {
        "true" => Ok(Value::Bool(true)),
        "false" => Ok(Value::Bool(false)),
        "null" => Ok(Value::Null),
        _ => match number(word)? {
            Some(number) => Ok(Value::Number(number)),
            None => Ok(word.into()),
        },
    }
}

/// Returns whether a word keeps its form in Seneca, which reads every number as a float. `1.0`,
/// `null` and most integers above 2^53 don't.
pub(super) fn survives_seneca(word: &str) -> bool {
    let Ok(value) = like_seneca(word) else { return false };
    let value = value.as_f64().map_or(value, Value::from);
    as_text(&value).is_some_and(|read| read == word)
}

fn unchanged(value: Value, word: &str) -> Result<Value, &'static str> {
    let is_changed = value.is_number() && as_text(&value).is_some_and(|read| read != word);
    if is_changed { Err(CHANGED) } else { Ok(value) }
}

/// Parses a decimal number, including forms like `+1`, `.5`, `1.` and `017` (which is 17). Rejects
/// `0xff` and `1_000`, because Seneca 3 reads them as numbers but Seneca 0.9 as text.
fn number(text: &str) -> Result<Option<Number>, &'static str> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    if !unsigned.starts_with(|c: char| c == '.' || c.is_ascii_digit()) {
        return Ok(None);
    }
    let radix = match unsigned.get(..2) {
        Some("0x") => 16,
        Some("0o") => 8,
        Some("0b") => 2,
        _ => 10,
    };
    if radix != 10 {
        let digits = unsigned[2..].replace('_', "");
        let is_number = !digits.is_empty() && digits.chars().all(|c| c.is_digit(radix));
        return if is_number { Err(NOT_DECIMAL) } else { Ok(None) };
    }
    let Ok(number) = text.replace('_', "").parse::<f64>() else { return Ok(None) };
    if text.contains('_') {
        return Err(NOT_DECIMAL);
    }
    // JavaScript has only one type of number, so 1.0 and 1e3 are integers.
    let is_whole = number.fract() == 0.0 && number.abs() <= (1u64 << 53) as f64;
    let whole = match text.parse::<i128>() {
        Ok(whole) => Some(whole),
        Err(_) if is_whole => Some(number as i128),
        Err(_) => None,
    };
    let exact = whole.and_then(Number::from_i128);
    let number = exact.or_else(|| Number::from_f64(number)).ok_or(TOO_LARGE)?;
    Ok(Some(number))
}
