//! Reads a value item by item, without building a tree.

use std::borrow::Cow;

use crate::msgpack::{Malformed, Reader};

/// One MessagePack object, or the header of a list or a map.
#[derive(Clone, Copy, Debug, PartialEq)]
#[allow(missing_docs, reason = "the variants are the types of JSON")]
pub enum Item<'a> {
    Null,
    Bool(bool),
    /// Only negative numbers.
    Signed(i64),
    Unsigned(u64),
    /// In text, it has its own shortest digits, unless it has no fraction.
    Single(f32),
    /// JSON shows NaN and infinity as null.
    Double(f64),
    Text(&'a str),
    Bytes(&'a [u8]),
    /// This many items follow.
    List(u32),
    /// This many keys follow, each with its value. The keys are strings or integers.
    Map(u32),
}

/// A position in MessagePack that is well-formed, and has only what [`Item`] can express.
#[derive(Clone, Copy)]
pub struct Items<'a>(Reader<'a>);

impl<'a> Items<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Items<'a> {
        Items(Reader::new(bytes))
    }

    /// Reads the next item.
    pub fn read(&mut self) -> Item<'a> {
        self.try_read().unwrap_or(Item::Null)
    }

    /// Returns the next item without moving past it.
    pub(super) fn peek(mut self) -> Item<'a> {
        self.read()
    }

    /// Reads a map key as the string that stands for it in JSON.
    pub fn read_key(&mut self) -> Cow<'a, str> {
        match self.read() {
            Item::Text(text) => text.into(),
            Item::Signed(number) => number.to_string().into(),
            Item::Unsigned(number) => number.to_string().into(),
            _ => Cow::default(),
        }
    }

    /// Skips the next item and everything inside it, and returns where it was.
    pub(super) fn pass(&mut self) -> Items<'a> {
        let passed = *self;
        let _ = self.0.skip(1);
        passed
    }

    fn try_read(&mut self) -> Result<Item<'a>, Malformed> {
        let reader = &mut self.0;
        Ok(match reader.as_bytes().first().ok_or(Malformed)? {
            0xa0..=0xbf | 0xd9..=0xdb => {
                let content = reader.str_bytes()?;
                str::from_utf8(content).map_or(Item::Bytes(content), Item::Text)
            }
            0x00..=0x7f | 0xcc..=0xcf => Item::Unsigned(reader.uint()?),
            0xd0..=0xd3 | 0xe0.. => {
                let number = reader.int()?;
                u64::try_from(number).map_or(Item::Signed(number), Item::Unsigned)
            }
            0x90..=0x9f | 0xdc | 0xdd => Item::List(reader.list_len().ok_or(Malformed)?),
            0x80..=0x8f | 0xde | 0xdf => Item::Map(reader.map_len().ok_or(Malformed)?),
            0xc4..=0xc6 => Item::Bytes(reader.bin()?),
            0xca => Item::Single(f32::from_be_bytes(reader.after_marker()?)),
            0xcb => Item::Double(f64::from_be_bytes(reader.after_marker()?)),
            marker @ (0xc2 | 0xc3) => {
                reader.after_marker().map(|[]| Item::Bool(*marker == 0xc3))?
            }
            _ => reader.after_marker().map(|[]| Item::Null)?,
        })
    }
}

/// Text is read back with double precision, so the shortest digits of a large `f32` would be another
/// integer. A fraction keeps them, because 0.7 would otherwise print as 0.699999988079071.
pub(super) fn widen_if_whole(number: f32) -> Option<f64> {
    (number.fract() == 0.0).then_some(f64::from(number))
}
