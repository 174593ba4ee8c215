//! Snapshot transfer at startup: fetches a lost state store from a peer before the shard opens.
//!
//! A state store is lost if it is empty or ends below the log's purge point. Neither it nor the log then holds all acknowledged
//! entries.
//!
//! Invariants
//! - The shard neither votes nor responds until the fetch completes, because its group is not open.
//! - The fetched checkpoint reaches at least the log's purge point.
//! - Only local entries that conflict with the checkpoint are truncated. They were never committed.
//! - Afterward the log contains the last applied entry, or starts after it.
//! - The local vote is raised to the peer's before its checkpoint is installed.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use cairn_storage::log::{LogError, ShardLog};
use cairn_storage::{CompleteCheckpoint, EntryId, ShardStore};
use tokio::time::Instant;
use tonic::{Code, Status, Streaming};

use super::transfer::{meta_of, take_frames, take_head};
use crate::entry::{decode_vote, encode_vote};
use crate::error::StartError;
use crate::identity::Party;
use crate::limits::NO_SPACE_PAUSE;
use crate::limits::{CHECKPOINT_FLUSH_MAX, CHECKPOINT_FRAME_MAX, FIRST_REQUEST_TIMEOUT};
use crate::proto;
use crate::settings::GroupSettings;
use crate::store::log_store::entry_id;
use crate::transport::peers::{Peers, TransferConnection};
use crate::transport::wire::check_response_vote;
use crate::transport::wire::{take_log_id, take_vote};
use crate::type_config::Vote;

/// Pause between two rounds of checkpoint requests.
const ROUND_PAUSE: Duration = Duration::from_millis(250);
/// A wait for the local disk is logged if it takes longer than this.
const DISK_WARN_AFTER: Duration = Duration::from_secs(5);
/// This many transfers do not count against the recovery deadline: a large state store takes longer to transfer, and a transfer
/// may be interrupted.
const TRANSFERS_UNTIMED: u32 = 3;

/// Fetches the state store from a peer if it is lost, and aligns the log with it.
pub(crate) async fn restore_if_lost(
    settings: &GroupSettings,
    log: &ShardLog,
    store: &ShardStore,
    peers: &Peers,
) -> Result<(), StartError> {
    let applied = store.applied().map(|id| id.index);
    if let Some(purged) = log.state().purged
        && applied < Some(purged.index)
    {
        tracing::warn!(shard = %settings.shard, ?applied, purged = purged.index, "the state store is lost");
        let deadline = Instant::now() + settings.recovery_deadline;
        Fetch { settings, log, store, peers, purged, deadline, transfers: 0 }.run().await?;
    }
    // Also needed after a crash between the switch to a checkpoint and the truncation.
    let Some(applied) = store.applied() else { return Ok(()) };
    // Otherwise the node could be elected in a term below that of its last entry. Nothing would commit, and the log would not
    // open again.
    if raise_vote(settings, log, Vote::new(applied.term, applied.leader)).await? {
        tracing::error!(shard = %settings.shard, %applied, "the log is an older copy than the state store: later entries are lost on this node");
    }
    align_log(log, applied).await.map_err(|error| open_failed(settings, format_args!("truncate the log: {error}")))
}

fn open_failed(settings: &GroupSettings, reason: impl Display) -> StartError {
    StartError::Failed { shard: settings.shard, reason: reason.to_string() }
}

/// Fetches a checkpoint that reaches the log's purge point.
struct Fetch<'a> {
    settings: &'a GroupSettings,
    log: &'a ShardLog,
    store: &'a ShardStore,
    peers: &'a Peers,
    purged: EntryId,
    /// The recovery deadline. A round that starts after it is a final round.
    deadline: Instant,
    /// Number of transfers started.
    transfers: u32,
}

/// The outcome of asking each peer once. Failures carry the reason for the operator.
enum Round {
    Fetched,
    /// Takes precedence over other failures, because the operator must free space on this node.
    NoSpace(String),
    /// A transfer started but did not complete.
    Interrupted(String),
    NoOffer(String),
}

