//! Injected bugs in writes and claims.

use cairn_machine::{
    AtomicWrite, Change, Claim, ClaimReply, Command, Decision, Event, Head, Newest, Position, Refusal, Reply, SequenceNumber,
    StoredWrite, Timestamp, View, Write, WriteOutcome, WriterEpoch,
};
use cairn_storage::StoreError;
use cairn_storage::store::ApplyView;

use super::{Decided, WithHead, without_changes};

/// `ReplicaRefuses` rejects atomic writes of this many bytes or more.
const LARGE_BYTES: usize = 250;
/// `OwnerRefused` affects one in this many epochs.
const OWNERS_REFUSED_ONE_OF: u64 = 8;

pub(super) fn accept_stale(view: &ApplyView<'_>, write: &Write, moment: Timestamp, decided: Decision) -> Decided {
    let is_stale = match view.head(&write.persistence_id)? {
        Some(head) => write.epoch.is_some_and(|epoch| epoch < head.epoch),
        None => false,
    };
    if is_stale { decide_as_owner(view, write, moment) } else { Ok(decided) }
}

/// Decides as if the sender owned the journal, without changing the owner.
fn decide_as_owner(view: &ApplyView<'_>, write: &Write, moment: Timestamp) -> Decided {
    let command = Command::Write(write.clone());
    let Some(real) = view.head(&write.persistence_id)? else { return cairn_machine::decide(view, &command, moment) };
    let epoch = write.epoch.unwrap_or(real.epoch);
    let head = Head { writer: write.writer.clone(), epoch, former_writers: Newest::default(), ..real.clone() };
    let mut decided = cairn_machine::decide(&WithHead { view, head: Some(head), knows_writes: true }, &command, moment)?;
    for head in heads(&mut decided) {
        head.writer = real.writer.clone();
        head.epoch = real.epoch;
        head.former_writers = real.former_writers.clone();
    }
    Ok(decided)
}

pub(super) fn accept_former(view: &ApplyView<'_>, write: &Write, moment: Timestamp) -> Decided {
    let mut head = view.head(&write.persistence_id)?;
    if let Some(head) = &mut head {
        head.former_writers = head.former_writers.iter().filter(|former| former.writer != write.writer).cloned().collect();
    }
    cairn_machine::decide(&WithHead { view, head, knows_writes: true }, &Command::Write(write.clone()), moment)
}

pub(super) fn keep_owner(view: &ApplyView<'_>, write: &Write, mut decided: Decision) -> Decided {
    let Some(real) = view.head(&write.persistence_id)?.filter(|head| head.epoch.0 > 0) else { return Ok(decided) };
    for head in heads(&mut decided) {
        (head.epoch, head.writer, head.former_writers) = (real.epoch, real.writer.clone(), real.former_writers.clone());
    }
    Ok(decided)
}

pub(super) fn refuse_owner(view: &ApplyView<'_>, write: &Write, mut decided: Decision) -> Decided {
    let Some(head) = view.head(&write.persistence_id)?.filter(|head| write.epoch == Some(head.epoch)) else { return Ok(decided) };
    if decided.changes.is_empty() || !head.epoch.0.is_multiple_of(OWNERS_REFUSED_ONE_OF) {
        return Ok(decided);
    }
    let refusal = Refusal::Fenced { epoch: head.epoch, writer: head.writer, highest: head.highest };
    outcomes(&mut decided).fill(WriteOutcome::Refused(refusal));
    Ok(without_changes(decided))
}

pub(super) fn spread_refusal(mut decided: Decision) -> Decision {
    let first = outcomes(&mut decided).first().cloned();
    match first {
        Some(refused @ WriteOutcome::Refused(_)) if !decided.changes.is_empty() => {
            outcomes(&mut decided).fill(refused);
            without_changes(decided)
        }
        _ => decided,
    }
}

pub(super) fn ignore_after(view: &ApplyView<'_>, write: &Write, moment: Timestamp) -> Decided {
    cairn_machine::decide(view, &Command::Write(Write { after: None, ..write.clone() }), moment)
}

