//! The rules that let every language read a value as it was written.

use std::any::type_name;
use std::fmt::Display;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::MapAccess;
use serde::ser::{self, Error, Serialize, Serializer};

use crate::msgpack::{MAX_DEPTH, Reader};

/// In JSON, bytes are an object with only this key, whose value is their Base64.
pub const BYTES_KEY: &str = "$bytes";

/// `serde_json` reads a map that starts with this key as the JSON in that key's string, and its
/// `RawValue` refuses such a map. Any key can come first once a program has sorted or edited a map.
pub const RESERVED_KEY: &str = "$serde_json::private::RawValue";

/// With its `arbitrary_precision` feature, `serde_json` passes the digits of a number as a map with
/// only this key, unless the number is an integer that fits in 64 bits.
const NUMBER_KEY: &str = "$serde_json::private::Number";
/// The exact decimal form of a 64-bit float has at most this many significant digits.
const MAX_FLOAT_DIGITS: usize = 767;

/// Why a decimal is refused.
pub const TOO_PRECISE: &str =
    "a number has more digits than a 64-bit float can hold; round it, or write it as a string";
/// Why an integer is refused.
pub const INTEGER_TOO_LARGE: &str = "an integer doesn't fit in 64 bits; write it as a string";
/// Why a map with [`RESERVED_KEY`] is refused.
pub const HAS_RESERVED_KEY: &str =
    "the key `$serde_json::private::RawValue` is reserved by `serde_json`; rename the key";
const NOT_FINITE: &str = "NaN and infinity are not supported; use null or a string instead";
const TOO_DEEP: &str = "it is nested too deeply; the maximum is 63 levels of lists and maps";
const UNSUPPORTED_KEY: &str =
    "a map key is not a string or an integer; convert the keys, or use a list of pairs";
const LOOKS_LIKE_BYTES: &str =
    "a map with only the key `$bytes` would be read as bytes; pass bytes, or rename the key";
const UNPARSED_JSON: &str = "it contains a `RawValue` or an `arbitrary_precision` number, which \
    only `serde_json` can write; parse it into a type of your own first";
const UNKNOWN_TYPE: &str = "it contains a type that other languages can't read; use bytes instead";

/// Where a value comes from, which decides whether it may contain [`RESERVED_KEY`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// It is being written for the first time.
    New,
    /// A member has stored it before, perhaps with a release that accepted the key.
    Stored,
}

/// Returns the bytes that an object with only this key and this string stands for, if any.
pub(crate) fn tagged_bytes(key: &str, text: &str) -> Option<Vec<u8>> {
    if key == BYTES_KEY { STANDARD.decode(text).ok() } else { None }
}

/// Whether a map from `A` with only this key stands for a number. It is data if it comes straight
/// from a parser's map, but serde's buffers for tagged enums and flattened fields hide its origin.
pub(crate) fn is_json_number<'de, A: MapAccess<'de>>(key: &str) -> bool {
    if is_from_messagepack::<A::Error>() {
        return false;
    }
    let json_maps = ["serde_json::de::", "serde_json::value::"];
    key == NUMBER_KEY && !json_maps.iter().any(|module| type_name::<A>().contains(module))
}

/// Whether the nearest float has these digits, either in its shortest form or when it is printed
/// with as many digits, as C's `%.17g` does.
pub fn fits_float(number: &str) -> bool {
    let float = number.parse().unwrap_or(f64::INFINITY);
    let digits = significant_digits(number.as_bytes());
    let count = digits.len() - digits.iter().filter(|byte| **byte == b'.').count();
    if float.is_normal() && count <= f64::DIGITS as usize {
        return true;
    }
    let decimals = count.saturating_sub(1);
    float.is_finite()
        && count <= MAX_FLOAT_DIGITS
        && (has_digits(format_args!("{float:e}"), digits)
            || has_digits(format_args!("{float:.decimals$e}"), digits))
}

fn has_digits(number: std::fmt::Arguments<'_>, digits: &[u8]) -> bool {
    let mut buffer = [0; MAX_FLOAT_DIGITS + "-.e-308".len()];
    let mut text = std::io::Cursor::new(&mut buffer[..]);
    let is_written = std::io::Write::write_fmt(&mut text, number).is_ok();
    let is_digit = |byte: &&u8| **byte != b'.';
    let printed = significant_digits(text.get_ref());
    is_written && printed.iter().filter(is_digit).eq(digits.iter().filter(is_digit))
}

