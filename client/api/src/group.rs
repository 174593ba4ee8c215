//! What the command line, the console and a member say about a consumer group.

use crate::command_line::with_values;
use crate::v1::{ConsumerGroup, GroupState, PauseReason};

/// Replaces a persistence id that the caller may not read.
pub const HIDDEN_ID: &str = "(hidden)";

/// A step that an operator can take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    /// The situation, ending with a colon.
    pub why: String,
    /// The arguments of `cairn`, quoted for a shell.
    pub command: String,
}

impl GroupState {
    /// Its name in lower case.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Unspecified => "unknown",
            Self::NoMembers => "no members",
            Self::Running => "running",
            Self::BackingOff => "backing off",
            Self::Stopped => "stopped",
            Self::Paused => "paused",
        }
    }
}

impl PauseReason {
    /// Why the group delivers nothing, and how to resume it.
    #[must_use]
    pub fn advice(self, group: &str) -> Option<Advice> {
        let why = match self {
            Self::None => return None,
            Self::Operator => "An operator has paused the group. To resume it:",
            Self::Restore => {
                "The group is paused, because the cluster was restored, and its read models may hold events that are now gone. \
                 Repair them, and then run:"
            }
        };
        Some(Advice { why: why.to_owned(), command: with_values("consumer resume", &[group]) })
    }
}

impl ConsumerGroup {
    /// What an operator can do next, most urgent first.
    #[must_use]
    pub fn advice(&self) -> Vec<Advice> {
        let (name, state) = (self.name.as_str(), self.state());
        let mut advice = Vec::from_iter(self.pause_reason().advice(name));
        let mut add = |why: &str, command: String| advice.push(Advice { why: why.to_owned(), command });
        if self.members.is_empty() {
            add("No member is connected. To start one:", with_values("consumer run", &[name]) + " -- COMMAND");
        }
        let broken = self.members.iter().find(|member| member.slices == 0 && member.failed_batches > 0);
        if let Some(broken) = broken.filter(|_| state == GroupState::Running) {
            let why = format!(
                "Member {:?} fails or hangs while others work, so they have its slices. Check it, and then watch it recover:",
                broken.name
            );
            add(&why, with_values("consumer show", &[name]));
        }
        if state == GroupState::Stopped {
            let why = "The group delivers nothing, because it cannot park another id: the limits are `consumer set --parked-max`, and \
                       24 KiB of their names and errors. Fix the cause, and then run:";
            add(why, with_values("consumer retry", &[name]));
        } else if !self.parked.is_empty() {
            let why = "The events of a parked id wait, and are not in the lag. Fix the cause, and then run:";
            add(why, with_values("consumer retry", &[name]));
        }
        // While a member is to blame, a failing id may only be waiting for another member.
        let failing = self.failing.iter().filter(|_| broken.is_none() || state != GroupState::Running);
        if let Some(first) = self.parked.iter().chain(failing).find(|blocked| blocked.persistence_id != HIDDEN_ID) {
            let why = if self.parked.is_empty() && state != GroupState::Stopped {
                "Failing ids are retried, and an outage looks the same. Only if the event itself is at fault, give up on it:"
            } else if first.last_sequence_number > first.sequence_number {
                "Any event of an atomic write may be at fault. To give up on its first one only, and deliver the rest of the write:"
            } else {
                "To give up on an event, and deliver the later ones of its id:"
            };
            add(why, with_values(&format!("consumer skip --number {}", first.sequence_number), &[name, &first.persistence_id]));
        }
        advice
    }
}