pub(super) fn apply_twice(view: &ApplyView<'_>, write: &Write, moment: Timestamp, decided: Decision) -> Decided {
    let Some(head) = view.head(&write.persistence_id)? else { return Ok(decided) };
    if !is_retry(&decided) {
        return Ok(decided);
    }
    let mut next = head.highest.0 + 1;
    let mut atomic_writes = Vec::new();
    for atomic_write in &write.atomic_writes {
        let mut events = decoded(atomic_write.first(), atomic_write.count(), atomic_write.body())?;
        for event in &mut events {
            event.sequence_number = SequenceNumber(next);
            next += 1;
        }
        atomic_writes.push(encoded(&events)?);
    }
    let again =
        decide_as_owner(view, &Write { after: None, epoch: None, atomic_writes: atomic_writes.into(), ..write.clone() }, moment)?;
    Ok(Decision { changes: again.changes, ..decided })
}

pub(super) fn change_retry_response(view: &ApplyView<'_>, moment: Timestamp, mut decided: Decision) -> Decision {
    if is_retry(&decided) {
        for outcome in outcomes(&mut decided) {
            if let WriteOutcome::Stored { position, timestamp, .. } = outcome {
                *position = view.shard().next_position;
                *timestamp = moment;
            }
        }
    }
    decided
}

pub(super) fn refuse_retry(view: &ApplyView<'_>, write: &Write, moment: Timestamp) -> Decided {
    let mut head = view.head(&write.persistence_id)?;
    if let Some(head) = &mut head {
        head.last_write = None;
    }
    cairn_machine::decide(&WithHead { view, head, knows_writes: false }, &Command::Write(write.clone()), moment)
}

pub(super) fn store_refused(view: &ApplyView<'_>, write: &Write, moment: Timestamp, mut decided: Decision) -> Decided {
    let is_refusal = |outcome: &WriteOutcome| {
        matches!(outcome, WriteOutcome::Refused(Refusal::Conflict { .. } | Refusal::Fenced { .. } | Refusal::EpochMoved { .. }))
    };
    if !decided.changes.is_empty() || !outcomes(&mut decided).iter().all(is_refusal) {
        return Ok(decided);
    }
    let forced = decide_as_owner(view, &Write { after: None, ..write.clone() }, moment)?;
    Ok(Decision { changes: forced.changes, ..decided })
}

pub(super) fn report_stored(view: &ApplyView<'_>, write: &Write, moment: Timestamp, mut decided: Decision) -> Decision {
    let position = view.shard().next_position;
    for (outcome, atomic_write) in outcomes(&mut decided).iter_mut().zip(&write.atomic_writes) {
        if matches!(outcome, WriteOutcome::Refused(Refusal::Conflict { .. })) {
            let previous = SequenceNumber(atomic_write.first().0 - 1);
            *outcome = WriteOutcome::Stored { previous, position, timestamp: moment };
        }
    }
    decided
}

pub(super) fn split(decided: Decision) -> Decided {
    let mut changes = Vec::new();
    for change in decided.changes {
        match change {
            Change::Append(write) if write.count > 1 => {
                let events = decoded(write.first, write.count, &write.body)?;
                let (first, rest) = events.split_at(1);
                let first = part_of(&write, write.previous, write.position, first)?;
                let rest = part_of(&write, first.last, Position(write.position.0 + 1), rest)?;
                changes.extend([Change::Append(first), Change::Append(rest)]);
            }
            other => changes.push(other),
        }
    }
    Ok(Decision { changes, ..decided })
}

pub(super) fn cut(mut decided: Decision) -> Decided {
    // Only the command's last write can be cut, because no later positions are assigned yet.
    if let Some(Change::Append(write)) = decided.changes.last_mut()
        && write.count > 1
    {
        let events = decoded(write.first, write.count, &write.body)?;
        // Keep its last sequence number, as if the writer had left a gap.
        let last = write.last;
        *write = StoredWrite { last, ..part_of(write, write.previous, write.position, &events[..events.len() - 1])? };
    }
    Ok(decided)
}

