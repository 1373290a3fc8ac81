//! Rotates a cluster's encryption key while every node is writing. No datagram is refused, no node
//! is reported as failed, and every value arrives.

use std::fs;

use grapevine_cluster::keyring::Encryption;
use serde_json::json;

use super::{Cluster, FAILED, Writer, key_file, new_key, ring};
use crate::harness::{Agent, Conversation, until};

const REQUIRE: Encryption = Encryption::Require;

#[test]
#[ignore = "slow"]
fn by_key_files() {
    let (old, new) = (new_key(), new_key());
    let mut cluster = Cluster::start(5, Some(&ring(&[&old], REQUIRE)));
    // Each agent applies a step at a different moment, so all combinations occur.
    for keys in [&[&old, &new][..], &[&new, &old], &[&new]] {
        let keyring = ring(keys, REQUIRE);
        for n in 0..5 {
            let file = cluster.file(n);
            if n % 2 == 0 {
                file.save(&keyring).unwrap();
            } else {
                // Editors may write the file in place.
                let text: Vec<String> =
                    keys.iter().map(|key| key.to_base64().to_string()).collect();
                fs::write(file.path(), text.join("\n")).unwrap();
            }
        }
        cluster.all_have(&keyring);
    }
    cluster.end();
}

#[test]
#[ignore = "slow"]
fn by_commands() {
    let (old, new) = (new_key(), new_key());
    let mut cluster = Cluster::start(5, Some(&ring(&[&old], REQUIRE)));
    let given =
        key_file(&cluster.folder, "new", &ring(&[&new], REQUIRE)).path().display().to_string();
    let (old_id, new_id) = (old.to_string(), new.to_string());
    let steps: [(&[&str], _); 3] = [
        (&["keyring", "add", &given], ring(&[&old, &new], REQUIRE)),
        (&["keyring", "use", &new_id], ring(&[&new, &old], REQUIRE)),
        (&["keyring", "remove", &old_id], ring(&[&new], REQUIRE)),
    ];
    for (command, keyring) in steps {
        for n in [3, 0, 4, 1, 2] {
            cluster.agents[n].run(command).done();
            cluster.settle();
        }
        cluster.all_have(&keyring);
        // The key file has the change too.
        for n in 0..5 {
            assert_eq!(cluster.file(n).load().unwrap(), keyring);
        }
    }
    // Datagrams were encrypted with the new key.
    for talk in &mut cluster.talks {
        let keys = talk.done(json!({"do": "keyring"}))["keyring"].clone();
        assert!(keys[0]["decrypted"].as_u64().unwrap() > 0, "{keys}");
    }
    cluster.end();
}

/// Agents crash while only some use the new key. They restart with the keys in their files.
#[test]
#[ignore = "slow"]
fn with_crashes_between_the_steps() {
    let (old, new) = (new_key(), new_key());
    let both = ring(&[&old, &new], REQUIRE);
    let mut cluster = Cluster::start(5, Some(&both));
    let new_id = new.to_string();
    for agent in &cluster.agents[..3] {
        agent.run(&["keyring", "use", &new_id]).done();
    }
    // The last agent uses the old key, the second one the new key.
    for n in [4, 1] {
        let (agent, written) = (cluster.agents.remove(n), cluster.writers.remove(n).end());
        cluster.talks.remove(n);
        let peer = agent.peer.clone();
        agent.crash();
        for other in &mut cluster.agents {
            other.stdio.event(json!({"event": FAILED, "peer": peer}));
        }
        let file = cluster.file(n).path().display().to_string();
        let set: Vec<String> = (0..written).map(|n| format!("w/{n}={n}")).collect();
        let set = set.iter().flat_map(|set| ["--set", set]);
        let args: Vec<&str> =
            ["--bind", &peer, "--key-file", &file, "--seed", &cluster.agents[0].peer]
                .into_iter()
                .chain(set)
                .collect();
        let agent = Agent::start(&args);
        cluster.talks.insert(n, agent.connect());
        cluster.writers.insert(n, Writer::of(&agent, written));
        cluster.agents.insert(n, agent);
        for talk in &mut cluster.talks {
            until("it is back", || {
                talk.members().iter().filter(|member| member["state"] == "alive").count() == 5
            });
        }
        cluster.settle();
    }
    let step = |cluster: &mut Cluster, request: serde_json::Value| {
        cluster
            .talks
            .iter_mut()
            .for_each(|talk: &mut Conversation| drop(talk.done(request.clone())));
        cluster.settle();
    };
    step(&mut cluster, json!({"do": "keyring_use", "key_id": new_id}));
    step(&mut cluster, json!({"do": "keyring_remove", "key_id": old.to_string()}));
    cluster.all_have(&ring(&[&new], REQUIRE));
    // No other agent was reported as failed since.
    cluster.end();
}
