//! Recovery: everything an actor needs at start in one call: claim, newest snapshot, the events after it, highest number.
//!
//! Invariant: snapshot and events are of one state, however long the snapshot travels and whatever is deleted meanwhile.

use std::sync::Arc;

use cairn_api::SnapshotInfo;
use cairn_api::reply::answer;
use cairn_api::v1::{self, Failure, recover_response};
use cairn_machine::{Claim, ClaimReply, Command, Head, PersistenceId, Refusal, Reply, SequenceNumber, SnapshotRecord, WriterId};
use cairn_storage::store::Watermarks;
use tokio::time::Instant;

use super::replay::{self, Range};
use super::snapshots;
use super::stream::{End, Outlet, ResponseStream, produce};
use crate::rpc_error::{self, RETRY_SOON, unexpected};
use crate::shards::{Core, Shard};

/// How often a claim is tried when others claim at the same time.
const CLAIM_TRIES_MAX: usize = 5;

type Kind = recover_response::Kind;

/// Opens a recovery: when this returns, the journal is claimed and the replica is fresh.
pub(super) async fn open(
    core: &Arc<Core>,
    recover: cairn_api::Recover,
    deadline: Instant,
) -> Result<ResponseStream<v1::RecoverResponse>, Failure> {
    let shard = core.shard_of(&recover.persistence_id).clone();
    let place = core.replay_place(&shard)?;
    // What the claim saw is applied at the leader when it is answered; a read without one must ask.
    let claimed = match &recover.writer {
        Some(writer) => Some(claim(core, &shard, &recover, writer, deadline).await?),
        None => shard.barrier(deadline).await.map(|()| None)?,
    };
    let shared = Arc::clone(core);
    Ok(produce(core, place, |mut sink| async move { send(&shared, &shard, recover, claimed, &mut sink).await }))
}

/// Sends all messages of a recovery, at a replica that is fresh.
pub(super) async fn send(
    core: &Core,
    shard: &Shard,
    recover: cairn_api::Recover,
    claimed: Option<v1::ClaimResponse>,
    outlet: &mut impl Outlet<v1::RecoverResponse>,
) -> Result<(), End> {
    if let Some(claimed) = claimed {
        outlet.put(response(Kind::Claimed(claimed))).await?;
    }
    let Beginning { snapshot, state } = beginning(shard, &recover).await?;
    let from = from(snapshot.as_ref());
    if let Some(record) = snapshot {
        send_snapshot(shard, &recover.persistence_id, record, outlet).await?;
    }
    let cairn_api::Recover { persistence_id, to, max, whole_writes, .. } = recover;
    let range = Range { persistence_id, from, to, max, include_deleted: false, whole_writes, state: Some(state) };
    replay::events(core, shard, range, outlet, |events| response(Kind::Events(events))).await
}

/// Claims the journal for a writer. The same writer, asking again, gets its first answer, or hears that it was superseded since.
async fn claim(
    core: &Core,
    shard: &Shard,
    recover: &cairn_api::Recover,
    writer: &WriterId,
    deadline: Instant,
) -> Result<v1::ClaimResponse, Failure> {
    core.may_propose(shard)?;
    let mut tries = 0;
    loop {
        tries += 1;
        // An old head only costs another try: the rules compare its epoch, and what they saw is applied here when they have answered.
        let head = shard.head(&recover.persistence_id).await?;
        match claim_once(core, recover, writer, &head, deadline).await? {
            Err(refusal) if is_overtaken(&refusal) && tries < CLAIM_TRIES_MAX => {}
            // It may be granted yet, and so may an earlier call that is late: a refusal would say that it never will.
            Err(refusal) if is_overtaken(&refusal) && recover.former_epoch.is_none() => {
                return Err(Failure::overloaded("claims of this journal", RETRY_SOON));
            }
            reply => return answer(reply),
        }
    }
}

/// Claims the journal from whoever has it in `head`, and from nobody who came later.
pub(super) async fn claim_once(
    core: &Core,
    recover: &cairn_api::Recover,
    writer: &WriterId,
    head: &Head,
    deadline: Instant,
) -> Result<Result<ClaimReply, Refusal>, Failure> {
    let epoch_read = head.epoch_to_claim(writer, recover.former_epoch)?;
    let claim = Claim { persistence_id: recover.persistence_id.clone(), writer: writer.clone(), epoch_read };
    match core.command(Command::Claim(claim), deadline).await? {
        Reply::Claim(reply) => Ok(reply),
        other => Err(unexpected(&other)),
    }
}

/// Whether other claims came between the read and this one: it is the older one now, or older than all that are remembered.
pub(super) fn is_overtaken(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::EpochMoved { .. } | Refusal::Forgotten)
}

/// Where a recovery begins.
struct Beginning {
    snapshot: Option<SnapshotRecord>,
    /// What the events behind the snapshot are of.
    state: Watermarks,
}

/// The newest snapshot that matches, and a state that still has the events behind it.
async fn beginning(shard: &Shard, recover: &cairn_api::Recover) -> Result<Beginning, Failure> {
    let persistence_id = &recover.persistence_id;
    let newest = || async {
        let Some(criteria) = recover.criteria else { return Ok(None) };
        shard.tables().latest_snapshot(persistence_id, criteria).await.map_err(|error| rpc_error::of_tables(&error))
    };
    look_until_they_fit(newest, || async { Ok(Watermarks::from(&shard.head(persistence_id).await?)) }).await
}

/// Snapshot and state are read one after the other. A snapshot that was superseded in between, by a newer one with a deletion up to that, is
/// not taken.
async fn look_until_they_fit<Newest, State>(
    mut newest: impl FnMut() -> Newest,
    mut state: impl FnMut() -> State,
) -> Result<Beginning, Failure>
where
    Newest: Future<Output = Result<Option<SnapshotRecord>, Failure>>,
    State: Future<Output = Result<Watermarks, Failure>>,
{
    let mut snapshot = newest().await?;
    loop {
        let state = state().await?;
        if state.deleted_to < from(snapshot.as_ref()) {
            return Ok(Beginning { snapshot, state });
        }
        let newer = newest().await?;
        if from(newer.as_ref()) == from(snapshot.as_ref()) {
            return Ok(Beginning { snapshot, state });
        }
        snapshot = newer;
    }
}

/// The number from which events are replayed.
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

    /// The snapshot that is taken and the deletion that goes with it, where the looks find these, one after the other.
    async fn begins_with(snapshots: &[u64], deletions: &[u64]) -> (u64, u64) {
        let mut snapshots = snapshots.iter().map(|number| Some(snapshot(*number)));
        let mut states = deletions.iter().map(|to| Watermarks { deleted_to: SequenceNumber(*to), ..Watermarks::default() });
        let newest = || ready(Ok(snapshots.next().expect("it looks no more often")));
        let found = look_until_they_fit(newest, || ready(Ok(states.next().expect("it looks no more often")))).await;
        let Beginning { snapshot, state } = found.expect("no look fails");
        (snapshot.expect("there is one").sequence_number.0, state.deleted_to.0)
    }

    #[tokio::test]
    async fn a_snapshot_behind_which_events_were_deleted_meanwhile_gives_way_to_a_newer_one_if_there_is_any() {
        assert_eq!(begins_with(&[10], &[10]).await, (10, 10));
        assert_eq!(begins_with(&[10, 20, 30], &[11, 30, 30]).await, (30, 30));
        assert_eq!(begins_with(&[10, 10], &[11]).await, (10, 11));
    }
}
