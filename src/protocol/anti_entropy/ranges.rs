//! Comparing the members of two nodes: sums over ranges of addresses, and records where the sums
//! differ.
//!
//! The cost is proportional to the number of differences, and not to that of the members.

use crate::protocol::state::{Members, Span};
use crate::protocol::wire::{PART_BYTES, RECORD_BYTES, put_list, put_record, put_sum};

/// A range with fewer members than this is not divided further: their records take about as much as
/// the sums of the parts.
const MIN_MEMBERS: usize = 4;

/// Appends a description of the live members in a range, in at most `room` bytes: their records if
/// they fit, or else sums over parts of the range. `base` is the generation in the header of the
/// message.
///
/// `room` has to be at least `PART_BYTES`. If there is no room for more than one sum, this returns
/// `false`: the receiver would learn nothing from it.
pub(super) fn describe(
    members: &Members,
    span: Span,
    room: usize,
    base: u64,
    out: &mut Vec<u8>,
) -> bool {
    let mut records = Vec::with_capacity(out.capacity() + RECORD_BYTES);
    let most = room.saturating_sub(PART_BYTES);
    let live = members.live(span);
    for (peer, _) in live.clone() {
        members.record(peer).iter().for_each(|record| put_record(&mut records, record, base));
        if records.len() > most {
            break;
        }
    }
    if records.len() <= most {
        put_list(out, span.to, &records);
        return true;
    }
    let parts = (room / PART_BYTES).max(1);
    let size = live.clone().count().div_ceil(parts).max(MIN_MEMBERS);
    let mut sum = 0_u64;
    for (n, (peer, hash)) in live.enumerate() {
        if n > 0 && n % size == 0 {
            put_sum(out, Some(peer), Some(sum));
            sum = 0;
        }
        sum = sum.wrapping_add(hash);
    }
    put_sum(out, span.to, Some(sum));
    parts > 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::instant::Instant;
    use crate::member::Peer;
    use crate::protocol::state::{OwnMap, Progress, Record, Software, Status};
    use crate::protocol::wire::{Part, Parts};

    fn members(others: u16) -> Members {
        let peer = |port: u16| Peer::from(std::net::SocketAddr::from(([127, 0, 0, 1], port)));
        let mut members = Members::new(peer(500), None, OwnMap::new(1));
        for port in (1..=others).filter(|port| *port != 500) {
            let progress = Progress { generation: 1, max_version: 1, gc_version: 0 };
            let (status, software) = (Status::ALIVE, Software::current());
            members.insert(
                Instant::ZERO,
                &Record { peer: peer(port), status, software, progress, sum: Some(0), zone: None },
            );
        }
        members
    }

    #[test]
    fn parts_cover_the_range_and_fit_the_room() {
        for others in [0, 1, 7, 30, 60, 999, 5_000] {
            let members = members(others);
            for room in [PART_BYTES, 100, 600, 1_300] {
                let mut out = Vec::new();
                describe(&members, Span::ALL, room, 1, &mut out);
                assert!(out.len() <= room, "{} bytes of {room} for {others}", out.len());
                let parts: Vec<_> = Parts::new(&out, None, 1).map(Result::unwrap).collect();
                assert!(Parts::new(&out, None, 1).are_well_formed());
                assert_eq!((parts[0].0.from, parts.last().unwrap().0.to), (Peer::LOWEST, None));
                for (span, part) in parts {
                    match part {
                        Part::Sum(sum) => assert_eq!(sum, members.sum(span)),
                        Part::Records(records) => {
                            assert_eq!(records.count(), members.live(span).count())
                        }
                        Part::Skipped => panic!("nothing is skipped"),
                    }
                }
            }
        }
    }
}
