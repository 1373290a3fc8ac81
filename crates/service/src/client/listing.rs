//! This node's own advertisement. It keeps its patterns encoded, so that a change to one of them
//! doesn't format the others again.

use grapevine_cluster::{Error, Value};
use rmp::encode::ValueWriteError;

use crate::actions::Presence;
use crate::pattern::Pattern;

/// What an advertisement says about one pattern.
#[derive(Clone, Copy)]
pub(crate) struct Status {
    /// `None` if it isn't on offer.
    pub(crate) presence: Option<Presence>,
    pub(crate) is_fallback: bool,
}

#[derive(Default)]
pub(crate) struct Listing {
    served: List,
    vacant: List,
    fallbacks: List,
}

/// Sorted patterns, each with its text in MessagePack.
#[derive(Default)]
struct List(Vec<Item>);

type Item = (Pattern, Value);

impl Listing {
    pub(crate) fn set(&mut self, pattern: &Pattern, status: Status) -> Result<(), Error> {
        self.served.set(pattern, status.presence == Some(Presence::Served))?;
        self.vacant.set(pattern, status.presence == Some(Presence::Vacant))?;
        self.fallbacks.set(pattern, status.is_fallback && status.presence.is_some())
    }

    pub(crate) fn len(&self) -> usize {
        self.served.0.len() + self.vacant.0.len()
    }

    /// Encodes an [`Advertisement`](super::advertisement::Advertisement).
    pub(crate) fn encode(&self, addr: &str) -> Result<Value, Error> {
        let optional = |items: &[Item]| (!items.is_empty()).then(|| encode_list(items));
        let fields = [
            ("addr", Some(Value::encode(addr).map(|it| it.as_msgpack().to_vec()))),
            ("patterns", Some(encode_list(&self.served.0))),
            ("vacant", optional(&self.vacant.0)),
            ("fallbacks", optional(&self.fallbacks.0)),
        ];
        let count = fields.iter().filter(|(_, value)| value.is_some()).count();
        let mut bytes = Vec::new();
        rmp::encode::write_map_len(&mut bytes, count as u32).map_err(not_encoded)?;
        for (name, value) in fields {
            let Some(value) = value else { continue };
            rmp::encode::write_str(&mut bytes, name).map_err(not_encoded)?;
            bytes.extend(value?);
        }
        Ok(Value::from_msgpack(bytes))
    }
}

impl List {
    fn set(&mut self, pattern: &Pattern, is_listed: bool) -> Result<(), Error> {
        match self.0.binary_search_by(|(listed, _)| listed.cmp(pattern)) {
            Err(place) if is_listed => {
                self.0.insert(place, (pattern.clone(), Value::encode(pattern)?));
            }
            Ok(place) if !is_listed => drop(self.0.remove(place)),
            _ => {}
        }
        Ok(())
    }
}

fn encode_list(items: &[Item]) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    rmp::encode::write_array_len(&mut bytes, items.len() as u32).map_err(not_encoded)?;
    for (_, text) in items {
        bytes.extend_from_slice(text.as_msgpack());
    }
    Ok(bytes)
}

fn not_encoded(error: ValueWriteError) -> Error {
    Error::encode(error.to_string())
}
