//! R17: applying an entry is pure: everybody who applies it gives the same replies, at any time and as often as it is applied.
//!
//! Raft, section 2: state machines are deterministic. No time, randomness, order of hashes or setting of a node has a part in what a
//! command comes to.

use super::applied::Applied;
use super::{Checked, broken, named};

pub(super) fn applied(first: &Applied, now: &Applied) -> Checked {
    if first.replies_hash == now.replies_hash {
        return Ok(());
    }
    let (shard, one, other) = (now.shard, first.node, now.node);
    broken("R17", format!("{shard}: nodes {one} and {other} answer differently at entry {}", named(now.entry)))
}
