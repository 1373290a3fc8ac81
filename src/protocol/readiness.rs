//! Decides when a node is ready, and whether it may start a cluster.
//!
//! ```text
//! Provisional ◀──▶ Searching ◀──▶ Fetching ──▶ Ready
//!                      └─── starts alone ────────▲
//! ```
//!
//! `join` only gathers the [`Facts`], and acts on the result of [`next`]. PROTOCOL.md
//! has the same rules as a table, which the test here reads.

/// How far a node is from having the state of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// Its address is only a placeholder, which peers must not learn.
    Provisional,
    /// It is looking for a peer to get the state from.
    Searching,
    /// It knows all members, and is fetching their maps and the shared keys.
    Fetching,
    /// It has received the state of its cluster, or has started a cluster.
    Ready,
}

/// Everything that readiness depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub(super) is_address_provisional: bool,
    pub(super) role: Role,
    pub(super) waited: Waited,
    pub(super) heard: Heard,
    pub(super) fetch: Fetch,
}

/// What a node's settings and its data directory entitle it to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Nobody can be looking for it: it has no seeds, no remembered peers and no fixed port.
    Unsought,
    /// It has no seeds, or is among them.
    Seed,
    /// A seed that lists other seeds, and has a data directory without a table. It may have lost
    /// its disk. If it started a cluster, applications would find their settings missing, and the
    /// defaults that they write would win everywhere.
    ///
    /// A seed that has its table doesn't wait like this, because that would deadlock a rollout that
    /// starts the seeds one after another.
    BlankSeed,
    /// It isn't a seed, but has a saved table. If that is empty, none of its seeds is alive.
    StandIn,
    Follower,
}

impl Role {
    /// Completes the sentence "this node ..." for the log.
    pub(super) fn explain(self) -> &'static str {
        match self {
            Role::Unsought => "has no seeds and no fixed port, so it starts a cluster",
            Role::Seed => "is a seed or has none, so it may start a cluster",
            Role::BlankSeed => "is a seed without saved keys, so it waits for the other seeds",
            Role::StandIn => "isn't a seed, but may restart the cluster from its saved keys",
            Role::Follower => "isn't a seed, so it can only join a running cluster",
        }
    }
}

/// How long a running cluster has had to answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Waited {
    Briefly,
    Enough,
    Long,
}

/// What a node has heard from others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Heard {
    /// It has no live peers, and nothing suggests that there is a cluster.
    Nothing,
    /// It has no live peers, but there are signs of a cluster.
    Signs,
    /// It has live peers, or is waiting for the rest of a lost peer's table.
    Peers,
    /// A peer agrees on the members, and every node that this one knows of is joining too.
    Newcomer,
    /// The same, and the peer vouches for this node's table: they are equal, and either have keys
    /// or belong to two seeds.
    SameTable,
    /// A peer that is ready agrees on the members.
    ReadyPeer,
}

/// The progress of fetching a cluster's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fetch {
    /// It hasn't begun, or the peers that have the state are gone.
    Idle,
    Running,
    /// A join has fetched everything. That may be one that the application has asked for.
    Complete,
}

pub(super) fn next(state: Readiness, facts: Facts) -> Readiness {
    let Facts { is_address_provisional, role, waited, heard, fetch } = facts;
    let has_waited = waited >= Waited::Enough;
    match (role, heard) {
        _ if state == Readiness::Ready => Readiness::Ready,
        _ if is_address_provisional => Readiness::Provisional,

        // Joining a cluster.
        _ if fetch == Fetch::Complete => Readiness::Ready,
        _ if fetch == Fetch::Running => Readiness::Fetching,
        (_, Heard::ReadyPeer) => Readiness::Fetching,

        // Starting a cluster alone.
        (Role::Unsought, _) => Readiness::Ready,
        (Role::Seed, Heard::Nothing) if has_waited => Readiness::Ready,
        (Role::Seed, Heard::Signs) if waited == Waited::Long => Readiness::Ready,

        // Starting a cluster with other newcomers.
        (Role::Seed | Role::StandIn, Heard::Newcomer | Heard::SameTable) if has_waited => {
            Readiness::Fetching
        }
        (Role::BlankSeed, Heard::SameTable) if has_waited => Readiness::Fetching,

        _ => Readiness::Searching,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_combination_follows_the_documented_table() {
        use Readiness::*;

        let page = include_str!("../../docs/internals/PROTOCOL.md");
        let lines =
            page.lines().skip_while(|line| !line.starts_with("| State | Address |")).skip(2);
        let rows: Vec<Vec<String>> = lines.take_while(|line| !line.is_empty()).map(cells).collect();
        let mut is_used = vec![false; rows.len()];
        for state in [Provisional, Searching, Fetching, Ready] {
            for facts in all_facts() {
                let Facts { is_address_provisional, role, waited, heard, fetch } = facts;
                let address = if is_address_provisional { "provisional" } else { "usable" };
                let given =
                    cells(&format!("{state:?}|{address}|{fetch:?}|{role:?}|{heard:?}|{waited:?}"));
                let fits = |(cell, fact): (&String, &String)| {
                    cell.is_empty() || cell.split(',').any(|option| option == fact)
                };
                let index = rows.iter().position(|row| row.iter().zip(&given).all(fits)).unwrap();
                let found = format!("{:?}", next(state, facts)).to_lowercase();
                assert_eq!(found, rows[index][6], "{given:?}");
                is_used[index] = true;
            }
        }
        assert!(!is_used.contains(&false));
    }

    fn cells(row: &str) -> Vec<String> {
        row.trim_matches('|').split('|').map(|cell| cell.replace(' ', "").to_lowercase()).collect()
    }

    fn all_facts() -> Vec<Facts> {
        use {Heard::*, Role::*};

        let mut all = Vec::new();
        for is_address_provisional in [false, true] {
            for role in [Unsought, Seed, BlankSeed, StandIn, Follower] {
                for waited in [Waited::Briefly, Waited::Enough, Waited::Long] {
                    for heard in [Nothing, Signs, Peers, Newcomer, SameTable, ReadyPeer] {
                        for fetch in [Fetch::Idle, Fetch::Running, Fetch::Complete] {
                            all.push(Facts { is_address_provisional, role, waited, heard, fetch });
                        }
                    }
                }
            }
        }
        all
    }
}
