//! The input format of the fuzz target: a state, and datagrams with the time between them.
//!
//! The first byte selects the state. Datagrams follow, each after the first four bytes of the
//! envelope. These separate the datagrams, wherever a fuzzer cuts and splices the input. The next
//! three bytes say how the datagram arrives; header and message follow. The checksum is left out.
//! It is computed when the datagram is handed over, as is the receiver if it is 0.

use std::net::SocketAddr;
use std::time::Duration;

use grapevine_cluster::Value;
use grapevine_cluster::internals::{Instant, Message, checksum};

use super::mutation::Mutation;
use super::peer;
use super::states::{STATES, Scene, State};
use super::structure::{Collection, Structure};
use super::subject::{Act, Subject};

const MARK: &[u8; 4] = b"GV\x01\x00";
/// The unit of the time before a datagram.
const TICK: Duration = Duration::from_micros(100);
/// From this value on, the pause is `LONG_TIME`: longer than the grace period, and than the
/// shortest time between two new generations.
const LONG: u16 = 0xfff0;
const LONG_TIME: Duration = Duration::from_secs(61);
/// From this value on, the node is paused for `STOPPED_TIME`.
const STOPPED: u16 = 0xfff8;
const STOPPED_TIME: Duration = Duration::from_secs(30);
/// Bounds the work for one input, because a fuzzer finds more with many short ones.
const MOST_DATAGRAMS: usize = 24;
const MOST_LONG_TIMES: usize = 3;

/// How a datagram arrives.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    from: Source,
    /// Whether the application sets a key first.
    sets: bool,
    /// Whether a datagram without a receiver stays so, as on first contact.
    is_first_contact: bool,
    ticks: u16,
}

#[derive(Clone, Copy, Debug)]
enum Source {
    /// The address of the claimed sender.
    Sender,
    First,
    Third,
    Stranger,
}

impl Arrival {
    fn read(bytes: [u8; 3]) -> Arrival {
        let from = match bytes[0] & 3 {
            0 => Source::Sender,
            1 => Source::First,
            2 => Source::Third,
            _ => Source::Stranger,
        };
        let sets = bytes[0] & 4 != 0;
        let is_first_contact = bytes[0] & 8 != 0;
        Arrival { from, sets, is_first_contact, ticks: u16::from_le_bytes([bytes[1], bytes[2]]) }
    }

    fn from(&self, datagram: &[u8]) -> SocketAddr {
        match self.from {
            Source::Sender => {
                Message::decode(datagram).map_or(peer(4), |(header, _)| header.sender).socket_addr()
            }
            Source::First => peer(1).socket_addr(),
            Source::Third => peer(3).socket_addr(),
            Source::Stranger => SocketAddr::from(([192, 0, 2, 1], 9)),
        }
    }
}

/// Brings a node into the state that the input selects, and hands it the datagrams. Panics if it
/// violates an invariant.
pub fn run(scenes: &[Scene], input: &[u8]) {
    let Some((state, rest)) = input.split_first() else { return };
    let scene = &scenes[usize::from(*state) % scenes.len()];
    let mut subject = scene.subject();
    let mut long_times = 0;
    for part in parts(rest).take(MOST_DATAGRAMS) {
        let Some((head, body)) = part.split_first_chunk::<3>() else { continue };
        let arrival = Arrival::read(*head);
        match arrival.ticks {
            LONG.. if long_times == MOST_LONG_TIMES => {}
            STOPPED.. => {
                long_times += 1;
                subject.act(&Act::Pause);
                subject.pass(STOPPED_TIME);
                subject.act(&Act::Resume);
            }
            LONG.. => {
                long_times += 1;
                subject.pass(LONG_TIME);
            }
            ticks => subject.pass(TICK * u32::from(ticks)),
        }
        if arrival.sets {
            set(&mut subject);
        }
        let datagram = datagram(body);
        subject.receive(arrival.from(&datagram), &datagram, arrival.is_first_contact);
    }
    subject.pass(Duration::from_secs(1));
}

fn set(subject: &mut Subject) {
    let value = Value::encode(&subject.net.now().as_micros()).expect("a value");
    subject.act(&Act::Set("mine".to_owned(), value, Some(Duration::from_secs(20))));
}

