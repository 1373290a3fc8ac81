//! Finds what a shell would have removed from a setting, but an environment file leaves in.
//!
//! `docker run --env-file` keeps quotes, systemd keeps a comment at the end of a line, and a
//! Kubernetes Secret often ends with a newline. In a name or a path, each of these would silently
//! select another cluster or directory.
//!
//! Leftovers are refused rather than removed. Another member, or an earlier run, may have used the
//! text as it is, so removing them could split a cluster or abandon a data directory.

const QUOTES: [char; 6] = ['"', '\'', '“', '”', '‘', '’'];

/// Returns what is wrong with a name, and what to do about it. The message doesn't quote the text.
pub fn leftover(text: &str) -> Option<&'static str> {
    let is_invisible = |c: char| {
        c.is_control()
            || matches!(c, '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2060}' | '\u{feff}')
    };
    if text.starts_with('#') || ends_with_comment(text) {
        Some("contains a comment; remove it")
    } else if text.contains(is_invisible) {
        Some("contains a line end, or another control or invisible character; remove it")
    } else if text.trim() != text {
        Some("has white space around it; remove the space")
    } else if text.starts_with(QUOTES) || text.ends_with(QUOTES) {
        Some("has quotes around it; remove them")
    } else {
        None
    }
}

/// Like [`leftover`], but for a path, which may also rely on a shell to expand it.
pub fn leftover_in_path(path: &str) -> Option<&'static str> {
    let needs_shell = path.starts_with(['~', '$']) || path.contains("/~/") || path.contains("${");
    let problem = "contains a `~` or a variable, which only a shell expands; write the full path";
    leftover(path).or(needs_shell.then_some(problem))
}

/// Whether there is a `#` after white space, other than in a number such as `Disk #2`.
pub fn ends_with_comment(text: &str) -> bool {
    text.match_indices('#').any(|(at, _)| {
        text[..at].ends_with(char::is_whitespace)
            && !text[at + 1..].starts_with(|c: char| c.is_ascii_digit())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusual_names_and_paths_are_no_leftovers() {
        for text in ["Bob's shop", "zürich", "c#", "/mnt/Disk #2/data", r"C:\RUNNER~1\$x", "./~old"]
        {
            assert_eq!(leftover_in_path(text), None, "{text}");
        }
    }
}
