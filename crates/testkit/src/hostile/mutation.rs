//! Changes fields of a datagram according to their roles, and its tables.

use super::peer;
use super::structure::{Part, Role, Structure, Table, Value};

/// One change. It consists of numbers, so that proptest can shrink a failing case.
#[derive(Clone, Copy, Debug)]
pub struct Mutation {
    /// The kind of the change.
    pub what: u8,
    /// The position, modulo the number of positions.
    pub place: u16,
    /// Selects the new value.
    pub number: u64,
    /// A second position, or a number of repetitions.
    pub other: u16,
}

/// Numbers at which arithmetic may overflow, times in milliseconds, and lengths around the limits.
const EDGES: [u64; 22] = [
    0,
    1,
    2,
    24,
    64,
    127,
    128,
    255,
    256,
    4_000,
    4_001,
    60_000,
    86_400_000,
    (1 << 31) - 1,
    1 << 31,
    (1 << 32) - 1,
    1 << 32,
    1 << 53,
    (1 << 63) - 1,
    1 << 63,
    u64::MAX - 1,
    u64::MAX,
];

const KEYS: [&[u8]; 12] = [
    b"text",
    b"list",
    b"short",
    b"long",
    b"gone",
    b"large0",
    b"mine",
    b"brief",
    b"",
    "\u{e9}t\u{e9}".as_bytes(),
    b"\0",
    b"\xff\xfe",
];

impl Mutation {
    /// Changes a datagram. Rows may be copied from `donor`.
    pub fn apply(&self, structure: &mut Structure, donor: &Structure) {
        match self.what % 16 {
            0..=7 => self.change_a_field(structure),
            8 => self.tell_a_lot(structure),
            9 => self.swap_two_fields(structure),
            10 => self.change_a_table(structure, |rows, at, other| {
                rows.insert(other % (rows.len() + 1), rows[at].clone())
            }),
            11 => self.change_a_table(structure, |rows, at, other| {
                let other = other % rows.len();
                rows.swap(at, other);
            }),
            12 => self.change_a_table(structure, |rows, at, _| drop(rows.remove(at))),
            13 => self.repeat_a_row(structure),
            14 => self.take_a_row(structure, donor),
            _ => self.break_the_form(structure),
        }
    }

    fn place(&self, len: usize) -> usize {
        usize::from(self.place) % len.max(1)
    }

    fn change_a_field(&self, structure: &mut Structure) {
        // Fields of the header are changed less often than those in rows.
        let mut fields = structure.fields();
        let skipped = if self.other.is_multiple_of(4) || fields.len() <= 13 { 0 } else { 8 };
        let at = skipped + self.place(fields.len() - skipped);
        let (role, value) = &mut fields[at];
        **value = self.value(*role, value);
    }

    fn value(&self, role: Role, old: &Value) -> Value {
        let number = usize::try_from(self.number % 4_096).unwrap_or(0);
        match role {
            Role::Sender | Role::Owner | Role::Boundary => {
                Value::Bytes(address(number, self.other))
            }
            Role::Key => Value::Text(match number % (KEYS.len() + 4) {
                n if n < KEYS.len() => KEYS[n].to_vec(),
                n => vec![b'k'; [64, 65, 256, 257][n - KEYS.len()]],
            }),
            Role::Cluster => {
                Value::Text([&b"grapevine"[..], b"", b"other", &[b'c'; 65]][number % 4].to_vec())
            }
            Role::Content => content(number, self.other),
            Role::Token | Role::Ttl | Role::Hash if number % 3 == 0 => Value::Nil,
            Role::Difference => Value::Int(self.number_near(old).cast_signed()),
            _ => Value::Uint(self.number_near(old)),
        }
    }

    /// An edge case, a number near the old one, or any number.
    fn number_near(&self, old: &Value) -> u64 {
        let old = match old {
            Value::Uint(old) => *old,
            Value::Int(old) => old.cast_unsigned(),
            _ => 0,
        };
        let number = self.number / 4;
        match self.number % 4 {
            0 => EDGES[(number % EDGES.len() as u64) as usize],
            1 => old.wrapping_add(number % 7).wrapping_sub(3),
            2 => old.wrapping_add(EDGES[(number % EDGES.len() as u64) as usize]),
            _ => number >> (self.other % 64),
        }
    }

