//! This node's own advertisement. It keeps its patterns encoded, so that a change to one of them
//! doesn't format the others again.

use grapevine_cluster::{Error, Value};
use rmp::encode::ValueWriteError;

use crate::pattern::Pattern;

/// The list of an [`Advertisement`](super::advertisement::Advertisement) that a pattern is in.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Served,
    Vacant,
    Withdrawing,
    Absent,
}

/// What an advertisement says about one pattern.
#[derive(Clone, Copy, Default)]
pub(crate) struct Status {
    pub(crate) state: Option<State>,
    pub(crate) is_retiring: bool,
}

impl Status {
    pub(crate) fn is_offered(self) -> bool {
        matches!(self.state, Some(State::Served | State::Vacant))
    }
}

#[derive(Default)]
pub(crate) struct Listing {
    served: List,
    vacant: List,
    withdrawing: List,
    absent: List,
    retiring: List,
}

/// Sorted patterns, each with its text in MessagePack.
#[derive(Default)]
struct List(Vec<Item>);

type Item = (Pattern, Value);

/// The part of a listing that gets published.
pub(crate) struct Draft<'a> {
    whole: &'a Listing,
    withdrawing: &'a [Item],
    absent: &'a [Item],
    retiring: &'a [Item],
}

impl Listing {
    pub(crate) fn set(&mut self, pattern: &Pattern, status: Status) -> Result<(), Error> {
        self.served.set(pattern, status.state == Some(State::Served))?;
        self.vacant.set(pattern, status.state == Some(State::Vacant))?;
        self.withdrawing.set(pattern, status.state == Some(State::Withdrawing))?;
        self.absent.set(pattern, status.state == Some(State::Absent))?;
        self.retiring.set(pattern, status.is_retiring && status.is_offered())
    }

    pub(crate) fn offered_count(&self) -> usize {
        self.served.0.len() + self.vacant.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.offered_count() == 0 && self.withdrawing.0.is_empty() && self.absent.0.is_empty()
    }

    pub(crate) fn draft(&self) -> Draft<'_> {
        Draft {
            whole: self,
            withdrawing: &self.withdrawing.0,
            absent: &self.absent.0,
            retiring: &self.retiring.0,
        }
    }
}

impl List {
    fn set(&mut self, pattern: &Pattern, is_listed: bool) -> Result<(), Error> {
        match self.0.binary_search_by(|(listed, _)| listed.cmp(pattern)) {
            Err(place) if is_listed => {
                self.0.insert(place, (pattern.clone(), Value::encode(&pattern.to_string())?));
            }
            Ok(place) if !is_listed => drop(self.0.remove(place)),
            _ => {}
        }
        Ok(())
    }
}

impl Draft<'_> {
    /// Encodes an [`Advertisement`](super::advertisement::Advertisement).
    pub(crate) fn encode(&self, addr: &str, instance: &str) -> Result<Value, Error> {
        let optional = |items: &[Item]| (!items.is_empty()).then(|| encode_list(items));
        let text = |text: &str| Value::encode(text).map(|it| it.as_msgpack().to_vec());
        let fields = [
            ("addr", Some(text(addr))),
            ("patterns", Some(encode_list(&self.whole.served.0))),
            ("vacant", optional(&self.whole.vacant.0)),
            ("instance", Some(text(instance))),
            ("withdrawing", optional(self.withdrawing)),
            ("absent", optional(self.absent)),
            ("retiring", optional(self.retiring)),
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

    /// Leaves out up to about this many bytes of the least important list. Returns `false` if only
    /// the patterns on offer are left.
    pub(crate) fn shorten(&mut self, mut excess: usize) -> bool {
        let optional = [&mut self.retiring, &mut self.withdrawing, &mut self.absent];
        let Some(list) = optional.into_iter().find(|list| !list.is_empty()) else { return false };
        while excess > 0
            && let Some(((_, dropped), rest)) = list.split_last()
        {
            excess = excess.saturating_sub(dropped.as_msgpack().len());
            *list = rest;
        }
        true
    }

    /// Returns the absent patterns that have been left out.
    pub(crate) fn evicted(&self) -> Vec<Pattern> {
        let evicted = &self.whole.absent.0[self.absent.len()..];
        evicted.iter().map(|(pattern, _)| pattern.clone()).collect()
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
