//! Reads a file or a pipe, up to a limit.

use std::borrow::Cow;
use std::io::{self, ErrorKind, Read};

use grapevine_cluster::support::decode_text;

/// Reads everything, or fails with [`ErrorKind::FileTooLarge`] if that is more than `limit_mib` MiB.
pub fn bytes(source: impl Read, limit_mib: u64) -> io::Result<Vec<u8>> {
    let limit = limit_mib << 20;
    let mut bytes = Vec::new();
    if source.take(limit + 1).read_to_end(&mut bytes)? as u64 > limit {
        let text = format!("it is larger than {limit_mib} MiB; check that it is the right file");
        return Err(io::Error::new(ErrorKind::FileTooLarge, text));
    }
    Ok(bytes)
}

/// Like [`bytes`], but decodes them.
pub fn text(source: impl Read, limit_mib: u64) -> io::Result<String> {
    let bytes = bytes(source, limit_mib)?;
    match decode_text(&bytes) {
        Ok(Cow::Borrowed(text)) if text.len() == bytes.len() => {
            String::from_utf8(bytes).map_err(io::Error::other)
        }
        Ok(text) => Ok(text.into_owned()),
        Err(error) => Err(io::Error::other(format!("{error}; save it as UTF-8"))),
    }
}
