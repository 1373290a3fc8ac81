//! Prints the public API described by a rustdoc JSON file, one item per line.
//!
//! This is the part of `cargo public-api -s` that `.ci/public-api` needs. The full tool also
//! depends on curl and a registry client, which CI would have to compile on every run.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    let path = std::env::args_os().nth(1).ok_or("pass the path of a rustdoc JSON file")?;
    let api = public_api::Builder::from_rustdoc_json(path).omit_blanket_impls(true).build()?;
    print!("{api}");
    Ok(())
}
