//! Helpers for MessagePack, the encoding of values and datagrams.
//!
//! Sequences in datagrams are not MessagePack arrays. Their items follow one another in a `bin`,
//! and [`Reader`] reads them to the end, so there is no count that an attacker could forge to make
//! the decoder reserve memory.

mod whole;

use std::marker::PhantomData;
use std::ops::RangeInclusive;

use serde::Serialize;
use serde::de::{DeserializeOwned, DeserializeSeed};

use crate::redact::hide_value;

use whole::Whole;

/// The maximum nesting depth of a value. `rmp_serde`'s default of 1,024 needs a megabyte of stack.
pub(crate) const MAX_DEPTH: usize = 64;

/// The description of an encoding or decoding error.
pub(crate) type Problem = String;

/// Appends `item` to `out`. Structs are encoded as maps keyed by field name, so that readers can
/// have different fields or a different field order.
///
/// Types with a text form, such as addresses, become text, as programs in other languages expect.
pub(crate) fn write_named<T: Serialize + ?Sized>(
    out: &mut Vec<u8>,
    item: &T,
) -> Result<(), Problem> {
    let mut encoder = rmp_serde::Serializer::new(out).with_struct_map().with_human_readable();
    item.serialize(&mut encoder).map_err(|error| error.to_string())
}

/// Decodes all of `bytes`. Trailing bytes are an error; `rmp_serde::from_slice` ignores them.
pub(crate) fn read_all<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Problem> {
    read_all_seed(bytes, Whole(PhantomData))
}

/// [`read_all`] for a type that needs a seed to be decoded.
pub(crate) fn read_all_seed<'de, S: DeserializeSeed<'de>>(
    bytes: &[u8],
    seed: S,
) -> Result<S::Value, Problem> {
    let mut rest = bytes;
    let mut decoder = rmp_serde::Deserializer::new(&mut rest).with_human_readable();
    decoder.set_max_depth(MAX_DEPTH);
    let value = seed.deserialize(&mut decoder).map_err(|error| match error {
        rmp_serde::decode::Error::Syntax(text) => hide_value(&text),
        other => other.to_string(),
    })?;
    if rest.is_empty() { Ok(value) } else { Err(format!("{} bytes follow the value", rest.len())) }
}

/// Names the type of the first object.
pub(crate) fn type_of(bytes: &[u8]) -> &'static str {
    match bytes.first() {
        None | Some(0xc1) => "not MessagePack",
        Some(0xc0) => "null",
        Some(0xc2 | 0xc3) => "a boolean",
        Some(0x00..=0x7f | 0xcc..=0xd3 | 0xe0..) => "an integer",
        Some(0xca | 0xcb) => "a float",
        Some(0xa0..=0xbf | 0xd9..=0xdb) => "a string",
        Some(0xc4..=0xc6) => "bytes",
        Some(0x90..=0x9f | 0xdc | 0xdd) => "a list",
        Some(0x80..=0x8f | 0xde | 0xdf) => "a map",
        Some(0xc7..=0xc9 | 0xd4..=0xd8) => "an extension",
    }
}

/// Appends single objects to a buffer. Writing to a `Vec` cannot fail.
pub(crate) trait Write {
    fn put_uint(&mut self, value: u64);
    fn put_int(&mut self, value: i64);
    fn put_bin(&mut self, bytes: &[u8]);
    fn put_str(&mut self, text: &str);
    /// The content must be UTF-8.
    fn put_str_bytes(&mut self, content: &[u8]);
    fn put_f32(&mut self, value: f32);
    fn put_f64(&mut self, value: f64);
    fn put_array(&mut self, fields: usize);
    fn put_map(&mut self, pairs: usize);
    fn put_nil(&mut self);
    fn put_bool(&mut self, value: bool);

    fn put_uints(&mut self, values: &[u64]) {
        for value in values {
            self.put_uint(*value);
        }
    }

    fn put_optional(&mut self, value: Option<u64>) {
        match value {
            Some(value) => self.put_uint(value),
            None => self.put_nil(),
        }
    }
}

