//! Checks the layers. `src/lib.rs` lists the lowest one first. A module uses only modules before
//! it, and the core has no clock, socket, thread or unseeded RNG.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The modules that receive the time, an RNG and datagrams from their caller, and the types that
/// they share.
const CORE: [&str; 9] =
    ["instant", "msgpack", "peer", "keyring", "value", "event", "stats", "config", "protocol"];

/// A source file without its comments and tests.
struct Source {
    path: String,
    module: String,
    code: String,
    lines: usize,
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

fn program_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("cli/src")
}

/// Returns the files of the library without `lib.rs` and the tests, which may use all modules.
fn sources() -> Vec<Source> {
    let mut sources = sources_in(&root());
    sources.retain(|source| source.module != "tests" && source.path != "lib.rs");
    sources
}

/// Returns the files of the program without `main.rs`.
fn program_sources() -> Vec<Source> {
    let mut sources = sources_in(&program_root());
    sources.retain(|source| source.path != "main.rs");
    sources
}

fn sources_in(root: &Path) -> Vec<Source> {
    let mut files = Vec::new();
    collect(root, &mut files);
    let sources = files.into_iter().filter_map(|file| {
        let path = file.strip_prefix(root).unwrap().to_string_lossy().replace('\\', "/");
        let module = path.split('/').next().unwrap().trim_end_matches(".rs").to_owned();
        let text = fs::read_to_string(&file).unwrap();
        let code = without_tests(&without_comments(&text));
        let is_test = ["/tests.rs", "/tests/", "/model/"].iter().any(|part| path.contains(part));
        (!is_test).then(|| Source { lines: text.lines().count(), path, module, code })
    });
    let sources: Vec<Source> = sources.collect();
    assert!(sources.len() > 10, "too few source files were found");
    sources
}

fn collect(folder: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect(&path, files);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
}

/// Cuts every line at `//`. This may cut a string, too, but hides no path.
fn without_comments(text: &str) -> String {
    text.lines()
        .map(|line| line.split("//").next().unwrap_or_default())
        .collect::<Vec<_>>()
        .join("\n")
}

/// Removes every item behind `#[cfg(test)]`: up to its closing brace, or up to the next semicolon
/// or comma.
fn without_tests(code: &str) -> String {
    let mut kept = String::new();
    let mut rest = code;
    while let Some((before, item)) = rest.split_once("#[cfg(test)]") {
        kept.push_str(before);
        let mut depth = 0usize;
        let end = item.char_indices().find(|(_, c)| {
            match c {
                '{' | '(' | '[' => depth += 1,
                '}' | ')' | ']' => depth -= 1,
                _ => {}
            }
            depth == 0 && matches!(c, '}' | ';' | ',')
        });
        rest = end.map_or("", |(end, _)| &item[end + 1..]);
    }
    kept + rest
}

/// Returns the modules in the order in which `lib.rs` declares them, the lowest layer first.
fn declared(lib: &str) -> Vec<String> {
    let names = without_tests(&without_comments(lib));
    let names = names.lines().filter_map(|line| {
        let line = line.trim().trim_start_matches("pub(crate) ").trim_start_matches("pub ");
        let name = line.strip_prefix("mod ")?.strip_suffix(';')?;
        // These may use all modules.
        (!["fuzzing", "tests"].contains(&name)).then(|| name.to_owned())
    });
    names.collect()
}

/// Returns the names that follow `word::` in the code, or `{` for a list.
fn after<'a>(code: &'a str, word: &str) -> Vec<&'a str> {
    let path = format!("{word}::");
    let starts =
        code.match_indices(&path).filter(|(at, _)| !code[..*at].ends_with(is_part_of_a_name));
    let names = starts.map(|(at, _)| {
        let rest = &code[at + path.len()..];
        let end = rest.find(|c| !is_part_of_a_name(c)).unwrap_or(rest.len());
        &rest[..end.max(1)]
    });
    names.collect()
}

/// Whether the code contains this word as a whole.
fn names(code: &str, word: &str) -> bool {
    code.match_indices(word).any(|(at, _)| {
        !code[..at].ends_with(is_part_of_a_name)
            && !code[at + word.len()..].starts_with(is_part_of_a_name)
    })
}

fn is_part_of_a_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns the names in the code that are not modules declared before this one.
fn upward<'a>(declared: &[String], module: &str, code: &'a str) -> Vec<&'a str> {
    let place = |name: &str| declared.iter().position(|other| other == name);
    let mine = place(module).unwrap_or_else(|| panic!("`{module}` is not declared in lib.rs"));
    let mut named = after(code, "crate");
    named.retain(|name| *name != module && place(name).is_none_or(|place| place > mine));
    named
}

