//! Values: serde data, encoded as MessagePack.

use std::any::type_name;
use std::borrow::Cow;
use std::fmt::{self, Write};
use std::sync::Arc;

use base64ct::{Base64, Encoding};
use serde::de::{self, DeserializeOwned, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser};

use crate::error::Error;
pub use crate::key::Key;
use crate::msgpack::{self, Write as _};
use crate::portable::{
    BYTES_KEY, ExactNumbers, TOO_PRECISE, check_structure, fits_float, is_bytes, is_json_number,
    is_messagepack, tagged_bytes,
};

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
    /// key that isn't a string or an integer, a map that looks like the JSON form of bytes, or more
    /// than 63 levels of lists and maps.
    pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Value, Error> {
        let mut bytes = Vec::new();
        msgpack::write_named(&mut bytes, &ExactNumbers(value)).map_err(Error::encode)?;
        let mut reader = msgpack::Reader::new(&bytes);
        if is_bytes::<T>() && reader.list_len().is_some() {
            let content: Vec<u8> = std::iter::from_fn(|| reader.uint().ok()).collect();
            return Ok(Value::binary(&content));
        }
        check_structure(&mut reader, 0).map_err(Error::encode)?;
        Ok(Value(bytes.into()))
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
        let decoded = decoded.or_else(|problem| {
            let json = msgpack::read_all_seed(&self.0, JsonSeed::default())?;
            T::deserialize(&json).map_err(|_| problem)
        });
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

    /// Returns whether two values are equivalent, however they were encoded. Languages differ in
    /// how they order the fields of a map, and in whether they tell `1` from `1.0`.
    pub(crate) fn means_the_same_as(&self, other: &Value) -> bool {
        let read = |value: &Value| msgpack::read_all_seed(&value.0, JsonSeed::default()).ok();
        if self == other {
            return true;
        }
        read(self).zip(read(other)).is_some_and(|(one, other)| one.means_the_same_as(&other))
    }

    fn binary(content: &[u8]) -> Value {
        let mut bytes = Vec::new();
        bytes.put_bin(content);
        Value(bytes.into())
    }

    fn to_json(&self) -> Json {
        let json = msgpack::read_all_seed(&self.0, JsonSeed::default());
        json.unwrap_or_else(|_| {
            Json::Text(format!("<{} bytes that cannot be decoded>", self.0.len()))
        })
    }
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
        f.pad(&self.to_json().to_string())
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
            check_structure(&mut msgpack::Reader::new(&self.0), 0).map_err(ser::Error::custom)?;
        }
        self.to_json().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
        let json = JsonSeed::default().deserialize(deserializer)?;
        Value::encode(&json).map_err(de::Error::custom)
    }
}

/// Arbitrary data in the JSON data model, plus bytes. Unlike `serde_json::Value`, it never parses a
/// string again because of its key.
#[derive(Serialize)]
#[serde(untagged)]
#[allow(missing_docs, reason = "the variants are the types of JSON")]
pub enum Json {
    Null,
    Bool(bool),
    Signed(i64),
    Unsigned(u64),
    /// Only widened in text if it has no fraction.
    Single(#[serde(serialize_with = "as_single")] f32),
    Double(f64),
    Text(String),
    Bytes(#[serde(serialize_with = "as_bytes")] Vec<u8>),
    List(Vec<Json>),
    /// The keys are strings or integers.
    Map(#[serde(serialize_with = "as_map")] Vec<(Json, Json)>),
}

impl Json {
    /// The string that stands for this map key in JSON.
    pub(crate) fn as_key(&self) -> Cow<'_, str> {
        match self {
            Json::Text(text) => text.into(),
            other => other.to_string().into(),
        }
    }

    fn means_the_same_as(&self, other: &Json) -> bool {
        match (self, other) {
            (Json::List(ours), Json::List(theirs)) => {
                ours.len() == theirs.len()
                    && ours.iter().zip(theirs).all(|(one, other)| one.means_the_same_as(other))
            }
            (Json::Map(ours), Json::Map(theirs)) => {
                let is_in_theirs = |(key, value): &(Json, Json)| {
                    let found = theirs.iter().find(|(other, _)| other.as_key() == key.as_key());
                    found.is_some_and(|(_, other)| value.means_the_same_as(other))
                };
                ours.len() == theirs.len() && ours.iter().all(is_in_theirs)
            }
            (Json::List(_) | Json::Map(_), _) | (_, Json::List(_) | Json::Map(_)) => false,
            _ => {
                self.to_string().trim_end_matches(".0") == other.to_string().trim_end_matches(".0")
            }
        }
    }
}

/// Text is read back with double precision, so the shortest digits of a large `f32` would be another
/// integer. A fraction keeps them, because 0.7 would otherwise print as 0.699999988079071.
fn widen_if_whole(number: f32) -> Option<f64> {
    (number.fract() == 0.0).then_some(f64::from(number))
}

fn as_single<S: Serializer>(number: &f32, serializer: S) -> Result<S::Ok, S::Error> {
    match widen_if_whole(*number) {
        Some(wide) if !is_messagepack::<S>() => serializer.serialize_f64(wide),
        _ => serializer.serialize_f32(*number),
    }
}

fn as_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    if is_messagepack::<S>() {
        return serializer.serialize_bytes(bytes);
    }
    serializer.collect_map([(BYTES_KEY, Base64::encode_string(bytes))])
}

fn as_map<S: Serializer>(pairs: &[(Json, Json)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(pairs.iter().map(|(key, value)| (key, value)))
}

impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Json::Bool(value) => write!(f, "{value}"),
            Json::Signed(value) => write!(f, "{value}"),
            Json::Unsigned(value) => write!(f, "{value}"),
            Json::Single(value) if widen_if_whole(*value).is_some() => {
                write!(f, "{:?}", f64::from(*value))
            }
            // People write small numbers without an exponent, and expect to see them that way.
            Json::Single(value) if (1e-15..1.0).contains(&value.abs()) => write!(f, "{value}"),
            Json::Double(value) if (1e-15..1.0).contains(&value.abs()) => write!(f, "{value}"),
            Json::Single(value) if value.is_finite() => write!(f, "{value:?}"),
            Json::Double(value) if value.is_finite() => write!(f, "{value:?}"),
            Json::Null | Json::Single(_) | Json::Double(_) => f.write_str("null"),
            Json::Text(text) => write_quoted(f, text),
            Json::Bytes(bytes) => {
                write!(f, r#"{{"{BYTES_KEY}":"{}"}}"#, Base64::encode_string(bytes))
            }
            Json::List(items) => {
                f.write_char('[')?;
                for (index, item) in items.iter().enumerate() {
                    if index > 0 {
                        f.write_char(',')?;
                    }
                    write!(f, "{item}")?;
                }
                f.write_char(']')
            }
            Json::Map(pairs) => {
                f.write_char('{')?;
                for (index, (key, value)) in pairs.iter().enumerate() {
                    if index > 0 {
                        f.write_char(',')?;
                    }
                    write_quoted(f, &key.as_key())?;
                    write!(f, ":{value}")?;
                }
                f.write_char('}')
            }
        }
    }
}