impl Write for Vec<u8> {
    fn put_uint(&mut self, value: u64) {
        // Most numbers are below 128.
        if value < 128 {
            self.push(value as u8);
            return;
        }
        let _ = rmp::encode::write_uint(self, value);
    }

    fn put_int(&mut self, value: i64) {
        // A number in this range is its own encoding.
        if (-32..128).contains(&value) {
            self.push(value as u8);
            return;
        }
        let _ = rmp::encode::write_sint(self, value);
    }

    fn put_bin(&mut self, bytes: &[u8]) {
        let _ = rmp::encode::write_bin(self, bytes);
    }

    fn put_str(&mut self, text: &str) {
        self.put_str_bytes(text.as_bytes());
    }

    fn put_str_bytes(&mut self, content: &[u8]) {
        let _ = rmp::encode::write_str_len(self, content.len() as u32);
        self.extend_from_slice(content);
    }

    fn put_f32(&mut self, value: f32) {
        let _ = rmp::encode::write_f32(self, value);
    }

    fn put_f64(&mut self, value: f64) {
        let _ = rmp::encode::write_f64(self, value);
    }

    fn put_map(&mut self, pairs: usize) {
        let _ = rmp::encode::write_map_len(self, pairs as u32);
    }

    fn put_array(&mut self, fields: usize) {
        let _ = rmp::encode::write_array_len(self, fields as u32);
    }

    fn put_nil(&mut self) {
        let _ = rmp::encode::write_nil(self);
    }

    fn put_bool(&mut self, value: bool) {
        let _ = rmp::encode::write_bool(self, value);
    }
}

/// The bytes are not what the decoder expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

