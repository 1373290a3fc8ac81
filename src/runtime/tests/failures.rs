//! Tests for panicking conditions, forked processes and dropped datagrams.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use crate::config::Config;
use crate::error::Error;
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::Core;
use crate::runtime::Runtime;
use crate::runtime::transport::{Transport, UdpTransport};
use crate::sync::Ordering;
use crate::test_support::skip;

fn runtime() -> Arc<Runtime> {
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
    Runtime::new(node, Arc::new(transport), None)
}

#[test]
fn panicking_condition_leaves_no_waiter() {
    let runtime = runtime();
    let panicked = catch_unwind(AssertUnwindSafe(|| {
        runtime.wait_until(Duration::from_secs(1), || panic!("deliberate panic of this test"))
    }));
    assert!(panicked.is_err());
    assert_eq!(runtime.waiters.load(Ordering::SeqCst), 0);
}

/// A forked child inherits the node's memory but not its threads.
#[test]
fn node_is_unusable_in_a_forked_process() {
    let mut runtime = runtime();
    assert!(runtime.check_running().is_ok());
    Arc::get_mut(&mut runtime).unwrap().process += 1;
    assert!(matches!(runtime.check_running(), Err(Error::Forked)));
}

/// The detector probes again if the answers may have been dropped.
#[test]
fn dropped_datagrams_are_noticed_once() {
    if skip::without_proc() {
        return;
    }
    let runtime = runtime();
    let to = runtime.port.with(|it| it.local_addr()).unwrap();
    assert!(!runtime.has_lost_datagrams());
    (0..10_000).for_each(|_| runtime.port.with(|it| it.send(to, &[7; 1_400]).unwrap()).unwrap());
    assert!(runtime.has_lost_datagrams());
    assert!(!runtime.has_lost_datagrams());
}
