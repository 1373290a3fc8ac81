//! Sequences of datagrams for one node, in every state, with time between them.
#![no_main]

use std::cell::OnceCell;

use libfuzzer_sys::{fuzz_mutator, fuzz_target, fuzzer_mutate};

use grapevine_testkit::hostile::input;
use grapevine_testkit::hostile::states::Scene;
use grapevine_testkit::hostile::structure::Collection;

struct Stage {
    scenes: Vec<Scene>,
    structures: Collection,
}

fn with_stage<R>(act: impl FnOnce(&Stage) -> R) -> R {
    thread_local! {
        static STAGE: OnceCell<Stage> = const { OnceCell::new() };
    }
    let new = || {
        let scenes = Scene::all();
        Stage { structures: Scene::structures(&scenes), scenes }
    };
    STAGE.with(|stage| act(stage.get_or_init(new)))
}

fuzz_target!(|input: &[u8]| with_stage(|stage| input::run(&stage.scenes, input)));

fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    let mut rng = fastrand::Rng::with_seed(u64::from(seed));
    // Every third mutation changes single bytes, because structured ones create no malformed input.
    if rng.u8(0..3) > 0 {
        let structured =
            with_stage(|stage| input::mutated(&data[..size], &stage.structures, || rng.u64(..)));
        if let Some(input) = structured.filter(|input| input.len() <= max_size.min(data.len())) {
            data[..input.len()].copy_from_slice(&input);
            return input.len();
        }
    }
    fuzzer_mutate(data, size, max_size)
});
