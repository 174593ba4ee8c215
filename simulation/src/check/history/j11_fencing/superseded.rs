//! A superseded writer cannot delete events, save a snapshot, or regain the journal with a claim conditional on its former epoch.
//!
//! A command is certainly stale if a higher epoch than its own was observed before it started. A stale deletion may still succeed
//! as a no-op, so it is checked by its effect on the watermark.

use std::time::Duration;

use crate::check::index::{Deleted, Journal, reached_before};

pub(super) fn check(journal: &Journal<'_>) -> Result<(), String> {
    deletions(journal).and_then(|()| saves(journal)).and_then(|()| claims(journal))
}

fn is_stale(journal: &Journal<'_>, epoch: Option<u64>, began: Duration) -> bool {
    epoch.is_some_and(|epoch| epoch < reached_before(&journal.epochs_seen, began))
}

fn deletions(journal: &Journal<'_>) -> Result<(), String> {
    let (stale, valid): (Vec<_>, Vec<_>) =
        journal.deletions.iter().copied().partition(|deletion| is_stale(journal, deletion.epoch, deletion.began));
    for seen in journal.watermark_seen.iter().filter(|seen| seen.at_least > 0) {
        let explains = |deletion: &&Deleted| deletion.began <= seen.ended && deletion.reach >= seen.at_least;
        if let Some(deletion) = stale.iter().find(explains).filter(|_| !valid.iter().any(|other| explains(&other))) {
            return Err(format!(
                "operation {} observed delete watermark {}, which only operation {} requested, and that writer was fenced",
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
    match stale.find(|save| save.returned.is_some() || is_found(save.stamp)) {
        Some(save) => {
            Err(format!("operation {} saved a snapshot at {} although its writer was fenced", save.operation, save.number))
        }
        None => Ok(()),
    }
}

/// An attempt whose response was lost may consume an epoch between the former and the new one. No client observes that epoch.
fn claims(journal: &Journal<'_>) -> Result<(), String> {
    for claim in &journal.claims {
        let (Some(former), Some(epoch)) = (claim.former, claim.epoch) else { continue };
        if let Some(other) =
            journal.claims.iter().find(|other| other.epoch.is_some_and(|returned| former < returned && returned < epoch))
        {
            return Err(format!(
                "operation {} was conditional on epoch {former} and got epoch {epoch}, although operation {} claimed in \
                 between",
                claim.operation, other.operation
            ));
        }
    }
    Ok(())
}
