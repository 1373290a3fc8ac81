//! Changing this node's own address, which is possible until it meets a peer.

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::context::output::Output;
use crate::protocol::core::Core;
use crate::protocol::detector::Observers;
use crate::protocol::membership::{maps, view};
use crate::protocol::replication::broadcast::Broadcast;
use crate::protocol::state::{Members, OwnMap};

impl Core {
    /// Whether [`Core::change_address`] is still possible: this node hasn't left, and has never
    /// met a peer.
    pub fn can_change_address(&self) -> bool {
        !self.has_left() && self.members().is_empty()
    }

    /// Moves this node to a new address, and restarts the wait for its seeds. Does nothing unless
    /// [`Core::can_change_address`].
    ///
    /// Each of its entries is reported as deleted at the old address, and then as set at the new
    /// one. There are no events if the address is the same.
    pub fn change_address(&mut self, now: Instant, new: PeerAddr, out: &mut Output) {
        if !self.can_change_address() {
            return;
        }
        self.step(now, out, |core| {
            if new != core.me() {
                core.move_to(new);
            }
            core.joiner.wait_again(now);
        });
    }

    /// Marks this node's address as a placeholder, or as usable again. Does nothing unless
    /// [`Core::can_change_address`].
    ///
    /// A node with a provisional address keeps resolving its seeds, but it neither processes
    /// datagrams nor starts a cluster, because either would be misleading. A node that is ready
    /// stays ready.
    pub fn set_provisional(&mut self, is_provisional: bool) {
        if self.can_change_address() {
            self.joiner.set_provisional(&mut self.cx, is_provisional);
        }
    }

    fn move_to(&mut self, new: PeerAddr) {
        let cx = &mut self.cx;
        maps::expire(cx);
        view::report_own_entries_as_deleted(&cx.members, cx.now, &mut cx.out.events);
        // With no peers, the table holds nothing but this node's map, name and zone.
        let own = cx.members.change_own(|own| std::mem::replace(own, OwnMap::new(0)));
        cx.members = Members::new(new, cx.members.own_zone().copied(), own);
        if let Some(name) = cx.config.name.as_deref() {
            cx.members.set_name(new, name.into());
        }
        view::report_entries(&cx.members, cx.now, new, &mut cx.out.events);
        // These components keep rings that are centered on this node's address.
        self.observers = Observers::new(cx.now, &cx.config, &cx.members, &mut cx.rng);
        self.broadcast = Broadcast::new(&cx.config, &cx.members, &mut cx.rng);
    }
}
