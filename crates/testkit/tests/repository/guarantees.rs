//! Every rule and test that tests/COVERAGE.md names exists, and the manual has every excuse.

use std::fs;
use std::path::Path;

use grapevine_testkit::torture::Excuse;
use strum::VariantArray;

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(crate::ROOT).join(path)).unwrap()
}

/// All Rust and C code below a directory.
fn code(directory: &Path) -> String {
    let mut all = String::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() && !path.ends_with("node_modules") {
            all += &code(&path);
        } else if path.extension().is_some_and(|it| it == "rs" || it == "c") {
            all += &fs::read_to_string(path).unwrap();
        }
    }
    all
}

/// The names of the rules and tests in the tables.
fn names() -> Vec<String> {
    let page = read("tests/COVERAGE.md");
    let rows = page.lines().filter_map(|line| line.strip_prefix("| ")?.split_once(" | `"));
    rows.flat_map(|(_, cell)| cell.split('`').step_by(2)).map(str::to_owned).collect()
}

#[test]
fn every_rule_and_test_in_the_rows_exists() {
    let root = Path::new(crate::ROOT);
    let code = ["src", "tests", "crates", "bindings/c/tests"].map(|it| code(&root.join(it)));
    let code = code.concat();
    let names = names();
    assert!(names.len() > 40, "{names:?}");
    for name in names {
        let is_rule = name.starts_with(char::is_uppercase);
        let usage = if is_rule { format!("Rule::{name}") } else { format!(" {name}(") };
        assert!(code.contains(&usage), "{name} doesn't exist");
    }
}

#[test]
fn limits_list_exactly_the_excuses_of_the_random_runs() {
    let page = read("docs/reference/GUARANTEES.md");
    let section = page.split("\n#").find(|it| it.starts_with("## Known exceptions")).unwrap();
    let rows = section.lines().filter_map(|line| line.strip_suffix(" --> |")?.rsplit(' ').next());
    let excuses: Vec<String> = Excuse::VARIANTS.iter().map(|it| format!("{it:?}")).collect();
    assert_eq!(rows.collect::<Vec<_>>(), excuses);
}
