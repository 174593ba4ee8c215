//! R17: applying an entry is deterministic. It yields the same replies on every node, every time.
//!
//! Raft paper, section 2. A command's result must not depend on time, randomness, hash map order or a node's settings.

use super::applied::Applied;
use super::{Checked, named, violation};

pub(super) fn applied(first: &Applied, now: &Applied) -> Checked {
    if first.replies_hash == now.replies_hash {
        return Ok(());
    }
    let (shard, one, other) = (now.shard, first.node, now.node);
    violation("R17", format!("{shard}: nodes {one} and {other} produced different replies for entry {}", named(now.entry)))
}
