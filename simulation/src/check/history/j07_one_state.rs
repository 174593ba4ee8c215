//! J7: a replay returns the state at a single point in time, no older than the last write acknowledged before it started.
//!
//! A partial replay never reports success, and a deletion is seen entirely or not at all. Sequence numbers only increase, so the
//! events up to a given highest number never change. A replay must therefore return exactly the stored events between its
//! reported delete watermark and its reported highest number.

use crate::check::index::{Evidence, Journal, Replayed};
use crate::history::ReadEvent;

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        let stored = journal.stored();
        for replay in &journal.replays {
            one_state(journal, &stored, replay)
                .map_err(|what| format!("{persistence_id:?}: replay {} {what}", replay.operation))?;
        }
    }
    Ok(())
}

fn one_state(journal: &Journal<'_>, stored: &std::collections::BTreeSet<u64>, replay: &Replayed<'_>) -> Result<(), String> {
    let Some(covers_to) = replay.covers_to() else { return Ok(()) };
    // An aborted replay returns a prefix of the state and reports no delete watermark.
    let (highest, deleted_to) = replay.end.watermarks().unwrap_or((covers_to, 0));
    let outside = |number: u64| number > highest || !replay.include_deleted && number <= deleted_to;
    if let Some(event) = replay.events.iter().find(|event| outside(event.number)) {
        return Err(format!("returned event {}, but reported highest {highest} and delete watermark {deleted_to}", event.number));
    }
    let is_marked_wrongly =
        |event: &&ReadEvent| replay.end.watermarks().is_some() && event.deleted != (event.number <= deleted_to);
    if let Some(event) = replay.events.iter().find(is_marked_wrongly) {
        return Err(format!(
            "returned event {} with deleted = {}, but reported delete watermark {deleted_to}",
            event.number, event.deleted
        ));
    }
    let from = if replay.include_deleted { replay.from.max(1) } else { replay.from.max(deleted_to + 1) };
    let to = covers_to.min(highest);
    if from > to {
        return Ok(());
    }
    for number in stored.range(from..=to) {
        let is_there = replay.events.binary_search_by_key(number, |event| event.number).is_ok();
        let is_above_watermark = replay.end.watermarks().is_some() && *number > deleted_to;
        let may_be_gone = !is_above_watermark && journal.may_be_deleted(*number, replay.ended, replay.include_deleted);
        if !is_there && !may_be_gone {
            return Err(format!(
                "reported highest {highest} and delete watermark {deleted_to}, but omitted stored event {number}"
            ));
        }
    }
    Ok(())
}
