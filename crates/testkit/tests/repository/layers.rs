//! A module uses only those that are declared before it, so that `lib.rs`, `main.rs` and
//! `protocol/mod.rs` can be read as lists of layers. Clippy checks the other rules.

use std::fs;
use std::path::Path;

/// Returns the code in a file or directory, without comments and tests.
pub fn code(path: &Path) -> String {
    if path.file_stem().is_some_and(|name| name == "tests") {
        return String::new();
    }
    if let Ok(entries) = fs::read_dir(path) {
        return entries.map(|entry| code(&entry.unwrap().path())).collect();
    }
    let text = fs::read_to_string(path).unwrap_or_default();
    let lines = text.lines().take_while(|line| *line != "mod tests {");
    lines.flat_map(|line| [line.split("//").next().unwrap(), "\n"]).collect()
}

/// Checks the modules that `file` declares. The code names them as `{prefix}name`.
fn check(file: &str, prefix: &str) {
    let file = Path::new(crate::ROOT).join(file);
    let root = code(&file);
    let declared = root.lines().filter_map(|line| line.split_once("mod ")?.1.strip_suffix(';'));
    let modules: Vec<&str> = declared.filter(|name| *name != "tests").collect();
    let mut uses = 0;
    for (place, module) in modules.iter().enumerate() {
        let path = file.with_file_name(module);
        let code = code(&path) + &code(&path.with_extension("rs"));
        for rest in code.split(prefix).skip(1) {
            let name = rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap();
            // Only inner modules may use what their parent exports.
            let is_export = prefix != "crate::" && !modules.contains(&name);
            let is_lower = modules[..=place].contains(&name);
            assert!(is_lower || is_export, "`{module}` uses `{prefix}{name}`");
            uses += 1;
        }
    }
    assert!(uses > modules.len(), "too few paths were found in {}", file.display());
}

#[test]
fn modules_use_only_lower_layers() {
    check("src/lib.rs", "crate::");
    check("src/protocol/mod.rs", "crate::protocol::");
    check("crates/service/src/lib.rs", "crate::");
    check("crates/cli/src/lib.rs", "crate::");
    check("crates/cli/src/agent/mod.rs", "crate::agent::");
    check("crates/cli/src/agent/requests/mod.rs", "crate::agent::requests::");
}
