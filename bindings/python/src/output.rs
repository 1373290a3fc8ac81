//! The two formats that a [`Walk`](crate::walk::Walk) writes. They hold no rules about values.

use std::io::{self, Result};

use base64::engine::general_purpose::STANDARD;
use base64::write::EncoderWriter;
use grapevine_cluster::support::BYTES_KEY;
use rmp::encode;
use serde::Serialize;

#[derive(Clone, Copy)]
pub(crate) enum Container {
    List,
    Map,
}

pub(crate) trait Output {
    fn as_bytes(&self) -> &[u8];
    fn null(&mut self) -> Result<()>;
    fn boolean(&mut self, truth: bool) -> Result<()>;
    fn signed(&mut self, number: i64) -> Result<()>;
    fn unsigned(&mut self, number: u64) -> Result<()>;
    fn float(&mut self, number: f64) -> Result<()>;
    fn text(&mut self, text: &str) -> Result<()>;
    fn bytes(&mut self, bytes: &[u8]) -> Result<()>;
    fn key(&mut self, key: &str) -> Result<()>;
    /// `len` counts items, or keys.
    fn open(&mut self, container: Container, len: usize) -> Result<()>;
    fn close(&mut self, container: Container);
}

#[derive(Default)]
pub(crate) struct MessagePack(Vec<u8>);

impl Output for MessagePack {
    fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    fn null(&mut self) -> Result<()> {
        encode::write_nil(&mut self.0)
    }

    fn boolean(&mut self, truth: bool) -> Result<()> {
        encode::write_bool(&mut self.0, truth)
    }

    fn signed(&mut self, number: i64) -> Result<()> {
        Ok(encode::write_sint(&mut self.0, number).map(drop)?)
    }

    fn unsigned(&mut self, number: u64) -> Result<()> {
        Ok(encode::write_uint(&mut self.0, number).map(drop)?)
    }

    fn float(&mut self, number: f64) -> Result<()> {
        Ok(encode::write_f64(&mut self.0, number)?)
    }

    fn text(&mut self, text: &str) -> Result<()> {
        Ok(encode::write_str(&mut self.0, text)?)
    }

    fn bytes(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(encode::write_bin(&mut self.0, bytes)?)
    }

    fn key(&mut self, key: &str) -> Result<()> {
        self.text(key)
    }

    fn open(&mut self, container: Container, len: usize) -> Result<()> {
        let len = u32::try_from(len).map_err(io::Error::other)?;
        match container {
            Container::List => encode::write_array_len(&mut self.0, len)?,
            Container::Map => encode::write_map_len(&mut self.0, len)?,
        };
        Ok(())
    }

    fn close(&mut self, _: Container) {}
}

#[derive(Default)]
pub(crate) struct Json(Vec<u8>);

impl Json {
    /// Writes the comma, unless the next item is the first, or follows its key.
    fn separate(&mut self) {
        if !matches!(self.0.last(), None | Some(b'[' | b'{' | b':')) {
            self.0.push(b',');
        }
    }

    fn scalar(&mut self, scalar: impl Serialize) -> Result<()> {
        self.separate();
        Ok(serde_json::to_writer(&mut self.0, &scalar)?)
    }
}

impl Output for Json {
    fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    fn null(&mut self) -> Result<()> {
        self.scalar(())
    }

    fn boolean(&mut self, truth: bool) -> Result<()> {
        self.scalar(truth)
    }

    fn signed(&mut self, number: i64) -> Result<()> {
        self.scalar(number)
    }

    fn unsigned(&mut self, number: u64) -> Result<()> {
        self.scalar(number)
    }

    fn float(&mut self, number: f64) -> Result<()> {
        self.scalar(number)
    }

    fn text(&mut self, text: &str) -> Result<()> {
        self.scalar(text)
    }

    fn bytes(&mut self, bytes: &[u8]) -> Result<()> {
        self.open(Container::Map, 1)?;
        self.key(BYTES_KEY)?;
        self.0.push(b'"');
        let mut encoder = EncoderWriter::new(&mut self.0, &STANDARD);
        io::Write::write_all(&mut encoder, bytes)?;
        encoder.finish()?.extend_from_slice(b"\"}");
        Ok(())
    }

    fn key(&mut self, key: &str) -> Result<()> {
        self.scalar(key)?;
        self.0.push(b':');
        Ok(())
    }

    fn open(&mut self, container: Container, _: usize) -> Result<()> {
        self.separate();
        self.0.push(match container {
            Container::List => b'[',
            Container::Map => b'{',
        });
        Ok(())
    }

    fn close(&mut self, container: Container) {
        self.0.push(match container {
            Container::List => b']',
            Container::Map => b'}',
        });
    }
}
