//! R4: what is applied at an index is the same entry on all nodes, and again when a node applies it a second time.
//!
//! Raft, section 5.4, "state machine safety".

use super::applied::Applied;
use super::{Checked, broken, named};

pub(super) fn applied(first: &Applied, now: &Applied) -> Checked {
    if first.entry == now.entry {
        return Ok(());
    }
    let (shard, one, other) = (now.shard, named(first.entry), named(now.entry));
    broken("R4", format!("{shard}: node {} applied entry {one}, node {} entry {other}", first.node, now.node))
}
