//! Finds the differences between two nodes' member lists by exchanging hash sums over address
//! ranges, then narrowing down to individual records wherever the sums differ.
//!
//! The cost is proportional to the number of differences, not to the number of members. No hash
//! tree is needed, because the members are already sorted by address.

use crate::protocol::state::{Members, Span};
use crate::protocol::wire::{PART_BYTES, RECORD_BYTES, put_list, put_record, put_sum};

/// The minimum number of members per part. Any smaller, and the records would take about as much
/// space as the sums.
const MIN_MEMBERS: usize = 4;

/// Appends a description of the live members in a range, in at most `room` bytes: their records if
/// they fit, or else sums over parts of the range.
///
/// `room` has to be at least `PART_BYTES`. Returns whether the description is useful. It isn't if
/// there was only room for a single sum, because the receiver would learn nothing from that.
pub(super) fn describe(members: &Members, span: Span, room: usize, out: &mut Vec<u8>) -> bool {
    let mut records = Vec::with_capacity(out.capacity() + RECORD_BYTES);
    if put_records(members, span, room.saturating_sub(PART_BYTES), &mut records) {
        put_list(out, span.to, &records);
        return true;
    }
    let parts = (room / PART_BYTES).max(1);
    put_sums(members, span, parts, out);
    parts > 1
}

/// Writes the records of the live members in a range. Returns whether they fit in `room` bytes.
fn put_records(members: &Members, span: Span, room: usize, records: &mut Vec<u8>) -> bool {
    let own_generation = members.own().progress().generation;
    for (peer, _) in members.live(span) {
        if let Some(record) = members.record(peer) {
            put_record(records, &record, own_generation);
        }
        if records.len() > room {
            return false;
        }
    }
    true
}

/// Divides a range into at most `parts` parts, and appends the sum of each.
fn put_sums(members: &Members, span: Span, parts: usize, out: &mut Vec<u8>) {
    let live = members.live(span);
    let members_per_part = live.clone().count().div_ceil(parts).max(MIN_MEMBERS);
    let mut sum = 0_u64;
    for (index, (peer, hash)) in live.enumerate() {
        let starts_next_part = index > 0 && index % members_per_part == 0;
        if starts_next_part {
            put_sum(out, Some(peer), Some(sum));
            sum = 0;
        }
        sum = sum.wrapping_add(hash);
    }
    put_sum(out, span.to, Some(sum));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::instant::Instant;
    use crate::member::PeerAddr;
    use crate::protocol::state::{OwnMap, Progress, Record, Software, Status};
    use crate::protocol::wire::{Part, Parts};

    fn members(others: u16) -> Members {
        let peer = |port: u16| PeerAddr::from(std::net::SocketAddr::from(([127, 0, 0, 1], port)));
        let mut members = Members::new(peer(500), None, OwnMap::new(1));
        for port in (1..=others).filter(|port| *port != 500) {
            let progress = Progress { generation: 1, max_version: 1, gc_version: 0 };
            let status = Status::ALIVE;
            let software = Software::current();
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
                describe(&members, Span::ALL, room, &mut out);
                assert!(out.len() <= room, "{} bytes of {room} for {others}", out.len());
                let parts: Vec<_> = Parts::new(&out, None, 1).map(Result::unwrap).collect();
                assert!(Parts::new(&out, None, 1).are_well_formed());
                assert_eq!((parts[0].0.from, parts.last().unwrap().0.to), (PeerAddr::LOWEST, None));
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
