//! Measures how long Grapevine takes to encrypt and decrypt a datagram.

use std::hint::black_box;
use std::net::SocketAddr;
use std::time::Instant;

use grapevine_cluster::internals::{
    HEAD_BYTES, Header, Message, Rumor, SEALED_ENVELOPE_BYTES, Seal,
};
use grapevine_cluster::keyring::{Keyring, SecretKey};
use grapevine_cluster::{Config, PeerAddr};
use serde_json::{Value, json};

use crate::Outcome;
use crate::usage::Usage;

/// The number of calls that are timed together, because reading the clock takes about 30 ns.
const BATCH: usize = 1_000;

/// Measures the median times for a datagram of the maximum size.
pub fn seal(samples: usize) -> Outcome<Value> {
    let seal = Seal::new(&Keyring::new(SecretKey::generate()?), "grapevine");
    let plain = full(&seal);
    let mut datagram = Vec::new();
    let nonce = [7; 24];
    let seal_us = time(samples, || {
        datagram.clear();
        seal.seal(&plain, &nonce, &mut datagram);
    });
    let mut buffer = Vec::with_capacity(datagram.len());
    Message::open(&datagram, &seal, &mut buffer).map_err(|refusal| refusal.to_string())?;
    let open_us = time(samples, || {
        black_box(Message::open(&datagram, &seal, &mut buffer).is_ok());
    });
    datagram[700] ^= 1;
    let before = Usage::read().allocations;
    let refuse_us = time(samples, || {
        black_box(Message::open(&datagram, &seal, &mut buffer).is_err());
    });
    let allocations = (Usage::read().allocations - before) / (samples * BATCH);
    Ok(json!({
        "seal_us": seal_us,
        "open_us": open_us,
        "refuse_us": refuse_us,
        "allocations_per_refusal": allocations,
    }))
}

/// Returns a datagram that reaches the maximum size once it is encrypted.
fn full(seal: &Seal) -> Vec<u8> {
    let header = Header {
        key_id: seal.key_id(),
        cluster: "",
        sender: PeerAddr::from(SocketAddr::from(([127, 0, 0, 1], 9_000))),
        generation: 1_760_000_000_000,
        receiver: 1,
        echo: None,
        token: None,
    };
    let most = Config::default().max_datagram - (SEALED_ENVELOPE_BYTES - HEAD_BYTES);
    let mut datagram = Vec::new();
    for bytes in (0..most).rev() {
        datagram.clear();
        let rumor = Rumor { records: &vec![0; bytes], ..Rumor::default() };
        Message::Rumor(rumor).encode(&header, &mut datagram);
        if datagram.len() <= most {
            break;
        }
    }
    datagram
}

/// Returns the median time of a call, in microseconds.
fn time(samples: usize, mut call: impl FnMut()) -> f64 {
    let mut times: Vec<f64> = (0..samples)
        .map(|_| {
            let start = Instant::now();
            (0..BATCH).for_each(|_| call());
            start.elapsed().as_secs_f64() * 1e6 / BATCH as f64
        })
        .collect();
    times.sort_by(f64::total_cmp);
    times[samples / 2]
}
