//! Mutates one nested message and corrects the lengths around it. Byte mutations alone rarely get past the outer lengths.

use std::ops::Range;

use libfuzzer_sys::fuzzer_mutate;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field};

/// How much a byte mutation may lengthen a message. Enough to exceed the limit on a writer id.
const GROWTH_MAX: usize = 160;

/// Mutates `input[..size]` in place and returns the new size.
pub fn mutate_input(input: &mut [u8], size: usize, max_size: usize, seed: u32) -> usize {
    if let Some(message) = input.get(1..size) {
        let mutated = mutate(message, &mut Choices(seed.into()));
        if mutated.len() < max_size {
            input[1..=mutated.len()].copy_from_slice(&mutated);
            return 1 + mutated.len();
        }
    }
    fuzzer_mutate(input, size, max_size)
}

fn mutate(message: &[u8], choices: &mut Choices) -> Vec<u8> {
    let fields = fields(message);
    if fields.is_empty() {
        return mutate_bytes(message);
    }
    let (chosen, other) = (fields[choices.below(fields.len())].clone(), fields[choices.below(fields.len())].clone());
    let field = &message[chosen.clone()];
    let replacement = match choices.below(16) {
        0 | 1 => return mutate_bytes(message),
        2 => Vec::new(),
        3 => [field, &message[other]].concat(),
        4 => field.repeat(1 << choices.below(8)),
        5 => [field, &group(choices.below(15) as u32 + 1, &mutate_bytes(field))].concat(),
        6 => [&mutate_inside(field, choices), field].concat(),
        _ => mutate_inside(field, choices),
    };
    [&message[..chosen.start], &replacement, &message[chosen.end..]].concat()
}

/// Mutates the value of a well-formed field.
fn mutate_inside(field: &[u8], choices: &mut Choices) -> Vec<u8> {
    let (mut value, mut mutated) = (field, Vec::new());
    let (number, wire_type) = decode_key(&mut value).expect("well-formed");
    encode_key(number, wire_type, &mut mutated);
    match wire_type {
        WireType::LengthDelimited => {
            decode_varint(&mut value).expect("well-formed");
            let contents = mutate(value, choices);
            encode_varint(contents.len() as u64, &mut mutated);
            mutated.extend(contents);
        }
        // Integers near a power of two, where lengths and signs change.
        WireType::Varint => encode_varint((1_u64 << choices.below(64)).wrapping_sub(choices.below(3) as u64), &mut mutated),
        _ => return mutate_bytes(field),
    }
    mutated
}

fn mutate_bytes(bytes: &[u8]) -> Vec<u8> {
    let mut mutated = [bytes, &[0; GROWTH_MAX]].concat();
    let len = fuzzer_mutate(&mut mutated, bytes.len(), bytes.len() + GROWTH_MAX);
    mutated.truncate(len);
    mutated
}

fn group(number: u32, contents: &[u8]) -> Vec<u8> {
    let mut group = Vec::new();
    encode_key(number, WireType::StartGroup, &mut group);
    group.extend(contents);
    encode_key(number, WireType::EndGroup, &mut group);
    group
}

/// The well-formed fields at the start of a message.
fn fields(message: &[u8]) -> Vec<Range<usize>> {
    let mut rest = message;
    let next = || {
        let start = message.len() - rest.len();
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
        Some(start..message.len() - rest.len())
    };
    std::iter::from_fn(next).collect()
}

/// Choices that depend only on libFuzzer's seed, from Knuth's linear congruential generator.
struct Choices(u64);

impl Choices {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }
}
