//! Actor recovery in one RPC: the claim, the newest snapshot, the events after it and the highest sequence number.
//!
//! Invariant: the snapshot and the events come from one consistent state, however long the snapshot takes to send and whatever is
//! deleted meanwhile.

use std::sync::Arc;

use cairn_api::v1::{self, Failure, Reason, recover_response};
use cairn_api::{Freshness, Replay, SnapshotInfo};
use cairn_machine::{Claim, Command, Head, PersistenceId, SequenceNumber, Skipped, SnapshotRecord, WriterId};
use cairn_storage::store::Watermarks;
use tokio::time::Instant;

use super::stream::{End, Outlet, ResponseStream, produce};
use super::{replay, snapshots};
use crate::core::{Core, Shard};
use crate::error::rpc_error::{self, RETRY_SOON};
use crate::write::forwarding::Routing;

/// Attempts for a claim that races with others.
const CLAIM_ATTEMPTS_MAX: usize = 5;

type Kind = recover_response::Kind;

/// A granted claim.
pub(crate) struct Claimed {
    response: v1::ClaimResponse,
    /// The deadline for catching up with the claim, if it may have been forwarded. On a leader, a claim's reply implies that all
    /// earlier entries are applied.
    catch_up_by: Option<Instant>,
}

/// Opens a recovery. On return, any claim has been granted.
pub(crate) async fn open(
    core: &Arc<Core>,
    recover: cairn_api::Recover,
    routing: Routing,
    deadline: Instant,
) -> Result<ResponseStream<v1::RecoverResponse>, Failure> {
    let shard = core.shard_of(&recover.persistence_id).clone();
    let permit = core.replay_permit(&shard)?;
    let claimed = match &recover.writer {
        Some(writer) => Some(claim(core, &shard, &recover, writer, routing, deadline).await?),
        None => shard.barrier(deadline).await.map(|()| None)?,
    };
    let shared = Arc::clone(core);
    Ok(produce(core, permit, |mut sink| async move { send(&shared, &shard, recover, claimed, &mut sink).await }))
}

/// Sends all messages of a recovery. Without a claim, the replica must be up to date.
pub(crate) async fn send(
    core: &Core,
    shard: &Shard,
    recover: cairn_api::Recover,
    claimed: Option<Claimed>,
    outlet: &mut impl Outlet<v1::RecoverResponse>,
) -> Result<(), End> {
    if let Some(Claimed { response: claimed, catch_up_by }) = claimed {
        // Sent first, because a failure without it would imply that nothing was claimed.
        outlet.put(response(Kind::Claimed(claimed))).await?;
        if let Some(deadline) = catch_up_by {
            shard.barrier(deadline).await?;
        }
    }
    let StartingPoint { snapshot, state } = starting_point(shard, &recover).await?;
    let from = from(snapshot.as_ref());
    if let Some(record) = snapshot {
        send_snapshot(shard, &recover.persistence_id, record, outlet).await?;
    }
    let cairn_api::Recover { persistence_id, to, max, whole_writes, .. } = recover;
    let (skipped, freshness) = (Skipped::Omitted, Freshness::Local);
    let replay = Replay { persistence_id, from, to, max, include_deleted: false, skipped, freshness, whole_writes };
    replay::send(core, shard, &replay, Some(state), outlet, |events| response(Kind::Events(events))).await
}

/// Claims the journal for a writer. A retry by the same writer gets the original response, or learns that it was superseded.
async fn claim(
    core: &Core,
    shard: &Shard,
    recover: &cairn_api::Recover,
    writer: &WriterId,
    routing: Routing,
    deadline: Instant,
) -> Result<Claimed, Failure> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let routing = prepare_claim(core, shard, routing, deadline).await?;
        // A stale head only costs a retry: the state machine checks its epoch.
        let head = shard.head(&recover.persistence_id).await?;
        match claim_once(core, recover, writer, &head, routing, deadline).await {
            Err(failure) if is_overtaken(&failure) && attempts < CLAIM_ATTEMPTS_MAX => {}
            // Retryable, because this claim or a delayed earlier one may still be granted. A refusal would rule that out.
            Err(failure) if is_overtaken(&failure) && recover.former_epoch.is_none() => {
                return Err(Failure::overloaded("claims of this journal", RETRY_SOON));
            }
            claimed => return claimed,
        }
    }
}

/// Decides whether the next claim is forwarded. If so, catches up first, so that the claim starts from a current head.
pub(crate) async fn prepare_claim(core: &Core, shard: &Shard, routing: Routing, deadline: Instant) -> Result<Routing, Failure> {
    if routing.forwards(&shard.group) {
        return core.barrier_of_member(shard, deadline).await.map(|()| Routing::Forward);
    }
    core.may_propose(shard).map(|()| Routing::Redirect)
}