/// Returns the part from the first to the last digit that isn't zero, which may include the point.
fn significant_digits(number: &[u8]) -> &[u8] {
    let mut start = 0;
    let mut end = 0;
    for (at, byte) in number.iter().enumerate() {
        match byte {
            b'e' | b'E' => break,
            b'1'..=b'9' if end == 0 => {
                start = at;
                end = at + 1;
            }
            b'1'..=b'9' => end = at + 1,
            _ => {}
        }
    }
    &number[start..end]
}

/// Whether `T` is one of the standard types for bytes, which serde treats as lists of numbers.
pub(crate) fn is_bytes<T: ?Sized>() -> bool {
    let name = type_name::<T>().trim_start_matches('&');
    name == type_name::<Vec<u8>>() || name == type_name::<Box<[u8]>>() || name.starts_with("[u8")
}

/// Serde has no way to ask for a format, and `is_human_readable` is true for our encoder too.
pub(crate) fn is_messagepack<S: Serializer>() -> bool {
    type_name::<S::Error>() == type_name::<rmp_serde::encode::Error>()
}

/// Like [`is_messagepack`], for the decoder with this type of error.
pub(crate) fn is_from_messagepack<E>() -> bool {
    type_name::<E>() == type_name::<rmp_serde::decode::Error>()
}

/// Checks the nesting and the map keys of the next object, which is inside `depth` lists and maps.
pub(crate) fn check_structure(
    reader: &mut Reader<'_>,
    depth: usize,
    origin: Origin,
) -> Result<(), &'static str> {
    if let Some(items) = reader.list_len() {
        let depth = one_deeper(depth)?;
        for _ in 0..items {
            check_structure(reader, depth, origin)?;
        }
    } else if let Some(pairs) = reader.map_len() {
        let depth = one_deeper(depth)?;
        for _ in 0..pairs {
            let key = if reader.at_integer() { reader.skip(1).map(|()| "") } else { reader.str() };
            let key = key.map_err(|_| UNSUPPORTED_KEY)?;
            if origin == Origin::New && key == RESERVED_KEY {
                return Err(HAS_RESERVED_KEY);
            }
            let mut value = *reader;
            if pairs == 1 && value.str().is_ok_and(|text| tagged_bytes(key, text).is_some()) {
                return Err(LOOKS_LIKE_BYTES);
            }
            check_structure(reader, depth, origin)?;
        }
    } else if reader.at_extension() || reader.skip(1).is_err() {
        return Err(UNKNOWN_TYPE);
    }
    Ok(())
}

fn one_deeper(depth: usize) -> Result<usize, &'static str> {
    if depth + 1 < MAX_DEPTH { Ok(depth + 1) } else { Err(TOO_DEEP) }
}

/// Serializes like the value inside, but fails on numbers that would turn into something else.
///
/// The output can't be checked afterward, because by then `serde_json` has written NaN as null,
/// and `rmp_serde` has written a `u128`, such as the result of `as_millis`, as bytes.
pub struct ExactNumbers<'a, T: ?Sized>(pub &'a T);

impl<T: Serialize + ?Sized> Serialize for ExactNumbers<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(Checked(serializer))
    }
}

/// Wraps a serializer, or a list or map that it is writing.
struct Checked<S>(S);

type TypeName = &'static str;

/// Forwards methods that write a value without parts.
macro_rules! forward_scalars {
    ($($method:ident($($arg:ident: $type:ty),*);)*) => {$(
        fn $method(self, $($arg: $type),*) -> Result<S::Ok, S::Error> {
            self.0.$method($($arg),*)
        }
    )*};
}

/// Forwards methods that wrap one other value.
macro_rules! forward_wrappers {
    ($($method:ident($($arg:ident: $type:ty),*);)*) => {$(
        fn $method<T>(self, $($arg: $type,)* value: &T) -> Result<S::Ok, S::Error>
        where
            T: Serialize + ?Sized,
        {
            self.0.$method($($arg,)* &ExactNumbers(value))
        }
    )*};
}

