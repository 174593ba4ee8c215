//! L3: what a node has in flight stays within its settings at every moment: commands, their bytes, replays and follows.
//!
//! Little's law, L = λW: however much is done in a second, everybody's wait grows with what is let in. So overload is refused early, and not
//! kept waiting. Replays and follows are told as the places that they take of a fixed number: of them it is seen that this number is the one
//! of the settings. That all of it comes to nothing once nobody asks, so that no place is ever lost, is seen at the end of a world. No world
//! writes enough to come to the bound of bytes: a test of the node does (`node/tests/all/bad_input.rs`).

use super::{Broken, Seen, broken};

/// Whether anything has come to its bound. A node lets one message in, however much it holds, when nothing else is there.
pub(super) fn look(seen: &Seen, message_commands_max: usize) -> Result<bool, Broken> {
    let (in_flight, limits) = (seen.in_flight, &seen.limits);
    let commands_max = limits.in_flight_commands_max.max(message_commands_max);
    for (what, is, most) in [
        ("commands", in_flight.commands, commands_max),
        ("bytes of commands", in_flight.command_bytes, limits.in_flight_bytes_max),
        ("replays", in_flight.replays, limits.replays_max),
        ("short reads", in_flight.short_reads, limits.replays_max),
        ("follows", in_flight.follows, limits.follows_max),
    ] {
        if is > most {
            return broken("L3", format!("node {}: {is} {what} are in flight, of {most} at most", seen.node));
        }
    }
    Ok(in_flight.commands >= limits.in_flight_commands_max
        || in_flight.replays == limits.replays_max
        || in_flight.follows == limits.follows_max)
}

#[cfg(test)]
mod tests {
    use cairn_node::{InFlight, LimitSettings};

    use super::*;

    #[test]
    fn more_than_the_settings_allow_breaks_it() {
        let holds = |in_flight| {
            let limits = LimitSettings { in_flight_commands_max: 50, replays_max: 4, ..LimitSettings::default() };
            look(&Seen { node: 1, life: 1, in_flight, limits, shards: Vec::new() }, 48).ok()
        };
        assert_eq!(holds(InFlight { commands: 49, replays: 3, ..InFlight::default() }), Some(false));
        assert_eq!(holds(InFlight { replays: 4, ..InFlight::default() }), Some(true));
        assert_eq!(holds(InFlight { commands: 50, ..InFlight::default() }), Some(true));
        assert_eq!(holds(InFlight { commands: 51, ..InFlight::default() }), None);
        assert_eq!(holds(InFlight { command_bytes: 1 << 30, ..InFlight::default() }), None);
        assert_eq!(holds(InFlight { replays: 5, ..InFlight::default() }), None);
    }
}
