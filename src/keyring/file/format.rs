//! The key file format. Errors give line numbers but never quote the file, which could leak a key.

use zeroize::Zeroizing;

use crate::keyring::{Encryption, Keyring, MAX_KEYS, SecretKey};
use crate::text::decode_lossy;

/// The first line of each file that this module writes.
const HEAD: &str = "\
# Grapevine encryption keys. Keep this file secret. The first key encrypts, all keys decrypt.
";
/// The keyword that introduces the encryption mode.
const ENCRYPTION: &str = "encryption";
/// Upper bounds on the size of the header and of each key's line.
const HEAD_BYTES: usize = 256;
const LINE_BYTES: usize = 64;

/// Parses a key file. The error describes the first problem.
pub(super) fn read(bytes: &[u8]) -> Result<Keyring, String> {
    // A comment may be in any encoding.
    let text = Zeroizing::new(decode_lossy(bytes));
    let mut parser = Parser::default();
    for (index, line) in text.lines().enumerate() {
        // Otherwise, a comment could hide the keys after it.
        if line.trim().contains('\r') {
            let advice = "save the file as UTF-8 with LF or CRLF line ends";
            return Err(format!("line {} contains a carriage return; {advice}", index + 1));
        }
        let line = without_comment(line).trim();
        if line.is_empty() {
            continue;
        }
        match mode(line) {
            Some(mode) => parser.set_encryption(index + 1, mode)?,
            None => parser.add_key(index + 1, line)?,
        }
    }
    parser.into_keyring()
}

/// What has been parsed so far, with line numbers for error messages.
#[derive(Default)]
struct Parser {
    keys: Vec<(usize, SecretKey)>,
    encryption: Option<(usize, Encryption)>,
}

impl Parser {
    fn set_encryption(&mut self, line: usize, text: &str) -> Result<(), String> {
        if let Some((before, _)) = self.encryption {
            return Err(format!(
                "line {line} repeats `encryption` from line {before}; remove one of them"
            ));
        }
        let Ok(mode) = text.parse() else {
            return Err(format!(
                "line {line}: `encryption` must be followed by accept, send or require"
            ));
        };
        self.encryption = Some((line, mode));
        Ok(())
    }

    fn add_key(&mut self, line: usize, text: &str) -> Result<(), String> {
        let Ok(key) = text.parse::<SecretKey>() else {
            return Err(format!(
                "line {line} is not a key; expected 32 bytes in base64 (44 characters), \
                 as printed by `grapevine keygen` or `openssl rand -base64 32`, and not all \
                 zeros; comments start with #, and the file is in UTF-8"
            ));
        };
        if let Some((before, _)) = self.keys.iter().find(|(_, other)| *other == key) {
            return Err(format!(
                "line {line} repeats the key from line {before}; remove one of them"
            ));
        }
        if self.keys.len() >= MAX_KEYS {
            return Err(format!(
                "line {line} is one key too many; the maximum is {MAX_KEYS}, so remove an unused \
                 one"
            ));
        }
        self.keys.push((line, key));
        Ok(())
    }

    fn into_keyring(self) -> Result<Keyring, String> {
        let mut keys = self.keys.into_iter().map(|(_, key)| key);
        let Some(primary) = keys.next() else {
            let advice = "add one with `grapevine keygen` or `openssl rand -base64 32`";
            return Err(format!("there is no key in the file; {advice}"));
        };
        let encryption = self.encryption.map_or(Encryption::Require, |(_, mode)| mode);
        let mut keyring = Keyring::new(primary).with_encryption(encryption);
        for key in keys {
            keyring.add(key).map_err(|error| error.to_string())?;
        }
        Ok(keyring)
    }
}

fn without_comment(line: &str) -> &str {
    line.split('#').next().unwrap_or_default()
}

/// The rest of a line that starts with the word `encryption`.
fn mode(line: &str) -> Option<&str> {
    let rest = line.strip_prefix(ENCRYPTION)?;
    match rest.chars().next() {
        Some(next) if !next.is_whitespace() => None,
        _ => Some(rest.trim()),
    }
}

