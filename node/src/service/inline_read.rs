//! Short reads: a replay or a recovery that is asked for in a pipeline, and answered there as a whole.
//!
//! A call of its own costs more than a hundred events do, and those that come in one message share a barrier or an entry (decision 40).
//!
//! Invariants
//! - An answer is all messages of the call, made by the code that makes those, or it is declined: one replay is of one state.
//! - It fails only where the call would not have opened. Whatever else goes wrong declines it: a failure would say that nothing was claimed.
//! - Nobody can take one back, so none waits long for the tables, and a claim is tried once: else one that was given up could fence the
//!   incarnation that has come in its place.

use std::time::Duration;

use cairn_api::v1::{Failure, ShortAnswer};
use cairn_api::{Freshness, Recover, Replay, SHORT_ANSWER_BYTES_MAX, TooLong, reply};
use cairn_machine::{Head, PersistenceId, SequenceNumber};
use cairn_storage::store::Watermarks;
use tokio::time::{Instant, timeout};

use super::stream::{End, Outlet};
use super::{recover, replay};
use crate::shards::{Awaits, Core, Shard};

/// How long the tables are waited for, before the quorum is asked and again after it. Beside such a wait a call costs nothing.
const TABLES_WAIT_MAX: Duration = Duration::from_millis(250);

/// What is asked for.
pub(super) enum ShortRead {
    Replay(Replay),
    Recover(Recover),
}

impl ShortRead {
    pub(super) fn persistence_id(&self) -> &PersistenceId {
        match self {
            Self::Replay(replay) => &replay.persistence_id,
            Self::Recover(recover) => &recover.persistence_id,
        }
    }

    pub(super) fn awaits(&self) -> Awaits {
        match self {
            Self::Replay(replay) => replay.freshness.into(),
            Self::Recover(Recover { writer: Some(_), .. }) => Awaits::Commit,
            Self::Recover(_) => Awaits::Quorum,
        }
    }

    pub(super) async fn answer(self, core: &Core, shard: &Shard, deadline: Instant) -> Result<ShortAnswer, Failure> {
        let mut answer = ShortAnswer::default();
        let Ok(Some(head)) = timeout(TABLES_WAIT_MAX, self.head_if_short(shard)).await else { return Ok(answer.declined()) };
        let claimed = match &self {
            Self::Recover(recover @ Recover { writer: Some(writer), .. }) => {
                core.may_propose(shard)?;
                match recover::claim_once(core, recover, writer, &head, deadline).await? {
                    Err(refusal) if recover::is_overtaken(&refusal) => return Ok(answer.declined()),
                    claimed => Some(reply::answer(claimed)?),
                }
            }
            _ => shard.freshen(self.awaits(), deadline).await.map(|()| None)?,
        };
        answer.claimed = claimed.is_some();
        let sending = async {
            match self {
                Self::Replay(replay) => replay::events(core, shard, replay.into(), &mut answer, |events| events).await,
                Self::Recover(recover) => recover::send(core, shard, recover, claimed, &mut answer).await,
            }
        };
        let is_whole = matches!(timeout(TABLES_WAIT_MAX, sending).await, Ok(Ok(())));
        Ok(if is_whole { answer } else { answer.declined() })
    }

    /// The journal's head, if this replica has the number that is asked for and the answer is worth a try. The replica may be behind: then
    /// the guess is worse, and no answer is.
    async fn head_if_short(&self, shard: &Shard) -> Option<Head> {
        let head = match self {
            Self::Replay(Replay { persistence_id, freshness: Freshness::AtLeast(number), .. }) => {
                shard.head_at_least(persistence_id, *number).await.ok()??
            }
            _ => shard.head(self.persistence_id()).await.ok()?,
        };
        let (after, to, max) = match self {
            Self::Replay(replay) => {
                let hidden_to = Watermarks::from(&head).hidden_to(replay.include_deleted);
                (hidden_to.max(SequenceNumber(replay.from.0 - 1)), replay.to, replay.max)
            }
            Self::Recover(recover) => {
                let snapshot = match recover.criteria.filter(|_| head.snapshots > 0) {
                    Some(criteria) => shard.tables().latest_snapshot(&recover.persistence_id, criteria).await.ok()?,
                    None => None,
                };
                let (covered_to, bytes) = snapshot.map(|record| (record.sequence_number, record.bytes_total)).unwrap_or_default();
                if bytes >= SHORT_ANSWER_BYTES_MAX as u64 {
                    return None;
                }
                (head.deleted_to.max(covered_to), recover.to, recover.max)
            }
        };
        let events_max = to.min(head.highest).0.saturating_sub(after.0).min(max);
        (events_max <= replay::PAGE_EVENTS_MAX as u64).then_some(head)
    }
}

impl<M: prost::Message> Outlet<M> for ShortAnswer {
    async fn put(&mut self, message: M) -> Result<(), End> {
        self.push(&message).map_err(|TooLong| End::Gone)
    }
}
