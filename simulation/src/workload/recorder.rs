//! Records one client's requests and responses in the history.

use std::time::Duration;

use cairn_client::{
    Appended, Beginning, Criteria, Error, HighestReply, Journal, JournalWriter, Replay, SaveReply, ShardEvent, Snapshot,
    StoredEvent, WriteOutcome,
};
use cairn_machine::{PersistenceId, Refusal};
use tokio::time::Instant;

use crate::history::{
    Bounds, Call, Ending, Fresh, History, Numbered, OperationId, Outcome, ReadEvent, ReadSnapshot, Response, Written,
};
use crate::injected_bugs::{self, Bug};
use crate::workload::payload::Stamp;

/// One client's handle to the history.
#[derive(Clone, Debug)]
pub struct Recorder {
    client: u16,
    history: History,
    bug: Option<Bug>,
}

impl Recorder {
    /// Creates the recorder of a client.
    pub fn new(client: u16, history: History, bug: Option<Bug>) -> Self {
        Self { client, history, bug }
    }

    /// Time since the start of the history.
    pub fn now(&self) -> Duration {
        self.history.now()
    }

    /// Records the start of an operation.
    pub fn begin(&self, persistence_id: &str, call: Call) -> OperationId {
        self.history.begin(self.client, persistence_id, call)
    }

    /// Records an operation that started earlier.
    pub fn begin_at(&self, began: Duration, persistence_id: &str, call: Call) -> OperationId {
        self.history.begin_at(began, self.client, persistence_id, call)
    }

    /// Records an operation's result.
    pub fn end(&self, id: OperationId, outcome: Result<Response, Error>) {
        self.history.end(id, injected_bugs::reported_outcome(self.bug, outcome_of(outcome)));
    }

    /// Records an invalid response.
    pub fn end_wrong(&self, id: OperationId, what: String) {
        self.history.end(id, Outcome::Wrong(what));
    }

    /// Records the start of a write that follows everything the writer has submitted.
    pub(crate) fn begin_write(&self, writer: &JournalWriter, atomic_writes: Vec<Vec<Numbered>>) -> OperationId {
        let call = Call::Write {
            writer: writer.writer_id().as_str().to_owned(),
            epoch: writer.epoch().map(|epoch| epoch.0),
            after: Some(writer.submitted().0),
            atomic_writes,
        };
        self.begin(writer.persistence_id().as_str(), call)
    }

    /// Reads and records the highest sequence number.
    pub(crate) async fn highest(&self, journal: &Journal, fresh: Fresh, node: Option<u64>) -> Result<HighestReply, Error> {
        self.highest_by(journal.persistence_id(), Call::Highest { fresh, node }, journal.highest()).await
    }

    /// Like `highest`, for any call that returns it.
    pub(crate) async fn highest_by(
        &self,
        persistence_id: &PersistenceId,
        call: Call,
        reading: impl Future<Output = Result<HighestReply, Error>>,
    ) -> Result<HighestReply, Error> {
        let id = self.begin(persistence_id.as_str(), call);
        let outcome = reading.await;
        self.end(id, outcome.as_ref().map(highest).map_err(Clone::clone));
        outcome
    }

    /// Loads and records the newest snapshot within bounds.
    pub(crate) async fn load(&self, journal: &Journal, criteria: Criteria) {
        let id = self.begin(journal.persistence_id().as_str(), Call::LoadSnapshot(bounds(&criteria)));
        let loaded = match journal.load_snapshot(criteria).await {
            Err(error) => return self.end(id, Err(error)),
            Ok(loaded) => loaded,
        };
        self.end_load(id, journal.persistence_id(), loaded.as_ref());
    }

    /// Verifies and records the result of a load. Returns the snapshot if there is one and it is valid.
    pub(crate) fn end_load(
        &self,
        id: OperationId,
        persistence_id: &PersistenceId,
        loaded: Option<&Snapshot>,
    ) -> Option<ReadSnapshot> {
        let read = loaded.map(|snapshot| {
            let number = snapshot.info.sequence_number;
            let stamp = Stamp::of_snapshot(persistence_id, snapshot)?;
            Ok::<_, String>(ReadSnapshot { number: number.0, timestamp: snapshot.info.timestamp, stamp })
        });
        match read.transpose() {
            Ok(read) => {
                self.end(id, Ok(Response::Loaded(read)));
                read
            }
            Err(wrong) => {
                self.end_wrong(id, wrong);
                None
            }
        }
    }
}

/// The response to a read of the highest sequence number.
pub(crate) fn highest(reply: &HighestReply) -> Response {
    Response::Highest { highest: reply.highest.0, deleted_to: reply.deleted_to.0, epoch: reply.epoch.0, saves: reply.saves.0 }
}

