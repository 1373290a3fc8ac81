//! Which reads have to wait until the node has joined.

use std::time::Duration;

use grapevine_cluster::{Error, Health, Name, Node};

use crate::Filter;

/// What an application wants to read.
#[derive(Clone, Copy, Debug)]
pub enum Read<'a> {
    /// Something that depends on every member, such as a search or an owner.
    Cluster,
    /// One member.
    Member(&'a Name),
    /// One key of one member.
    Key(&'a Name, &'a str),
    /// The members that a filter selects.
    Members(&'a Filter),
}

impl Read<'_> {
    /// Checks that the node can answer now.
    ///
    /// # Errors
    /// Returns [`Error::NotJoined`] if the node is still joining, and the answer would mislead.
    pub fn check(self, node: &Node) -> Result<(), Error> {
        // A node may begin to leave before it has joined.
        if !matches!(node.health(), Health::Joining | Health::Leaving) {
            return Ok(());
        }
        let joined = node.wait_joined(Duration::ZERO);
        if self.needs_join(node) { joined } else { Ok(()) }
    }

    /// Whether a joining node would give a misleading answer. What is present can be returned, but
    /// what is missing may just not have arrived yet.
    fn needs_join(self, node: &Node) -> bool {
        match self {
            Read::Cluster => true,
            Read::Member(name) => node.member(name).is_none(),
            Read::Key(name, key) => {
                let is_own = node.member(name).is_some_and(|member| member.is_self);
                !is_own && node.value(name, key).is_none()
            }
            // Operators list the members to find out why a node doesn't join.
            Read::Members(filter) => filter.is_search(),
        }
    }
}