/// Formats a keyring as a key file.
pub(super) fn write(keyring: &Keyring) -> Zeroizing<String> {
    // Allocate the maximum up front: a string that grows leaves copies of the keys in memory.
    let mut text = Zeroizing::new(String::with_capacity(HEAD_BYTES + MAX_KEYS * LINE_BYTES));
    for part in [HEAD, "encryption ", keyring.encryption().as_str(), "\n"] {
        text.push_str(part);
    }
    for key in keyring.keys() {
        text.push_str(&key.to_base64());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> SecretKey {
        SecretKey::from_bytes(&[byte; 32])
    }

    fn text(byte: u8) -> String {
        key(byte).to_base64().to_string()
    }

    fn problem(text: impl AsRef<[u8]>) -> String {
        read(text.as_ref()).unwrap_err()
    }

    #[test]
    fn written_keyring_can_be_read() {
        for encryption in Encryption::ALL {
            let mut keyring = Keyring::new(key(99)).with_encryption(encryption);
            assert_eq!(read(write(&keyring).as_bytes()).unwrap(), keyring);
            for byte in 1..MAX_KEYS as u8 {
                keyring.add(key(byte)).unwrap();
            }
            let text = write(&keyring);
            assert!(
                text.len() <= HEAD_BYTES + MAX_KEYS * LINE_BYTES && text.ends_with("=\n"),
                "{}",
                text.len()
            );
            let same = read(text.as_bytes()).unwrap();
            assert!(same.keys().eq(keyring.keys()) && same.encryption() == encryption);
        }
    }

    #[test]
    fn a_file_may_be_written_by_hand() {
        let one = text(1);
        let two = text(2);
        let mut both = Keyring::new(key(1));
        both.add(key(2)).unwrap();
        let sending = both.clone().with_encryption(Encryption::Send);
        for (written, read_as) in [
            (format!("{one}\n{two}\n"), &both),
            (format!("{one}\n{two}"), &both),
            (format!("\u{feff}# comment\r\n\r\n  {one}\t# since May\r\n\t{two}  \r\n#"), &both),
            (format!("encryption require\n{one}\n{two}"), &both),
            (format!("{one}\n  encryption \t send # soon require\n{two}"), &sending),
        ] {
            assert_eq!(read(written.as_bytes()).unwrap(), *read_as, "{written}");
        }
        let utf16 = format!("\u{feff}{one}\r\n{two}\r\n");
        let utf16 = Vec::from_iter(utf16.encode_utf16().flat_map(u16::to_le_bytes));
        assert_eq!(read(&utf16).unwrap(), both);
        let latin1 = [one.as_bytes(), b" # Z\xfcrich\n", two.as_bytes()].concat();
        assert_eq!(read(&latin1).unwrap(), both);
        assert!(problem(format!("{one} # old\r{two}\r")).contains("carriage return"));
        // A key may start with the letters `encryption`.
        let odd = format!("encryption{}=", &one[10..43]);
        assert_eq!(read(odd.as_bytes()).unwrap().primary().to_base64().as_str(), odd);
    }

    #[test]
    fn errors_name_the_invalid_line() {
        let one = text(1);
        let two = text(2);
        for nothing in ["", "\n\n", "# only this\n", "encryption send\n"] {
            assert!(problem(nothing).starts_with("there is no key in the file; "), "{nothing}");
        }
        for bad in [
            "secret",
            &one[1..],
            &format!("{one}{two}"),
            &format!("{one} {two}"),
            &one.replace('=', "!"),
        ] {
            let error = problem(format!("{one}\n# comment\n{bad}\n"));
            assert!(
                error.starts_with("line 3 is not a key; ") && error.contains("keygen"),
                "{error}"
            );
            assert!(!error.contains(bad), "{error}");
        }
        assert!(
            problem([one.as_bytes(), b"\n\xff\xfe\0\n"].concat())
                .starts_with("line 2 is not a key; ")
        );
        assert!(
            problem(format!("{one}\n\n{two}\n{one}\n"))
                .starts_with("line 4 repeats the key from line 1; ")
        );
        let twice = format!("encryption send\n{one}\nencryption send\n");
        assert!(problem(twice).starts_with("line 3 repeats `encryption` from line 1; "));
        for mode in ["", " ", " always", " send now", " Send", "\t\u{fc}"] {
            let error = problem(format!("{one}\nencryption{mode}\n"));
            assert_eq!(error, "line 2: `encryption` must be followed by accept, send or require");
        }
        let many: String = (0..=MAX_KEYS as u8).map(|byte| text(byte + 1) + "\n").collect();
        assert!(problem(many).starts_with("line 9 is one key too many; the maximum is 8"));
    }
}
