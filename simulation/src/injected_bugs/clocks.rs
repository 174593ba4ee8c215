//! Injected bug: a node learns no peer's clock, so it stores the time of its own.
//!
//! The clock field of each response gets an unknown field number on its way into the node.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use cairn_node::{Io, Listener, Network};

use super::Bug;
use super::wire::Edited;

/// The key of `clock_micros`, which is field 20, and the first byte of the key of field 30.
const CLOCK_KEY: [u8; 2] = [0xa0, 0x01];
const UNKNOWN_KEY: u8 = 0xf0;
/// The length of any simulated time as a varint.
const TIME_BYTES: usize = 8;

/// Wraps the node's network if the bug is `PeerClocksIgnored`.
pub(super) fn wrap(bug: Bug, real: Arc<dyn Network>) -> Arc<dyn Network> {
    if bug == Bug::PeerClocksIgnored { Arc::new(BrokenNetwork { real }) } else { real }
}

struct BrokenNetwork {
    real: Arc<dyn Network>,
}

#[async_trait]
impl Network for BrokenNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.real.listen(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        Ok(Box::new(Edited { stream: self.real.connect(address).await?, edit: hide_clocks }))
    }
}

fn hide_clocks(piece: &mut [u8]) {
    for start in 0..piece.len() {
        let Some(value) = piece[start..].strip_prefix(&CLOCK_KEY) else { continue };
        if value.iter().position(|byte| *byte < 0x80) == Some(TIME_BYTES - 1) {
            piece[start] = UNKNOWN_KEY;
        }
    }
}