/// Returns everything in the code that the core must not use: clocks, threads, sockets and unseeded
/// RNGs.
fn surroundings(code: &str) -> Vec<String> {
    let words = [
        "SystemTime",
        "UdpSocket",
        "TcpStream",
        "ToSocketAddrs",
        "thread",
        "spawn",
        "Mutex",
        "RwLock",
        "Condvar",
        "parking_lot",
        "crossbeam_channel",
        "RandomState",
        "HashMap",
        "HashSet",
        "println",
        "eprintln",
        "env",
        "fs",
    ];
    // `env!` reads the environment of the compiler.
    let code = &code.replace("env!", "");
    let mut found: Vec<String> =
        words.iter().filter(|word| names(code, word)).map(|word| (*word).to_owned()).collect();
    for (place, name) in [("time", "Instant"), ("fastrand", "{")] {
        found.extend(
            after(code, place)
                .iter()
                .filter(|other| **other == name)
                .map(|_| format!("{place}::{name}")),
        );
    }
    // A logger is user code. The core returns log lines instead.
    let loggers = ["error", "warn", "info", "debug", "trace", "log"];
    found.extend(
        after(code, "log")
            .iter()
            .filter(|name| loggers.contains(name))
            .map(|name| format!("log::{name}")),
    );
    // `use std::time::{Duration, Instant}`, and an `Instant` that reads a clock.
    found.extend(
        braces_after(code, "std::time::").filter(|list| names(list, "Instant")).map(str::to_owned),
    );
    found.extend(code.match_indices("Instant::now").map(|(_, text)| text.to_owned()));
    // The core receives a seeded `Rng`. The functions of the crate share an unseeded one.
    found.extend(
        after(code, "fastrand")
            .iter()
            .filter(|name| **name != "Rng")
            .map(|name| format!("fastrand::{name}")),
    );
    found.extend(code.match_indices("Rng::new").map(|(_, text)| text.to_owned()));
    found
}

fn braces_after<'a>(code: &'a str, path: &str) -> impl Iterator<Item = &'a str> {
    let starts: Vec<usize> = code.match_indices(path).map(|(at, path)| at + path.len()).collect();
    starts.into_iter().filter_map(|at| code[at..].strip_prefix('{')?.split('}').next())
}

#[test]
fn every_module_uses_only_lower_layers() {
    check_layers(&root().join("lib.rs"), &sources(), 100);
    check_layers(&program_root().join("main.rs"), &program_sources(), 20);
}

#[test]
fn every_module_of_services_and_the_protocol_uses_only_lower_layers() {
    ["service", "protocol"].into_iter().for_each(check_inner_layers);
}

/// The same check for a module that declares its own modules in this order.
fn check_inner_layers(module: &str) {
    let (folder, path) = (root().join(module), format!("crate::{module}"));
    let declared = declared(&fs::read_to_string(folder.join("mod.rs")).unwrap());
    let mut seen = BTreeSet::new();
    for source in sources_in(&folder).iter().filter(|source| source.path != "mod.rs") {
        let place = |name: &str| declared.iter().position(|other| other == name);
        let mine =
            place(&source.module).unwrap_or_else(|| panic!("`{}` is not declared", source.module));
        let mut named = after(&source.code, &path);
        named.extend(
            braces_after(&source.code, &format!("{path}::")).flat_map(|list| list.split(", ")),
        );
        named.retain(|name| {
            *name != "{" && *name != source.module && place(name).is_none_or(|place| place > mine)
        });
        assert!(named.is_empty(), "{module}/{}: paths that lead upwards: {named:?}", source.path);
        seen.insert(source.module.clone());
    }
    assert_eq!(seen.len(), declared.len(), "a declared module has no file");
}

fn check_layers(root: &Path, sources: &[Source], least_paths: usize) {
    let declared = declared(&fs::read_to_string(root).unwrap());
    let mut wrong = BTreeMap::new();
    let paths: usize = sources.iter().map(|source| after(&source.code, "crate").len()).sum();
    assert!(paths > least_paths, "only {paths} paths were found: is the code still read?");
    for source in sources {
        let named = upward(&declared, &source.module, &source.code);
        if !named.is_empty() {
            wrong.insert(&source.path, named);
        }
    }
    assert!(wrong.is_empty(), "paths that lead upwards, or do not name a module: {wrong:#?}");
    for module in declared.iter().filter(|module| *module != "tests") {
        assert!(sources.iter().any(|source| source.module == *module), "`{module}` has no file");
    }
}

#[test]
fn dependencies_are_used_only_in_the_files_made_for_them() {
    let places: [(&str, &[&str]); 10] = [
        ("rmp", &["msgpack.rs"]),
        ("rmp_serde", &["msgpack.rs"]),
        ("socket2", &["transport/udp.rs", "service/sockets.rs"]),
        ("snow", &["service/keys/noise.rs"]),
        ("parking_lot", &["sync/mod.rs"]),
        ("crossbeam_channel", &["sync/mod.rs"]),
        ("SystemTime", &["sync/mod.rs"]),
        ("RandomState", &["sync/mod.rs"]),
        ("catch_unwind", &["threads/mod.rs", "service/threads.rs", "key_file/watch.rs"]),
        ("thread::Builder", &["threads/", "service/threads.rs", "key_file/watch.rs"]),
    ];
    let sources = sources();
    for (thing, allowed) in places {
        let named: Vec<&str> =
            sources.iter().filter(|s| names(&s.code, thing)).map(|s| &*s.path).collect();
        let at = |place: &&str| named.iter().any(|path| path.starts_with(place));
        assert!(allowed.iter().all(at), "{thing} is named in {named:?} only");
        let is_allowed = |path: &&str| allowed.iter().any(|place| path.starts_with(place));
        assert!(named.iter().all(is_allowed), "{thing} is named in {named:?}");
    }
    for source in sources {
        assert!(!names(&source.code, "env_logger"), "{}: it belongs to the program", source.path);
    }
}