/// Forwards methods that start a list or a map.
macro_rules! forward_collections {
    ($($method:ident($($arg:ident: $type:ty),*) -> $collection:ident;)*) => {$(
        type $collection = Checked<S::$collection>;

        fn $method(self, $($arg: $type),*) -> Result<Self::$collection, S::Error> {
            self.0.$method($($arg),*).map(Checked)
        }
    )*};
}

/// Implements the trait for one kind of list or map.
macro_rules! forward_items {
    ($collection:ident: $($method:ident($($key:ident)?)),*) => {
        impl<S: ser::$collection> ser::$collection for Checked<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(fn $method<T>(&mut self, $($key: TypeName,)? item: &T) -> Result<(), S::Error>
            where
                T: Serialize + ?Sized,
            {
                self.0.$method($($key,)? &ExactNumbers(item))
            })*

            fn end(self) -> Result<S::Ok, S::Error> {
                self.0.end()
            }
        }
    };
}

impl<S: Serializer> Serializer for Checked<S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeStruct = Checked<S::SerializeStruct>;

    fn serialize_f32(self, value: f32) -> Result<S::Ok, S::Error> {
        if value.is_finite() { self.0.serialize_f32(value) } else { Err(Error::custom(NOT_FINITE)) }
    }

    fn serialize_f64(self, value: f64) -> Result<S::Ok, S::Error> {
        if value.is_finite() { self.0.serialize_f64(value) } else { Err(Error::custom(NOT_FINITE)) }
    }

    fn serialize_u128(self, value: u128) -> Result<S::Ok, S::Error> {
        self.0.serialize_u64(value.try_into().map_err(|_| S::Error::custom(INTEGER_TOO_LARGE))?)
    }

    fn serialize_i128(self, value: i128) -> Result<S::Ok, S::Error> {
        if let Ok(positive) = u128::try_from(value) {
            return self.serialize_u128(positive);
        }
        self.0.serialize_i64(value.try_into().map_err(|_| S::Error::custom(INTEGER_TOO_LARGE))?)
    }

    fn serialize_struct(
        self,
        name: TypeName,
        len: usize,
    ) -> Result<Self::SerializeStruct, S::Error> {
        // Any other encoder would write a map with this name as its key.
        if name.starts_with("$serde_json::private::") && is_messagepack::<S>() {
            return Err(Error::custom(UNPARSED_JSON));
        }
        self.0.serialize_struct(name, len).map(Checked)
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.0.collect_str(value)
    }

    forward_scalars! {
        serialize_bool(value: bool);
        serialize_i8(value: i8);
        serialize_i16(value: i16);
        serialize_i32(value: i32);
        serialize_i64(value: i64);
        serialize_u8(value: u8);
        serialize_u16(value: u16);
        serialize_u32(value: u32);
        serialize_u64(value: u64);
        serialize_char(value: char);
        serialize_str(value: &str);
        serialize_bytes(value: &[u8]);
        serialize_none();
        serialize_unit();
        serialize_unit_struct(name: TypeName);
        serialize_unit_variant(name: TypeName, index: u32, variant: TypeName);
    }

    forward_wrappers! {
        serialize_some();
        serialize_newtype_struct(name: TypeName);
        serialize_newtype_variant(name: TypeName, index: u32, variant: TypeName);
    }

    forward_collections! {
        serialize_seq(len: Option<usize>) -> SerializeSeq;
        serialize_tuple(len: usize) -> SerializeTuple;
        serialize_tuple_struct(name: TypeName, len: usize) -> SerializeTupleStruct;
        serialize_tuple_variant(name: TypeName, index: u32, variant: TypeName, len: usize)
            -> SerializeTupleVariant;
        serialize_map(len: Option<usize>) -> SerializeMap;
        serialize_struct_variant(name: TypeName, index: u32, variant: TypeName, len: usize)
            -> SerializeStructVariant;
    }
}

forward_items!(SerializeSeq: serialize_element());
forward_items!(SerializeTuple: serialize_element());
forward_items!(SerializeTupleStruct: serialize_field());
forward_items!(SerializeTupleVariant: serialize_field());
forward_items!(SerializeMap: serialize_key(), serialize_value());
forward_items!(SerializeStruct: serialize_field(key));
forward_items!(SerializeStructVariant: serialize_field(key));
