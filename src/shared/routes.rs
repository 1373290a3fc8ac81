//! The writes with which a service maintains its routes. Not public API.

use crate::protocol::state::ROUTES_PREFIX;
use crate::shared::edit::SharedEdit;
use crate::shared::entry::SharedEntry;
use crate::shared::keys::{Condition, SharedKeys};

#[doc(hidden)]
impl SharedKeys {
    /// Like [`SharedKeys::edit`], but it may set a key under the routes' prefix. The service has
    /// to keep to the room for routes by itself.
    pub fn edit_route<'a>(&'a self, key: &'a str) -> SharedEdit<'a> {
        let mut edit = self.edit(key);
        edit.terms.may_set_routes = true;
        edit
    }

    /// Returns the routes among the [withheld](SharedKeys::withheld) keys. A watch of the routes
    /// becomes readable whenever they change.
    pub fn withheld_routes(&self) -> Vec<SharedEntry> {
        self.withheld_under(ROUTES_PREFIX)
    }
}

#[doc(hidden)]
impl SharedEdit<'_> {
    /// Writes only if this node has no value, tombstone or withheld value for the key. This
    /// replaces any other condition.
    pub fn if_unknown(mut self) -> Self {
        self.terms.condition = Some(Condition::Unknown);
        self
    }

    /// Dates the write just after the one that it replaces, so that it loses to any later write
    /// that this node hasn't received yet. A condition alone only holds within this node.
    pub fn backdated(mut self) -> Self {
        self.terms.is_backdated = true;
        self
    }
}