/// Everything that schedules threads or reads a clock comes from `sync`. The thread model could not
/// replace it otherwise.
#[test]
fn threads_and_clocks_are_used_only_through_sync() {
    let words = [
        "std::thread",
        "std::sync::atomic",
        "std::sync::Mutex",
        "std::sync::Condvar",
        "Instant::now",
        "Clock::now",
    ];
    for source in sources() {
        let mut found: Vec<&str> =
            words.into_iter().filter(|word| names(&source.code, word)).collect();
        found.extend(source.code.matches(".elapsed()"));
        let is_allowed = ["sync/mod.rs", "service/lock.rs"].contains(&&*source.path);
        assert!(found.is_empty() || is_allowed, "{}: {found:?}", source.path);
    }
}

#[test]
fn core_has_no_clock_socket_thread_or_unseeded_rng() {
    let mut seen = 0;
    for source in sources().iter().filter(|source| CORE.contains(&&*source.module)) {
        let found = surroundings(&source.code);
        assert!(found.is_empty(), "{}: {found:?}", source.path);
        seen += 1;
    }
    assert!(seen > CORE.len());
}

#[test]
fn code_contains_no_panics_and_no_placeholders() {
    let macros = ["todo", "unimplemented", "dbg", "panic", "unreachable", "assert", "assert_eq"];
    // `println` panics if standard output is closed.
    let printing = ["print", "println", "eprintln"];
    for source in sources().iter().chain(&program_sources()) {
        for macro_name in macros.iter().chain(&printing) {
            let called = format!("{macro_name}!");
            let found = source
                .code
                .match_indices(&called)
                .any(|(at, _)| !source.code[..at].ends_with(is_part_of_a_name));
            assert!(!found, "{called} in {}", source.path);
        }
        for call in [".unwrap()", ".expect(", ".unwrap_err()"] {
            assert!(!source.code.contains(call), "{call} in {}", source.path);
        }
    }
}

#[test]
fn no_file_is_too_long() {
    for source in sources().iter().chain(&program_sources()) {
        assert!(source.lines <= 600, "{} has {} lines", source.path, source.lines);
    }
}

/// Tests the checks above with code that breaks the rules.
#[test]
fn checks_detect_broken_rules() {
    let lib = "pub mod low;\n// mod not;\nmod mid;\npub(crate) mod high;\n#[cfg(test)]\nmod tests;";
    let list = declared(lib);
    assert_eq!(list, ["low", "mid", "high"]);
    assert_eq!(
        upward(&list, "mid", "use crate::low::A; use crate::mid::b; fn f() { crate::high::c() }"),
        ["high"]
    );
    assert_eq!(
        upward(&list, "high", "use crate::{low, mid}; use crate::Item; my_crate::high"),
        ["{", "Item"]
    );

    let code = without_tests(&without_comments(
        "a(); // x.unwrap()\n/// [`crate::high`]\n#[cfg(test)]\n\
         mod tests { fn f() { g().unwrap(); } }\nb();",
    ));
    assert!(
        names(&code, "a") && names(&code, "b") && !code.contains("unwrap") && !names(&code, "high")
    );
    assert!(!without_tests("#[cfg(test)]\nmod tests;\nc();").contains("tests"));
    let field = without_tests(
        "struct A {\n#[cfg(test)]\nb: Vec<C>,\nd: D }\n#[cfg(test)]\nfn e(f: F, g: G) { h() }",
    );
    assert!(!names(&field, "b") && names(&field, "d") && !names(&field, "h"), "{field}");

    for bad in [
        "use std::time::Instant;",
        "use std::time::{Duration, Instant};",
        "time::Instant::now()",
        "let t = Instant::now();",
        "use std::{thread, time::Duration};",
        "std::net::UdpSocket::bind(a)",
        "SystemTime::now()",
        "fastrand::u32(..)",
        "log::warn!()",
        "use fastrand::{Rng, shuffle};",
        "Rng::new()",
        "use std::collections::HashMap;",
        "std::thread::sleep(d)",
    ] {
        assert!(!surroundings(bad).is_empty(), "{bad}");
    }
    for good in [
        "use std::time::Duration;",
        "use crate::instant::Instant;",
        "use fastrand::Rng;",
        "Rng::with_seed(1)",
    ] {
        assert!(surroundings(good).is_empty(), "{good}: {:?}", surroundings(good));
    }
}
