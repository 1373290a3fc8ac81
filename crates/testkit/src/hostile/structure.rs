//! Decodes a datagram into its fields, and encodes them again with any values.

use std::collections::BTreeMap;

use grapevine_cluster::internals::checksum;

/// The meaning of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Kind,
    Cluster,
    Sender,
    Generation,
    Receiver,
    Token,
    Id,
    Boundary,
    Flags,
    Owner,
    /// The difference between a generation and the one in the header.
    Difference,
    Counter,
    Status,
    Version,
    /// The difference between a version and the previous one.
    Step,
    GcVersion,
    Size,
    Credit,
    Sequence,
    End,
    Hash,
    Key,
    Ttl,
    Content,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Uint(u64),
    Int(i64),
    Text(Vec<u8>),
    Bytes(Vec<u8>),
    Nil,
    True,
}

/// The type of the rows in a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Table {
    Acks,
    Parts,
    Records,
    Digests,
    Ranges,
    Deltas,
    Entries,
    Shared,
    /// The encoded record of a shared key, as a single row.
    SharedRecord,
    Departures,
}

impl Table {
    /// Whether each row is an array.
    fn has_arrays(self) -> bool {
        !matches!(self, Table::Acks | Table::Parts | Table::Digests | Table::Ranges)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    Field(Role, Value),
    Rows(Table, Vec<Vec<Part>>),
}

/// A datagram without its envelope: header and message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Structure(pub Vec<Part>);

impl Structure {
    /// Decodes a datagram; `None` if it is malformed.
    pub fn of(datagram: &[u8]) -> Option<Structure> {
        let body = datagram.get(4..datagram.len().checked_sub(4)?)?;
        let mut reader = Reader { rest: body, parts: Vec::new() };
        reader.message()?;
        reader.rest.is_empty().then_some(Structure(reader.parts))
    }

    /// Encodes the datagram, with the envelope and a valid checksum.
    pub fn datagram(&self) -> Vec<u8> {
        let mut out = b"GV\x01\x00".to_vec();
        self.0.iter().for_each(|part| write(&mut out, part));
        let checksum = checksum(&out);
        out.extend_from_slice(&checksum);
        out
    }

    /// Removes receiver and token, so that they can be set for any node.
    pub fn for_anybody(mut self) -> Structure {
        for (role, value) in self.fields() {
            match role {
                Role::Receiver => *value = Value::Uint(0),
                Role::Token => *value = Value::Nil,
                _ => {}
            }
        }
        self
    }

    /// All fields, those in tables included.
    pub fn fields(&mut self) -> Vec<(Role, &mut Value)> {
        let mut found = Vec::new();
        fields(&mut self.0, &mut found);
        found
    }

    /// The tables that `which` selects, but none within another selected one.
    pub fn tables(&mut self, which: impl Fn(Table) -> bool + Copy) -> Vec<&mut Vec<Vec<Part>>> {
        let mut found = Vec::new();
        tables(&mut self.0, which, &mut found);
        found
    }

    /// The types of all tables, nested ones included.
    pub fn kinds_of_tables(&self) -> Vec<Table> {
        fn kinds(parts: &[Part], found: &mut Vec<Table>) {
            for part in parts {
                if let Part::Rows(table, rows) = part {
                    found.push(*table);
                    rows.iter().for_each(|row| kinds(row, found));
                }
            }
        }
        let mut found = Vec::new();
        kinds(&self.0, &mut found);
        found
    }
}

/// Real datagrams, grouped by kind, so that rare kinds are drawn as often as common ones.
pub struct Collection(Vec<Vec<Structure>>);

impl Collection {
    pub fn new(structures: impl Iterator<Item = Structure>) -> Collection {
        let mut kinds: BTreeMap<(Option<u8>, bool, bool), Vec<Structure>> = BTreeMap::new();
        for mut structure in structures {
            let kind = structure.datagram().get(4).copied();
            let has_deltas = structure
                .tables(|table| table == Table::Deltas)
                .iter()
                .any(|rows| !rows.is_empty());
            let has_records = structure
                .tables(|table| table == Table::Records)
                .iter()
                .any(|rows| !rows.is_empty());
            kinds.entry((kind, has_deltas, has_records)).or_default().push(structure);
        }
        Collection(kinds.into_values().collect())
    }

