//! L3: a node's in-flight commands, command bytes, replays and follows never exceed their configured limits.
//!
//! By Little's law (L = λW), latency at a given throughput grows with the work admitted, so a node must reject overload early
//! instead of queueing it. Replays and follows are reported as permits taken from a fixed pool, so for them this checks that the
//! pool has the configured size. The end of a run checks that no permit leaked. No run writes enough to reach the byte limit;
//! `node/tests/all/bad_input.rs` covers it.

use crate::check::Finding;

use super::{StatusSample, violation};

/// Returns whether any limit is reached. An idle node admits one message regardless of its size.
pub(super) fn check_status(seen: &StatusSample, message_commands_max: usize) -> Result<bool, Finding> {
    let (in_flight, limits) = (seen.in_flight, &seen.limits);
    let commands_max = limits.in_flight_commands_max.max(message_commands_max);
    for (what, count, limit) in [
        ("commands", in_flight.commands, commands_max),
        ("command bytes", in_flight.command_bytes, limits.in_flight_bytes_max),
        ("replays", in_flight.replays, limits.replays_max),
        ("inline reads", in_flight.inline_reads, limits.replays_max),
        ("follows", in_flight.follows, limits.follows_max),
    ] {
        if count > limit {
            return violation("L3", format!("node {}: {count} {what} are in flight, but the limit is {limit}", seen.node));
        }
    }
    Ok(in_flight.commands >= limits.in_flight_commands_max
        || in_flight.replays == limits.replays_max
        || in_flight.follows == limits.follows_max)
}

#[cfg(test)]
mod tests {
    use cairn_node::LimitSettings;
    use cairn_node::internals::InFlight;

    use super::*;

    #[test]
    fn exceeding_a_limit_is_a_violation() {
        let holds = |in_flight| {
            let mut limits = LimitSettings::default();
            (limits.in_flight_commands_max, limits.replays_max) = (50, 4);
            check_status(&StatusSample { node: 1, incarnation: 1, in_flight, limits, shards: Vec::new() }, 48).ok()
        };
        assert_eq!(holds(InFlight { commands: 49, replays: 3, ..InFlight::default() }), Some(false));
        assert_eq!(holds(InFlight { replays: 4, ..InFlight::default() }), Some(true));
        assert_eq!(holds(InFlight { commands: 50, ..InFlight::default() }), Some(true));
        assert_eq!(holds(InFlight { commands: 51, ..InFlight::default() }), None);
        assert_eq!(holds(InFlight { command_bytes: 1 << 30, ..InFlight::default() }), None);
        assert_eq!(holds(InFlight { replays: 5, ..InFlight::default() }), None);
    }
}
