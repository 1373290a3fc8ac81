//! What people type without reading the manual either works, or tells them what to type instead.

use crate::harness::{Agent, run, until};

fn words(command: &str) -> Vec<&str> {
    command.split(' ').collect()
}

fn agent_with_keys() -> Agent {
    let agent = Agent::start(&["--set", "service/web=1"]);
    agent.run(&words("shared set config/level 1")).done();
    agent
}

#[test]
fn commands_that_find_nothing_give_advice() {
    let agent = agent_with_keys();
    for (command, status, advice) in [
        ("find service/*", 2, "use the prefix 'service/'"),
        ("watch service/*/80 --exec true", 2, "use the prefix 'service/'"),
        ("shared list conf*", 2, "use the prefix 'conf'"),
        ("shared export backup.json", 1, "shared export > FILE"),
        ("set a=1 b=2", 2, "looks like two keys"),
        ("shared set a=1 b=2", 2, "looks like two keys"),
        ("shared watch *", 2, "wildcards"),
        ("subscribe cache/*", 1, "wildcard"),
        ("publish cache/* 1", 1, "wildcard"),
        ("find *web", 0, "wildcards"),
        ("find config/", 0, "grapevine shared list"),
        ("shared list service/", 0, "grapevine find"),
        ("get config/level", 1, "grapevine shared get"),
        ("get service", 1, "grapevine find service/"),
        ("shared get service/web", 1, "grapevine find --key service/web"),
        ("delete config/level", 0, "grapevine shared delete"),
        ("delete service/", 1, "grapevine find service/"),
        ("shared delete config/", 1, "grapevine shared list config/"),
        ("shared delete config/*", 1, "grapevine shared list config/"),
        ("shared delete config", 0, "grapevine shared list config/"),
        ("delete service/w", 0, "nothing to delete"),
        ("shared delete config/l", 0, "has no key `config/l`, but records the deletion"),
    ] {
        let ended = agent.run(&words(command));
        assert_eq!(ended.status, Some(status), "{command}: {ended:?}");
        assert!(ended.out.is_empty() && ended.err.contains(advice), "{command}: {ended:?}");
    }
}

#[test]
fn streams_that_would_stay_silent_give_advice() {
    let agent = agent_with_keys();
    for (command, advice) in [
        ("watch config/level", "grapevine shared watch"),
        ("shared watch service/ --exec true", "grapevine watch"),
        ("subscribe cache/", "no prefixes"),
    ] {
        let process = agent.start_command(&words(command));
        until(command, || process.errors().contains(advice));
    }
}

#[test]
fn common_options_can_come_before_the_command() {
    let agent = agent_with_keys();
    let control = agent.control.to_str().unwrap();
    let joined = format!("--control={control}");
    assert_eq!(run(&["--control", control, "get", "service/web"]).done(), "1\n");
    assert_eq!(run(&["shared", &joined, "get", "config/level"]).done(), "1\n");
    assert!(run(&["--json", &joined, "keyring"]).done().starts_with('{'));
    assert_eq!(run(&[&joined, "version"]).done(), run(&["--version"]).done());
}

#[test]
fn tables_shorten_long_values_and_say_so() {
    let long = "é".repeat(7_000);
    let agent = Agent::start(&["--set", &format!("k={long}")]);
    agent.run(&["shared", "set", "k", &long]).done();
    for command in ["find", "shared list", "members --keys k"] {
        let table = agent.run(&words(command)).done();
        assert!(table.len() < 300 && table.contains("see --json"), "{table}");
        assert!(agent.run(&words(&format!("{command} --json"))).done().contains(&long));
    }
}

#[test]
fn slips_do_not_leave_a_setting_wrong_silently() {
    let agent = Agent::start(&[]);
    agent.run(&["shared", "set", "k", "1"]).done();
    assert!(agent.run(&["shared", "set", "k", r#"{"a": 2,}"#]).failed().contains("--raw"));
    for args in [&["set", "k", "2"][..], &["update", "k=3"], &["delete", "k"]] {
        assert!(agent.run(args).err.contains("the shared key `k` is unchanged"));
    }
    assert_eq!(agent.run(&["shared", "get", "k"]).done(), "1\n");
}
