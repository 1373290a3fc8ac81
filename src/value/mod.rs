//! Values: serde data, encoded as MessagePack.

// Conversions between MessagePack and other formats.
mod items;
mod print;
mod serialize;
mod transcode;
// Other ways to read a value.
mod compare;
mod json_keys;

use std::any::type_name;
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use serde::de::{self, DeserializeOwned, DeserializeSeed};
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser};

use crate::error::Error;
pub use crate::key::Key;
use crate::msgpack::{self, Problem, Write as _};
use crate::portable::{
    ExactNumbers, Origin, check_structure, is_bytes, is_from_messagepack, is_messagepack,
};

pub use items::{Item, Items};
pub use transcode::Transcoded;

/// The prefix of the keys that this library sets, for example to publish a service's actions.
/// Applications cannot set or delete them, and see them only if they [ask](is_listed) for them.
pub(crate) const RESERVED_PREFIX: &str = "grapevine/";

/// The reserved key that holds a member's name.
pub(crate) const NAME_KEY: &str = "grapevine/name";

/// The reserved key of a member that has no seeds, and so has to be found after a restart.
pub(crate) const SEED_KEY: &str = "grapevine/seed";

/// The reserved key under which a node publishes the IDs of its encryption keys.
#[cfg(feature = "encryption")]
pub(crate) const KEYRING_KEY: &str = "grapevine/keyring";

/// A sender keeps its messages under this prefix, followed by a slot number.
pub(crate) const MESSAGE_PREFIX: &str = "grapevine/message/";

/// A sender rewrites this key after every message.
pub(crate) const COUNT_KEY: &str = "grapevine/message/count";

/// Whether this key's entries and events are visible to an application that asks for `prefix`.
///
/// Reserved keys are left out unless the prefix names them, like dot files.
pub(crate) fn is_listed(key: &str, prefix: &str) -> bool {
    !key.starts_with(RESERVED_PREFIX) || prefix.starts_with(RESERVED_PREFIX)
}

/// The value of an entry, encoded as MessagePack.
///
/// Cloning is cheap, because clones share the same bytes.
///
/// `Display` prints the value as JSON, in which bytes are written as `{"$bytes": "BASE64"}`. Serde
/// uses the same form, except with MessagePack, so you can copy a value to another key or send it
/// in a call without altering it.
///
/// ```
/// use grapevine_cluster::Value;
///
/// let value = Value::encode(&("a", 1, [true, false]))?;
/// assert_eq!(value.to_string(), r#"["a",1,[true,false]]"#);
/// let (name, number, flags): (String, u32, [bool; 2]) = value.decode()?;
/// assert_eq!((name.as_str(), number, flags), ("a", 1, [true, false]));
/// # Ok::<(), grapevine_cluster::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Value(Arc<[u8]>);

impl Value {
    /// Encodes `value`.
    ///
    /// Structs are encoded as maps with field names, so you can add fields later. Types that serde
    /// writes as strings in JSON, such as IP addresses, are strings here too.
    ///
    /// A `Vec<u8>`, or a slice or array of `u8`, is encoded as bytes. Inside another type, serde
    /// treats it as a list of numbers unless you use `serde_bytes`.
    ///
    /// # Errors
    /// Returns [`Error::Encode`] if the `Serialize` implementation fails, or if the value contains
    /// something that not every language can read: NaN, infinity, an integer beyond 64 bits, a map
    /// key that isn't a string or an integer, a map that looks like the JSON form of bytes, the key
    /// `$serde_json::private::RawValue`, or more than 63 levels of lists and maps.
    pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Value, Error> {
        Value::encode_from(value, Origin::New)
    }