    pub fn draw(&self, number: u64) -> &Structure {
        let kind = &self.0[(number % self.0.len() as u64) as usize];
        &kind[(number / self.0.len() as u64 % kind.len() as u64) as usize]
    }
}

fn fields<'p>(parts: &'p mut [Part], found: &mut Vec<(Role, &'p mut Value)>) {
    for part in parts {
        match part {
            Part::Field(role, value) => found.push((*role, value)),
            Part::Rows(_, rows) => rows.iter_mut().for_each(|row| fields(row, found)),
        }
    }
}

fn tables<'p>(
    parts: &'p mut [Part],
    which: impl Fn(Table) -> bool + Copy,
    found: &mut Vec<&'p mut Vec<Vec<Part>>>,
) {
    for part in parts {
        let Part::Rows(table, rows) = part else { continue };
        if which(*table) {
            found.push(rows);
        } else {
            rows.iter_mut().for_each(|row| tables(row, which, found));
        }
    }
}

fn write(out: &mut Vec<u8>, part: &Part) {
    match part {
        Part::Field(_, value) => write_value(out, value),
        Part::Rows(table, rows) => {
            let mut bytes = Vec::new();
            for row in rows {
                bytes.extend(table.has_arrays().then_some(0x90 + row.len() as u8));
                row.iter().for_each(|part| write(&mut bytes, part));
            }
            rmp::encode::write_bin(out, &bytes).expect("writing to a vector cannot fail");
        }
    }
}

fn write_value(out: &mut Vec<u8>, value: &Value) {
    const ROOM: &str = "writing to a vector cannot fail";
    match value {
        Value::Uint(value) => drop(rmp::encode::write_uint(out, *value).expect(ROOM)),
        Value::Int(value) => drop(rmp::encode::write_sint(out, *value).expect(ROOM)),
        Value::Bytes(bytes) => rmp::encode::write_bin(out, bytes).expect(ROOM),
        Value::Text(bytes) => {
            rmp::encode::write_str_len(out, bytes.len() as u32).expect(ROOM);
            out.extend_from_slice(bytes);
        }
        Value::Nil => out.push(0xc0),
        Value::True => out.push(0xc3),
    }
}

struct Reader<'a> {
    rest: &'a [u8],
    parts: Vec<Part>,
}