    fn swap_two_fields(&self, structure: &mut Structure) {
        let mut fields = structure.fields();
        let at = self.place(fields.len());
        let role = fields[at].0;
        let alike: Vec<usize> = (0..fields.len()).filter(|n| fields[*n].0 == role).collect();
        let other = alike[usize::from(self.other) % alike.len()];
        let first = fields[at].1.clone();
        let second = fields[other].1.clone();
        *fields[at].1 = second;
        *fields[other].1 = first;
    }

    /// Changes the rows of a table that is not empty.
    fn change_a_table(
        &self,
        structure: &mut Structure,
        change: impl FnOnce(&mut Vec<Vec<Part>>, usize, usize),
    ) {
        let kinds = structure.kinds_of_tables();
        let kind = kinds.get(usize::from(self.other >> 8) % kinds.len().max(1)).copied();
        let mut tables = structure.tables(|table| Some(table) == kind);
        let at = self.number as usize % tables.len().max(1);
        if let Some(rows) = tables.get_mut(at).filter(|rows| !rows.is_empty()) {
            let row = self.place(rows.len());
            change(rows, row, usize::from(self.other));
        }
    }

    /// Repeats a row, and counts up a number in it.
    fn repeat_a_row(&self, structure: &mut Structure) {
        let times = 2 + self.number % 40;
        self.change_a_table(structure, |rows, at, other| {
            let row = rows[at].clone();
            for n in 1..=times {
                let mut next = row.clone();
                let counted = other % next.len().max(1);
                match next.get_mut(counted) {
                    Some(Part::Field(_, Value::Uint(value))) => *value = value.wrapping_add(n),
                    Some(Part::Field(_, Value::Int(value))) => {
                        *value = value.wrapping_add_unsigned(n)
                    }
                    // The address or port of an IPv4 peer.
                    Some(Part::Field(_, Value::Bytes(bytes))) if bytes.len() == 6 => {
                        bytes[3 + other % 3] ^= n as u8
                    }
                    _ => {}
                }
                rows.insert(at + n as usize, next);
            }
        });
    }

    /// Turns a delta into one that the receiver accepts: from version 0 to beyond its copy, with
    /// many entries or a large value.
    fn tell_a_lot(&self, structure: &mut Structure) {
        let mut tables = structure.tables(|table| table == Table::Deltas);
        let Some(rows) = tables.first_mut().filter(|rows| !rows.is_empty()) else { return };
        let at = self.place(rows.len());
        let first = 1 + self.number % 50;
        let (entries, to) = if self.number.is_multiple_of(3) {
            (vec![self.large(first)], first)
        } else {
            let count = u64::from(1 + self.other % 64);
            (
                (0..count).map(|n| self.entry(n, if n == 0 { first } else { 1 })).collect(),
                first + count,
            )
        };
        let version = |number| Part::Field(Role::Version, Value::Uint(number));
        rows[at].truncate(2);
        rows[at].extend([version(0), Part::Rows(Table::Entries, entries)]);
        rows[at].extend([to, 0, self.number >> 60].map(version));
    }

    fn entry(&self, n: u64, step: u64) -> Vec<Part> {
        let ttl = if self.number.is_multiple_of(5) { Value::Uint(n * 500) } else { Value::Nil };
        let content = content(self.number as usize / 7, self.other / 64);
        vec![
            Part::Field(Role::Key, self.key(n)),
            Part::Field(Role::Content, content),
            Part::Field(Role::Step, Value::Uint(step)),
            Part::Field(Role::Ttl, ttl),
        ]
    }

    /// An entry with a large value, which has to be fetched.
    fn large(&self, step: u64) -> Vec<Part> {
        let choice = (self.number / 50) as usize;
        let size = [0, 1, 600, 4_000, 4_001, 1 << 32, u64::MAX][choice % 7];
        vec![
            Part::Field(Role::Key, self.key(0)),
            Part::Field(Role::Size, Value::Uint(size)),
            Part::Field(Role::Step, Value::Uint(step)),
            Part::Field(Role::Ttl, Value::Nil),
            Part::Field(Role::Hash, Value::Uint(self.number)),
        ]
    }

