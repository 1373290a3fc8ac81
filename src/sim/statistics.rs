//! Counts the faults of a run. A test with a planned fault that never occurred proves nothing.

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// The number of faults of each kind, and of other rare events.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct Statistics {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl Statistics {
            /// Adds the counts from another run.
            pub fn add(&mut self, other: &Statistics) {
                $(self.$name += other.$name;)*
            }

            /// Returns each counter's name and value.
            pub fn fields(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
                [$((stringify!($name), self.$name)),*].into_iter()
            }
        }
    };
}

counters! {
    /// Datagrams sent by nodes and intruders.
    datagrams,
    /// Hostname lookups.
    lookups,
    /// Lookups that took time.
    slow_lookups,
    /// Lookups that failed although the hostname exists.
    failed_lookups,
    /// Lookups that returned an address which the hostname no longer has.
    stale_lookups,
    /// Lookups that left out an address.
    partial_lookups,
    /// Appends to a data directory of which a power cut has left only parts.
    torn_appends,
    /// Datagrams lost at random.
    lost,
    /// Datagrams that arrived twice.
    duplicated,
    /// Datagrams that were held back to reorder them.
    reordered,
    /// Datagrams that took longer than on a local network.
    delayed,
    /// Datagrams with flipped bits.
    corrupted,
    /// Truncated datagrams.
    truncated,
    /// Datagrams that were replayed seconds later.
    replayed,
    /// Datagrams that waited for a slow link.
    slowed,
    /// Datagrams lost because a slow link's queue or a receive buffer was full.
    overflowed,
    /// Datagrams lost to a cut in both directions.
    cut,
    /// Datagrams lost to a cut in one direction.
    cut_one_way,
    /// Datagrams to an address without a node.
    unreachable,
    /// Events that a slow subscriber lost.
    events_missed,
    /// Datagrams sent by intruders.
    lies,
    /// Datagrams that an intruder recorded and replayed.
    recorded,
    /// Changes to a running node's generation, caused by forged data, a clock that was set back, or
    /// an address conflict.
    new_generations,
}
