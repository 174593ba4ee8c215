//! Inline reads: small replays and recoveries that are requested on a pipeline and returned in one response.
//!
//! A separate RPC costs more than reading a hundred events, and inline reads in the same message share one read barrier or log
//! entry.
//!
//! Invariants
//! - A response holds all the messages of the equivalent RPC, built by the same code, or the read is declined. A replay always
//!   reads one consistent state.
//! - A read fails only where the RPC would have failed to open. Any other error declines it, because a failure would imply that
//!   nothing was claimed.
//! - An inline read cannot be cancelled, so state store waits are short and a claim is attempted only once. Otherwise an
//!   abandoned claim could fence the writer that replaced it.

use std::time::Duration;

use cairn_api::v1::{Failure, ShortAnswer};
use cairn_api::{Freshness, INLINE_RESPONSE_BYTES_MAX, Recover, Replay, TooLong};
use cairn_machine::{Head, PersistenceId, SequenceNumber};
use cairn_storage::store::Watermarks;
use tokio::time::{Instant, timeout};

use super::journal_reader::PAGE_EVENTS_MAX;
use super::stream::{End, Outlet};
use super::{recover, replay};
use crate::core::{Awaits, Core, Shard};
use crate::limits::memory::{Account, Reservation};
use crate::write::forwarding::Routing;

/// Timeout for the state store, applied before and again after contacting the quorum. Compared with such a wait, a separate RPC
/// is cheap.
const STORE_WAIT_MAX: Duration = Duration::from_millis(250);

/// An inline read request.
pub(crate) enum InlineRead {
    Replay(Replay),
    Recover(Recover),
}

impl InlineRead {
    pub(crate) fn persistence_id(&self) -> &PersistenceId {
        match self {
            Self::Replay(replay) => &replay.persistence_id,
            Self::Recover(recover) => &recover.persistence_id,
        }
    }

    pub(crate) fn awaits(&self) -> Awaits {
        match self {
            Self::Replay(replay) => replay.freshness.into(),
            Self::Recover(Recover { writer: Some(_), .. }) => Awaits::Commit,
            Self::Recover(_) => Awaits::Quorum,
        }
    }

    pub(crate) async fn execute(
        self,
        core: &Core,
        shard: &Shard,
        account: &Account,
        mut routing: Routing,
        deadline: Instant,
    ) -> Result<ShortAnswer, Failure> {
        let mut response = ShortAnswer::default();
        if self.awaits() == Awaits::Commit {
            routing = recover::prepare_claim(core, shard, routing, deadline).await?;
        }
        let Ok(Some(head)) = timeout(STORE_WAIT_MAX, self.head_if_small(shard)).await else { return Ok(response.declined()) };
        let claimed = match &self {
            Self::Recover(recover @ Recover { writer: Some(writer), .. }) => {
                match recover::claim_once(core, recover, writer, &head, routing, deadline).await {
                    Err(failure) if recover::is_overtaken(&failure) => return Ok(response.declined()),
                    claimed => Some(claimed?),
                }
            }
            _ => shard.freshen(self.awaits(), deadline).await.map(|()| None)?,
        };
        response.claimed = claimed.is_some();
        let mut outlet = Inline { response: &mut response, account };
        let sending = async {
            match self {
                Self::Replay(replay) => replay::send(core, shard, &replay, None, &mut outlet, |events| events).await,
                Self::Recover(recover) => recover::send(core, shard, recover, claimed, &mut outlet).await,
            }
        };
        let is_complete = matches!(timeout(STORE_WAIT_MAX, sending).await, Ok(Ok(())));
        Ok(if is_complete { response } else { response.declined() })
    }

    /// The journal's head, if this replica has the requested sequence number and the response is likely to fit. A stale replica
    /// only makes this estimate worse, never the response.
    async fn head_if_small(&self, shard: &Shard) -> Option<Head> {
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
                    Some(criteria) => shard.store().latest_snapshot(&recover.persistence_id, criteria).await.ok()?,
                    None => None,
                };
                let (covered_to, bytes) = snapshot.map(|record| (record.sequence_number, record.bytes_total)).unwrap_or_default();
                if bytes >= INLINE_RESPONSE_BYTES_MAX as u64 {
                    return None;
                }
                (head.deleted_to.max(covered_to), recover.to, recover.max)
            }
        };
        let events_max = to.min(head.highest).0.saturating_sub(after.0).min(max);
        (events_max <= PAGE_EVENTS_MAX as u64).then_some(head)
    }
}

/// Collects the messages of an inline read.
struct Inline<'a> {
    response: &'a mut ShortAnswer,
    account: &'a Account,
}

impl<M: prost::Message> Outlet<M> for Inline<'_> {
    async fn reserve(&self, bytes: usize) -> Result<Reservation, End> {
        Ok(self.account.reserve_response(bytes).await)
    }

    /// Smaller pages would save nothing, because the response holds them all.
    fn page_bytes(&self, target: usize) -> usize {
        target
    }

    async fn put(&mut self, message: M) -> Result<(), End> {
        self.response.push(&message).map_err(|TooLong| End::Gone)
    }
}
