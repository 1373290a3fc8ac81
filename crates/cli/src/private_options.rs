//! `agent --options-from-stdin`: options that other users must not see in `ps`, or that are too
//! long for a command line.

use std::ffi::OsString;
use std::io::{self, BufRead};

use crate::failure::Failure;
use crate::json_text;

const OPTION: &str = "--options-from-stdin";
const MAX_BYTES: u64 = 64 << 20;
/// Each option takes memory for parsing, however short it is.
const MAX_OPTIONS: usize = 1 << 20;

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