fn datagram(body: &[u8]) -> Vec<u8> {
    let mut datagram = MARK.to_vec();
    datagram.extend_from_slice(body);
    let checksum = checksum(&datagram);
    datagram.extend_from_slice(&checksum);
    datagram
}

/// Splits the input at the marks. The first datagram needs none.
fn parts(input: &[u8]) -> impl Iterator<Item = &[u8]> {
    split(input, MARK)
}

pub(super) fn split<'a>(mut rest: &'a [u8], mark: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let end = rest.windows(mark.len()).position(|window| window == mark);
        let (part, after) =
            end.map_or((rest, &[][..]), |end| (&rest[..end], &rest[end + mark.len()..]));
        rest = after;
        Some(part)
    })
}

/// Returns the input with one change: of a field, a row or a table of a datagram, or by one more
/// datagram. `None` if the selected datagram is malformed. Rows and datagrams are copied from
/// `donors`.
pub fn mutated(input: &[u8], donors: &Collection, mut rng: impl FnMut() -> u64) -> Option<Vec<u8>> {
    let (state, rest) = input.split_first()?;
    let mut parts: Vec<Vec<u8>> = parts(rest).map(<[u8]>::to_vec).collect();
    let donor = donors.draw(rng());
    let at = rng() as usize % parts.len().max(1);
    if parts.is_empty() || rng().is_multiple_of(8) {
        let datagram = donor.datagram();
        parts.insert(at, [&[0; 3], &datagram[MARK.len()..datagram.len() - 4]].concat());
    } else {
        let (head, body) = parts[at].split_first_chunk::<3>()?;
        let mut structure = Structure::of(&datagram(body))?;
        let [place, number, other] = [rng(), rng(), rng()];
        let number = if rng().is_multiple_of(2) { number % 200 } else { number };
        Mutation { what: rng() as u8, place: place as u16, number, other: other as u16 }
            .apply(&mut structure, donor);
        let changed = structure.datagram();
        parts[at] = [head, &changed[MARK.len()..changed.len() - 4]].concat();
    }
    Some([&[*state], &parts.join(&MARK[..])[..]].concat())
}

/// The input for a node in this state and these datagrams. Each has three bytes that say how it
/// arrives.
pub fn compose(state: State, datagrams: &[([u8; 3], Vec<u8>)]) -> Vec<u8> {
    let parts = datagrams
        .iter()
        .map(|(head, datagram)| [head, &datagram[MARK.len()..datagram.len() - 4]].concat());
    [&[number(state)], &parts.collect::<Vec<_>>().join(&MARK[..])[..]].concat()
}

/// Inputs from the real sequel of a scene: each datagram alone, and all of them in order, in
/// groups.
pub fn seeds(scene: &Scene) -> Vec<Vec<u8>> {
    let mut inputs = Vec::new();
    let mut last = scene.script.end;
    let mut together = Vec::new();
    let mut sets = false;
    for (at, act) in &scene.sequel {
        let Act::Datagram(from, bytes) = act else {
            sets |= matches!(act, Act::Set(..));
            continue;
        };
        let part = part(*from, bytes, ticks(*at, last), sets);
        last = *at;
        sets = false;
        inputs.push([&[number(scene.state)], &part[..]].concat());
        together.push(part);
    }
    for chunk in together.chunks(MOST_DATAGRAMS / 2) {
        inputs.push([&[number(scene.state)], &chunk.join(&MARK[..])[..]].concat());
    }
    inputs
}

fn number(state: State) -> u8 {
    STATES.iter().position(|other| *other == state).unwrap_or(0) as u8
}

fn ticks(at: Instant, last: Instant) -> u16 {
    let ticks = (at - last).as_micros().div_ceil(TICK.as_micros());
    u16::try_from(ticks).unwrap_or(u16::MAX).min(LONG - 1)
}

fn part(from: SocketAddr, datagram: &[u8], ticks: u16, sets: bool) -> Vec<u8> {
    let mut part = vec![u8::from(sets) * 4];
    part.extend_from_slice(&ticks.to_le_bytes());
    part.extend_from_slice(&datagram[MARK.len()..datagram.len() - 4]);
    let claimed = Message::decode(datagram).expect("a datagram of a node").0.sender;
    assert_eq!(claimed.socket_addr(), from, "a node's datagrams come from its address");
    part
}
