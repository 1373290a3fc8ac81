//! Access control: by a token, or by the name in the `Host` header.

use std::fs::{self, File};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use base64ct::{Base64, Encoding};
use grapevine_cluster::support::{leftover, leftover_in_path};
use subtle::ConstantTimeEq;

use crate::input;

const MAX_FILE_MIB: u64 = 1;
const MIN_TOKEN_BYTES: usize = 16;

/// Reads the token. Errors leave out the path, in case the token itself was given.
pub fn read_token(path: &Path) -> Result<String, String> {
    let refused = |problem: &str| format!("--http-token-file: {problem}");
    let unreadable = |error| match leftover_in_path(&path.to_string_lossy()) {
        Some(problem) => refused(&format!("cannot read the file: {error}; its path {problem}")),
        None => refused(&format!("cannot read the file: {error}")),
    };
    let metadata = fs::metadata(path).map_err(unreadable)?;
    if !metadata.is_file() {
        return Err(refused("use a regular file, because it is read again for each request"));
    }
    if metadata.permissions().mode() & 0o006 != 0 {
        return Err(refused(
            "every user on this host has access to the file; run `chmod o=` on it",
        ));
    }
    let text =
        File::open(path).and_then(|file| input::text(file, MAX_FILE_MIB)).map_err(unreadable)?;
    let token = text.trim();
    // A passphrase has several words too, but none that is long enough to be the token.
    let has_token_among_words =
        token.split_whitespace().any(|word| word != token && word.len() >= MIN_TOKEN_BYTES);
    if token.contains('\n') || has_token_among_words {
        return Err(refused(
            "the file has several lines or words; keep only one token in it, without a comment",
        ));
    }
    if let Some(problem) = leftover(token) {
        return Err(refused(&format!("the token {problem}")));
    }
    if token.len() < MIN_TOKEN_BYTES {
        return Err(refused("the token is under 16 bytes"));
    }
    Ok(token.to_owned())
}

/// Returns whether a request may be answered. `host` and `authorization` are its headers.
///
/// If a token is configured, the request must send it either as a bearer token or as the basic
/// authentication password, with any username.
///
/// Without one, `host` must be an IP address or `localhost`. Otherwise a website could make its
/// name resolve to this host, and read everything through a visitor's browser (DNS rebinding).
pub(super) fn is_allowed(
    token: Option<&str>,
    host: Option<&str>,
    authorization: Option<&str>,
) -> bool {
    let Some(token) = token else { return host.is_none_or(is_local_name) };
    let given = authorization.and_then(|given| given.split_once(' '));
    given.is_some_and(|(scheme, given)| match scheme.to_ascii_lowercase().as_str() {
        "bearer" => is_equal(given.trim(), token),
        "basic" => {
            let mut bytes = [0; 1_024];
            let decoded = Base64::decode(given.trim(), &mut bytes)
                .ok()
                .and_then(|text| str::from_utf8(text).ok());
            decoded
                .and_then(|text| text.split_once(':'))
                .is_some_and(|(_, password)| is_equal(password, token))
        }
        _ => false,
    })
}

fn is_equal(given: &str, token: &str) -> bool {
    given.as_bytes().ct_eq(token.as_bytes()).into()
}

fn is_local_name(host: &str) -> bool {
    let name = match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, _)) => address,
        None => host.rsplit_once(':').map_or(host, |(name, _)| name),
    };
    name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_web_sites_are_refused_without_a_token() {
        for host in ["localhost:9100", "127.0.0.1:9100", "[::1]:9100", "10.0.0.7", "LOCALHOST"] {
            assert!(is_allowed(None, Some(host), None), "{host}");
        }
        for host in ["evil.example:9100", "evil.example", "localhost.evil.example:80", ""] {
            assert!(!is_allowed(None, Some(host), None), "{host}");
        }
    }

    #[test]
    fn token_is_a_bearer_token_or_a_password() {
        let allowed =
            |authorization| is_allowed(Some("secret"), Some("any.example"), authorization);
        assert!(allowed(Some("Bearer secret")));
        assert!(allowed(Some("basic YW55Ym9keTpzZWNyZXQ="))); // anybody:secret
        for wrong in [
            None,
            Some("Bearer"),
            Some("Bearer Secret"),
            Some("Basic c2VjcmV0"),
            Some("Basic !"),
            Some(""),
        ] {
            assert!(!allowed(wrong), "{wrong:?}");
        }
    }
}
