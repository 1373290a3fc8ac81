//! Reads a file or a pipe, up to a limit.

use std::borrow::Cow;
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsFd;

use grapevine_cluster::support::decode_text;
use rustix::fs::{FileType, fstat, tell};

/// Reads everything, or fails with [`ErrorKind::FileTooLarge`] if that is more than `limit_mib` MiB.
pub fn bytes(source: impl Read + AsFd, limit_mib: u64) -> io::Result<Vec<u8>> {
    let limit = limit_mib << 20;
    let too_large = || {
        let text = format!("it is larger than {limit_mib} MiB; check that it is the right file");
        io::Error::new(ErrorKind::FileTooLarge, text)
    };
    if unread_bytes(&source).is_some_and(|unread| unread > limit) {
        return Err(too_large());
    }
    let mut bytes = Vec::new();
    if source.take(limit + 1).read_to_end(&mut bytes)? as u64 > limit {
        return Err(too_large());
    }
    Ok(bytes)
}

/// Like [`bytes`], but decodes them.
pub fn text(source: impl Read + AsFd, limit_mib: u64) -> io::Result<String> {
    let bytes = bytes(source, limit_mib)?;
    match decode_text(&bytes) {
        Ok(Cow::Borrowed(text)) if text.len() == bytes.len() => {
            String::from_utf8(bytes).map_err(io::Error::other)
        }
        Ok(text) => Ok(text.into_owned()),
        Err(error) => Err(io::Error::other(format!("{error}; save it as UTF-8"))),
    }
}

/// Returns how much is left of a regular file. A pipe's length is only known at its end.
fn unread_bytes(source: &impl AsFd) -> Option<u64> {
    let status = fstat(source).ok()?;
    if !FileType::from_raw_mode(status.st_mode).is_file() {
        return None;
    }
    u64::try_from(status.st_size).ok()?.checked_sub(tell(source).ok()?)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Seek;

    use super::*;

    #[test]
    fn oversized_file_is_refused_without_reading_it() {
        let mut file = tempfile::tempfile().unwrap();
        file.set_len((1 << 20) + 1).unwrap();
        assert_eq!(bytes(&file, 1).unwrap_err().kind(), ErrorKind::FileTooLarge);
        assert_eq!(file.stream_position().unwrap(), 0);
        file.seek_relative(1).unwrap();
        assert_eq!(bytes(&file, 1).unwrap().len(), 1 << 20);
    }

    #[test]
    fn endless_input_is_refused_at_the_limit() {
        let endless = File::open("/dev/zero").unwrap();
        assert_eq!(bytes(endless, 1).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }
}
