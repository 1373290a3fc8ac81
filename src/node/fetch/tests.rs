use super::*;
use crate::protocol::state::{Software, Status};
use crate::{Config, Error};

#[test]
fn request_for_many_gaps_fits_into_a_small_datagram() -> Result<(), Error> {
    let (now, peer) = (Instant::ZERO, |port| Peer::from(SocketAddr::from(([127, 0, 0, 1], port))));
    let (owner, generation) = (peer(2), 7);
    let mut core = Core::new(Config::default(), peer(1), now, 1, 1)?;
    let progress = Progress { generation, max_version: 9_000, gc_version: 0 };
    let (status, software) = (Status::ALIVE, Software::current());
    core.members.insert(now, &Record { peer: owner, status, software, progress, sum: None });
    let early = (1..=200).map(|n| Early {
        owner,
        delta: Delta {
            generation,
            from: n * 10,
            to: n * 10 + 1,
            gc_version: 0,
            owner_version: 9_000,
        },
        entries: Vec::new(),
        arrived: now,
    });
    let target = Target::Entries { owners: vec![owner], early: early.collect() };
    let (path, mut out) = (core.path_to(now, owner.addr()), Output::new());
    core.send_request(now, path, Transfer::new(target, owner.addr()), &mut out);
    let (_, datagram) = out.datagrams().next().expect("a request");
    assert!((900..=SAFE_DATAGRAM).contains(&datagram.len()), "{} bytes", datagram.len());
    let Ok((header, Message::Digest(request))) = Message::decode(datagram) else { panic!() };
    let digests: Vec<Digest> = request.digests(header.generation).flatten().collect();
    let (last, others) = digests.split_last().expect("digests");
    assert!(last.until == 0 && others.iter().all(|digest| digest.until > 0), "{digests:?}");
    Ok(())
}
