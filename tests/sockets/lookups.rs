//! Seeds that the application looks up, on real threads.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};

use crate::common::ms;
use crate::{LONG, all_alive, quick, until, with_others};

#[test]
fn node_joins_after_its_lookup_has_panicked() {
    let _others = with_others();
    let seed = quick().start().unwrap();
    let addr = seed.local_addr();
    let calls = AtomicUsize::new(0);
    let look_up = move || {
        assert!(calls.fetch_add(1, Ordering::Relaxed) > 0, "the first call fails on purpose");
        Ok(vec![addr])
    };
    let node = quick().seed_lookup("hosts", look_up).start().unwrap();
    node.wait_joined(LONG).unwrap();
    all_alive(&[&seed, &node]);
}

#[test]
fn lookup_that_hangs_blocks_neither_gossip_nor_stop() {
    let _others = with_others();
    let seed = quick().start().unwrap();
    let release = Arc::new(Barrier::new(2));
    let calls = Arc::new(AtomicUsize::new(0));
    let look_up = {
        let release = release.clone();
        let calls = calls.clone();
        move || {
            calls.fetch_add(1, Ordering::Relaxed);
            release.wait();
            Ok(Vec::<SocketAddr>::new())
        }
    };
    let node = quick().seed_lookup("hosts", look_up).start().unwrap();
    let error = node.wait_joined(ms(300)).unwrap_err().to_string();
    assert!(error.contains("the seed lookup \"hosts\" is still running"), "{error}");
    node.join([seed.addr()], LONG).unwrap();
    until("the lookup has begun", || calls.load(Ordering::Relaxed) > 0);
    node.stop();
    assert_eq!(calls.load(Ordering::Relaxed), 1);
    release.wait();
}