    /// Decodes the value as a `T`.
    ///
    /// A `Vec<u8>` accepts both bytes and a string, so it can read any file that was stored with
    /// the CLI's `--raw` option. Map keys convert between integers and strings, as in `serde_json`.
    ///
    /// # Errors
    /// Returns [`Error::Decode`] if the value isn't a valid `T`, or isn't valid MessagePack.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, Error> {
        let text = if is_bytes::<T>() { self.as_str() } else { None };
        let binary = text.map(|text| Value::binary(text.as_bytes()));
        let bytes = binary.as_ref().unwrap_or(self).as_msgpack();
        let decoded = msgpack::read_all(bytes);
        let decoded = decoded
            .or_else(|problem| T::deserialize(Items::new(&self.readable()?)).map_err(|_| problem));
        decoded.map_err(|problem| Error::Decode {
            key: None,
            requested: type_name::<T>(),
            found: msgpack::type_of(&self.0),
            problem,
        })
    }

    /// Returns the MessagePack encoding. For stored binary data, use `decode::<Vec<u8>>()`.
    pub fn as_msgpack(&self) -> &[u8] {
        &self.0
    }

    /// Creates a value from MessagePack bytes, without checking them. To store binary data, use
    /// [`Value::encode`] instead.
    pub fn from_msgpack(bytes: impl Into<Arc<[u8]>>) -> Value {
        Value(bytes.into())
    }

    /// Returns the text if the value is a string.
    pub fn as_str(&self) -> Option<&str> {
        let mut reader = msgpack::Reader::new(&self.0);
        let text = reader.str().ok()?;
        reader.is_empty().then_some(text)
    }

    /// Returns whether two values are equivalent, however they were encoded.
    pub(crate) fn means_the_same_as(&self, other: &Value) -> bool {
        if self == other {
            return true;
        }
        let (Ok(ours), Ok(theirs)) = (self.readable(), other.readable()) else { return false };
        compare::mean_the_same(Items::new(&ours), Items::new(&theirs))
    }

    fn encode_from<T: Serialize + ?Sized>(value: &T, origin: Origin) -> Result<Value, Error> {
        let mut bytes = Vec::new();
        msgpack::write_named(&mut bytes, &ExactNumbers(value)).map_err(Error::encode)?;
        let mut reader = msgpack::Reader::new(&bytes);
        if is_bytes::<T>() && reader.list_len().is_some() {
            let content: Vec<u8> = std::iter::from_fn(|| reader.uint().ok()).collect();
            return Ok(Value::binary(&content));
        }
        check_structure(&mut reader, 0, origin).map_err(Error::encode)?;
        Ok(Value(bytes.into()))
    }

    fn binary(content: &[u8]) -> Value {
        let mut bytes = Vec::new();
        bytes.put_bin(content);
        Value(bytes.into())
    }

    /// Returns the encoding in a form that [`Items`] can read. Only a value that was never checked
    /// has to be converted, for example because it has an extension type, or a list as a key.
    fn readable(&self) -> Result<Cow<'_, [u8]>, Problem> {
        let mut reader = msgpack::Reader::new(&self.0);
        if check_structure(&mut reader, 0, Origin::Stored).is_ok() && reader.is_empty() {
            return Ok(Cow::Borrowed(&self.0));
        }
        let mut converted = Transcoded::with_limit(usize::MAX);
        msgpack::read_all_seed(&self.0, converted.seed())?;
        Ok(Cow::Owned(converted.bytes))
    }

    /// Its size, divided among the clones that share its bytes.
    pub(crate) fn own_bytes(&self) -> usize {
        self.0.len() / Arc::strong_count(&self.0)
    }
}

