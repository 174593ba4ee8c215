//! Giving up: a node ends by itself only where the world has given it a reason, and it names that reason.
//!
//! The third kind of error (ARCHITECTURE.md): what is broken stops the node. A supervisor starts it again, so that no other property would
//! notice a node that stops where nothing is broken.

use crate::machine::{Ended, Machine};

use super::losses::names_damage;
use super::{Violation, World};

/// What tables say whose flush the world makes fail.
pub(super) const NAME_OF_A_FAILED_FLUSH: &str = "the power is off";
/// What all calls say that the world makes fail: those of a disk too.
const NAMES_OF_FAILED_CALLS: [&str; 2] = ["injected", NAME_OF_A_FAILED_FLUSH];
/// What a full disk says. That may be a peer's, or one that was to be waited out.
const NAME_OF_A_FULL_DISK: &str = "no storage space";

impl World {
    /// Hears why a node has ended. Whether it is right about damage is R18.
    pub(super) fn check_reason(&self, machine: &Machine, ended: &Ended) -> Result<(), Violation> {
        let (Ended::NotStarted(why) | Ended::Failed(why)) = ended else { return Ok(()) };
        if names_failed_call(why, machine.disk().was_refused_room()) || names_damage(why) || self.has_other_files(machine.id()) {
            return Ok(());
        }
        Err(self.violation("giving up", format!("{} ends for a reason that no fault gave it: {why}", machine.host())))
    }
}

fn names_failed_call(why: &str, was_refused_room: bool) -> bool {
    NAMES_OF_FAILED_CALLS.iter().any(|name| why.contains(name)) || was_refused_room && why.contains(NAME_OF_A_FULL_DISK)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Detail, Plan};

    #[test]
    fn a_full_disk_is_a_reason_only_for_the_node_that_it_has_refused() {
        let why = std::io::Error::from(std::io::ErrorKind::StorageFull).to_string();
        assert_eq!([true, false].map(|was_refused_room| names_failed_call(&why, was_refused_room)), [true, false]);
        assert!(!names_failed_call("something else", true));
    }

    #[test]
    fn a_node_that_ends_where_nothing_has_failed_breaks_it() {
        // No node starts with such settings.
        let plan = Plan { memtable_bytes: 0, ..Plan::draw_of(1, 3) };
        let violation = crate::run(plan, Detail::Lines).expect("worlds repeat here").violation.expect("is broken");
        assert_eq!(violation.property, "giving up");
        assert!(violation.what.contains("memtable_bytes"), "{}", violation.what);
    }
}