/// The response to a claim.
pub(crate) fn claimed(writer: &JournalWriter) -> Response {
    Response::Claimed { epoch: writer.epoch().expect("claimed").0, highest: writer.submitted().0 }
}

/// The response to a save.
pub(crate) fn saved(reply: SaveReply) -> Response {
    Response::Saved { timestamp: reply.timestamp, save_number: reply.save_number.0 }
}

/// A journal's persistence id and first position.
pub(crate) fn first_position(beginning: Beginning) -> (String, u64) {
    (beginning.persistence_id.as_str().to_owned(), beginning.position.0)
}

pub(crate) fn bounds(criteria: &Criteria) -> Bounds {
    Bounds {
        numbers: (criteria.sequence_number_min.0, criteria.sequence_number_max.0),
        timestamps: (criteria.timestamp_min, criteria.timestamp_max),
    }
}

/// What a reader received from a replay.
pub(crate) struct Drained {
    /// The events received.
    pub events: Vec<ReadEvent>,
    /// The error that ended the stream, if any.
    pub failed: Option<Error>,
    /// The reader's longest wait for the next item.
    pub waited: Duration,
}

/// Reads a replay to its end, calling `pause` after each event.
///
/// # Errors
/// An event is invalid, or the stream ended early without an error.
pub(crate) async fn drain(
    persistence_id: &PersistenceId,
    replay: &mut Replay,
    mut pause: impl AsyncFnMut(),
) -> Result<Drained, String> {
    let mut drained = Drained { events: Vec::new(), failed: None, waited: Duration::ZERO };
    loop {
        let wait_start = Instant::now();
        let next = replay.next().await;
        drained.waited = drained.waited.max(wait_start.elapsed());
        match next {
            Ok(Some(event)) => drained.events.push(read_event(persistence_id, &event)?),
            Ok(None) if replay.end().is_none() => return Err("a replay ended without an end marker or an error".to_owned()),
            Ok(None) => return Ok(drained),
            Err(error) => return Ok(Drained { failed: Some(error), ..drained }),
        }
        pause().await;
    }
}

/// The result of a complete or partial replay.
pub(crate) fn replayed(drained: Drained, replay: &Replay) -> Response {
    let end = match (replay.end(), &drained.failed) {
        (_, Some(Error::Gone { .. })) => Ending::Gone,
        (Some(end), _) => Ending::Whole { highest: end.highest.0, deleted_to: end.deleted_to.0 },
        (None, _) => Ending::Broken,
    };
    Response::Replayed { events: drained.events, end, waited: drained.waited }
}

/// Classifies a response or an error of the client library.
pub fn outcome_of(outcome: Result<Response, Error>) -> Outcome {
    match outcome {
        Ok(response) => Outcome::Ok(response),
        // Server and client must always understand each other, and no fault corrupts the state store.
        Err(error @ (Error::Protocol { .. } | Error::Invalid { .. } | Error::Damaged { .. })) => {
            Outcome::Wrong(error.to_string())
        }
        // Use the same format as for rejections of single atomic writes.
        Err(error) if error.is_definite() => Outcome::NotApplied(format!("{error:?}")),
        Err(error) => Outcome::Unknown(error.to_string()),
    }
}

pub(crate) fn stored(appended: Appended) -> Written {
    Written::Stored { previous: appended.previous.0, position: appended.position.0, timestamp: appended.timestamp.0 }
}

pub(crate) fn written(outcome: WriteOutcome) -> Written {
    match outcome {
        WriteOutcome::Stored { previous, position, timestamp } => {
            Written::Stored { previous: previous.0, position: position.0, timestamp: timestamp.0 }
        }
        WriteOutcome::Refused(Refusal::Forgotten) => Written::Forgotten,
        WriteOutcome::Refused(refusal) => Written::Refused(format!("{refusal:?}")),
    }
}

/// Verifies a stored event and converts it for the history.
fn read_event(persistence_id: &PersistenceId, stored: &StoredEvent) -> Result<ReadEvent, String> {
    let stamp = Stamp::of_event(persistence_id, &stored.event)?;
    Ok(ReadEvent {
        number: stored.event.sequence_number.0,
        stamp,
        position: stored.position.0,
        write_first: stored.write_first.0,
        writer: stored.writer.as_str().to_owned(),
        timestamp: stored.timestamp.0,
        deleted: stored.deleted,
    })
}

/// Like `read_event` for a followed event, together with its persistence id.
pub(crate) fn read_followed(ShardEvent { persistence_id, stored }: &ShardEvent) -> Result<(String, ReadEvent), String> {
    Ok((persistence_id.as_str().to_owned(), read_event(persistence_id, stored)?))
}
