//! Injected bug: a node learns no peer's clock, so it stores the time of its own.
//!
//! The clock field of each response gets an unknown field number on its way into the node.

/// The key of `clock_micros`, which is field 20, and the first byte of the key of field 30.
const CLOCK_KEY: [u8; 2] = [0xa0, 0x01];
const UNKNOWN_KEY: u8 = 0xf0;
/// The length of any simulated time as a varint.
const TIME_BYTES: usize = 8;

pub(super) fn hide_clocks(piece: &mut [u8]) {
    for start in 0..piece.len() {
        let Some(value) = piece[start..].strip_prefix(&CLOCK_KEY) else { continue };
        if value.iter().position(|byte| *byte < 0x80) == Some(TIME_BYTES - 1) {
            piece[start] = UNKNOWN_KEY;
        }
    }
}