fn write_quoted(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    f.write_char('"')?;
    for c in text.chars() {
        match c {
            '"' | '\\' | '\n' | '\r' | '\t' => write!(f, "{}", c.escape_default())?,
            c if c.is_control() => write!(f, "\\u{:04x}", u32::from(c))?,
            c => f.write_char(c)?,
        }
    }
    f.write_char('"')
}

/// Reads any data as [`Json`].
#[derive(Clone, Copy, Default)]
pub struct JsonSeed {
    /// How many map keys this value is nested inside.
    keys: usize,
}

/// A list or map used as a key becomes a JSON string, and a compound key nested inside it becomes
/// `…`. Otherwise each level would double the backslashes, and 90 bytes could print as 2³¹ of them.
const MAX_KEYS: usize = 1;

impl<'de> DeserializeSeed<'de> for JsonSeed {
    type Value = Json;

    fn deserialize<D: Deserializer<'de>>(self, decoder: D) -> Result<Json, D::Error> {
        decoder.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for JsonSeed {
    type Value = Json;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Json, E> {
        Ok(Json::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Json, E> {
        Ok(Json::Signed(value))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Json, E> {
        Ok(Json::Unsigned(value))
    }

    fn visit_f32<E>(self, value: f32) -> Result<Json, E> {
        Ok(Json::Single(value))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Json, E> {
        Ok(Json::Double(value))
    }

    fn visit_str<E>(self, value: &str) -> Result<Json, E> {
        Ok(Json::Text(value.to_owned()))
    }

    fn visit_bytes<E>(self, value: &[u8]) -> Result<Json, E> {
        Ok(Json::Bytes(value.to_vec()))
    }

    fn visit_unit<E>(self) -> Result<Json, E> {
        Ok(Json::Null)
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, decoder: D) -> Result<Json, D::Error> {
        // MessagePack's extension types arrive here, as (type, bytes).
        decoder.deserialize_any(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Json, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element_seed(self)? {
            list.push(item);
        }
        Ok(if self.keys > MAX_KEYS { Json::Text("…".to_owned()) } else { Json::List(list) })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut items: A) -> Result<Json, A::Error> {
        let mut pairs = Vec::new();
        while let Some(key) = items.next_key_seed(JsonSeed { keys: self.keys + 1 })? {
            let key = match key {
                Json::Text(_) | Json::Signed(_) | Json::Unsigned(_) => key,
                other => Json::Text(other.to_string()),
            };
            pairs.push((key, items.next_value_seed(self)?));
        }
        if let [(Json::Text(key), Json::Text(text))] = &pairs[..] {
            if let Some(bytes) = tagged_bytes(key, text) {
                return Ok(Json::Bytes(bytes));
            }
            if is_json_number::<A>(key) {
                let float = text.parse().ok().filter(|_| fits_float(text));
                return float.map(Json::Double).ok_or_else(|| de::Error::custom(TOO_PRECISE));
            }
        }
        Ok(if self.keys > MAX_KEYS { Json::Text("…".to_owned()) } else { Json::Map(pairs) })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ffi::CString;
    use std::net::{IpAddr, SocketAddr};

    use serde::Deserialize;

    use super::*;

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
