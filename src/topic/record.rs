//! How messages are encoded in their sender's map.

use crate::msgpack::{Malformed, Reader, Write};
use crate::value::{Key, Value};

/// The maximum length of a topic name, in bytes. A record's other fields have to fit in the space
/// that reserved keys get beyond `limits.value_bytes`.
pub(super) const MAX_TOPIC_BYTES: usize = 128;

// The types of records.
const MESSAGE: u64 = 0;
const COUNT: u64 = 1;

/// An entry in a *stream*, which consists of all the messages from one process.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Record {
    /// A random number that distinguishes the stream from earlier ones at the same address.
    pub(super) stream: u32,
    /// The number of messages before this record.
    pub(super) sequence: u64,
    /// `None` for the *count*, which follows the last message and outlasts it.
    pub(super) body: Option<Body>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Body {
    /// The time since the previous message, in milliseconds.
    pub(super) gap_ms: u32,
    pub(super) topic: Key,
    pub(super) payload: Value,
}

impl Record {
    pub(super) fn encode(&self) -> Value {
        let mut bytes = Vec::new();
        if let Some(Body { gap_ms, topic, payload }) = &self.body {
            bytes.put_array(6);
            bytes.put_uints(&[MESSAGE, self.stream.into(), self.sequence, (*gap_ms).into()]);
            bytes.put_str(topic);
            bytes.put_bin(payload.as_msgpack());
        } else {
            bytes.put_array(3);
            bytes.put_uints(&[COUNT, self.stream.into()]);
            // With a fixed size, the count can be updated even in a full map. Writing to a vector
            // can't fail.
            let _ = rmp::encode::write_u64(&mut bytes, self.sequence);
        }
        Value::from_msgpack(bytes)
    }

    /// Ignores what later versions may add: further fields, and other types, which yield `None`.
    pub(super) fn decode(mut bytes: &[u8]) -> Result<Option<Record>, Malformed> {
        rmp::decode::read_array_len(&mut bytes).map_err(|_| Malformed)?;
        let mut reader = Reader::new(bytes);
        let kind = reader.uint::<u8>()?.into();
        if !matches!(kind, MESSAGE | COUNT) {
            return Ok(None);
        }
        let mut record = Record { stream: reader.uint()?, sequence: reader.uint()?, body: None };
        if kind == MESSAGE {
            record.body = Some(Body {
                gap_ms: reader.uint()?,
                topic: reader.str()?.into(),
                payload: Value::from_msgpack(reader.bin()?),
            });
        }
        Ok(Some(record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Limits;
    use crate::value::MESSAGE_PREFIX;

    fn largest() -> Record {
        let topic = "t".repeat(MAX_TOPIC_BYTES).into();
        let payload = Value::from_msgpack(vec![0; Limits::default().value_bytes]);
        let body = Some(Body { gap_ms: u32::MAX, topic, payload });
        Record { stream: u32::MAX, sequence: u64::MAX, body }
    }

    #[test]
    fn largest_message_fits_in_an_entry() {
        let limit = Limits::default().largest_value_of(MESSAGE_PREFIX);
        assert!(largest().encode().as_msgpack().len() <= limit);
    }

    #[test]
    fn fields_and_types_of_later_versions_are_ignored() {
        for record in [largest(), Record { body: None, ..largest() }] {
            let mut bytes = record.encode().as_msgpack().to_vec();
            bytes[0] += 1;
            bytes.put_array(0);
            assert_eq!(Record::decode(&bytes), Ok(Some(record)));
            bytes[1] = 2;
            assert_eq!(Record::decode(&bytes), Ok(None));
        }
    }

    #[test]
    #[cfg(not(shuttle))]
    fn records_match_the_test_vectors() {
        let body =
            Body { gap_ms: 1_500, topic: "news".into(), payload: Value::encode("hi").unwrap() };
        for (name, sequence, body) in
            [("The message", 2, Some(body)), ("The count after it", 3, None)]
        {
            let record = Record { stream: 0x1122_3344, sequence, body };
            crate::test_support::assert_specified(name, record.encode().as_msgpack());
        }
    }
}