impl Fetch<'_> {
    /// Asks the peers in rounds until one delivers a checkpoint.
    async fn run(mut self) -> Result<(), StartError> {
        if self.settings.recovery_peers.is_empty() {
            return Err(self.lost("there is no peer to ask".to_owned()));
        }
        // Use a short timeout until the deadline, so that a peer with a stalled disk does not delay the requests to the others.
        while Instant::now() < self.deadline {
            let pause = match self.round(CHECKPOINT_FRAME_MAX).await? {
                Round::Fetched => return Ok(()),
                // Each offer costs a peer a flush.
                Round::NoSpace(_) => NO_SPACE_PAUSE,
                Round::Interrupted(_) | Round::NoOffer(_) => ROUND_PAUSE,
            };
            tokio::time::sleep_until(self.deadline.min(Instant::now() + pause)).await;
        }
        loop {
            match self.round(CHECKPOINT_FLUSH_MAX).await? {
                Round::Fetched => return Ok(()),
                // Retry an interrupted transfer: a busy peer starts sending only within the longer timeout of a final round.
                Round::Interrupted(_) if self.transfers <= TRANSFERS_UNTIMED => tokio::time::sleep(ROUND_PAUSE).await,
                Round::NoSpace(reason) | Round::Interrupted(reason) | Round::NoOffer(reason) => return Err(self.lost(reason)),
            }
        }
    }

    /// Asks the peers one after another. Each has `head_max` to send the header.
    async fn round(&mut self, head_max: Duration) -> Result<Round, StartError> {
        let (settings, transfers_before) = (self.settings, self.transfers);
        let (shard, mut no_space, mut reasons) = (settings.shard, None, Vec::new());
        for address in &settings.recovery_peers {
            let status = match self.fetch(address, head_max).await? {
                Ok(fetched) => {
                    tracing::warn!(%shard, %address, %fetched, "fetched the state store from a peer");
                    return Ok(Round::Fetched);
                }
                Err(status) => status,
            };
            // The local store has failed, so no other peer can help.
            if let Some(failure) = &*self.store.failed().borrow() {
                return Err(open_failed(settings, failure));
            }
            if is_no_space(&status) {
                tracing::warn!(%shard, %address, %status, "not enough disk space for a peer's checkpoint");
                no_space = Some(format!("{address} has a checkpoint, but this disk needs more free space: {}", status.message()));
            } else {
                tracing::info!(%shard, %address, %status, "could not fetch a checkpoint from a peer");
                reasons.push(format!("{address}: {}", status.message()));
            }
        }
        Ok(match no_space {
            Some(reason) => Round::NoSpace(reason),
            None if self.transfers > transfers_before => Round::Interrupted(reasons.join("; ")),
            None => Round::NoOffer(reasons.join("; ")),
        })
    }

    /// Installs one peer's checkpoint. The inner error is a failed transfer; the outer error is a failure of the local log.
    async fn fetch(&mut self, address: &str, head_max: Duration) -> Result<Result<EntryId, Status>, StartError> {
        self.wait_for_disk().await;
        let offer = match request_checkpoint(self.settings, self.peers, address, Need::Lost(self.purged), head_max).await {
            Ok(offer) => offer,
            Err(status) => return Ok(Err(status)),
        };
        raise_vote(self.settings, self.log, offer.vote).await?;
        let started = Instant::now();
        let taken = offer.take(self.store, self.settings.shards).await;
        // A checkpoint rejected for lack of space does not count as a transfer.
        if !taken.as_ref().is_err_and(is_no_space) {
            self.transfers += 1;
            if self.transfers <= TRANSFERS_UNTIMED {
                self.deadline += started.elapsed();
            }
        }
        Ok(taken)
    }

    /// Waits until a previous install is no longer stalled on the disk. Until then each offer would cost a peer a flush and be
    /// rejected.
    async fn wait_for_disk(&mut self) {
        let since = Instant::now();
        if tokio::time::timeout(DISK_WARN_AFTER, self.store.install_ended()).await.is_err() {
            tracing::warn!(shard = %self.settings.shard, "a checkpoint install is stalled on the local disk; waiting for it");
            self.store.install_ended().await;
        }
        self.deadline += since.elapsed();
    }

    fn lost(&self, reason: String) -> StartError {
        let applied = self.store.applied().map(|id| id.index);
        StartError::StoreLost { shard: self.settings.shard, applied, purged: self.purged.index, reason }
    }
}

fn is_no_space(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted
}

/// Why a checkpoint is needed, and the entry that it must reach.
#[derive(Clone, Copy)]
pub(crate) enum Need {
    Lost(EntryId),
    Repair(EntryId),
}

