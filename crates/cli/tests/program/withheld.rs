//! A host returns with keys whose deletions the cluster may have forgotten.

use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::agent::free_address;
use crate::harness::{Agent, until};

#[test]
fn decision_has_to_name_a_withheld_key() {
    let agent = Agent::start(&[]);
    agent.run(&["shared", "set", "k", "1"]).done();
    let listed = agent.run(&["shared", "withheld"]);
    assert!(listed.status == Some(0) && listed.out.is_empty(), "{listed:?}");
    for verb in ["keep", "drop"] {
        assert_eq!(agent.run(&["shared", "withheld", verb]).status, Some(2));
        assert_eq!(agent.run(&["shared", "withheld", verb, "k", "--all"]).status, Some(2));
        assert!(agent.run(&["shared", "withheld", verb, "k"]).failed().contains("isn't withheld"));
        let request = json!({"do": format!("shared_withheld_{verb}"), "key": "k"});
        agent.connect().refused("not_found", request);
        agent.run(&["shared", "withheld", verb, "--all"]).done();
    }
    assert_eq!(agent.run(&["shared", "get", "k"]).done(), "1\n");
}

#[test]
#[ignore = "slow"]
fn host_is_ready_before_each_withheld_key_is_kept_or_dropped() {
    let folders = [(); 2].map(|()| TempDir::new().unwrap());
    let [seed_options, options] =
        folders.each_ref().map(|it| ["--data-dir", it.path().to_str().unwrap()]);
    let bind = free_address();
    let start_seed =
        || Agent::start(&[seed_options, ["--bind", &bind], ["--seed", &bind]].concat());
    let seed = start_seed();
    let host = Agent::join(&seed, &options);
    host.run(&["shared", "set", "common", "1"]).done();
    // Keys that the seed has missed look like deleted ones, whose tombstones would last a minute.
    seed.terminate();
    for key in ["a", "b", "c", "d"] {
        host.run(&["shared", "set", key, &format!("value of {key}")]).done();
    }
    host.terminate();
    let seed = start_seed();
    forget_deletions(&seed);

    let host = Agent::join(&seed, &options);
    let mut talk = host.connect();
    until("it withholds them", || {
        talk.done(json!({"do": "stats"}))["stats"]["shared_keys_withheld"] == 4
    });
    let metrics = talk.done(json!({"do": "metrics"}));
    assert!(metrics["metrics"].as_str().unwrap().contains("grapevine_shared_keys_withheld 4\n"));
    let withheld = |args: &[&str]| host.run(&[&["shared", "withheld"], args].concat());
    assert!(withheld(&[]).done().starts_with("a  value of a  by "));
    let backup = host.folder.path().join("withheld.json");
    fs::write(&backup, withheld(&["--json"]).done()).unwrap();

    host.run(&["wait-joined"]).done();
    talk.refused(
        "withheld",
        json!({"do": "shared_set", "key": "a", "value": 1, "if_absent": true}),
    );
    let file = folders[1].path().join("shared-keys.withheld");
    fs::remove_file(&file).unwrap();
    until("the file is written again", || file.exists());

    assert!(withheld(&["drop", "a", "typo"]).failed().contains("nothing was dropped"));
    assert_eq!(withheld(&["keep", "a", "b", "a"]).done(), "kept 2 of 4 withheld keys\n");
    assert_eq!(talk.done(json!({"do": "health"}))["ready"], true);
    let reply: Value = withheld(&["drop", "--all", "--json"]).done().parse().unwrap();
    assert_eq!(reply, json!({"ok": true, "dropped": 2, "withheld": 0}));
    until("only the kept keys spread", || {
        keys(&seed) == ["a", "b", "common"] && keys(&host) == keys(&seed)
    });

    host.run(&["shared", "import", backup.to_str().unwrap()]).done();
    assert_eq!(keys(&host), ["a", "b", "c", "common", "d"]);
}

/// Deletes more keys than a cluster remembers.
fn forget_deletions(agent: &Agent) {
    let mut talk = agent.connect();
    for batch in 0..330 {
        for number in 0..100 {
            let key = format!("job/{batch}/{number}");
            talk.send(format!("{}\n", json!({"do": "shared_set", "key": key, "value": 1})));
            talk.send(format!("{}\n", json!({"do": "shared_delete", "key": key})));
        }
        for _ in 0..200 {
            assert_eq!(talk.reply()["ok"], true);
        }
    }
}

fn keys(agent: &Agent) -> Vec<Value> {
    let reply = agent.connect().done(json!({"do": "shared_list"}));
    reply["entries"].as_array().unwrap().iter().map(|entry| entry["key"].clone()).collect()
}