pub(super) fn drop_metadata(mut decided: Decision) -> Decided {
    for change in &mut decided.changes {
        if let Change::Append(write) = change {
            let mut events = decoded(write.first, write.count, &write.body)?;
            for event in &mut events {
                event.metadata = None;
                event.tags.clear();
            }
            *write = part_of(write, write.previous, write.position, &events)?;
        }
    }
    Ok(decided)
}

pub(super) fn guess_previous(write: &Write, mut decided: Decision) -> Decision {
    for (outcome, atomic_write) in outcomes(&mut decided).iter_mut().zip(&write.atomic_writes) {
        if let WriteOutcome::Stored { previous, .. } = outcome {
            *previous = SequenceNumber(atomic_write.first().0 - 1);
        }
    }
    decided
}

pub(super) fn refuse_large(view: &ApplyView<'_>, write: &Write, mut decided: Decision) -> Decided {
    if write.atomic_writes.iter().all(|atomic_write| atomic_write.body().len() < LARGE_BYTES) {
        return Ok(decided);
    }
    let head = view.head(&write.persistence_id)?.unwrap_or_default();
    let refusal = Refusal::Conflict { highest: head.highest, writer: head.writer, epoch: head.epoch };
    outcomes(&mut decided).fill(WriteOutcome::Refused(refusal));
    Ok(without_changes(decided))
}

pub(super) fn share_epoch(view: &ApplyView<'_>, claim: &Claim, mut decided: Decision) -> Decided {
    if let (Reply::Claim(response @ Err(Refusal::EpochMoved { .. })), Some(head)) =
        (&mut decided.reply, view.head(&claim.persistence_id)?)
    {
        *response = Ok(ClaimReply { epoch: head.epoch, highest: head.highest });
    }
    Ok(decided)
}

pub(super) fn keep_epoch(mut decided: Decision) -> Decision {
    let mut kept = None;
    for head in heads(&mut decided).filter(|head| head.epoch.0 > 1) {
        head.epoch = WriterEpoch(head.epoch.0 - 1);
        kept = Some(head.epoch);
    }
    if let (Reply::Claim(Ok(granted)), Some(kept)) = (&mut decided.reply, kept) {
        granted.epoch = kept;
    }
    decided
}

pub(super) fn claim_again(view: &ApplyView<'_>, claim: &Claim, moment: Timestamp, decided: Decision) -> Decided {
    match (&decided.reply, view.head(&claim.persistence_id)?) {
        (Reply::Claim(Ok(_)), Some(head)) if decided.changes.is_empty() => {
            cairn_machine::decide(view, &Command::Claim(Claim { epoch_read: head.epoch, ..claim.clone() }), moment)
        }
        _ => Ok(decided),
    }
}

/// Whether the reply acknowledges only writes that were already stored.
fn is_retry(decided: &Decision) -> bool {
    let Reply::Write(reply) = &decided.reply else { return false };
    decided.changes.is_empty() && reply.outcomes.iter().any(|outcome| matches!(outcome, WriteOutcome::Stored { .. }))
}

fn outcomes(decided: &mut Decision) -> &mut [WriteOutcome] {
    match &mut decided.reply {
        Reply::Write(reply) => &mut reply.outcomes,
        _ => &mut [],
    }
}

pub(super) fn heads(decided: &mut Decision) -> impl Iterator<Item = &mut Head> {
    decided.changes.iter_mut().filter_map(|change| match change {
        Change::Head { head, .. } => Some(head),
        _ => None,
    })
}

/// Builds a separate write from some of a write's events.
fn part_of(
    write: &StoredWrite,
    previous: SequenceNumber,
    position: Position,
    events: &[Event],
) -> Result<StoredWrite, StoreError> {
    let encoded = encoded(events)?;
    Ok(StoredWrite {
        previous,
        first: encoded.first(),
        last: encoded.last(),
        count: encoded.count(),
        position,
        body: encoded.body().clone(),
        ..write.clone()
    })
}

fn decoded(first: SequenceNumber, count: u32, body: &bytes::Bytes) -> Result<Vec<Event>, StoreError> {
    Ok(AtomicWrite::decode_events(first, count, body)?)
}

fn encoded(events: &[Event]) -> Result<AtomicWrite, StoreError> {
    Ok(AtomicWrite::new(events).expect("a subset of valid events is valid"))
}
