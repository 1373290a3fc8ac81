//! NUL characters inside strings, which other languages allow.
//!
//! A zero byte would cut a C string short, so that `a\0b` would pass for `a`. Like JNI and Tcl, we
//! write NUL as two bytes that never occur in valid UTF-8, which leaves all other strings unchanged.

use std::borrow::Cow;

const NUL: &[u8] = b"\xc0\x80";

/// Converts text to bytes, none of which is zero.
pub(crate) fn encode(text: &str) -> Cow<'_, [u8]> {
    if !text.contains('\0') {
        return text.as_bytes().into();
    }
    let mut bytes = Vec::new();
    for byte in text.bytes() {
        match byte {
            0 => bytes.extend(NUL),
            _ => bytes.push(byte),
        }
    }
    bytes.into()
}

/// Reverses [`encode`]. Returns `None` if the other bytes aren't valid UTF-8.
pub(crate) fn decode(mut bytes: &[u8]) -> Option<Cow<'_, str>> {
    if let Ok(text) = str::from_utf8(bytes) {
        return Some(text.into());
    }
    let mut text = String::new();
    while let Some(at) = bytes.windows(NUL.len()).position(|pair| pair == NUL) {
        text.push_str(str::from_utf8(&bytes[..at]).ok()?);
        text.push('\0');
        bytes = &bytes[at + NUL.len()..];
    }
    text.push_str(str::from_utf8(bytes).ok()?);
    Some(text.into())
}