/// Reads consecutive objects without copying them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Reader { rest: bytes }
    }

    /// The bytes that haven't been read yet.
    pub(crate) fn as_bytes(&self) -> &'a [u8] {
        self.rest
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads a non-negative integer. A value that doesn't fit in `T` is malformed.
    pub(crate) fn uint<T: TryFrom<u64>>(&mut self) -> Result<T, Malformed> {
        // Most numbers are below 128 and take one byte.
        let number = match self.rest.split_first() {
            Some((&small @ 0..=127, rest)) => {
                self.rest = rest;
                u64::from(small)
            }
            _ => rmp::decode::read_int(&mut self.rest).map_err(|_| Malformed)?,
        };
        T::try_from(number).map_err(|_| Malformed)
    }

    pub(crate) fn int(&mut self) -> Result<i64, Malformed> {
        if let Some((&small @ (0..=127 | 0xe0..=0xff), rest)) = self.rest.split_first() {
            self.rest = rest;
            return Ok(i64::from(i8::from_be_bytes([small])));
        }
        rmp::decode::read_int(&mut self.rest).map_err(|_| Malformed)
    }

    pub(crate) fn bin(&mut self) -> Result<&'a [u8], Malformed> {
        let len = rmp::decode::read_bin_len(&mut self.rest).map_err(|_| Malformed)?;
        self.take(len)
    }

    pub(crate) fn str(&mut self) -> Result<&'a str, Malformed> {
        std::str::from_utf8(self.str_bytes()?).map_err(|_| Malformed)
    }

    /// Reads a string without checking that it is UTF-8.
    pub(crate) fn str_bytes(&mut self) -> Result<&'a [u8], Malformed> {
        // Most strings are shorter than 32 bytes, and have their length in the marker.
        if let Some((marker @ 0xa0..=0xbf, rest)) = self.rest.split_first() {
            self.rest = rest;
            return self.take(u32::from(marker - 0xa0));
        }
        let len = rmp::decode::read_str_len(&mut self.rest).map_err(|_| Malformed)?;
        self.take(len)
    }

    /// Reads an object of a fixed size, and returns the bytes after its marker.
    pub(crate) fn after_marker<const LEN: usize>(&mut self) -> Result<[u8; LEN], Malformed> {
        self.take(1 + LEN as u32)?[1..].try_into().map_err(|_| Malformed)
    }

    /// Reads an array. `known` goes from the number of required fields to the number that this
    /// version knows. `read` gets the actual number, and reads the known fields. Any extra fields
    /// come from a later version and are skipped.
    pub(crate) fn array<T>(
        &mut self,
        known: RangeInclusive<u32>,
        read: impl FnOnce(&mut Self, u32) -> Result<T, Malformed>,
    ) -> Result<T, Malformed> {
        let fields = rmp::decode::read_array_len(&mut self.rest).map_err(|_| Malformed)?;
        if fields < *known.start() {
            return Err(Malformed);
        }
        let item = read(self, fields)?;
        if fields > *known.end() {
            self.skip(fields - known.end())?;
        }
        Ok(item)
    }

    /// Skips this many objects of any type. Nested objects are counted rather than recursed into,
    /// and each takes at least a byte, so the input's length bounds the work.
    pub(crate) fn skip(&mut self, mut objects: u32) -> Result<(), Malformed> {
        while objects > 0 {
            let marker = self.big_endian(1)?;
            let (bytes, nested) = match marker {
                // Small integers, nil and booleans.
                0x00..=0x7f | 0xe0.. | 0xc0 | 0xc2 | 0xc3 => (0, 0),
                // Floats, and integers of 1, 2, 4 or 8 bytes.
                0xca..=0xd3 => (1 << (marker & 3), 0),
                // Strings and bins.
                0xa0..=0xbf => (marker - 0xa0, 0),
                0xd9..=0xdb => (self.big_endian(1 << (marker - 0xd9))?, 0),
                0xc4..=0xc6 => (self.big_endian(1 << (marker - 0xc4))?, 0),
                // Extensions, which have an extra byte for their type.
                0xd4..=0xd8 => ((1 << (marker - 0xd4)) + 1, 0),
                0xc7..=0xc9 => (self.big_endian(1 << (marker - 0xc7))?.saturating_add(1), 0),
                // Arrays.
                0x90..=0x9f => (0, marker - 0x90),
                0xdc | 0xdd => (0, self.big_endian(2 << (marker - 0xdc))?),
                // Maps.
                0x80..=0x8f => (0, 2 * (marker - 0x80)),
                0xde | 0xdf => (0, self.big_endian(2 << (marker - 0xde))?.saturating_mul(2)),
                0xc1 => return Err(Malformed),
            };
            self.take(bytes)?;
            objects = (objects - 1).saturating_add(nested);
        }
        Ok(())
    }

    /// Reads a number of up to four bytes that has no marker.
    fn big_endian(&mut self, len: u32) -> Result<u32, Malformed> {
        Ok(self.take(len)?.iter().fold(0, |number, byte| (number << 8) | u32::from(*byte)))
    }

    /// Reads nil or a non-negative integer.
    pub(crate) fn optional<T: TryFrom<u64>>(&mut self) -> Result<Option<T>, Malformed> {
        if self.nil() { Ok(None) } else { self.uint().map(Some) }
    }

    /// Consumes the next object if it is nil, and returns whether it was.
    pub(crate) fn nil(&mut self) -> bool {
        self.marker(0xc0)
    }

    /// Consumes the next object if it is `true`, and returns whether it was.
    pub(crate) fn true_(&mut self) -> bool {
        self.marker(0xc3)
    }

    /// Checks whether the next object is a `bin`, without consuming it.
    pub(crate) fn at_bin(&self) -> bool {
        matches!(self.rest.first(), Some(0xc4..=0xc6))
    }

    /// Checks whether the next object is a string, without consuming it.
    pub(crate) fn at_str(&self) -> bool {
        matches!(self.rest.first(), Some(0xa0..=0xbf | 0xd9..=0xdb))
    }

    /// Checks whether the next object is an integer, without consuming it.
    pub(crate) fn at_integer(&self) -> bool {
        matches!(self.rest.first(), Some(0x00..=0x7f | 0xcc..=0xd3 | 0xe0..))
    }

    /// Checks whether the next object has an extension type, without consuming it.
    pub(crate) fn at_extension(&self) -> bool {
        matches!(self.rest.first(), Some(0xc7..=0xc9 | 0xd4..=0xd8))
    }

    /// Consumes the header of the next object if it is an array, and returns its length.
    pub(crate) fn list_len(&mut self) -> Option<u32> {
        let is_list = matches!(self.rest.first(), Some(0x90..=0x9f | 0xdc | 0xdd));
        if is_list { rmp::decode::read_array_len(&mut self.rest).ok() } else { None }
    }

    /// Consumes the header of the next object if it is a map, and returns its number of pairs.
    pub(crate) fn map_len(&mut self) -> Option<u32> {
        let is_map = matches!(self.rest.first(), Some(0x80..=0x8f | 0xde | 0xdf));
        if is_map { rmp::decode::read_map_len(&mut self.rest).ok() } else { None }
    }

    fn marker(&mut self, marker: u8) -> bool {
        match self.rest.split_first() {
            Some((first, rest)) if *first == marker => {
                self.rest = rest;
                true
            }
            _ => false,
        }
    }

    fn take(&mut self, len: u32) -> Result<&'a [u8], Malformed> {
        let len = usize::try_from(len).map_err(|_| Malformed)?;
        let (taken, rest) = self.rest.split_at_checked(len).ok_or(Malformed)?;
        self.rest = rest;
        Ok(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trailing_bytes_are_an_error() {
        assert_eq!(read_all::<u8>(&[7]), Ok(7));
        assert!(read_all::<u8>(&[7, 7]).unwrap_err().contains("1 bytes follow"));
        assert!(read_all::<u8>(&[]).is_err());
    }

    #[test]
    fn deep_nesting_is_an_error_and_no_stack_overflow() {
        #[derive(serde::Deserialize, Debug)]
        struct Nest(#[allow(dead_code)] Vec<Nest>);
        let mut bytes = vec![0x91; 100_000];
        bytes.push(0x90);
        assert!(read_all::<Nest>(&bytes).is_err());
    }

    #[test]
    fn integers_are_decoded_as_encoded() {
        for value in
            [0, 1, 127, 128, 255, 256, 65_535, 65_536, u64::from(u32::MAX), 1 << 32, u64::MAX]
        {
            let mut out = Vec::new();
            out.put_uint(value);
            let mut reader = Reader::new(&out);
            assert_eq!(reader.uint(), Ok(value));
            assert!(reader.is_empty());
        }
        for value in [0, -1, -32, -33, 127, 128, -128, -129, i64::MIN, i64::MAX] {
            let mut out = Vec::new();
            out.put_int(value);
            let mut reader = Reader::new(&out);
            assert_eq!(reader.int(), Ok(value));
            assert!(reader.is_empty());
        }
    }

    #[test]
    fn length_beyond_the_end_is_malformed() {
        assert_eq!(Reader::new(&[0xc6, 0xff, 0xff, 0xff, 0xff, 1]).bin(), Err(Malformed));
        assert_eq!(Reader::new(&[0xdb, 0xff, 0xff, 0xff, 0xff, 1]).str(), Err(Malformed));
        assert_eq!(Reader::new(&[0xa2, 0xff, 0xfe]).str(), Err(Malformed), "not UTF-8");
        assert_eq!(Reader::new(&[]).uint::<u64>(), Err(Malformed));
    }

    #[test]
    fn every_type_is_skipped_as_far_as_a_full_decoder_reads() {
        for marker in 0..=u8::MAX {
            for length in [&[2][..], &[0, 2], &[0, 0, 0, 2], &[0x7f; 4]] {
                let bytes = [&[marker], length, &[1; 40]].concat();
                let mut rest = &bytes[..];
                let decoded = rmp_serde::from_read::<_, serde::de::IgnoredAny>(&mut rest);
                let mut reader = Reader::new(&bytes);
                let skipped = reader.skip(1).ok().map(|()| reader.as_bytes());
                assert_eq!(skipped, decoded.ok().map(|_| rest), "{bytes:x?}");
            }
        }
        assert_eq!(Reader::new(&vec![0x91; 100_000]).skip(1), Err(Malformed));
        assert_eq!(Reader::new(&[0xdf; 100]).skip(u32::MAX), Err(Malformed));
    }
}
