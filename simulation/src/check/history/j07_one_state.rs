//! J7: a replay equals the state at one moment not older than the last write acknowledged before it began.
//!
//! Contract 1.5, rule 5: no success after a part; and 1.8, rule 4: all of a deletion or none. Numbers rise, so what is stored up to a
//! highest number never changes: a replay that says how far the journal went and how much of it was deleted must show exactly what is
//! stored in between.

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
    // One that broke off shows a beginning of a state, and does not say how much of that was deleted.
    let (highest, deleted_to) = replay.end.watermarks().unwrap_or((covers_to, 0));
    let outside = |number: u64| number > highest || !replay.include_deleted && number <= deleted_to;
    if let Some(event) = replay.events.iter().find(|event| outside(event.number)) {
        return Err(format!("shows event {}, but ends at {highest}, deleted to {deleted_to}", event.number));
    }
    let is_marked_wrongly =
        |event: &&ReadEvent| replay.end.watermarks().is_some() && event.deleted != (event.number <= deleted_to);
    if let Some(event) = replay.events.iter().find(is_marked_wrongly) {
        return Err(format!(
            "says of event {} that deleted is {}, but ends deleted to {deleted_to}",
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
            return Err(format!("ends at {highest}, deleted to {deleted_to}, and does not show event {number}, which is stored"));
        }
    }
    Ok(())
}
