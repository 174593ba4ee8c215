//! Differential fuzzing of the decoders in `cairn_api::wire` against code that prost generates from the schema.
//!
//! An input's first byte selects the decoder, and the rest is the message. Start it with `just fuzz`.

#![no_main]

mod checks;
mod mutator;
mod reference;
mod seeds;

use bytes::Bytes;
use libfuzzer_sys::{fuzz_mutator, fuzz_target};

type Check = fn(&Bytes);

/// Each decoder's check, and a valid message for it.
const DECODERS: [(Check, fn() -> Vec<u8>); 7] = [
    (checks::pipeline_request, seeds::pipeline_request),
    (checks::pipeline_response, seeds::pipeline_response),
    (checks::write_request, seeds::write_request),
    (checks::atomic_write, seeds::atomic_write),
    (checks::stored_event, seeds::stored_event),
    (checks::replay_response, seeds::replay_response),
    (checks::shard_response, seeds::shard_response),
];

/// libFuzzer reads its corpus after this has run.
fn write_seeds() {
    let Some(directory) = std::env::var_os("SEEDS_DIR") else { return };
    for (selector, (_, seed)) in (0..).zip(DECODERS) {
        let path = std::path::Path::new(&directory).join(format!("seed-{selector}"));
        std::fs::write(path, [vec![selector], seed()].concat()).expect("SEEDS_DIR is a writable directory");
    }
}

fuzz_target!(init: write_seeds(), |input: &[u8]| {
    if let Some((selector, message)) = input.split_first() {
        let (check, _) = DECODERS[usize::from(*selector) % DECODERS.len()];
        check(&Bytes::copy_from_slice(message));
    }
});

fuzz_mutator!(|input: &mut [u8], size: usize, max_size: usize, seed: u32| { mutator::mutate_input(input, size, max_size, seed) });
