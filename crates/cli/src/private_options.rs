//! `agent --options-from-stdin` and `--key-from-stdin`: what other users must not see in `ps`, what
//! is too long for a command line, and a key that must not be left in a file.

use std::ffi::OsString;
use std::io::{self, BufRead};

use grapevine_cluster::keyring::{Keyring, SecretKey};
use zeroize::Zeroizing;

use crate::failure::Failure;
use crate::json_text;

const OPTION: &str = "--options-from-stdin";
const MAX_BYTES: u64 = 64 << 20;
/// Each option takes memory for parsing, however short it is.
const MAX_OPTIONS: usize = 1 << 20;
/// Ample for one key and the end of its line.
const MAX_KEY_BYTES: usize = 256;

/// Replaces the option, if it is there, with the JSON list on the first line of standard input.
/// The lines after it are left for `--stdio`.
pub fn insert(mut words: Vec<OsString>) -> Result<Vec<OsString>, Failure> {
    let is_agent = words.get(1).is_some_and(|command| command == "agent");
    let Some(index) = words.iter().position(|word| is_agent && word == OPTION) else {
        return Ok(words);
    };
    let options = read(io::stdin().lock())
        .map_err(|problem| Failure::Usage(format!("{OPTION}: {problem}")))?;
    words.splice(index..=index, options.into_iter().map(OsString::from));
    Ok(words)
}

/// Reads an encryption key from the next line of standard input.
pub fn keyring() -> Result<Keyring, Failure> {
    let key = read_key(io::stdin().lock())
        .map_err(|problem| Failure::Usage(format!("--key-from-stdin: {problem}")))?;
    Ok(Keyring::new(key))
}

fn read_key(input: impl BufRead) -> Result<SecretKey, String> {
    // A buffer that grows would leave copies of the key behind.
    let mut line = Zeroizing::new(Vec::with_capacity(MAX_KEY_BYTES));
    let mut input = input.take(MAX_KEY_BYTES as u64);
    input.read_until(b'\n', &mut line).map_err(|error| error.to_string())?;
    let key = str::from_utf8(&line).ok().and_then(|text| text.trim().parse().ok());
    key.ok_or_else(|| "the line must be a key, as `grapevine keygen` prints it".to_owned())
}

fn read(input: impl BufRead) -> Result<Vec<String>, String> {
    let mut line = Vec::new();
    input.take(MAX_BYTES + 1).read_until(b'\n', &mut line).map_err(|error| error.to_string())?;
    if line.len() as u64 > MAX_BYTES {
        return Err("the options are over 64 MiB long; set some keys after the start".to_owned());
    }
    let text = str::from_utf8(&line).unwrap_or_default().trim();
    if json_text::items(text).nth(MAX_OPTIONS).is_some() {
        return Err(format!("there are over {MAX_OPTIONS} options; set some keys after the start"));
    }
    // The parser's message could quote a secret.
    serde_json::from_slice(&line)
        .map_err(|_| r#"the first line must be a JSON list, like ["--set=role=web"]"#.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_line_is_read() {
        let mut input = &b"[\"--set=a=1\"]\n{}\n"[..];
        assert_eq!(read(&mut input).unwrap(), ["--set=a=1"]);
        assert_eq!(input, b"{}\n");
    }

    #[test]
    fn key_takes_one_line_and_nothing_else_passes_for_one() {
        let key = SecretKey::from_bytes(&[7; 32]);
        let text = format!("{}\n{{}}\n", *key.to_base64());
        let mut input = text.as_bytes();
        assert_eq!(read_key(&mut input).unwrap().id(), key.id());
        assert_eq!(input, b"{}\n");
        for input in ["", "\n", "secret\n"] {
            assert!(!read_key(input.as_bytes()).unwrap_err().contains("secret"));
        }
        assert!(read_key(io::BufReader::new(io::repeat(b' '))).is_err());
    }

    #[test]
    fn other_input_is_refused_without_quoting_it() {
        for input in ["", "\"secret\"\n", "[\"secret\""] {
            let problem = read(input.as_bytes()).unwrap_err();
            assert!(problem.contains("JSON list") && !problem.contains("secret"), "{problem}");
        }
        assert!(read(io::BufReader::new(io::repeat(b' '))).unwrap_err().contains("64 MiB"));
        let many = format!("[{}\"\"]", "\"\",".repeat(MAX_OPTIONS));
        assert!(read(many.as_bytes()).unwrap_err().contains("1048576 options"));
    }
}
