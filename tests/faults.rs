//! Checks the thread model: each fault that is planted into a copy of the source must fail a test.
//!
//! Each fault needs a build, which takes minutes: `cargo test --test faults -- --ignored`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A faulty change of the source, and the model test that finds it.
struct Fault {
    what: &'static str,
    file: &'static str,
    /// Pairs of the correct and the faulty code.
    changes: &'static [(&'static str, &'static str)],
    found_by: &'static str,
}

const FAULTS: [Fault; 13] = [
    Fault {
        what: "waiting ignores the change counter",
        file: "src/runtime/shared.rs",
        changes: &[("if *changes == seen {", "if *changes == seen || true {")],
        found_by: "change_ends_a_wait_under_every_schedule",
    },
    Fault {
        what: "waiting threads are notified before the change is made",
        file: "src/runtime/shared.rs",
        changes: &[
            ("        out.clear();\n", "        out.clear();\n        self.notify();\n"),
            ("        if !out.events.is_empty() {\n            self.notify();\n        }\n", ""),
        ],
        found_by: "waiting_ends_with_the_condition",
    },
    Fault {
        what: "waiting threads are not notified of the stop",
        file: "src/runtime/shared.rs",
        changes: &[(
            "        *self.changes.lock() += 1;\n        self.changed.notify_all();\n    }\n}\n",
            "    }\n}\n",
        )],
        found_by: "stop_ends_all_waits",
    },
    Fault {
        what: "a thread reads the deadline before it publishes its wake-up time",
        file: "src/runtime/mod.rs",
        changes: &[("        alarm.sleeps_until.store(u64::MAX, Ordering::SeqCst);\n", "")],
        found_by: "work_is_done_at_its_deadline",
    },
    Fault {
        what: "an alarm is not recorded",
        file: "src/runtime/shared.rs",
        changes: &[("        *self.rung.lock() = true;\n", "")],
        found_by: "alarm_wakes_its_thread_under_every_schedule",
    },
    Fault {
        what: "a thread is woken before the alarm is recorded",
        file: "src/runtime/shared.rs",
        changes: &[(
            "        *self.rung.lock() = true;\n        self.bell.notify_one();",
            "        self.bell.notify_one();\n        *self.rung.lock() = true;",
        )],
        found_by: "alarm_wakes_its_thread_under_every_schedule",
    },
    Fault {
        what: "every call of stop publishes Stopped",
        file: "src/runtime/shared.rs",
        changes: &[(
            "        if self.stop.swap(true, Ordering::SeqCst) {\n            return;\n        }\n",
            "        self.stop.store(true, Ordering::SeqCst);\n",
        )],
        found_by: "stop_is_reported_with_the_same_reason_everywhere",
    },
    Fault {
        what: "Stopped is published twice",
        file: "src/runtime/shared.rs",
        changes: &[(
            "        subscribers.close();\n",
            "        subscribers.publish(&Event::Stopped { panicked });\n        \
             subscribers.close();\n",
        )],
        found_by: "node_ends_once_if_several_threads_end_it",
    },
    Fault {
        what: "threads are not joined",
        file: "src/node/mod.rs",
        changes: &[("            let _ = thread.join();\n", "            drop(thread);\n")],
        found_by: "start_returns_with_three_threads_and_drop_with_none",
    },
    Fault {
        what: "the receiver is not interrupted",
        file: "src/runtime/shared.rs",
        changes: &[(
            "        self.drain.answer(u64::MAX);\n        self.transport.interrupt();\n",
            "        self.drain.answer(u64::MAX);\n",
        )],
        found_by: "start_returns_with_three_threads_and_drop_with_none",
    },
    Fault {
        what: "a dropped event is not counted",
        file: "src/runtime/subscription.rs",
        changes: &[(
            "                    subscriber.missed.fetch_add(1, Ordering::Relaxed);\n",
            "",
        )],
        found_by: "lost_events_are_counted",
    },
    Fault {
        what: "a receive call answers a drain request that was made after it began",
        file: "src/runtime/mod.rs",
        changes: &[(
            "            Ok(None) if shared.drain.asked() != asked => \
             shared.transport.interrupt(),\n            \
             Ok(None) => shared.drain.answer(asked),\n",
            "            Ok(None) => shared.drain.answer(shared.drain.asked()),\n",
        )],
        found_by: "waiting_datagrams_are_processed_before_a_suspicion",
    },
    Fault {
        what: "two locks are taken in different orders",
        file: "src/runtime/shared.rs",
        changes: &[(
            "        stats.events_missed = self.subscribers.lock().missed();",
            "        let subscribers = self.subscribers.lock();\n        \
             let _node = self.node.lock();\n        \
             stats.events_missed = subscribers.take_missed();",
        )],
        found_by: "subscriptions_come_and_go_while_events_are_published",
    },
];

