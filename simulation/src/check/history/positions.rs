//! Positions: each position of a shard always holds the same event, and there are no gaps.
//!
//! Positions are assigned by consensus. The `follows` property covers what subscribers see.

use std::collections::{BTreeMap, BTreeSet};

use crate::check::index::{Evidence, WriteResult};
use crate::workload::payload::Stamp;

/// The known event at each position of a shard: persistence id, sequence number and stamp.
pub(super) type Known<'a> = BTreeMap<u64, (&'a str, u64, Stamp)>;

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (shard, known) in known(evidence)? {
        let Some(last) = known.keys().next_back() else { continue };
        let (unknown, in_doubt_count) = (last.saturating_sub(known.len() as u64), in_doubt_count(evidence, shard, &known));
        if known.contains_key(&0) || unknown > in_doubt_count {
            return Err(format!(
                "shard {shard} reached position {last} with {} known events and {in_doubt_count} with an unknown outcome",
                known.len()
            ));
        }
    }
    Ok(())
}

/// How many events may be stored in a shard in addition to the known ones.
fn in_doubt_count(evidence: &Evidence<'_>, shard: u16, known: &Known<'_>) -> u64 {
    let known: BTreeSet<Stamp> = known.values().map(|(.., stamp)| *stamp).collect();
    let journals = evidence.journals.iter().filter(|(persistence_id, _)| evidence.shard_of(persistence_id) == shard);
    let in_doubt = journals.flat_map(|(_, journal)| &journal.attempts).filter(|attempt| attempt.result == WriteResult::Unknown);
    let stamps: BTreeSet<Stamp> = in_doubt.flat_map(|attempt| attempt.events).map(|(_, stamp)| *stamp).collect();
    stamps.difference(&known).count() as u64
}

/// Every event that was read or acknowledged, by shard and position.
pub(super) fn known<'a>(evidence: &Evidence<'a>) -> Result<BTreeMap<u16, Known<'a>>, String> {
    let mut known: BTreeMap<u16, Known<'a>> = BTreeMap::new();
    for (persistence_id, journal) in &evidence.journals {
        let shard = known.entry(evidence.shard_of(persistence_id)).or_default();
        let read = journal.known.iter().map(|(number, (_, event))| (event.position, (*number, event.stamp)));
        let acknowledged = journal.attempts.iter().filter_map(|attempt| Some((attempt.position()?, attempt.events)));
        let acknowledged = acknowledged.flat_map(|(position, events)| (position..).zip(events.iter().copied()));
        for (position, (number, stamp)) in read.chain(acknowledged) {
            let other = *shard.entry(position).or_insert((persistence_id, number, stamp));
            if other != (persistence_id, number, stamp) {
                let (of, other, held) = other;
                return Err(format!(
                    "position {position} holds event {number} of {persistence_id:?} ({stamp}) and event {other} of {of:?} ({held})"
                ));
            }
        }
    }
    Ok(known)
}
