//! Keeps secrets out of error messages and logs.

/// What is shown in place of a key.
pub(crate) const HIDDEN_KEY: &str = "<an encryption key, which belongs in a key file>";
/// A key is this many Base64 digits, followed by `=`.
const KEY_DIGITS: usize = 43;

/// Replaces anything that looks like an encryption key, in case one was given in place of a path
/// or another setting.
pub fn hide_keys(text: &str) -> String {
    let mut shown = String::new();
    for part in text.split_inclusive(is_separator) {
        let (digits, separator) = part.split_at(part.trim_end_matches(is_separator).len());
        let (before, last) = digits.split_at(digits.len().saturating_sub(KEY_DIGITS));
        // Splitting `KEY=VALUE` removes the padding, so a key counts without it too.
        let is_delimited = before.is_empty() || separator == "=";
        if is_delimited && looks_like_key(last) {
            shown.push_str(before);
            shown.push_str(HIDDEN_KEY);
            shown.push_str(separator.trim_start_matches('='));
        } else {
            shown.push_str(part);
        }
    }
    shown
}

/// Whether a whole line of this text is an encryption key, with its padding. Hiding a key can rest
/// on a guess, but refusing a setting can't.
pub fn is_key(text: &str) -> bool {
    // The last line of wrapped Base64, as in a certificate, can have any length.
    let mut is_continuation = false;
    for line in text.lines().map(str::trim) {
        let is_match = line.strip_suffix('=').is_some_and(|digits| hide_keys(digits) == HIDDEN_KEY);
        if is_match && !is_continuation {
            return true;
        }
        is_continuation = line.chars().rev().take_while(|c| !is_separator(*c)).count() > KEY_DIGITS;
    }
    false
}

/// Rewrites one of serde's errors without the value that caused it, which may be secret.
pub fn hide_value(text: &str) -> String {
    const WITHOUT_VALUE: [&str; 4] =
        ["missing field", "duplicate field", "invalid length", "it has more than"];
    const WITH_VALUE: [&str; 4] =
        ["invalid type", "invalid value", "unknown variant", "unknown field"];
    let starts_with_any = |starts: &[&str]| starts.iter().any(|start| text.starts_with(start));
    if starts_with_any(&WITHOUT_VALUE) {
        return text.to_owned();
    }
    if starts_with_any(&WITH_VALUE)
        && let Some((found, expected)) = text.rsplit_once(", expected ")
    {
        let kind = found.split(['"', '`']).next().unwrap_or_default().trim_end();
        return format!("{kind}, expected {expected}");
    }
    // A type's own error can quote anything.
    "a value doesn't fit the type that it is decoded as".to_owned()
}

fn is_separator(c: char) -> bool {
    !c.is_ascii_alphanumeric() && c != '+' && c != '/'
}

fn looks_like_key(digits: &str) -> bool {
    // A path can have the same length and characters, but has few capital letters.
    let capitals = digits.bytes().filter(u8::is_ascii_uppercase).count();
    let ends_after_four_bits =
        digits.bytes().last().is_some_and(|it| b"AEIMQUYcgkosw048".contains(&it));
    digits.len() == KEY_DIGITS && capitals > 2 && ends_after_four_bits
}
