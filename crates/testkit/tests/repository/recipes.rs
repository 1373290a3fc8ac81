//! CI runs the files in `examples/recipes` and `examples/tokio`, so the docs have to show exactly
//! those. They may link to a script instead of printing it.

use std::fs;
use std::path::Path;

#[test]
fn docs_show_the_recipes_that_are_tested() {
    let root = Path::new(crate::ROOT);
    let pages = ["docs/guide/DISCOVERY.md", "docs/guide/RECIPES.md"];
    let docs = pages.map(|page| fs::read_to_string(root.join(page)).unwrap()).concat();
    for entry in fs::read_dir(root.join("examples/recipes")).unwrap() {
        let path = entry.unwrap().path();
        let text = fs::read_to_string(&path).unwrap();
        let link = format!("(../../examples/recipes/{})", path.file_name().unwrap().display());
        let is_linked_script = text.starts_with("#!") && docs.contains(&link);
        let is_shown = is_linked_script || docs.contains(&text);
        assert!(is_shown, "the guide differs from {}", path.display());
    }
}

#[test]
fn docs_show_the_tokio_program_that_is_tested() {
    let root = Path::new(crate::ROOT);
    let docs = fs::read_to_string(root.join("docs/guide/RECIPES.md")).unwrap();
    let program = fs::read_to_string(root.join("examples/tokio/src/main.rs")).unwrap();
    let code = &program[program.find("use std").unwrap()..];
    assert!(docs.contains(code), "docs/guide/RECIPES.md differs from examples/tokio");
}
