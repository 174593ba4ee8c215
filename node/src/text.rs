//! Text that people read and type. The web console and the command line share it.

pub mod payload;
pub mod times;

use std::fmt::Display;

/// As in "shard 1" or "shards 0, 1 and 3".
pub(crate) fn list(noun: &str, items: &[impl Display]) -> String {
    let items: Vec<_> = items.iter().map(ToString::to_string).collect();
    match items.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{noun}s {} and {last}", others.join(", ")),
        _ => format!("{noun} {}", items.concat()),
    }
}
