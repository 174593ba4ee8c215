//! Fixtures for cases: the subject, and per-case journals with helper methods.

use std::cell::RefCell;
use std::time::Duration;

use bytes::Bytes;
use cairn_client::{
    Criteria, Deletion, Error, Event, NewSnapshot, Payload, PersistenceId, SequenceNumber, Snapshot, StoredEvent, Write,
    WriteOutcome, WriteReply, WriterId,
};
use futures::StreamExt;

use super::read_side::ReadSide;
use super::report::Measured;
use super::subject::{Capability, Effort, Subject};
use super::violation::{Verdict, Violation, holds, same};
use crate::ActorSystem;
use crate::store::{Answer, Claim, RecoverRequest, Recovered, Store};

/// The maximum number of attempts of a call that the store did not serve.
const ATTEMPTS_MAX: u32 = 60;
/// The delay between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Both deletion modes.
pub(super) const DELETIONS: [Deletion; 2] = [Deletion::Logical, Deletion::Permanent];
/// An unbounded sequence number or count.
pub(super) const NO_BOUND: u64 = SequenceNumber::MAX.0;

/// The context of a running case.
pub(super) struct CaseContext<'a> {
    pub(super) subject: &'a dyn Subject,
    case: &'static str,
    measured: RefCell<Vec<Measured>>,
}

impl<'a> CaseContext<'a> {
    pub(super) fn new(subject: &'a dyn Subject, case: &'static str) -> Self {
        Self { subject, case, measured: RefCell::default() }
    }

    /// Records a measurement for the report.
    pub(super) fn measured(&self, measured: Measured) {
        self.measured.borrow_mut().push(measured);
    }

    pub(super) fn into_measured(self) -> Vec<Measured> {
        self.measured.into_inner()
    }

    pub(super) fn store(&self) -> &'a dyn Store {
        self.subject.store()
    }

    pub(super) fn effort(&self) -> Effort {
        self.subject.effort()
    }

    /// A payload that the store must refuse, for cases that need [`Capability::Rejection`].
    pub(super) fn unstorable(&self) -> Result<Payload, Violation> {
        self.subject.unstorable().ok_or_else(|| Violation::new("the subject provides no unstorable payload"))
    }

    /// Persistent actors on the store, for cases that need [`Capability::Actors`].
    pub(super) fn actors(&self) -> Result<ActorSystem, Violation> {
        self.subject.actors().ok_or_else(|| Violation::new("the subject provides no actor system"))
    }

    /// The store's queries, for cases that need [`Capability::Queries`].
    pub(super) fn read_side(&self) -> Result<Box<dyn ReadSide + 'a>, Violation> {
        self.subject.read_side().ok_or_else(|| Violation::new("the subject has no read side"))
    }

    /// A new journal that belongs to this case.
    pub(super) fn journal(&self, name: &str) -> Sample<'a> {
        let text = format!("{}{}-{name}", self.subject.prefix(), self.case);
        self.journal_named(text)
    }

    /// A journal with exactly this persistence id.
    pub(super) fn journal_named(&self, name: impl Into<String>) -> Sample<'a> {
        let persistence_id = PersistenceId::new(name.into()).expect("case names form valid persistence ids");
        let writer = WriterId::new("writer-1").expect("a valid writer id");
        Sample { store: self.store(), persistence_id, writer, has_atomic_writes: self.subject.can(Capability::AtomicWrites) }
    }

    /// A journal with events 1 to 5, "a-1" to "a-5". The last two are one atomic write if the store supports that.
    pub(super) async fn five_events(&self) -> Result<Sample<'a>, Violation> {
        let sample = self.journal("1");
        sample.store_five().await?;
        self.between().await;
        Ok(sample)
    }

    /// Runs the subject's `between` hook, which may inject a fault after the case's setup.
    pub(super) async fn between(&self) {
        self.subject.between(self.case).await;
    }
}

/// One journal and its snapshots.
pub(super) struct Sample<'a> {
    pub(super) store: &'a dyn Store,
    pub(super) persistence_id: PersistenceId,
    pub(super) writer: WriterId,
    /// Whether the store supports several events in one atomic write.
    has_atomic_writes: bool,
}

