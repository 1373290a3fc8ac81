//! The IDs that match acks to rumors.

/// Numbers this node's rumors, skipping 0, which marks a rumor that needs no ack.
#[derive(Debug)]
pub(super) struct RumorIds {
    last: u16,
}

impl RumorIds {
    pub(super) fn after(last: u16) -> Self {
        RumorIds { last }
    }

    pub(super) fn next(&mut self) -> u16 {
        self.last = self.last.wrapping_add(1).max(1);
        self.last
    }
}
