//! A host returns with a record that the cluster may have deleted.

use std::fs;

use grapevine_cluster::{Builder, Config, Node};
use grapevine_service::Service;
use tempfile::TempDir;

use crate::absences::*;
use crate::common::ms;
use crate::harness::{LONG, echo, finds_offers, until, with_others};

/// How many deletions the members remember.
const KEPT: usize = 32;

#[test]
fn withheld_record_protects_its_pattern_until_it_is_dropped() {
    let _others = with_others();
    let site = Site::with_withheld_record();
    let caller = Service::builder().gossip(forgetful().seed(site.seed.addr())).start().unwrap();
    finds_offers(&caller, PURGE, 1);
    assert_eq!(outcome(site.host.call(DRY)), ABSENT);
    assert_eq!(outcome(caller.call(DRY)), ABSENT);
    assert!(records(&site.host).is_empty());

    assert!(site.host.node().shared().drop_withheld(&format!("{PREFIX}{DRY}")).unwrap());
    until("it is no longer protected", || outcome(site.host.call(DRY)) == "general");
}

#[test]
fn withheld_record_is_not_overwritten_and_holds_up_no_other() {
    const LATER: &str = "cmd:purge,dry:yes";
    let _others = with_others();
    let site = Site::with_withheld_record();
    echo(&site.host, DRY, "specific");
    echo(&site.host, LATER, "specific");
    until("the other is recorded", || records(&site.host) == [LATER]);

    assert!(site.host.node().shared().drop_withheld(&format!("{PREFIX}{DRY}")).unwrap());
    until("both are recorded", || records(&site.host) == [DRY, LATER]);
}

struct Site {
    seed: Node,
    /// It has the general action.
    host: Service,
    _directories: [TempDir; 2],
}

impl Site {
    /// A record that the seed has missed looks like a deleted one, whose tombstone would last a
    /// minute.
    fn with_withheld_record() -> Site {
        let directories = [(); 2].map(|()| TempDir::new().unwrap());
        let [of_seed, of_host] = directories.each_ref().map(TempDir::path);
        let start_host = |node: Builder| {
            let settings = Service::builder().listen("127.0.0.1:0");
            let host = settings.gossip(node.data_dir(of_host)).start().unwrap();
            echo(&host, PURGE, "general");
            host.wait_joined(LONG).unwrap();
            host
        };
        let host = start_host(forgetful());
        host.node().shared().set("common", 1).unwrap().wait_replicated(LONG).unwrap();
        fs::copy(of_host.join("shared-keys"), of_seed.join("shared-keys")).unwrap();
        echo(&host, DRY, "specific");
        is_recorded(&host);
        host.close();
        host.node().stop();

        let seed = forgetful().data_dir(of_seed).start().unwrap();
        for number in 0..KEPT {
            let key = format!("job/{number}");
            seed.shared().set(&key, 1).unwrap();
            seed.shared().delete(&key).unwrap();
        }
        let host = start_host(forgetful().seed(seed.addr()));
        assert_eq!(host.node().shared().withheld().len(), 1);
        Site { seed, host, _directories: directories }
    }
}

fn forgetful() -> Builder {
    let mut config = Config::default();
    config.kept_deletions = KEPT;
    config.detector.tolerance = 200.0;
    Builder::from(config).interval(ms(50))
}