/// Claims the journal from the owner in `head`, but not from any later owner.
pub(crate) async fn claim_once(
    core: &Core,
    recover: &cairn_api::Recover,
    writer: &WriterId,
    head: &Head,
    routing: Routing,
    deadline: Instant,
) -> Result<Claimed, Failure> {
    let epoch_read = head.epoch_to_claim(writer, recover.former_epoch)?;
    let claim = Claim { persistence_id: recover.persistence_id.clone(), writer: writer.clone(), epoch_read };
    let response = core.execute(Command::Claim(claim), routing, deadline).await?;
    Ok(Claimed { response, catch_up_by: (routing == Routing::Forward).then_some(deadline) })
}

/// Whether other claims were applied since the head was read, so that its epoch is outdated or no longer remembered.
pub(crate) fn is_overtaken(failure: &Failure) -> bool {
    matches!(failure.reason(), Reason::EpochMoved | Reason::Forgotten)
}

/// The starting point of a recovery.
struct StartingPoint {
    snapshot: Option<SnapshotRecord>,
    /// The state from which the events after the snapshot are read.
    state: Watermarks,
}

/// The newest matching snapshot, and a state that still has the events after it.
async fn starting_point(shard: &Shard, recover: &cairn_api::Recover) -> Result<StartingPoint, Failure> {
    let persistence_id = &recover.persistence_id;
    let newest = || async {
        let Some(criteria) = recover.criteria else { return Ok(None) };
        shard.store().latest_snapshot(persistence_id, criteria).await.map_err(|error| rpc_error::from_store_error(&error))
    };
    read_consistent_pair(newest, || async { Ok(Watermarks::from(&shard.head(persistence_id).await?)) }).await
}

/// Reads the snapshot and then the state. Retries if a newer snapshot was saved, and events up to it were deleted, between the
/// two reads.
async fn read_consistent_pair<Newest, State>(
    mut newest: impl FnMut() -> Newest,
    mut state: impl FnMut() -> State,
) -> Result<StartingPoint, Failure>
where
    Newest: Future<Output = Result<Option<SnapshotRecord>, Failure>>,
    State: Future<Output = Result<Watermarks, Failure>>,
{
    let mut snapshot = newest().await?;
    loop {
        let state = state().await?;
        if state.deleted_to < from(snapshot.as_ref()) {
            return Ok(StartingPoint { snapshot, state });
        }
        let newer = newest().await?;
        if from(newer.as_ref()) == from(snapshot.as_ref()) {
            return Ok(StartingPoint { snapshot, state });
        }
        snapshot = newer;
    }
}

/// The first sequence number to replay.
fn from(snapshot: Option<&SnapshotRecord>) -> SequenceNumber {
    SequenceNumber(snapshot.map_or(0, |record| record.sequence_number.0) + 1)
}

async fn send_snapshot(
    shard: &Shard,
    persistence_id: &PersistenceId,
    record: SnapshotRecord,
    outlet: &mut impl Outlet<v1::RecoverResponse>,
) -> Result<(), End> {
    let info = SnapshotInfo::new(persistence_id.clone(), record.clone());
    outlet.put(response(Kind::Snapshot(info.into()))).await?;
    snapshots::send_bytes(shard, &record, outlet, |bytes| response(Kind::SnapshotData(bytes))).await
}

fn response(kind: Kind) -> v1::RecoverResponse {
    v1::RecoverResponse { kind: Some(kind) }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use cairn_machine::{JournalId, Payload, SaveId, SaveNumber};

    use super::*;

    fn snapshot(number: u64) -> SnapshotRecord {
        SnapshotRecord {
            journal: JournalId(1),
            sequence_number: SequenceNumber(number),
            timestamp: 0,
            save_id: SaveId(uuid::Uuid::nil()),
            save_number: SaveNumber(1),
            writer: WriterId::default(),
            payload: Payload::default(),
            metadata: None,
            chunks: 1,
            bytes_total: 0,
        }
    }

    /// The chosen snapshot and delete watermark, given the results of successive reads.
    async fn begins_with(snapshots: &[u64], deletions: &[u64]) -> (u64, u64) {
        let mut snapshots = snapshots.iter().map(|number| Some(snapshot(*number)));
        let mut states = deletions.iter().map(|to| Watermarks { deleted_to: SequenceNumber(*to), ..Watermarks::default() });
        let newest = || ready(Ok(snapshots.next().expect("no further read")));
        let found = read_consistent_pair(newest, || ready(Ok(states.next().expect("no further read")))).await;
        let StartingPoint { snapshot, state } = found.expect("no read fails");
        (snapshot.expect("there is one").sequence_number.0, state.deleted_to.0)
    }

    #[tokio::test]
    async fn newer_snapshot_is_used_if_events_were_deleted_concurrently() {
        assert_eq!(begins_with(&[10], &[10]).await, (10, 10));
        assert_eq!(begins_with(&[10, 20, 30], &[11, 30, 30]).await, (30, 30));
        assert_eq!(begins_with(&[10, 10], &[11]).await, (10, 11));
    }
}
