//! Turns the bytes of a file, a pipe or a command's output into text.
//!
//! Text is UTF-8, or UTF-16 with a byte order mark, as Windows PowerShell writes it. The mark is not
//! part of the text.
//!
//! The library and the CLI read all such text through here, so that the same encodings work
//! everywhere. Legacy encodings aren't guessed, because a wrong guess would change data silently.

use std::borrow::Cow;

use encoding_rs::UTF_8;

/// The input is binary, or in an encoding that it doesn't declare.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("it is not UTF-8 text")]
pub struct NotText;

/// Decodes text, and ends its lines with `\n`.
///
/// # Errors
/// Returns [`NotText`] if the bytes are malformed or contain a NUL, as UTF-16 without a mark does.
pub fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    if is_malformed || text.contains('\0') {
        return Err(NotText);
    }
    Ok(if text.contains("\r\n") { text.replace("\r\n", "\n").into() } else { text })
}

/// Decodes text with U+FFFD in place of malformed bytes, and leaves its line ends alone. The result
/// is the only copy, so it can hold keys that have to be wiped.
pub fn decode_lossy(bytes: &[u8]) -> String {
    let mut decoder = UTF_8.new_decoder();
    let longest = decoder.max_utf8_buffer_length(bytes.len()).unwrap_or_default();
    let mut text = String::with_capacity(longest);
    let _ = decoder.decode_to_string(bytes, &mut text, true);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_mark_selects_the_encoding() {
        for bytes in
            [&b"\xc3\xbc"[..], b"\xef\xbb\xbf\xc3\xbc", b"\xff\xfe\xfc\0", b"\xfe\xff\0\xfc"]
        {
            assert_eq!(decode_text(bytes).unwrap(), "ü");
            assert_eq!(decode_lossy(bytes), "ü");
        }
    }

    #[test]
    fn other_encodings_are_not_guessed() {
        for bytes in [&b"Z\xfcrich"[..], b"n\0o\0", b"\xff\xfen", b"\xff\xfe\0\0n\0\0\0"] {
            assert_eq!(decode_text(bytes), Err(NotText));
        }
        assert_eq!(decode_lossy(b"\xfc\xfc\n"), "\u{fffd}\u{fffd}\n");
    }
}
