//! Tables that were lost are fetched from a peer before the shard opens.
//!
//! Tables are lost if they are empty or end below the log's purge point: then neither they nor the log hold what was acknowledged.
//!
//! Invariants
//! - Until this is done the shard neither votes nor answers, as its group is not open.
//! - What is fetched reaches the log's purge point at least.
//! - Of the own log only what contradicts the checkpoint is cut: those entries were never committed.
//! - Afterwards the log holds the last entry applied, or begins behind it.
//! - The vote is raised to the peer's before its checkpoint is taken.

use std::sync::Arc;
use std::time::Duration;

use cairn_storage::log::{LogError, ShardLog};
use cairn_storage::{EntryId, Tables};
use tokio::time::Instant;
use tonic::{Code, Status, Streaming};

use super::{meta_of, take_frames, take_head};
use crate::entry::{decode_ballot, encode_ballot};
use crate::error::StartError;
use crate::identity::Party;
use crate::limits::{CHECKPOINT_FLUSH_MAX, CHECKPOINT_FRAME_MAX, FIRST_QUESTION_MAX};
use crate::log_store::entry_id;
use crate::network::{NO_ROOM_PAUSE, check_answered};
use crate::peers::{Peers, TransferLine};
use crate::proto;
use crate::settings::GroupSettings;
use crate::type_config::Ballot;
use crate::wire::{take_ballot, take_log_id};

/// Between two rounds of asking peers for a checkpoint.
const ROUND_PAUSE: Duration = Duration::from_millis(250);
/// The time of so many transfers is not that of waiting for a peer: large tables travel for longer, and may break off.
const TRANSFERS_UNTIMED: u32 = 3;

/// Fetches the tables from a peer if they are lost, and makes the log go on from them.
pub(crate) async fn make_good(
    settings: &GroupSettings,
    log: &ShardLog,
    tables: &Tables,
    peers: &Peers,
) -> Result<(), StartError> {
    let applied = tables.applied().map(|id| id.index);
    if let Some(purged) = log.state().purged
        && applied < Some(purged.index)
    {
        tracing::warn!(shard = %settings.shard, ?applied, purged = purged.index, "the tables are lost");
        fetch_from_any(settings, log, tables, peers, purged).await?;
    }
    // Also after a crash between the switch to a checkpoint and the cut.
    let Some(applied) = tables.applied() else { return Ok(()) };
    let broken = |what: &str, error: LogError| StartError::Broken { shard: settings.shard, reason: format!("{what}: {error}") };
    // Else it could be elected in an earlier term than that of its last entry: nothing would be committed, and the log not open again.
    if raise_vote(log, Ballot::new(applied.term, applied.leader)).await.map_err(|error| broken("raise the vote", error))? {
        tracing::error!(shard = %settings.shard, %applied, "the log is an older copy than the tables: what came behind them is lost here");
    }
    follow_tables(log, applied).await.map_err(|error| broken("cut the log", error))
}

/// Asks peers in turn until one gives a checkpoint that reaches to where the log is purged.
async fn fetch_from_any(
    settings: &GroupSettings,
    log: &ShardLog,
    tables: &Tables,
    peers: &Peers,
    purged: EntryId,
) -> Result<(), StartError> {
    let shard = settings.shard;
    let broken = |reason| StartError::Broken { shard, reason };
    let (mut end, mut transfers) = (Instant::now() + settings.recovery_deadline, 0);
    loop {
        let (is_last, transfers_before) = (Instant::now() >= end, transfers);
        // Until then one whose disk hangs is not to keep the others from being asked.
        let head_max = if is_last { CHECKPOINT_FLUSH_MAX } else { CHECKPOINT_FRAME_MAX };
        // Stands before whatever the others say in this round: it is for the operator to mend, here.
        let mut no_room = None;
        let mut reasons = Vec::new();
        for address in &settings.recovery_peers {
            let fetched = match ask(settings, peers, address, purged, head_max).await {
                Ok(offer) => {
                    raise_vote(log, offer.ballot).await.map_err(|error| broken(format!("raise the vote: {error}")))?;
                    let begun = Instant::now();
                    let taken = offer.take(tables).await;
                    transfers += 1;
                    if transfers <= TRANSFERS_UNTIMED {
                        end += begun.elapsed();
                    }
                    taken
                }
                Err(status) => Err(status),
            };
            match (fetched, &*tables.failed().borrow()) {
                (Ok(fetched), _) => {
                    tracing::warn!(%shard, %address, %fetched, "fetched the tables from a peer");
                    return Ok(());
                }
                // No other peer can help that.
                (Err(_), Some(failure)) => return Err(broken(failure.to_string())),
                (Err(status), None) if status.code() == Code::ResourceExhausted => {
                    tracing::warn!(%shard, %address, %status, "a peer has the tables, and this disk has no room for them");
                    no_room = Some(format!("{address} has them, but room must be made on this disk: {}", status.message()));
                }
                (Err(status), None) => {
                    reasons.push(format!("{address}: {}", status.message()));
                    tracing::info!(%shard, %address, %status, "a peer gave no checkpoint");
                }
            }
        }
        // Who has begun to send is asked again: a busy peer does so only in a last round.
        let broke_off = no_room.is_none() && (transfers_before + 1..=TRANSFERS_UNTIMED).contains(&transfers);
        if settings.recovery_peers.is_empty() || is_last && !broke_off {
            let said = if reasons.is_empty() { "there is no peer to ask".to_owned() } else { reasons.join("; ") };
            let reason = no_room.unwrap_or(said);
            return Err(StartError::TablesLost {
                shard,
                applied: tables.applied().map(|id| id.index),
                purged: purged.index,
                reason,
            });
        }
        // Each offer costs a peer a flush.
        let pause = if no_room.is_some() { NO_ROOM_PAUSE } else { ROUND_PAUSE };
        tokio::time::sleep_until(end.min(Instant::now() + pause)).await;
    }
}

