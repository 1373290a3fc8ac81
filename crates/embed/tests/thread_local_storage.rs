//! A program with more thread-local storage than the library's threads have stack.

#[macro_use]
extern crate grapevine_watchdog;

use std::hint::black_box;
use std::time::Duration;

use grapevine_cluster::Node;
use grapevine_service::Service;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

thread_local! {
    static BUFFER: [u8; 3 << 20] = const { [0; 3 << 20] };
}

#[test]
fn threads_keep_their_stack_beside_large_thread_local_storage() {
    // The test harness doesn't leave its own threads any room.
    let test = std::thread::Builder::new().stack_size(16 << 20).spawn(|| {
        BUFFER.with(|buffer| _ = black_box(buffer));
        let server = Service::builder().listen("127.0.0.1:0").start().unwrap();
        let handler = |_: Value| Ok(json!([black_box([1_u8; 256 << 10])[0]]));
        server.add("cmd:work", handler).unwrap();
        let node = Node::builder().seed(format!("localhost:{}", server.node().addr().port()));
        let caller = Service::builder().gossip(node).start().unwrap();
        caller.wait_for("cmd:work", TIMEOUT).unwrap();
        assert_eq!(caller.act::<Value>("cmd:work").unwrap(), json!([1]));
    });
    test.unwrap().join().unwrap();
}
