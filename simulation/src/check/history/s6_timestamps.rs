//! S6: a snapshot's timestamp is assigned once, and is the same for every reader on every replica.
//!
//! It is the caller's timestamp if one was given. Loads return the timestamp that the save supplied or received.

use std::collections::BTreeMap;

use crate::check::index::Evidence;

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        let mut known = BTreeMap::new();
        for save in &journal.snapshots.saves {
            if let Some(returned) = save.returned {
                if save.given.is_some_and(|given| given != returned) {
                    return Err(format!("{persistence_id:?}: {save:?} received a different timestamp than it supplied"));
                }
                known.insert(save.stamp, (returned, save.operation));
            } else if let Some(given) = save.given {
                known.insert(save.stamp, (given, save.operation));
            }
        }
        for load in &journal.snapshots.loads {
            let Some(found) = load.found else { continue };
            let (timestamp, operation) = *known.entry(found.stamp).or_insert((found.timestamp, load.operation));
            if timestamp != found.timestamp {
                return Err(format!(
                    "{persistence_id:?}: load {} found {found:?}, but operation {operation} observed timestamp {timestamp}",
                    load.operation
                ));
            }
        }
    }
    Ok(())
}
