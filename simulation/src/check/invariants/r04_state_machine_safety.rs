//! R4: all nodes apply the same entry at an index, including when a node reapplies it.
//!
//! Raft paper, section 5.4, "state machine safety".

use super::applied::Applied;
use super::{Checked, named, violation};

pub(super) fn applied(first: &Applied, now: &Applied) -> Checked {
    if first.entry == now.entry {
        return Ok(());
    }
    let (shard, one, other) = (now.shard, named(first.entry), named(now.entry));
    violation("R4", format!("{shard}: node {} applied entry {one}, but node {} applied entry {other}", first.node, now.node))
}