    fn key(&self, n: u64) -> Value {
        let len = [0, 0, 0, 64, 65, 256, 257][(self.number / 11) as usize % 7];
        Value::Text(format!("{:k<len$}", n.to_string()).into_bytes())
    }

    fn take_a_row(&self, structure: &mut Structure, donor: &Structure) {
        let mut donor = donor.clone();
        for kind in [
            Table::Deltas,
            Table::Records,
            Table::Digests,
            Table::Ranges,
            Table::Entries,
            Table::Parts,
            Table::Acks,
            Table::Shared,
            Table::Departures,
        ] {
            let found: Vec<Vec<Part>> = donor
                .tables(|table| table == kind)
                .into_iter()
                .flatten()
                .map(std::mem::take)
                .collect();
            let mut tables = structure.tables(|table| table == kind);
            if !found.is_empty() && !tables.is_empty() {
                let at = self.place(tables.len());
                let row = found[self.number as usize % found.len()].clone();
                let rows = &mut tables[at];
                let place = usize::from(self.other) % (rows.len() + 1);
                rows.insert(place, row);
                return;
            }
        }
    }

    /// Repeats or removes a field, or changes its type.
    fn break_the_form(&self, structure: &mut Structure) {
        let at = self.place(structure.0.len());
        match self.number % 4 {
            0 => structure.0.insert(at, structure.0[at].clone()),
            1 => drop(structure.0.remove(at)),
            2 => structure.0[at] = Part::Field(Role::Status, Value::True),
            _ => {
                let mut fields = structure.fields();
                let at = self.place(fields.len());
                *fields[at].1 = [Value::Nil, Value::True, Value::Int(-1), Value::Text(vec![b'x'])]
                    [usize::from(self.other % 4)]
                .clone();
            }
        }
    }
}

/// Addresses of the receiver, of third parties and of invented peers, and invalid ones.
fn address(number: usize, other: u16) -> Vec<u8> {
    let v4 = |ip: [u8; 4], port: u16| [&ip[..], &port.to_be_bytes()].concat();
    let v6 = |ip: [u16; 8], port: u16| {
        [&ip.map(u16::to_be_bytes).concat()[..], &port.to_be_bytes()].concat()
    };
    let of = |at: u8| v4([10, 0, 0, at], peer(at).port());
    match number % 16 {
        0 | 1 => of(2),
        2 => of(1),
        3 | 4 => of(3),
        5 => of(4),
        6 => of(9),
        7 | 8 => v4([10, 1, (other >> 8) as u8, other as u8], 9_000),
        9 => v6([0xfd00, 0, 0, 0, 0, 0, 0, other], 9_000),
        10 => v4([0, 0, 0, 0], 0),
        11 => v4([10, 0, 0, 7], 0),
        12 => v4([224, 0, 0, 1], 9_000),
        13 => v6([0xfe80, 0, 0, 0, 0, 0, 0, 1], 9_000),
        14 => v6([0, 0, 0, 0, 0, 0xffff, 0x0a00, 0x0003], 9_000),
        _ => vec![7; number % 20],
    }
}

/// Tombstones, valid values of several types, and malformed ones.
fn content(number: usize, other: u16) -> Value {
    let len = usize::from(other) % 1_100;
    Value::Bytes(match number % 12 {
        0 => return Value::Nil,
        1 => return Value::True,
        2 => Vec::new(),
        3 => vec![0xc1; len],
        4 => [vec![0x91; len], vec![0x90]].concat(),
        5 => [vec![0x81; len.min(70)], vec![0xa1, b'"'], vec![0; len.min(70)]].concat(),
        6 => vec![(other % 256) as u8],
        7 => [&[0xdf, 0xff, 0xff, 0xff, 0xff][..], &vec![1; len]].concat(),
        8 => [&[0xc9, 0, 0, 0, 4, 0xff][..], b"ext!"].concat(),
        9 => vec![0xcb, 0x7f, 0xf8, 0, 0, 0, 0, 0, 0],
        10 => vec![0xcf, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff],
        _ => [&[0xa3][..], b"two"].concat(),
    })
}
