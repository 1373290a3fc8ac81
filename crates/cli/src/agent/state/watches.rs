//! The watches of one connection, whose memory counts while the client is behind.

use std::sync::{Arc, Weak};

use grapevine_cluster::Watch;
use parking_lot::Mutex;

#[derive(Default)]
pub struct Watches(Mutex<Vec<Weak<dyn Outdated>>>);

trait Outdated: Send + Sync {
    fn is_behind(&self) -> bool;

    fn bytes(&self) -> usize;
}

impl<E> Outdated for Watch<E> {
    fn is_behind(&self) -> bool {
        Watch::is_behind(self)
    }

    fn bytes(&self) -> usize {
        self.outdated_bytes()
    }
}

impl Watches {
    /// Makes a watch count until it is dropped.
    pub fn add<E: 'static>(&self, watch: Watch<E>) -> Arc<Watch<E>> {
        let watch = Arc::new(watch);
        let mut all = self.0.lock();
        all.retain(|watch| watch.strong_count() > 0);
        all.push(Arc::<Watch<E>>::downgrade(&watch));
        watch
    }

    pub fn is_any_behind(&self) -> bool {
        self.0.lock().iter().filter_map(Weak::upgrade).any(|watch| watch.is_behind())
    }

    /// Returns the memory of the old entries that the watches keep for the client.
    pub fn outdated_bytes(&self) -> usize {
        self.0.lock().iter().filter_map(Weak::upgrade).map(|watch| watch.bytes()).sum()
    }
}
