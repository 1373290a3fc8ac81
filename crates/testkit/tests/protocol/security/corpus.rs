//! Replays the corpus of the fuzz targets, and creates its seeds.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use grapevine_cluster::Value;
use grapevine_testkit::hostile::states::Scene;
use grapevine_testkit::hostile::{envelope, files, input, log, values};

fn folder(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../lab/fuzz/corpus").join(target)
}

fn corpus(target: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let files = fs::read_dir(folder(target)).unwrap().map(|file| file.unwrap().path());
    files.map(|file| (file.clone(), fs::read(file).unwrap())).collect()
}

/// Runs the `datagrams` fuzz target on each input of its corpus.
#[test]
#[ignore = "slow"]
fn no_datagram_of_the_corpus_violates_an_invariant() {
    let scenes = Scene::all();
    let corpus = corpus("datagrams");
    assert!(corpus.len() > 10, "{} inputs", corpus.len());
    for (file, bytes) in corpus {
        // Shown if the test fails.
        println!("{}", file.display());
        input::run(&scenes, &bytes);
    }
}

/// Runs the `envelope` fuzz target on each input of its corpus.
#[test]
fn no_envelope_of_the_corpus_violates_an_invariant() {
    let corpus = corpus("envelope");
    assert!(corpus.len() > 10, "{} inputs", corpus.len());
    for (file, bytes) in corpus {
        println!("{}", file.display());
        envelope::check(&bytes);
    }
}

/// Runs the `values` fuzz target on each input of its corpus.
#[test]
fn no_value_of_the_corpus_violates_an_invariant() {
    let corpus = corpus("values");
    assert!(corpus.len() > 10, "{} inputs", corpus.len());
    for (file, bytes) in corpus {
        println!("{}", file.display());
        values::check(&bytes);
    }
}

/// Runs the `files` fuzz target on its seeds, and on each input of its corpus.
#[test]
fn no_data_directory_of_the_corpus_violates_an_invariant() {
    for seed in files::seeds() {
        assert!(files::check(&seed) > Some(0), "a seed restores shared keys");
    }
    for (file, bytes) in corpus("files") {
        println!("{}", file.display());
        files::check(&bytes);
    }
}

/// Runs the `log` fuzz target on its seeds, and on each input of its corpus.
#[test]
fn no_log_of_the_corpus_loses_a_write_silently() {
    assert_eq!(log::seeds().map(|seed| log::check(&seed).unwrap()), [true, false, false, false]);
    for (file, bytes) in corpus("log") {
        println!("{}", file.display());
        log::check(&bytes);
    }
}

/// Writes the inputs from which the corpus was made: real datagrams, in their order.
/// `docs/internals/CONTRIBUTING.md` describes the next steps.
#[test]
#[ignore = "writes into lab/fuzz/seeds"]
fn make_the_seeds_of_the_corpus() {
    let seeds = |target: &str| {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../lab/fuzz/seeds").join(target)
    };
    let datagrams: BTreeSet<Vec<u8>> = Scene::all().iter().flat_map(input::seeds).collect();
    write(&seeds("datagrams"), datagrams.clone());
    // Plain datagrams, their bodies to be encrypted, and bytes that alter a datagram.
    let of_strangers = Scene::all().into_iter().flat_map(|scene| scene.sequel);
    let plain = of_strangers.filter_map(|(_, act)| act.datagram().cloned());
    let envelopes = plain.flat_map(|plain| {
        let body = [&[plain[4], 0xa0], &plain[15..plain.len() - 4]].concat();
        [[&[0], &plain[..]].concat(), [&[1], &body[..]].concat(), [&[2], &plain[..30]].concat()]
    });
    write(&seeds("envelope"), envelopes.collect());
    write(&seeds("files"), files::seeds().into_iter().collect());
    write(&seeds("log"), log::seeds().into());
    let values = [
        Value::encode(&()),
        Value::encode(&true),
        Value::encode(&-1),
        Value::encode(&u64::MAX),
        Value::encode(&0.5f32),
        Value::encode(&1e300),
        Value::encode("some \"words\"\n\u{1}"),
        Value::encode(&[[1, 2], [3, 4]]),
        Value::encode(&std::collections::BTreeMap::from([("a", Some(1)), ("b", None)])),
        Ok(Value::from_msgpack([0x81, 0x92, 1, 2, 0xa1, b'x'])),
        Value::encode(&serde_json::json!({"a": [{"b": null}], "c": {}})),
        Ok(Value::from_msgpack([0xc4, 3, 1, 2, 3])),
        Ok(Value::from_msgpack([0xd6, 0xff, 1, 2, 3, 4])),
        Ok(Value::from_msgpack([vec![0x91; 62], vec![0x90]].concat())),
    ];
    write(
        &seeds("values"),
        values.into_iter().map(|value| value.unwrap().as_msgpack().to_vec()).collect(),
    );
}

fn write(folder: &Path, inputs: BTreeSet<Vec<u8>>) {
    fs::create_dir_all(folder).unwrap();
    for (n, input) in inputs.iter().enumerate() {
        fs::write(folder.join(format!("{n:03}")), input).unwrap();
    }
}

/// Runs one input: `INPUT=FILE cargo test --test protocol -- --ignored one_input`.
#[test]
#[ignore = "needs INPUT"]
fn one_input() {
    let file = std::env::var("INPUT").unwrap();
    input::run(&Scene::all(), &fs::read(file).unwrap());
}
