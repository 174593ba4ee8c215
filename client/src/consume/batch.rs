//! A batch of a consumer group, and its answer.
//!
//! Invariant: a batch is answered exactly once, and only on the stream that delivered it. Batch ids repeat across streams.

use std::fmt::Display;

use cairn_api::event::persistence_id;
use cairn_api::v1;
use cairn_api::v1::consume_request::{Fail, Kind};
use cairn_machine::{Invalid, PersistenceId, Position, StoredEvent};
use futures::channel::mpsc::UnboundedSender;
use tokio::sync::watch;

/// How much of an error the cluster keeps.
const ERROR_BYTES_MAX: usize = 200;

/// Consecutive matching events of one journal, in a [`Batch`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumedJournal {
    /// The persistence id of the journal.
    pub persistence_id: PersistenceId,
    /// The events, in order.
    pub events: Vec<StoredEvent>,
    /// One for each event, or none if all are 0.
    generations: Vec<i64>,
}

/// Identifies an event among those of its persistence id. It rises within the id, and is the same in every delivery. Unlike a
/// sequence number, it is never used for another event, even after a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EventKey {
    /// 0 until the cluster is restored. Each restore draws a higher one for the events that are written after it.
    pub generation: i64,
    /// The event's position in its shard.
    pub position: Position,
}

impl ConsumedJournal {
    /// Returns every event with its key.
    pub fn keyed_events(&self) -> impl Iterator<Item = (EventKey, &StoredEvent)> {
        let generations = self.generations.iter().copied().chain(std::iter::repeat(0));
        generations.zip(&self.events).map(|(generation, stored)| (EventKey { generation, position: stored.position }, stored))
    }
}

/// An item of a [`Consumer`](crate::Consumer). Process its events, then call [`ack`](Self::ack) or [`fail`](Self::fail). A batch that
/// is dropped without an answer, as in a panic, counts as failed.
#[derive(derive_more::Debug)]
#[must_use = "a batch that is dropped without `ack` counts as failed"]
pub struct Batch {
    /// The events, by persistence id.
    pub journals: Vec<ConsumedJournal>,
    /// The assignment epoch. It rises whenever ids move between members, so a destination can refuse the write of a member that has
    /// stalled and lost its ids. It never falls.
    pub epoch: u64,
    #[debug(skip)]
    answer: Answer,
}

impl Batch {
    pub(super) fn read(message: v1::ConsumeResponse, link: &Link) -> Result<Self, Invalid> {
        let journal = |wire: v1::ConsumedJournal| {
            let events = wire.events.into_iter().map(TryInto::try_into).collect::<Result<_, Invalid>>()?;
            Ok(ConsumedJournal { persistence_id: persistence_id(wire.persistence_id)?, events, generations: wire.generations })
        };
        let journals = message.journals.into_iter().map(journal).collect::<Result<_, Invalid>>()?;
        Ok(Self { journals, epoch: message.epoch, answer: Answer { batch_id: message.batch_id, link: link.clone(), kind: None } })
    }

    /// Returns every event with its persistence id, one journal after another.
    pub fn events(&self) -> impl Iterator<Item = (&PersistenceId, &StoredEvent)> {
        self.journals.iter().flat_map(|journal| journal.events.iter().map(|event| (&journal.persistence_id, event)))
    }

    /// Reports that every event is processed. It does not wait: if the answer is lost, the events are delivered again.
    pub fn ack(mut self) {
        self.answer.kind = Some(Kind::Ack(self.answer.batch_id));
    }

    /// Reports that the batch could not be processed. Its events are delivered again in smaller batches, and an id whose event keeps
    /// failing on a member that handles others is parked. Operators see the first 200 bytes of `error`.
    pub fn fail(mut self, error: impl Display) {
        self.answer.kind = Some(self.answer.failure(&error.to_string()));
    }

    /// Waits until an answer can no longer count, and returns the reason. That is when the member loses its connection, exceeds the
    /// ack timeout or leaves. Another member may be processing the events by then, so long work should stop.
    pub async fn revoked(&self) -> String {
        let mut ended = self.answer.link.ended.subscribe();
        let reason = ended.wait_for(Option::is_some).await.expect("the link holds a sender");
        reason.clone().unwrap_or_default()
    }
}

/// Sent when it is dropped.
struct Answer {
    batch_id: u64,
    link: Link,
    kind: Option<Kind>,
}

impl Answer {
    fn failure(&self, error: &str) -> Kind {
        Kind::Fail(Fail { batch_id: self.batch_id, error: error[..error.floor_char_boundary(ERROR_BYTES_MAX)].to_owned() })
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        let kind = self.kind.take().unwrap_or_else(|| self.failure("the member dropped the batch without an answer"));
        self.link.send(kind);
    }
}

/// The sending side of one stream. The window bounds its queue.
#[derive(Clone)]
pub(super) struct Link {
    requests: UnboundedSender<v1::ConsumeRequest>,
    /// Why it was closed.
    ended: watch::Sender<Option<String>>,
}

impl Link {
    pub(super) fn new(requests: UnboundedSender<v1::ConsumeRequest>) -> Self {
        Self { requests, ended: watch::Sender::new(None) }
    }

    /// Does nothing once the link is closed.
    pub(super) fn send(&self, kind: Kind) {
        drop(self.requests.unbounded_send(v1::ConsumeRequest { kind: Some(kind) }));
    }

    /// Revokes the unanswered batches, and ends the stream after the queued answers. The first reason is kept.
    pub(super) fn close(&self, reason: &str) {
        self.requests.close_channel();
        self.ended.send_modify(|ended| _ = ended.get_or_insert_with(|| reason.to_owned()));
    }

    pub(super) fn is_closed(&self) -> bool {
        self.ended.borrow().is_some()
    }
}
