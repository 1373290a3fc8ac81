//! Keeps the retirements within their room. Records and drains are never evicted.

use grapevine_cluster::Error;
use log::Level;

use crate::logging::log_limited;
use crate::pattern::Pattern;
use crate::rooms::Room;
use crate::routes::Routes;

const PLACES: usize = Room::Retirements.places();
/// Bounds the work for one write, if the table has far more retirements than fit.
const MAX_EVICTIONS: usize = PLACES;

impl Routes {
    /// Frees a place for another retirement. Hold the lock for writing.
    pub(super) fn make_room_for_retirement(&self) -> Result<(), Error> {
        let before = self.used(Room::Retirements);
        self.evict_until_there_is_room()?;
        if self.used(Room::Retirements) < before.max(PLACES) {
            return Ok(());
        }
        Err(Error::routes_full(format!(
            "nothing was retired, because the room for {PLACES} retirements is full, and all of \
             their patterns still have a provider; stop some of those providers, which `grapevine \
             services` lists"
        )))
    }

    fn evict_until_there_is_room(&self) -> Result<(), Error> {
        for _ in 0..MAX_EVICTIONS {
            if self.used(Room::Retirements) < PLACES {
                break;
            }
            let Some(pattern) = self.state.lock().records.oldest_evictable().cloned() else {
                break;
            };
            let evicted = self.evict(&pattern);
            self.read();
            match evicted {
                Ok(()) | Err(Error::Conflict { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn evict(&self, pattern: &Pattern) -> Result<(), Error> {
        let entries = Vec::from_iter(self.state.lock().records.of(pattern).cloned());
        if entries.first().is_none_or(|it| it.record.room() != Room::Retirements) {
            return Ok(());
        }
        // Members' records go first, because they would count again without the retirement.
        for stored in entries.iter().rev() {
            let key = stored.record.key();
            self.shared.edit(&key).if_version(&stored.version).backdated().delete()?;
        }
        log_limited!(Level::Debug, pattern, "deleted the retirement of {pattern} to make room");
        Ok(())
    }
}
