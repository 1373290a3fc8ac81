//! Steps that would cut members off are refused.

use grapevine_cluster::keyring::Encryption;
use serde_json::json;

use super::{Cluster, key_file, new_key, ring};
use crate::harness::until;

#[test]
#[ignore = "slow"]
fn key_is_used_and_removed_only_when_all_members_can_follow() {
    let (old, new) = (new_key(), new_key());
    let mut cluster = Cluster::start(3, Some(&ring(&[&old], Encryption::Require)));
    let given = key_file(&cluster.folder, "new", &ring(&[&new], Encryption::Require));
    let (add, old, new) =
        (["keyring", "add", given.path().to_str().unwrap()], old.to_string(), new.to_string());
    let [a, b, c] = &cluster.agents[..] else { panic!() };
    [a, b].iter().for_each(|agent| drop(agent.run(&add).done()));
    let row = |id: &str| {
        let list = c.run(&["keyring"]).done();
        let line = list.lines().find(|line| line.starts_with(id)).unwrap_or_default();
        line.split_whitespace().skip(1).collect::<Vec<_>>().join(" ")
    };
    until("the counts arrive", || row(&new) == "missing 0 2 of 3 0 of 3");
    assert!(row(&old).ends_with("3 of 3 3 of 3"));
    let error = a.run(&["keyring", "use", &new]).failed();
    assert!(error.contains(&c.peer) && error.contains("--force"), "{error}");
    c.run(&add).done();
    until("the key can be used", || a.run(&["keyring", "use", &new]).status == Some(0));
    let error = cluster.talks[0].refused("cut_off", json!({"do": "keyring_remove", "key_id": old}));
    assert!(error.contains(&b.peer) && error.contains(&c.peer), "{error}");
    cluster.settle();
    cluster.agents[0].run(&["keyring", "remove", &old, "--force"]).done();
}

#[test]
#[ignore = "slow"]
fn encryption_is_required_only_when_all_members_encrypt() {
    let cluster = Cluster::start(2, Some(&ring(&[&new_key()], Encryption::Accept)));
    let [a, b] = &cluster.agents[..] else { panic!() };
    assert!(a.run(&["keyring", "encryption", "require"]).failed().contains(&b.peer));
    a.run(&["keyring", "encryption", "send"]).done();
    until("the step is known", || b.run(&["keyring"]).done().contains("1 of 2"));
    assert!(b.run(&["keyring", "off"]).failed().contains(&a.peer));
}
