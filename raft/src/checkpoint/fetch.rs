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

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use cairn_storage::log::{LogError, ShardLog};
use cairn_storage::{EntryId, ShardStore};
use tokio::time::Instant;
use tonic::{Code, Status, Streaming};

use super::transfer::{meta_of, take_frames, take_head};
use crate::entry::{decode_ballot, encode_ballot};
use crate::error::StartError;
use crate::identity::Party;
use crate::limits::NO_ROOM_PAUSE;
use crate::limits::{CHECKPOINT_FLUSH_MAX, CHECKPOINT_FRAME_MAX, FIRST_QUESTION_MAX};
use crate::proto;
use crate::settings::GroupSettings;
use crate::store::log_store::entry_id;
use crate::transport::peers::{Peers, TransferLine};
use crate::transport::wire::check_answered;
use crate::transport::wire::{take_ballot, take_log_id};
use crate::type_config::Ballot;

/// Between two rounds of asking peers for a checkpoint.
const ROUND_PAUSE: Duration = Duration::from_millis(250);
/// The operator is told of a wait for the own disk that takes longer.
const DISK_TOLD_AFTER: Duration = Duration::from_secs(5);
/// The time of so many transfers is not that of waiting for a peer: large tables travel for longer, and may break off.
const TRANSFERS_UNTIMED: u32 = 3;

/// Fetches the tables from a peer if they are lost, and makes the log go on from them.
pub(crate) async fn make_good(
    settings: &GroupSettings,
    log: &ShardLog,
    tables: &ShardStore,
    peers: &Peers,
) -> Result<(), StartError> {
    let applied = tables.applied().map(|id| id.index);
    if let Some(purged) = log.state().purged
        && applied < Some(purged.index)
    {
        tracing::warn!(shard = %settings.shard, ?applied, purged = purged.index, "the tables are lost");
        let end = Instant::now() + settings.recovery_deadline;
        Fetch { settings, log, tables, peers, purged, end, transfers: 0 }.run().await?;
    }
    // Also after a crash between the switch to a checkpoint and the cut.
    let Some(applied) = tables.applied() else { return Ok(()) };
    // Else it could be elected in an earlier term than that of its last entry: nothing would be committed, and the log not open again.
    if raise_vote(settings, log, Ballot::new(applied.term, applied.leader)).await? {
        tracing::error!(shard = %settings.shard, %applied, "the log is an older copy than the tables: what came behind them is lost here");
    }
    follow_tables(log, applied).await.map_err(|error| broken(settings, format_args!("cut the log: {error}")))
}

fn broken(settings: &GroupSettings, reason: impl Display) -> StartError {
    StartError::Broken { shard: settings.shard, reason: reason.to_string() }
}

/// The search for a checkpoint that reaches to where the log is purged.
struct Fetch<'a> {
    settings: &'a GroupSettings,
    log: &'a ShardLog,
    tables: &'a ShardStore,
    peers: &'a Peers,
    purged: EntryId,
    /// From then on a round is the last one.
    end: Instant,
    /// How many were begun.
    transfers: u32,
}

/// What has come of asking each peer once; where it was in vain, with the reason for the operator.
enum Round {
    Fetched,
    /// Stands before whatever the others say: it is for the operator to mend, here.
    NoRoom(String),
    /// A peer had begun to send.
    BrokeOff(String),
    NoOffer(String),
}