#[test]
#[ignore = "builds the library once for each fault"]
fn the_model_finds_every_fault_that_is_planted() {
    let copy = Path::new(env!("CARGO_TARGET_TMPDIR")).join("faults");
    copy_source(&copy);
    assert_eq!(found(&copy, "runtime::tests::model"), None, "the model fails without a fault");
    let mut missed = Vec::new();
    for fault in &FAULTS {
        let file = copy.join(fault.file);
        let source = fs::read_to_string(&file).unwrap();
        let mut faulty = source.clone();
        for (right, wrong) in fault.changes {
            assert_eq!(
                faulty.matches(right).count(),
                1,
                "{}: the code to change must occur exactly once",
                fault.what
            );
            faulty = faulty.replace(right, wrong);
        }
        fs::write(&file, faulty).unwrap();
        let by = found(&copy, fault.found_by);
        fs::write(&file, source).unwrap();
        println!("{}: {}", fault.what, by.as_deref().unwrap_or("NOT FOUND"));
        if by.is_none() {
            missed.push(fault.what);
        }
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}

/// Runs the tests whose names contain `filter`. Returns the message of the first one that fails.
fn found(folder: &Path, filter: &str) -> Option<String> {
    let run = Command::new(env!("CARGO"))
        .current_dir(folder)
        .args(["test", "--quiet", "--lib", filter])
        .env("RUSTFLAGS", "--cfg shuttle -Awarnings")
        .env("CARGO_TARGET_DIR", folder.join("target"))
        // The tests run for moments, so a quick build matters more than optimisation.
        .env("CARGO_PROFILE_TEST_OPT_LEVEL", "1")
        .env("CARGO_PROFILE_TEST_DEBUG", "0")
        .env("RUST_BACKTRACE", "0")
        .env_remove("SCHEDULES")
        .output()
        .unwrap();
    if run.status.success() {
        return None;
    }
    let text =
        String::from_utf8_lossy(&run.stdout).into_owned() + &String::from_utf8_lossy(&run.stderr);
    assert!(text.contains("test result: FAILED"), "the copy does not build: {text}");
    let mut lines = text.lines().skip_while(|line| !line.contains("panicked at")).skip(1);
    Some(lines.next().unwrap_or_default().chars().take(120).collect())
}

fn copy_source(to: &Path) {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    fs::create_dir_all(to).unwrap();
    let _ = fs::remove_dir_all(to.join("src"));
    copy_folder(&root.join("src"), &to.join("src"));
    fs::copy(root.join("Cargo.lock"), to.join("Cargo.lock")).unwrap();
    fs::copy(root.join("README.md"), to.join("README.md")).unwrap();
    // The copy has only the library, without the other packages of the workspace.
    let manifest = fs::read_to_string(root.join("Cargo.toml")).unwrap();
    let names_packages = |line: &&str| {
        ["members", "default-members", "exclude"].iter().any(|key| line.starts_with(key))
    };
    let mut manifest: String = manifest
        .lines()
        .filter(|line| !names_packages(line))
        .map(|line| format!("{line}\n"))
        .collect();
    while let Some(start) =
        ["[[bench]]", "[[example]]", "[[test]]"].iter().find_map(|section| manifest.find(section))
    {
        let end = manifest[start + 1..].find("\n[").map_or(manifest.len(), |end| start + 1 + end);
        manifest.replace_range(start..end, "");
    }
    fs::write(to.join("Cargo.toml"), manifest).unwrap();
}

fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_folder(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}
