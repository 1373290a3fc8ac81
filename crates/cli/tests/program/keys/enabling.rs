//! Turns encryption on and off again in a running cluster, one node at a time, while every node is
//! writing.

use grapevine_cluster::keyring::Encryption;
use serde_json::json;

use super::{Cluster, key_file, new_key, ring};
use crate::harness::until;

/// Takes each step on one node at a time. The order is reversed after each step.
fn encrypt_and_decrypt(order: [usize; 5]) {
    let key = new_key();
    let mut cluster = Cluster::start(5, None);
    let given = key_file(&cluster.folder, "key", &ring(&[&key], Encryption::Require))
        .path()
        .display()
        .to_string();
    let steps: [(&[&str], &str); 6] = [
        (&["keyring", "add", &given], "accept"),
        (&["keyring", "encryption", "send"], "send"),
        (&["keyring", "encryption", "require"], "require"),
        (&["keyring", "encryption", "send"], "send"),
        (&["keyring", "encryption", "accept"], "accept"),
        (&["keyring", "off"], ""),
    ];
    let mut order = order;
    for (command, step) in steps {
        for n in order {
            cluster.agents[n].run(command).done();
            cluster.settle();
        }
        for talk in &mut cluster.talks {
            assert_eq!(super::keys_of(talk).1, step);
            // The datagrams match the step.
            let counts = |talk: &mut crate::harness::Conversation| {
                let stats = talk.done(json!({"do": "stats"}))["stats"].clone();
                ["datagrams_received", "encrypted_received"]
                    .map(|name| stats[name].as_u64().unwrap())
            };
            // Datagrams from before the step may still be queued in the socket.
            let encrypts = ["send", "require"].contains(&step);
            let mut before = counts(talk);
            until("datagrams match the step", || {
                let now = counts(talk);
                if now[0] <= before[0] + 10 {
                    return false;
                }
                let encrypted = now[1] > before[1];
                before = now;
                encrypted == encrypts
            });
        }
        order.reverse();
    }
    cluster.end();
}

#[test]
#[ignore = "slow"]
fn by_commands() {
    encrypt_and_decrypt([0, 1, 2, 3, 4]);
}

#[test]
#[ignore = "slow"]
fn by_commands_in_reverse_order() {
    encrypt_and_decrypt([4, 3, 2, 1, 0]);
}

/// Each agent starts with the key in its file. Only the encryption step changes.
#[test]
#[ignore = "slow"]
fn by_key_files() {
    let key = new_key();
    let mut cluster = Cluster::start(5, Some(&ring(&[&key], Encryption::Accept)));
    for step in [Encryption::Send, Encryption::Require, Encryption::Send, Encryption::Accept] {
        let keyring = ring(&[&key], step);
        for n in 0..5 {
            cluster.file(n).save(&keyring).unwrap();
        }
        cluster.all_have(&keyring);
    }
    cluster.end();
}
