//! Reads a file or a pipe, up to a limit.

use std::io::{self, Read};

use grapevine_cluster::support::decode_text;

/// Reads everything, or fails if that is more than `limit_mib` MiB.
pub fn bytes(source: impl Read, limit_mib: u64) -> io::Result<Vec<u8>> {
    let limit = limit_mib << 20;
    let mut bytes = Vec::new();
    if source.take(limit + 1).read_to_end(&mut bytes)? as u64 > limit {
        return Err(io::Error::other(format!(
            "it is larger than {limit_mib} MiB; check that it is the right file"
        )));
    }
    Ok(bytes)
}

/// Like [`bytes`], but decodes them.
pub fn text(source: impl Read, limit_mib: u64) -> io::Result<String> {
    match decode_text(&bytes(source, limit_mib)?) {
        Ok(text) => Ok(text.into_owned()),
        Err(error) => Err(io::Error::other(format!("{error}; save it as UTF-8"))),
    }
}
