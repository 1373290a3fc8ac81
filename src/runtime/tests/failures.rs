//! Tests for panicking conditions, forked processes and dropped datagrams.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use crate::config::Config;
use crate::error::Error;
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::Core;
use crate::runtime::Shared;
use crate::runtime::transport::{Transport, UdpTransport};
use crate::sync::Ordering;
use crate::test_support::skip;

fn shared() -> Arc<Shared> {
    let config = Config::default();
    let transport = UdpTransport::bind(config.bind).unwrap();
    let node = Core::new(
        config,
        PeerAddr::from(transport.local_addr()),
        Instant::ZERO,
        1_700_000_000_000,
        1,
    )
    .unwrap();
    Shared::new(node, Arc::new(transport), None)
}

#[test]
fn panicking_condition_leaves_no_waiter() {
    let shared = shared();
    let panicked = catch_unwind(AssertUnwindSafe(|| {
        shared.wait_until(Duration::from_secs(1), || panic!("deliberate panic of this test"))
    }));
    assert!(panicked.is_err());
    assert_eq!(shared.waiters.load(Ordering::SeqCst), 0);
}

/// A forked child inherits the node's memory but not its threads.
#[test]
fn node_is_unusable_in_a_forked_process() {
    let mut shared = shared();
    assert!(shared.check_running().is_ok());
    Arc::get_mut(&mut shared).unwrap().process += 1;
    assert!(matches!(shared.check_running(), Err(Error::Forked)));
}

/// The detector probes again if the answers may have been dropped.
#[test]
fn dropped_datagrams_are_noticed_once() {
    if skip::without_proc() {
        return;
    }
    let shared = shared();
    let to = shared.port.with(|it| it.local_addr()).unwrap();
    assert!(!shared.has_lost_datagrams());
    (0..10_000).for_each(|_| shared.port.with(|it| it.send(to, &[7; 1_400]).unwrap()).unwrap());
    assert!(shared.has_lost_datagrams());
    assert!(!shared.has_lost_datagrams());
}