/// A checkpoint that a peer has started to send.
pub(crate) struct Offer {
    head: proto::CheckpointHead,
    pub applied: EntryId,
    /// The peer's vote. It is at least that of the leader that committed the checkpoint, which may be later than the leader of
    /// its last entry.
    vote: Vote,
    parts: Streaming<proto::CheckpointPart>,
    _connection: Arc<TransferConnection>,
}

pub(crate) async fn request_checkpoint(
    settings: &GroupSettings,
    peers: &Peers,
    address: &str,
    need: Need,
    head_max: Duration,
) -> Result<Offer, Status> {
    let (Need::Lost(needed) | Need::Repair(needed)) = need;
    let probed = peers.probe(address).await?;
    let to = Party::from(&probed.node);
    if to.node_id == peers.identity().node_id {
        return Err(Status::invalid_argument("the address belongs to this node"));
    }
    let is_repair = matches!(need, Need::Repair(_));
    let message = proto::FetchCheckpointRequest { shard: u32::from(settings.shard.0), index_min: needed.index, is_repair };
    let request = peers.request(message, Some(to));
    let connection = peers.link(address)?.transfer_connection()?;
    let mut client = connection.client();
    let response = tokio::time::timeout(FIRST_REQUEST_TIMEOUT, client.fetch_checkpoint(request));
    let mut parts = response.await.map_err(|_| Status::deadline_exceeded("the peer did not respond in time"))??.into_inner();
    let head = take_head(&mut parts, head_max).await?;
    let applied = head.applied.as_ref().map(take_log_id).ok_or_else(|| Status::invalid_argument("applied is missing"))?;
    if applied.index < needed.index {
        return Err(Status::failed_precondition(format!("its checkpoint ends at {}", applied.index)));
    }
    let (applied, vote) = (entry_id(&applied), take_vote(head.vote.as_ref())?);
    // Validate against a locally known term, because the vote is raised permanently before any frame is verified.
    check_response_vote(&vote, &Vote::new(needed.term, needed.leader))?;
    Ok(Offer { head, applied, vote, parts, _connection: connection })
}

impl Offer {
    /// Installs the checkpoint beside the current state of `store`.
    pub async fn receive(mut self, store: &ShardStore, shards: u16) -> Result<CompleteCheckpoint, Status> {
        let installed = take_frames(store, &self.head, shards, &mut self.parts).await?;
        meta_of(&installed, &self.head)?;
        Ok(installed)
    }

    /// Installs the checkpoint as the current state of `store`.
    async fn take(self, store: &ShardStore, shards: u16) -> Result<EntryId, Status> {
        let (applied, installed) = (self.applied, self.receive(store, shards).await?);
        store.switch(installed).await.map_err(|error| Status::internal(error.to_string()))?;
        Ok(applied)
    }
}

/// Raises the local vote to that of the checkpoint's sender, as openraft does before it installs a snapshot. Returns whether the
/// vote was lower.
///
/// Otherwise the node could follow a deposed leader. That leader's entries after the checkpoint would produce a log that cannot
/// be opened, and it would report the truncated entries as lost.
///
/// This grants no vote: a candidate's log is still checked. The vote is saved as uncommitted, so a leader still detects a
/// rollback to an older copy.
async fn raise_vote(settings: &GroupSettings, log: &ShardLog, Vote { leader_id, .. }: Vote) -> Result<bool, StartError> {
    let vote = Vote::new(leader_id.term, leader_id.node_id);
    // An undecodable vote is left for the Raft core to report.
    let is_behind = log.state().vote.is_none_or(|bytes| decode_vote(&bytes).is_ok_and(|voted| voted < vote));
    if is_behind {
        log.save_vote(encode_vote(&vote))
            .await
            .map_err(|error| open_failed(settings, format_args!("raise the vote: {error}")))?;
    }
    Ok(is_behind)
}

/// Makes a log that lacks the last applied entry continue after it. A different entry at that index was never committed, and
/// neither were the later ones. openraft compares terms first, so by itself it only purges a log whose last term is not higher.
async fn align_log(log: &ShardLog, applied: EntryId) -> Result<(), LogError> {
    let state = log.state();
    if state.purged.is_some_and(|purged| purged.index >= applied.index) || log.entry_id(applied.index) == Some(applied) {
        return Ok(());
    }
    if state.last.is_some_and(|last| last.index >= applied.index) {
        log.truncate_after(applied.index.checked_sub(1)).await?;
    }
    log.purge(applied).await
}
