//! A module uses only those that are declared before it, so that `lib.rs` and every `mod.rs` in
//! `protocol` can be read as lists of layers, and no files import each other in a circle. Clippy
//! checks the other rules.

use std::fs;
use std::path::Path;

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// The segments of a path, starting at the crate's root.
type Segments = Vec<String>;

/// A file, without its tests.
#[derive(Default)]
struct Module {
    name: Segments,
    /// In the order of their declarations.
    children: Vec<String>,
    /// Every path that leads into the crate, whether in an import, a type or a macro.
    paths: Vec<Segments>,
}

impl Module {
    /// Collects the declarations and paths in code that belongs to the module `scope`.
    fn scan(&mut self, code: TokenStream, scope: &[String]) {
        let tokens: Vec<TokenTree> = code.into_iter().collect();
        let mut rest = &tokens[..];
        while let [token, later @ ..] = rest {
            let path = rest;
            rest = later;
            match (token, later) {
                (TokenTree::Group(group), _) => self.scan(group.stream(), scope),
                (TokenTree::Ident(word), [TokenTree::Ident(name), body, ..]) if word == "mod" => {
                    rest = &later[2..];
                    match body {
                        _ if name == "tests" => {}
                        TokenTree::Group(inline) => {
                            self.scan(inline.stream(), &[scope, &[name.to_string()]].concat());
                        }
                        _ => self.children.push(name.to_string()),
                    }
                }
                // `pub(crate)` imports nothing.
                (TokenTree::Ident(word), [TokenTree::Group(_), ..]) if word == "pub" => {
                    rest = &later[1..];
                }
                (TokenTree::Ident(word), _) => {
                    let is_local = word == "self" || self.children.iter().any(|it| word == it);
                    let is_path = after_colons(later).is_some();
                    if word == "crate" || word == "super" || (is_local && is_path) {
                        rest = self.read_path(path, scope.to_vec());
                    }
                }
                _ => {}
            }
        }
    }

    /// Adds a path or a tree of imports that continues `path`, and returns the tokens after it.
    fn read_path<'a>(&mut self, tokens: &'a [TokenTree], mut path: Segments) -> &'a [TokenTree] {
        let [token, rest @ ..] = tokens else { return tokens };
        match token {
            TokenTree::Group(list) if list.delimiter() == Delimiter::Brace => {
                let list: Vec<TokenTree> = list.stream().into_iter().collect();
                for branch in list.split(|token| is_punct(token, ',')) {
                    self.read_path(branch, path.clone());
                }
                return rest;
            }
            TokenTree::Ident(word) if word == "crate" => path.clear(),
            TokenTree::Ident(word) if word == "super" => drop(path.pop()),
            TokenTree::Ident(word) if word != "self" => path.push(word.to_string()),
            _ => {}
        }
        if let Some(rest) = after_colons(rest) {
            return self.read_path(rest, path);
        }
        self.paths.push(path);
        rest
    }

    /// The place of the child that this path leads into.
    fn layer_of(&self, path: &[String]) -> Option<usize> {
        let child = path.strip_prefix(&self.name[..])?.first()?;
        self.children.iter().position(|other| other == child)
    }

    /// The paths in `user` that break the order of this module's children.
    fn violations_by(&self, user: &Module) -> Vec<String> {
        let Some(layer) = self.layer_of(&user.name) else { return Vec::new() };
        // A parent is above its children, unless they only add methods to its types.
        let is_on_top = self.paths.iter().any(|path| self.layer_of(path).is_some());
        let is_higher = |path: &&Segments| match self.layer_of(path) {
            Some(other) => other > layer,
            None => path.starts_with(&self.name) && is_on_top,
        };
        let describe =
            |path: &Segments| format!("{} uses {}", user.name.join("::"), path.join("::"));
        user.paths.iter().filter(is_higher).map(describe).collect()
    }
}

fn is_punct(token: &TokenTree, sign: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == sign)
}

fn after_colons(tokens: &[TokenTree]) -> Option<&[TokenTree]> {
    let (colons, rest) = tokens.split_at_checked(2)?;
    colons.iter().all(|token| is_punct(token, ':')).then_some(rest)
}

fn parse(name: &[String], code: &str) -> Module {
    let mut module = Module { name: name.to_vec(), ..Module::default() };
    module.scan(code.parse().unwrap(), name);
    module
}

/// Reads the files in the directory of the module `name`, and below it.
fn read(directory: &Path, name: &[String]) -> Vec<Module> {
    let mut modules = Vec::new();
    for entry in fs::read_dir(Path::new(crate::ROOT).join(directory)).unwrap() {
        let path = entry.unwrap().path();
        let name = match path.file_stem().unwrap().to_str().unwrap() {
            "tests" => continue,
            "lib" | "mod" => name.to_vec(),
            // It stands in for `cipher.rs`, with a `#[path]` attribute.
            "no_cipher" => [name, &["cipher".to_owned()]].concat(),
            stem => [name, &[stem.to_owned()]].concat(),
        };
        if path.is_dir() {
            modules.extend(read(&path, &name));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            modules.push(parse(&name, &fs::read_to_string(path).unwrap()));
        }
    }
    modules
}

/// Checks `user` against the layers of the crate's root, and of all modules within `folder`.
fn violations(modules: &[Module], folder: &str, user: &Module) -> Vec<String> {
    let parents = modules.iter().filter(|it| it.name.first().is_none_or(|top| top == folder));
    parents.flat_map(|parent| parent.violations_by(user)).collect()
}

#[test]
fn modules_use_only_lower_layers() {
    let mut found = Vec::new();
    for (directory, folder) in
        [("src", "protocol"), ("crates/service/src", ""), ("crates/cli/src", "agent")]
    {
        let modules = read(directory.as_ref(), &[]);
        let paths: usize = modules.iter().map(|module| module.paths.len()).sum();
        assert!(paths > modules.len(), "too few paths were found in {directory}");
        found.extend(modules.iter().flat_map(|user| violations(&modules, folder, user)));
    }
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn forbidden_import_is_found_in_any_spelling() {
    let modules = read("src".as_ref(), &[]);
    let name = ["protocol", "replication", "transfer", "assembly"].map(String::from);
    let count = |code| violations(&modules, "protocol", &parse(&name, code)).len();
    for code in [
        "use crate::Node;",
        "use crate::protocol::Core;",
        "use crate::protocol::{state, join};",
        "use crate::{error::Error, protocol::{core::{self as top}}};",
        "use {std::fmt, crate::protocol::*};",
        "use crate::protocol as parent;",
        "use crate as root;",
        "extern crate self as root;",
        "use super::super::super::core::Core;",
        "use self::super::super::serve::Server;",
        "use super::running::Transfer;",
        "use super::Transfers;",
        "mod inner { use super::super::*; }",
        "mod tests {} fn f(core: &crate :: protocol :: core :: Core) {}",
        r#"fn f() { format!("http://{}", crate::protocol::join::NAME) }"#,
    ] {
        assert_eq!(count(code), 1, "{code}");
    }
    assert_eq!(count("pub(super) use super::super::broadcast::Lag; // crate::Node"), 0);
}