impl<'a> Reader<'a> {
    fn message(&mut self) -> Option<()> {
        let kind = self.rest.first().copied()?;
        self.uint(Role::Kind)?;
        self.text(Role::Cluster)?;
        self.bytes(Role::Sender)?;
        self.uint(Role::Generation)?;
        self.uint(Role::Receiver)?;
        self.uint_or_nil(Role::Token)?;
        self.uint_or_nil(Role::Token)?;
        match kind {
            1 => {
                self.uints(&[Role::Counter, Role::Status, Role::Hash, Role::Flags])?;
                self.table_sum()
            }
            2 => self.bytes(Role::Owner),
            3 => {
                self.bytes(Role::Owner)?;
                self.uints(&[Role::Counter, Role::Ttl])
            }
            4 => {
                self.uints(&[Role::Id, Role::Flags])?;
                self.rows(Table::Acks)?;
                self.rows(Table::Records)?;
                self.rows(Table::Deltas)?;
                for table in [Table::Shared, Table::Departures] {
                    if !self.rest.is_empty() {
                        self.rows(table)?;
                    }
                }
                Some(())
            }
            5 => self.rows(Table::Records),
            6 => {
                self.uint(Role::Id)?;
                self.boundary()?;
                self.rows(Table::Parts)?;
                self.table_sum()
            }
            7 => {
                self.uints(&[Role::Id, Role::Credit, Role::Size, Role::Flags, Role::Flags])?;
                self.rows(Table::Digests)
            }
            8 => {
                self.uints(&[Role::Id, Role::Sequence, Role::End])?;
                self.rows(Table::Deltas)?;
                if self.rest.is_empty() { Some(()) } else { self.bytes(Role::Owner) }
            }
            9 => {
                self.uints(&[Role::Id, Role::Credit, Role::Size, Role::Flags])?;
                self.bytes(Role::Owner)?;
                self.uint(Role::Generation)?;
                self.text(Role::Key)?;
                self.uints(&[Role::Size, Role::Hash, Role::Version])?;
                self.rows(Table::Ranges)
            }
            10 => {
                self.uints(&[Role::Id, Role::Sequence, Role::End])?;
                self.uints(&[Role::Size, Role::Hash, Role::Version])?;
                self.uint_or_nil(Role::Ttl)?;
                self.uint(Role::Size)?;
                self.bytes(Role::Content)
            }
            11 => self.uints(&[Role::Id, Role::Hash]),
            12 => {
                self.uints(&[Role::Id, Role::Flags])?;
                if self.rest.is_empty() { Some(()) } else { self.uint(Role::Ttl) }
            }
            13 => {
                self.uints(&[Role::Id, Role::Credit, Role::Size, Role::Flags])?;
                self.bytes(Role::Content)
            }
            14 => self.uints(&[Role::Counter, Role::Counter, Role::Hash]),
            15 => self.uints(&[Role::Counter, Role::Counter, Role::Flags]),
            16 => self.rows(Table::Departures),
            _ => None,
        }
    }

    fn row(&mut self, table: Table) -> Option<()> {
        let fields =
            if table.has_arrays() { rmp::decode::read_array_len(&mut self.rest).ok()? } else { 0 };
        match table {
            Table::Acks => self.uints(&[Role::Id, Role::Ttl]),
            Table::Parts => {
                self.boundary()?;
                match self.rest.first()? {
                    0xc4..=0xc6 => self.rows(Table::Records),
                    _ => self.uint_or_nil(Role::Hash),
                }
            }
            Table::Records => {
                self.owner()?;
                self.uints(&[Role::Status, Role::Size, Role::Size, Role::Size])?;
                self.uints(&[Role::Version, Role::GcVersion])?;
                self.uint_or_nil(Role::Hash)?;
                let has_zone = fields > 9;
                if has_zone { self.text(Role::Key) } else { Some(()) }
            }
            Table::Digests => {
                self.owner()?;
                self.uints(&[Role::Version, Role::GcVersion, Role::Version])
            }
            Table::Departures => {
                self.owner()?;
                self.uints(&[Role::Flags, Role::Version, Role::Ttl])
            }
            Table::Ranges => self.uints(&[Role::Size, Role::Size]),
            Table::Deltas => {
                match self.rest.first()? {
                    0xc4 => self.bytes(Role::Owner)?,
                    _ => self.uint(Role::Owner)?,
                }
                self.int(Role::Difference)?;
                self.uint(Role::Version)?;
                self.rows(Table::Entries)?;
                self.last_fields(
                    fields.checked_sub(4)?,
                    &[Role::Step, Role::GcVersion, Role::Step, Role::Flags],
                )
            }
            Table::Shared => {
                self.text(Role::Key)?;
                if !matches!(self.rest.first()?, 0xc4..=0xc6) {
                    return self.uints(&[Role::Counter, Role::Hash]);
                }
                self.rows(Table::SharedRecord)?;
                self.uint_or_nil(Role::Ttl)
            }
            Table::SharedRecord => {
                self.uints(&[Role::Flags, Role::Counter, Role::Counter])?;
                self.text(Role::Key)?;
                self.uint(Role::Ttl)?;
                let has_value = matches!(self.rest.first(), Some(0xc4..=0xc6));
                if has_value {
                    self.bytes(Role::Content)?;
                }
                let remarks = fields.checked_sub(if has_value { 6 } else { 5 })?;
                self.last_fields(remarks.min(1), &[Role::Counter])?;
                if remarks > 1 { self.text(Role::Key) } else { Some(()) }
            }
            Table::Entries => {
                self.text(Role::Key)?;

                match self.rest.first()? {
                    0xc0 => self.nil(Role::Content),
                    0xc3 => {
                        self.rest = &self.rest[1..];
                        self.put(Role::Content, Value::True)
                    }
                    0xc4..=0xc6 => self.bytes(Role::Content),
                    _ => self.uint(Role::Size),
                }?;
                self.last_fields(
                    fields.checked_sub(2)?,
                    &[Role::Step, Role::Ttl, Role::Hash, Role::Flags],
                )
            }
        }
    }

