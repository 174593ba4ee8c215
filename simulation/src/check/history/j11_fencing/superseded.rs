//! Whoever has lost the journal deletes nothing, saves no snapshot, and does not take it back by a claim that follows its own.
//!
//! A command is stale for certain if somebody was told of a higher epoch than it carries before it began. A stale deletion may be answered
//! all the same, where it has nothing left to do: it is judged by the watermark.

use std::time::Duration;

use crate::check::index::{Deleted, Journal, reached_before};

pub(super) fn check(journal: &Journal<'_>) -> Result<(), String> {
    deletions(journal).and_then(|()| saves(journal)).and_then(|()| claims(journal))
}

fn is_stale(journal: &Journal<'_>, epoch: Option<u64>, began: Duration) -> bool {
    epoch.is_some_and(|epoch| epoch < reached_before(&journal.epochs_seen, began))
}

fn deletions(journal: &Journal<'_>) -> Result<(), String> {
    let (stale, lawful): (Vec<_>, Vec<_>) =
        journal.deletions.iter().copied().partition(|deletion| is_stale(journal, deletion.epoch, deletion.began));
    for seen in journal.watermark_seen.iter().filter(|seen| seen.at_least > 0) {
        let explains = |deletion: &&Deleted| deletion.began <= seen.ended && deletion.reach >= seen.at_least;
        if let Some(deletion) = stale.iter().find(explains).filter(|_| !lawful.iter().any(|other| explains(&other))) {
            return Err(format!(
                "operation {} was told the delete watermark {}, which only operation {} asked for: it had lost the journal",
                seen.operation, seen.at_least, deletion.operation
            ));
        }
    }
    Ok(())
}

fn saves(journal: &Journal<'_>) -> Result<(), String> {
    let snapshots = &journal.snapshots;
    let is_found = |stamp| snapshots.loads.iter().any(|load| load.found.is_some_and(|found| found.stamp == stamp));
    let mut stale = snapshots.saves.iter().filter(|save| is_stale(journal, save.epoch, save.began));
    match stale.find(|save| save.told.is_some() || is_found(save.stamp)) {
        Some(save) => Err(format!("operation {} saved a snapshot at {}: it had lost the journal", save.operation, save.number)),
        None => Ok(()),
    }
}

/// An epoch may lie between the former one and its own, of a try whose answer was lost: then nobody was told it.
fn claims(journal: &Journal<'_>) -> Result<(), String> {
    for claim in &journal.claims {
        let (Some(former), Some(epoch)) = (claim.former, claim.epoch) else { continue };
        if let Some(other) = journal.claims.iter().find(|other| other.epoch.is_some_and(|told| former < told && told < epoch)) {
            return Err(format!(
                "operation {} was to follow epoch {former} and got epoch {epoch}, though operation {} had claimed in between",
                claim.operation, other.operation
            ));
        }
    }
    Ok(())
}