/// Lets `read` walk through a value as other languages see it. A value that isn't valid MessagePack
/// reads as a string that says so.
pub fn read_items<R>(value: &Value, read: impl FnOnce(Items<'_>) -> R) -> R {
    let bytes = value.readable().unwrap_or_else(|_| {
        let mut bytes = Vec::new();
        bytes.put_str(&format!("<{} bytes that cannot be decoded>", value.0.len()));
        bytes.into()
    });
    read(Items::new(&bytes))
}

/// Turns converted JSON into a value.
///
/// # Errors
/// Returns [`Error::Encode`] if it is nested too deeply, or is new and has the reserved key.
pub fn value_of_json(json: Transcoded, origin: Origin) -> Result<Value, Error> {
    check_structure(&mut msgpack::Reader::new(&json.bytes), 0, origin).map_err(Error::encode)?;
    Ok(Value(json.bytes.into()))
}

/// Anything you can store under a key: a number, a `bool`, a `String`, a reference to any type that
/// implements [`Serialize`], or a [`Value`], which is already encoded.
#[diagnostic::on_unimplemented(note = "pass a reference to the value, such as `&config`")]
pub trait IntoValue {
    /// Encodes the value, unless it is already encoded.
    ///
    /// # Errors
    /// Returns the same errors as [`Value::encode`].
    fn into_value(self) -> Result<Value, Error>;
}

impl<T: Serialize + ?Sized> IntoValue for &T {
    fn into_value(self) -> Result<Value, Error> {
        Value::encode(self)
    }
}

macro_rules! by_value {
    ($($plain:ty)*) => {$(
        impl IntoValue for $plain {
            #[inline]
            fn into_value(self) -> Result<Value, Error> {
                Value::encode(&self)
            }
        }
    )*};
}

by_value!(bool String f32 f64 i8 i16 i32 i64 i128 isize u8 u16 u32 u64 u128 usize);

impl IntoValue for Value {
    fn into_value(self) -> Result<Value, Error> {
        Ok(self)
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&read_items(self, print::to_json))
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if is_messagepack::<S>() {
            // What the JSON data model can't hold would be altered on the way.
            check_structure(&mut msgpack::Reader::new(&self.0), 0, Origin::Stored)
                .map_err(ser::Error::custom)?;
        }
        read_items(self, |items| serialize::serialize(items, serializer))
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
        let mut converted = Transcoded::with_limit(usize::MAX);
        converted.seed().deserialize(deserializer)?;
        // Reading a stored value, or a part of one, isn't a write.
        let origin = if is_from_messagepack::<D::Error>() { Origin::Stored } else { Origin::New };
        Value::encode_from(&converted, origin).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ffi::CString;
    use std::net::{IpAddr, SocketAddr};

    use serde::Deserialize;

    use super::*;
    use crate::portable::RESERVED_KEY;

    fn shown<T: Serialize>(value: T) -> String {
        Value::encode(&value).unwrap().to_string()
    }

    #[test]
    fn prints_like_json() {
        assert_eq!(shown("a\"b\\\n\u{1}ü"), "\"a\\\"b\\\\\\n\\u0001ü\"");
        assert_eq!(shown(()), "null");
        assert_eq!(shown(Option::<u8>::None), "null");
        assert_eq!(shown(1.0), "1.0");
        assert_eq!(shown(0.7f32), "0.7");
        assert_eq!(shown(0.000001), "0.000001");
        assert_eq!(shown(-5), "-5");
        assert_eq!(shown(u64::MAX), "18446744073709551615");
        assert_eq!(shown(Vec::<u16>::new()), "[]");
        assert_eq!(
            shown(BTreeMap::from([('1', vec!["x"]), ('2', vec![])])),
            r#"{"1":["x"],"2":[]}"#
        );
    }

    #[test]
    fn stored_value_with_the_reserved_key_can_be_read_but_not_encoded_again() {
        let map = BTreeMap::from([(RESERVED_KEY.to_owned(), "[1]".to_owned())]);
        let stored = Value::from_msgpack(rmp_serde::to_vec(&map).unwrap());
        assert_eq!(stored.decode::<BTreeMap<String, String>>().unwrap(), map);
        assert_eq!(stored.decode::<Value>().unwrap(), stored);
        let json = serde_json::to_string(&stored).unwrap();
        assert_eq!(json, r#"{"$serde_json::private::RawValue":"[1]"}"#);
        assert_eq!(stored.to_string(), json);
        assert!(Value::encode(&stored).is_err());
        assert!(serde_json::from_str::<Value>(&json).is_err());
    }

    #[test]
    fn what_another_language_would_misread_is_refused() {
        fn assert_refused(value: impl Serialize, advice: &str) {
            let nested = BTreeMap::from([("a", [Some(Ok::<_, ()>(&value))])]);
            for result in [Value::encode(&value), Value::encode(&nested)] {
                let problem = result.unwrap_err().to_string();
                assert!(problem.contains(advice), "{problem}");
            }
        }
        assert_refused(f64::NAN, "use null");
        assert_refused(f32::NEG_INFINITY, "use null");
        assert_refused(1_u128 << 64, "as a string");
        assert_refused(i128::from(i64::MIN) - 1, "as a string");
        assert_refused(BTreeMap::from([((1, 1), 2)]), "convert the keys");
        assert_refused(BTreeMap::from([("$bytes", "Af8=")]), "rename the key");
        assert_refused(BTreeMap::from([(RESERVED_KEY, 1)]), "is reserved");
        assert_refused(BTreeMap::from([("!", 1), (RESERVED_KEY, 1)]), "is reserved");
        let extension = Value::from_msgpack([0xd4, 1, 2]);
        assert_refused(extension, "use bytes");
        let boolean_keys = Value::from_msgpack([0x81, 0xc3, 2]);
        assert_refused(boolean_keys, "convert the keys");
    }

    #[test]
    fn wide_integer_types_are_numbers() {
        let value = Value::encode(&(7_u128, -7_i128)).unwrap();
        assert_eq!(value.to_string(), "[7,-7]");
        assert_eq!(value.decode::<(u128, i128)>().unwrap(), (7, -7));
    }

    #[test]
    fn standard_types_for_bytes_are_bytes() {
        for text in [shown(vec![1_u8, 255]), shown(b"\x01\xff"), shown(&b"\x01\xff"[..])] {
            assert_eq!(text, r#"{"$bytes":"Af8="}"#);
            let value: Value = serde_json::from_str(&text).unwrap();
            assert_eq!(value.decode::<Vec<u8>>().unwrap(), [1, 255]);
            assert_eq!(value.decode::<[u8; 2]>().unwrap(), [1, 255]);
        }
        assert_eq!(shown(Vec::<u8>::new()), r#"{"$bytes":""}"#);
        let text = Value::encode("ab").unwrap();
        assert_eq!(text.decode::<Vec<u8>>().unwrap(), b"ab");
        assert!(text.decode::<Vec<u32>>().is_err());
    }

    #[test]
    fn values_with_more_than_63_levels_cannot_be_encoded() {
        #[derive(Serialize, Deserialize, PartialEq, Debug)]
        struct Nest(Option<Box<Nest>>, u8);
        let nested =
            |depth| (1..depth).fold(Nest(None, 1), |inner, _| Nest(Some(Box::new(inner)), 1));
        let value = Value::encode(&nested(63)).unwrap();
        assert_eq!(value.decode::<Nest>().unwrap(), nested(63));
        assert!(value.to_string().starts_with("[[["), "{value}");
        let problem = Value::encode(&nested(64)).unwrap_err().to_string();
        assert!(problem.contains("63"), "{problem}");
    }

    #[test]
    fn deeply_nested_keys_are_shortened() {
        let pairs = BTreeMap::from([((1, "a"), 2)]);
        assert_eq!(
            Value::from_msgpack(rmp_serde::to_vec(&pairs).unwrap()).to_string(),
            r#"{"[1,\"a\"]":2}"#
        );
        let nested = |depth| {
            Value::from_msgpack([vec![0x81; depth], vec![0xa1, b'"'], vec![0; depth]].concat())
        };
        assert_eq!(nested(1).to_string(), r#"{"\"":0}"#);
        assert_eq!(nested(2).to_string(), r#"{"{\"\\\"\":0}":0}"#);
        assert_eq!(nested(3).to_string(), r#"{"{\"…\":0}":0}"#);
        assert_eq!(nested(30).to_string(), r#"{"{\"…\":0}":0}"#);
    }

    #[test]
    fn structures_are_maps_by_name() {
        #[derive(Serialize)]
        struct Old {
            x: u8,
        }
        #[derive(Deserialize)]
        struct New {
            #[serde(default)]
            y: u8,
            x: u8,
        }
        let value = Value::encode(&Old { x: 1 }).unwrap();
        assert_eq!(value.to_string(), r#"{"x":1}"#);
        let new: New = value.decode().unwrap();
        assert_eq!((new.x, new.y), (1, 0));
    }

    /// An address set from Rust is the same value as the string set from Python or the CLI.
    #[test]
    fn addresses_are_text() {
        #[derive(Serialize, Deserialize, PartialEq, Debug)]
        struct Service {
            addr: SocketAddr,
            by_ip: BTreeMap<IpAddr, u8>,
            token: CString,
        }
        let addr: SocketAddr = "10.0.0.7:80".parse().unwrap();
        let value = Value::encode(&addr).unwrap();
        assert_eq!(value, Value::encode("10.0.0.7:80").unwrap());
        assert_eq!(value.to_string(), r#""10.0.0.7:80""#);
        assert_eq!(value.decode::<SocketAddr>().unwrap(), addr);

        let token = CString::new([1, 0xff]).unwrap();
        let service = Service { addr, by_ip: BTreeMap::from([(addr.ip(), 1)]), token };
        let value = Value::encode(&service).unwrap();
        assert_eq!(
            value.to_string(),
            r#"{"addr":"10.0.0.7:80","by_ip":{"10.0.0.7":1},"token":{"$bytes":"Af8="}}"#
        );
        assert_eq!(value.decode::<Service>().unwrap(), service);
        assert!(value.as_msgpack().ends_with(&[0xc4, 2, 1, 0xff]), "bytes stay bytes");
    }

    #[test]
    fn a_value_keeps_its_types_when_it_is_encoded_again() {
        let token = CString::new([1, 0xff]).unwrap();
        let original = (token, BTreeMap::from([("7", 0.7_f32)]));
        let value = Value::encode(&original).unwrap();
        assert_eq!((&value).into_value().unwrap(), value);
        assert_eq!(Value::encode(&[&value]).unwrap(), Value::encode(&[&original]).unwrap());
        assert_eq!(serde_json::to_string(&value).unwrap(), r#"[{"$bytes":"Af8="},{"7":0.7}]"#);
    }

    #[test]
    fn values_mean_the_same_despite_field_order_and_number_types() {
        let same = |one: &str, other: &str| {
            let value = |json| serde_json::from_str::<Value>(json).unwrap();
            value(one).means_the_same_as(&value(other))
        };
        assert!(same(r#"{"a": [1, -2], "b": null}"#, r#"{"b": null, "a": [1.0, -2.0]}"#));
        assert!(!same(r#"{"a": 1}"#, r#"{"a": 1, "b": 1}"#));
        assert!(!same("[1, 2]", "[2, 1]"));
        assert!(!same("80", r#""80""#));
        assert!(!same("10", "1.0"));
        assert!(!same(r#""1.0""#, r#""1""#));
    }

    #[test]
    fn invalid_messagepack_can_be_printed_but_not_decoded() {
        let value = Value::from_msgpack(vec![0xc1, 1, 2]);
        assert_eq!(value.to_string(), "\"<3 bytes that cannot be decoded>\"");
        assert!(matches!(
            value.decode::<u8>(),
            Err(Error::Decode { found: "not MessagePack", .. })
        ));
        let deep = Value::from_msgpack(vec![0x91; 5000]);
        assert!(deep.to_string().contains("cannot be decoded"));
        assert!(matches!(
            Value::encode("x").unwrap().decode::<u8>(),
            Err(Error::Decode { found: "a string", .. })
        ));
    }

    #[test]
    fn unparsed_json_is_refused() {
        let raw = serde_json::value::to_raw_value(&[1]).unwrap();
        assert!(Value::encode(&[&raw]).is_err());
        assert_eq!(serde_json::to_string(&ExactNumbers(&raw)).unwrap(), "[1]");
    }

    #[test]
    fn whole_single_precision_numbers_keep_their_digits() {
        for number in [2_147_483_648_f32, -123_456_792.0, 3e30, 5.0] {
            let value = Value::encode(&number).unwrap();
            for text in [value.to_string(), serde_json::to_string(&value).unwrap()] {
                assert_eq!(text.parse(), Ok(f64::from(number)));
            }
            assert!(value.means_the_same_as(&Value::encode(&f64::from(number)).unwrap()));
            assert_eq!(Value::encode(&value).unwrap(), value);
        }
    }

    #[test]
    fn nested_bytes_are_not_cut_either() {
        #[derive(Deserialize, PartialEq, Debug)]
        struct Id([u8; 2]);
        #[derive(Deserialize, PartialEq, Debug)]
        enum Variant {
            Newtype(Option<Id>),
            Tuple(u8, u8),
            Struct { low: u8, high: u8 },
        }
        for name in ["Newtype", "Tuple", "Struct"] {
            for (bytes, fits) in [(&b"a"[..], false), (b"ab", true), (b"abc", false)] {
                let variant = BTreeMap::from([(name, Value::encode(bytes).unwrap())]);
                let value = Value::encode(&BTreeMap::from([("list", [variant])])).unwrap();
                let decoded = value.decode::<BTreeMap<String, Vec<Variant>>>();
                assert_eq!(decoded.is_ok(), fits, "{value}: {decoded:?}");
            }
        }
    }

    #[test]
    fn bytes_are_not_cut_to_fit_an_array() {
        for value in [Value::encode(b"abc").unwrap(), Value::encode("abc").unwrap()] {
            assert_eq!(&value.decode::<[u8; 3]>().unwrap(), b"abc");
            assert!(value.decode::<[u8; 2]>().is_err());
        }
    }
}
