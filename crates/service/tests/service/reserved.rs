//! Map keys that are reserved for the library, and that applications can't set.

use grapevine_cluster::{Error, Node, SetOptions, Value};
use grapevine_service::ActError;
use serde_json::json;

use crate::common::secs;
use crate::harness::{caller_and_provider, echo, finds, server, until, with_others};

/// The prefix that the error names.
const RESERVED_PREFIX: &str = "grapevine/";

fn is_reserved<T: std::fmt::Debug>(result: Result<T, Error>) {
    match result {
        Err(Error::ReservedKey { key, prefix, .. }) => {
            assert!(prefix == RESERVED_PREFIX && key.starts_with(prefix))
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn no_method_writes_a_reserved_key() {
    let _others = with_others();
    let node = Node::builder().start().unwrap();
    for key in ["grapevine/service", "grapevine/", "grapevine/anything"] {
        is_reserved(node.set(key, 1));
        is_reserved(node.set_with(key, 1, SetOptions::new().ttl(secs(5))));
        is_reserved(node.set(key, Value::encode(&1).unwrap()));
        is_reserved(node.set_with(key, 1, SetOptions::new().unless_overloaded()));
        is_reserved(node.delete(key));
        is_reserved(Node::builder().initial(key, 1).start());
    }
    assert!(node.entries(node.addr()).is_empty());
    let error = node.set("grapevine/x", 1).unwrap_err().to_string();
    assert!(error.contains("\"grapevine/x\"") && error.contains("\"grapevine/\""), "{error}");
    // Only the prefix itself is reserved.
    for key in ["grapevine", "Grapevine/x", "/grapevine/", "service"] {
        node.set(key, 1).unwrap();
        node.delete(key).unwrap();
    }
}

/// Otherwise, an application could redirect `role:pay` calls to itself.
#[test]
fn keys_of_a_program_advertise_no_actions() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let value = json!({
        "addr": "127.0.0.1:1", "patterns": ["role:pay"], "pin": "role:pay",
        "host": "127.0.0.1", "port": 1
    });
    for key in ["seneca", "service", "grapevine_service", "grapevine"] {
        provider.node().set(key, &value).unwrap();
    }
    provider.node().set("last", 1).unwrap();
    echo(&provider, "role:api", "api");
    finds(&caller, "role:api");
    until("all of it came", || caller.node().value(provider.node().addr(), "last").is_some());
    assert!(matches!(caller.act::<serde_json::Value>("role:pay"), Err(ActError::NotFound { .. })));
    assert_eq!(caller.services().len(), 1);
    // The advertisement can be read.
    let key = format!("{RESERVED_PREFIX}service");
    let advertisement = caller.node().value(provider.node().addr(), &key).unwrap().to_string();
    assert!(
        advertisement.contains("role:api")
            && advertisement.contains(&provider.local_addr().unwrap().to_string()),
        "{advertisement}"
    );
}
