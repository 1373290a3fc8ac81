//! No integration test can hang forever.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs, thread};

#[test]
fn test_that_hangs_fails_by_name() {
    const NAME: &str = "deadlines::test_that_hangs_fails_by_name";
    const HANGS: &str = "GRAPEVINE_TEST_HANGS";
    if env::var_os(HANGS).is_some() {
        return thread::sleep(Duration::from_secs(60));
    }
    // On Linux, `current_exe` needs /proc.
    let program = env::current_exe().unwrap_or_else(|_| env::args_os().next().unwrap().into());
    let mut test = Command::new(program);
    test.args(["--exact", NAME]).env(HANGS, "1").env("GRAPEVINE_TEST_TIMEOUT", "0");
    let ended = test.output().unwrap();
    assert!(!ended.status.success());
    assert!(String::from_utf8_lossy(&ended.stderr).contains(NAME), "{ended:?}");
}

#[test]
fn every_test_binary_has_the_watchdog() {
    for package in [".", "crates/cli", "crates/embed", "crates/service", "crates/testkit"] {
        for root in test_roots(&Path::new(crate::ROOT).join(package)) {
            let code = fs::read_to_string(&root).unwrap();
            assert!(code.contains("grapevine_watchdog"), "add it to {}", root.display());
        }
    }
}

/// The first file of each of a package's integration tests.
fn test_roots(package: &Path) -> Vec<PathBuf> {
    let mut roots = Vec::new();
    for entry in fs::read_dir(package.join("tests")).unwrap() {
        let path = entry.unwrap().path();
        roots.extend([path.join("main.rs"), path]);
    }
    roots.retain(|path| path.is_file() && path.extension().is_some_and(|it| it == "rs"));
    roots
}