impl Fetch<'_> {
    /// Asks the peers round after round, until one gives it.
    async fn run(mut self) -> Result<(), StartError> {
        if self.settings.recovery_peers.is_empty() {
            return Err(self.lost("there is no peer to ask".to_owned()));
        }
        // Until then one whose disk hangs is not to keep the others from being asked.
        while Instant::now() < self.end {
            let pause = match self.round(CHECKPOINT_FRAME_MAX).await? {
                Round::Fetched => return Ok(()),
                // Each offer costs a peer a flush.
                Round::NoRoom(_) => NO_ROOM_PAUSE,
                Round::BrokeOff(_) | Round::NoOffer(_) => ROUND_PAUSE,
            };
            tokio::time::sleep_until(self.end.min(Instant::now() + pause)).await;
        }
        loop {
            match self.round(CHECKPOINT_FLUSH_MAX).await? {
                Round::Fetched => return Ok(()),
                // Who has begun to send is asked again: a busy peer does so only in a last round.
                Round::BrokeOff(_) if self.transfers <= TRANSFERS_UNTIMED => tokio::time::sleep(ROUND_PAUSE).await,
                Round::NoRoom(reason) | Round::BrokeOff(reason) | Round::NoOffer(reason) => return Err(self.lost(reason)),
            }
        }
    }

    /// Asks the peers in turn; each has so long to begin.
    async fn round(&mut self, head_max: Duration) -> Result<Round, StartError> {
        let (settings, transfers_before) = (self.settings, self.transfers);
        let (shard, mut no_room, mut reasons) = (settings.shard, None, Vec::new());
        for address in &settings.recovery_peers {
            let status = match self.fetch(address, head_max).await? {
                Ok(fetched) => {
                    tracing::warn!(%shard, %address, %fetched, "fetched the tables from a peer");
                    return Ok(Round::Fetched);
                }
                Err(status) => status,
            };
            // No other peer can help that.
            if let Some(failure) = &*self.tables.failed().borrow() {
                return Err(broken(settings, failure));
            }
            if is_no_room(&status) {
                tracing::warn!(%shard, %address, %status, "a peer has the tables, and this disk has no room for them");
                no_room = Some(format!("{address} has them, but room must be made on this disk: {}", status.message()));
            } else {
                tracing::info!(%shard, %address, %status, "a peer gave no checkpoint");
                reasons.push(format!("{address}: {}", status.message()));
            }
        }
        Ok(match no_room {
            Some(reason) => Round::NoRoom(reason),
            None if self.transfers > transfers_before => Round::BrokeOff(reasons.join("; ")),
            None => Round::NoOffer(reasons.join("; ")),
        })
    }

    /// Takes one peer's checkpoint, or says why not. The outer error is of the own log.
    async fn fetch(&mut self, address: &str, head_max: Duration) -> Result<Result<EntryId, Status>, StartError> {
        self.wait_for_disk().await;
        let offer = match ask(self.settings, self.peers, address, self.purged, head_max).await {
            Ok(offer) => offer,
            Err(status) => return Ok(Err(status)),
        };
        raise_vote(self.settings, self.log, offer.ballot).await?;
        let begun = Instant::now();
        let taken = offer.take(self.tables, self.settings.shards).await;
        // What there is no room for does not begin to travel.
        if !taken.as_ref().is_err_and(is_no_room) {
            self.transfers += 1;
            if self.transfers <= TRANSFERS_UNTIMED {
                self.end += begun.elapsed();
            }
        }
        Ok(taken)
    }

    /// A disk that hangs under the transfer before is waited for: each offer would cost a peer a flush, and be refused.
    async fn wait_for_disk(&mut self) {
        let since = Instant::now();
        if tokio::time::timeout(DISK_TOLD_AFTER, self.tables.install_ended()).await.is_err() {
            tracing::warn!(shard = %self.settings.shard, "this node's disk hangs under a checkpoint: it is waited for");
            self.tables.install_ended().await;
        }
        self.end += since.elapsed();
    }

    fn lost(&self, reason: String) -> StartError {
        let applied = self.tables.applied().map(|id| id.index);
        StartError::TablesLost { shard: self.settings.shard, applied, purged: self.purged.index, reason }
    }
}

fn is_no_room(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted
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
    async fn take(mut self, tables: &ShardStore, shards: u16) -> Result<EntryId, Status> {
        let installed = take_frames(tables, &self.head, shards, &mut self.parts).await?;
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
async fn raise_vote(settings: &GroupSettings, log: &ShardLog, Ballot { leader_id, .. }: Ballot) -> Result<bool, StartError> {
    let ballot = Ballot::new(leader_id.term, leader_id.node_id);
    // One that cannot be read is for consensus to find.
    let is_behind = log.state().vote.is_none_or(|vote| decode_ballot(&vote).is_ok_and(|voted| voted < ballot));
    if is_behind {
        log.save_vote(encode_ballot(&ballot)).await.map_err(|error| broken(settings, format_args!("raise the vote: {error}")))?;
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
