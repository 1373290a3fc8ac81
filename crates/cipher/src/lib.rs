//! RustCrypto's XChaCha20-Poly1305, behind functions that aren't generic.
//!
//! Generic code is optimized as the crate that uses it is, and the cipher is two to seven times
//! slower when it is optimized for size. A profile can raise the `opt-level` of this crate alone.
//!
//! **This crate is internal**, and any release may change it. Applications use `grapevine-cluster`.

#![no_std]
#![warn(missing_docs)]

use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::{AeadInOut, KeyInit};

/// A number that is used with a key only once.
pub type Nonce = [u8; 24];
/// The proof that a message is authentic.
pub type Tag = [u8; 16];

/// The cipher for one key, which is zeroed when it is dropped.
pub struct Cipher(XChaCha20Poly1305);

impl Cipher {
    /// Copies the key.
    #[inline]
    pub fn new(key: &[u8; 32]) -> Cipher {
        Cipher(XChaCha20Poly1305::new(key.into()))
    }

    /// Encrypts `message` in place. Returns `None` if it is 256 GiB long or more.
    #[inline(never)]
    pub fn seal(&self, nonce: &Nonce, associated: &[u8], message: &mut [u8]) -> Option<Tag> {
        self.0.encrypt_inout_detached(nonce.into(), associated, message.into()).ok().map(Tag::from)
    }

    /// Decrypts `message` in place, and returns whether it is authentic.
    #[inline(never)]
    #[must_use]
    pub fn open(&self, nonce: &Nonce, associated: &[u8], message: &mut [u8], tag: &Tag) -> bool {
        self.0.decrypt_inout_detached(nonce.into(), associated, message.into(), tag.into()).is_ok()
    }
}