    fn rows(&mut self, table: Table) -> Option<()> {
        let mut inner = Reader { rest: self.bin()?, parts: Vec::new() };
        let mut rows = Vec::new();
        while !inner.rest.is_empty() {
            inner.row(table)?;
            rows.push(std::mem::take(&mut inner.parts));
        }
        self.parts.push(Part::Rows(table, rows));
        Some(())
    }

    /// Reads this many optional trailing fields.
    fn last_fields(&mut self, count: u32, roles: &[Role]) -> Option<()> {
        roles.get(..count as usize)?.iter().try_for_each(|role| self.uint_or_nil(*role))
    }

    fn table_sum(&mut self) -> Option<()> {
        if self.rest.is_empty() { Some(()) } else { self.uint(Role::Hash) }
    }

    fn owner(&mut self) -> Option<()> {
        self.bytes(Role::Owner)?;
        self.int(Role::Difference)
    }

    fn boundary(&mut self) -> Option<()> {
        self.nil(Role::Boundary).or_else(|| self.bytes(Role::Boundary))
    }

    fn uints(&mut self, roles: &[Role]) -> Option<()> {
        roles.iter().try_for_each(|role| self.uint(*role))
    }

    fn uint(&mut self, role: Role) -> Option<()> {
        let value = self.read_uint()?;
        self.put(role, Value::Uint(value))
    }

    fn int(&mut self, role: Role) -> Option<()> {
        let value = rmp::decode::read_int(&mut self.rest).ok()?;
        self.put(role, Value::Int(value))
    }

    fn uint_or_nil(&mut self, role: Role) -> Option<()> {
        self.nil(role).or_else(|| self.uint(role))
    }

    fn nil(&mut self, role: Role) -> Option<()> {
        self.rest = self.rest.strip_prefix(&[0xc0])?;
        self.put(role, Value::Nil)
    }

    fn text(&mut self, role: Role) -> Option<()> {
        let len = rmp::decode::read_str_len(&mut self.rest).ok()?;
        let text = self.take(len)?;
        self.put(role, Value::Text(text.to_vec()))
    }

    fn bytes(&mut self, role: Role) -> Option<()> {
        let bytes = self.bin()?;
        self.put(role, Value::Bytes(bytes.to_vec()))
    }

    fn bin(&mut self) -> Option<&'a [u8]> {
        let len = rmp::decode::read_bin_len(&mut self.rest).ok()?;
        self.take(len)
    }

    fn take(&mut self, len: u32) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(len as usize)?;
        self.rest = rest;
        Some(taken)
    }

    fn read_uint(&mut self) -> Option<u64> {
        rmp::decode::read_int(&mut self.rest).ok()
    }

    fn put(&mut self, role: Role, value: Value) -> Option<()> {
        self.parts.push(Part::Field(role, value));
        Some(())
    }
}