/// A checkpoint that a peer has begun to send.
struct Offer {
    head: proto::CheckpointHead,
    applied: EntryId,
    /// The peer's vote: not below the leader that has committed the checkpoint, who may be a later one than that of its last entry.
    ballot: Ballot,
    parts: Streaming<proto::CheckpointPart>,
    _line: Arc<TransferLine>,
}

async fn ask(
    settings: &GroupSettings,
    peers: &Peers,
    address: &str,
    purged: EntryId,
    head_max: Duration,
) -> Result<Offer, Status> {
    let hello = peers.hello(address, &[]).await?;
    let to = Party::from(&hello.node);
    if to.node_id == peers.identity().node_id {
        return Err(Status::invalid_argument("that is this node"));
    }
    let message = proto::FetchCheckpointRequest { shard: u32::from(settings.shard.0), index_min: purged.index };
    let request = peers.request(message, Some(to));
    let line = peers.link(address)?.transfer_line()?;
    let mut client = line.client();
    let response = tokio::time::timeout(FIRST_QUESTION_MAX, client.fetch_checkpoint(request));
    let mut parts = response.await.map_err(|_| Status::deadline_exceeded("it did not answer in time"))??.into_inner();
    let head = take_head(&mut parts, head_max).await?;
    let applied = head.applied.as_ref().map(take_log_id).ok_or_else(|| Status::invalid_argument("applied is missing"))?;
    if applied.index < purged.index {
        return Err(Status::failed_precondition(format!("its checkpoint ends at {}", applied.index)));
    }
    let (applied, ballot) = (entry_id(&applied), take_ballot(head.ballot.as_ref())?);
    // Against a term that is known here: the vote is raised for good before any frame is checked.
    check_answered(&ballot, &Ballot::new(purged.term, purged.leader))?;
    Ok(Offer { head, applied, ballot, parts, _line: line })
}

impl Offer {
    /// Makes it the current state of `tables`.
    async fn take(mut self, tables: &Tables) -> Result<EntryId, Status> {
        let installed = take_frames(tables, &self.head, &mut self.parts).await?;
        meta_of(&installed, &self.head)?;
        tables.switch(installed).await.map_err(|error| Status::internal(error.to_string()))?;
        Ok(self.applied)
    }
}

/// Raises the vote to that of who has applied a checkpoint, as openraft does before it installs one. A leader that was deposed before would be
/// followed else: its entries behind the checkpoint make a log that never opens, and those that were cut look lost to it.
///
/// Nobody is granted anything by that: a candidate's log is looked at all the same. Nor is it a vote for one that has won, so that a leader
/// still finds an older copy out.
/// Says whether the vote was lower.
async fn raise_vote(log: &ShardLog, Ballot { leader_id, .. }: Ballot) -> Result<bool, LogError> {
    let ballot = Ballot::new(leader_id.term, leader_id.node_id);
    // One that cannot be read is for consensus to find.
    let is_behind = log.state().vote.is_none_or(|vote| decode_ballot(&vote).is_ok_and(|voted| voted < ballot));
    if is_behind {
        log.save_vote(encode_ballot(&ballot)).await?;
    }
    Ok(is_behind)
}

/// Makes a log that lacks the last entry applied go on behind that. Where it holds another one there, that one was never committed, and
/// neither were those behind it. openraft would purge by itself only a log whose last term is no higher: it compares terms first.
async fn follow_tables(log: &ShardLog, applied: EntryId) -> Result<(), LogError> {
    let state = log.state();
    if state.purged.is_some_and(|purged| purged.index >= applied.index) || log.entry_id(applied.index) == Some(applied) {
        return Ok(());
    }
    if state.last.is_some_and(|last| last.index >= applied.index) {
        log.truncate_after(applied.index.checked_sub(1)).await?;
    }
    log.purge(applied).await
}
