//! The actions that a client of the agent has but doesn't offer, as a Seneca process does.

use std::collections::BTreeSet;

use grapevine_cluster::Error;

use crate::actions::Stance;
use crate::handle::Service;
use crate::pattern::Pattern;
use crate::routes::Private;

/// The most patterns for one client.
const MAX_PATTERNS: usize = 16_384;

/// Has the patterns recorded that hide a client's own actions, until it is dropped. Not public API.
pub struct PrivateActions {
    service: Service,
    patterns: BTreeSet<(Pattern, Private)>,
}

impl PrivateActions {
    /// Starts without any actions.
    pub fn new(service: &Service) -> PrivateActions {
        PrivateActions { service: service.clone(), patterns: BTreeSet::new() }
    }

    /// Adds an action, and returns whether the `fallback` setting makes it a fallback instead.
    pub fn add(&mut self, pattern: &Pattern) -> Result<bool, Error> {
        let is_fallback =
            self.service.runtime().stance(pattern, Stance::Ordinary) == Stance::Fallback;
        if !is_fallback {
            self.insert(pattern, Private::Action)?;
        }
        Ok(is_fallback)
    }

    /// Adds the prior of a hook, which would get an empty result if that pattern were forgotten.
    pub fn add_prior(&mut self, pattern: &Pattern) -> Result<(), Error> {
        self.insert(pattern, Private::Prior)
    }

    fn insert(&mut self, pattern: &Pattern, private: Private) -> Result<(), Error> {
        if self.patterns.len() >= MAX_PATTERNS {
            return Err(Error::too_many_actions(MAX_PATTERNS));
        }
        if self.patterns.insert((pattern.clone(), private)) {
            self.service.runtime().routes.count_private(pattern, private, 1);
        }
        Ok(())
    }
}

impl Drop for PrivateActions {
    fn drop(&mut self) {
        for (pattern, private) in &self.patterns {
            self.service.runtime().routes.count_private(pattern, *private, -1);
        }
    }
}