/// An event with a text payload.
pub(super) fn event(number: u64, text: impl Into<Bytes>) -> Event {
    Event { sequence_number: SequenceNumber(number), payload: text_payload(text), ..Event::default() }
}

pub(super) fn text_payload(text: impl Into<Bytes>) -> Payload {
    Payload { bytes: text.into(), ..Payload::default() }
}

/// The event with this number in a journal's initial contents.
pub(super) fn first_event(number: u64) -> Event {
    event(number, format!("a-{number}"))
}

/// Retries a call while its outcome is unknown or the store is unavailable.
pub(super) async fn retrying<'a, T>(mut attempt: impl FnMut() -> Answer<'a, T>) -> Result<T, Error> {
    let mut attempts = 1;
    loop {
        match attempt().await {
            Err(Error::Unknown { .. } | Error::Unavailable { .. }) if attempts < ATTEMPTS_MAX => {
                attempts += 1;
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            outcome => return outcome,
        }
    }
}

impl<'a> Sample<'a> {
    /// The same journal through another connection or with another writer.
    pub(super) fn by(&self, store: &'a dyn Store, writer: &str) -> Self {
        let writer = WriterId::new(writer).expect("a valid writer id");
        Self { store, persistence_id: self.persistence_id.clone(), writer, has_atomic_writes: self.has_atomic_writes }
    }

    /// Builds a write by this journal's writer.
    pub(super) fn request(&self, atomic_writes: Vec<Vec<Event>>) -> Write {
        let persistence_id = self.persistence_id.clone();
        Write { persistence_id, writer: self.writer.clone(), epoch: None, after: None, atomic_writes }
    }

    /// Groups events into one atomic write if the store supports that, and one each otherwise. For cases that do not test
    /// atomicity.
    pub(super) fn together(&self, events: Vec<Event>) -> Vec<Vec<Event>> {
        if self.has_atomic_writes { vec![events] } else { events.into_iter().map(|event| vec![event]).collect() }
    }

    /// Retries a write until its outcome is known.
    pub(super) async fn write(&self, write: &Write) -> Result<WriteReply, Error> {
        retrying(|| self.store.write(write)).await
    }

    /// Writes each event as its own atomic write, and checks that all are stored.
    pub(super) async fn store_each(&self, events: impl IntoIterator<Item = Event>) -> Result<SequenceNumber, Violation> {
        self.store_all(events.into_iter().map(|event| vec![event]).collect()).await
    }

    /// Writes atomic writes, and checks that all are stored.
    pub(super) async fn store_all(&self, atomic_writes: Vec<Vec<Event>>) -> Result<SequenceNumber, Violation> {
        stored(self.write(&self.request(atomic_writes)).await?)
    }

    pub(super) async fn store_five(&self) -> Verdict {
        let mut atomic_writes: Vec<_> = (1..=3).map(|number| vec![first_event(number)]).collect();
        atomic_writes.extend(self.together(vec![first_event(4), first_event(5)]));
        let highest = self.store_all(atomic_writes).await?;
        same("the highest number after five events", &highest.0, &5)
    }

    /// Claims the journal for this writer.
    pub(super) async fn claim(&self) -> Result<Claim, Violation> {
        let recovered = self.recover(Some(self.writer.clone()), None, NO_BOUND, NO_BOUND).await?;
        recovered.claim.ok_or_else(|| Violation::new("a claiming recovery returned no claim"))
    }

    /// Claims the journal only if `previous` is still the last claim.
    pub(super) async fn claim_after(&self, previous: &Claim) -> Result<Option<Claim>, Error> {
        let request = RecoverRequest {
            persistence_id: self.persistence_id.clone(),
            writer: Some(self.writer.clone()),
            former_epoch: Some(previous.epoch),
            criteria: None,
            to: SequenceNumber::MAX,
            max: NO_BOUND,
        };
        Ok(retrying(|| self.store.recover(request.clone())).await?.claim)
    }

    pub(super) async fn recover(
        &self,
        writer: Option<WriterId>,
        criteria: Option<Criteria>,
        to: u64,
        max: u64,
    ) -> Result<Recovered, Error> {
        let persistence_id = self.persistence_id.clone();
        let request = RecoverRequest { persistence_id, writer, former_epoch: None, criteria, to: SequenceNumber(to), max };
        retrying(|| self.store.recover(request.clone())).await
    }

    pub(super) async fn highest(&self) -> Result<u64, Violation> {
        Ok(retrying(|| self.store.highest(&self.persistence_id)).await?.0)
    }

    /// Collects a replay.
    pub(super) async fn replay(&self, from: u64, to: u64, max: u64) -> Result<Vec<StoredEvent>, Violation> {
        let mut events = self.store.replay(&self.persistence_id, from..=to, max);
        let mut replayed = Vec::new();
        while let Some(stored) = events.next().await {
            replayed.push(stored?);
        }
        Ok(replayed)
    }

    /// Checks that a replay returns exactly these of the first five events, and that the highest number is 5.
    pub(super) async fn replays(&self, from: u64, to: u64, max: u64, expected: &[u64]) -> Verdict {
        let expected: Vec<_> = expected.iter().map(|number| first_event(*number)).collect();
        self.replays_events(from, to, max, &expected, 5).await
    }

    /// Checks the events, their writer and the highest number, both in a replay and in a recovery.
    pub(super) async fn replays_events(&self, from: u64, to: u64, max: u64, expected: &[Event], highest: u64) -> Verdict {
        let what = format!("replay of {from}..={to}, at most {max}");
        let replayed = self.replay(from, to, max).await?;
        self.are(&what, &replayed, expected)?;
        same(&format!("{what}: the highest number"), &self.highest().await?, &highest)?;
        let recovered = self.recover(None, None, to, max).await?;
        same(&format!("{what}: the highest number in a recovery"), &recovered.highest.0, &highest)?;
        if from <= 1 {
            let replayed: Vec<_> = recovered.events.collect().await;
            let replayed = replayed.into_iter().collect::<Result<Vec<_>, _>>()?;
            self.are(&format!("recovery up to {to}, at most {max}"), &replayed, expected)?;
        }
        Ok(())
    }

    /// Checks that `stored` equals `expected` and was written by this writer.
    pub(super) fn are(&self, what: &str, stored: &[StoredEvent], expected: &[Event]) -> Verdict {
        let found: Vec<_> = stored.iter().map(|stored| stored.event.clone()).collect();
        same(what, &found, &expected.to_vec())?;
        for stored in stored {
            same(&format!("{what}: the writer of {}", stored.event.sequence_number), &stored.writer, &self.writer)?;
            holds(!stored.deleted, || format!("{what}: {} is marked as deleted", stored.event.sequence_number))?;
            holds(stored.timestamp.0 > 0, || format!("{what}: {} has no timestamp", stored.event.sequence_number))?;
        }
        Ok(())
    }

    pub(super) async fn delete_to(&self, to: u64, deletion: Deletion) -> Verdict {
        Ok(retrying(|| self.store.delete_to(&self.persistence_id, SequenceNumber(to), deletion, None)).await?)
    }

    pub(super) async fn save(&self, snapshot: NewSnapshot) -> Result<i64, Violation> {
        Ok(retrying(|| self.store.save(&self.persistence_id, snapshot.clone(), None)).await?)
    }

    pub(super) async fn load(&self, criteria: Criteria) -> Result<Option<Snapshot>, Violation> {
        Ok(retrying(|| self.store.load(&self.persistence_id, criteria)).await?)
    }
}

/// Checks that all atomic writes were stored, and returns the highest number.
pub(super) fn stored(reply: WriteReply) -> Result<SequenceNumber, Violation> {
    for (index, outcome) in reply.outcomes.iter().enumerate() {
        if let WriteOutcome::Refused(refusal) = outcome {
            return Err(Violation::new(format!("atomic write {index} was refused: {refusal:?}")));
        }
    }
    Ok(reply.highest)
}
