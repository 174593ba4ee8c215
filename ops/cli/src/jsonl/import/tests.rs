//! Import tests against the in-memory state machine, with lost responses and concurrent writers.

use std::cell::{Cell, RefCell};

use cairn_machine::limits::FORMER_WRITERS_MAX;
use cairn_machine::{
    AtomicWrite, Batch, Claim, Command, DeleteTo, Event, MemoryStore, Payload, Reply, ShardId, Timestamp, Write, WriterId,
};

use super::*;

mod order;

const SAMPLE: &str = include_str!("../../../data/sample.jsonl");
const SHARDS: u16 = 4;

struct MemoryTarget {
    store: RefCell<MemoryStore>,
    /// The shard of each request in flight.
    in_flight: RefCell<Vec<ShardId>>,
    in_flight_peak: Cell<usize>,
    /// Number of responses to deliver before they start getting lost.
    responses_left: Cell<usize>,
}

#[derive(Debug, thiserror::Error)]
#[error("the response was lost")]
struct Lost;

impl MemoryTarget {
    fn new(responses_left: usize) -> Self {
        Self {
            store: RefCell::new(MemoryStore::new()),
            in_flight: RefCell::default(),
            in_flight_peak: Cell::new(0),
            responses_left: Cell::new(responses_left),
        }
    }

    fn apply(&self, write: Write) -> WriteReply {
        match self.execute(Command::Write(write)) {
            Reply::Write(reply) => reply.into(),
            other => panic!("expected a write reply, got {other:?}"),
        }
    }

    fn execute(&self, command: Command) -> Reply {
        let batch = Batch { moment: Timestamp(1), commands: vec![command] };
        self.store.borrow_mut().apply(&batch).pop().expect("a reply for each command")
    }

    /// Simulates an actor that starts and claims the journal.
    fn claim(&self, persistence_id: &PersistenceId, actor: &str) {
        let epoch_read = self.store.borrow().journal(persistence_id).expect("it was written").epoch;
        let writer = WriterId::new(actor).expect("short ASCII");
        let claim = Claim { persistence_id: persistence_id.clone(), writer, epoch_read };
        assert!(matches!(self.execute(Command::Claim(claim)), Reply::Claim(Ok(_))));
    }

    /// All events as export lines, sorted by persistence id.
    fn exported(&self) -> String {
        let store = self.store.borrow();
        let mut out = Vec::new();
        for journal in store.journals("", None, usize::MAX) {
            let id = &journal.persistence_id;
            for stored in store.replay(id, SequenceNumber(1), SequenceNumber::MAX, usize::MAX).expect("the replay succeeds") {
                crate::jsonl::format::Line::of(id, stored).render(&mut out);
            }
        }
        String::from_utf8(out).expect("lines are text")
    }
}

fn shard_of(persistence_id: &PersistenceId) -> ShardId {
    Slice::of(persistence_id).shard(SHARDS)
}

fn command(write: &cairn_client::Write) -> Write {
    Write {
        persistence_id: write.persistence_id.clone(),
        writer: write.writer.clone(),
        epoch: write.epoch,
        after: write.after,
        atomic_writes: write.atomic_writes.iter().map(|events| AtomicWrite::new(events).expect("within the limits")).collect(),
    }
}

impl Target for MemoryTarget {
    type Error = Lost;

    async fn write_batch(&self, writes: Vec<cairn_client::Write>) -> Result<Vec<WriteReply>, Lost> {
        let shard = shard_of(&writes[0].persistence_id);
        assert!(!self.in_flight.borrow().contains(&shard), "shard {shard} has two batches in flight");
        assert!(writes.iter().all(|write| shard_of(&write.persistence_id) == shard), "a batch is for one shard");
        let commands: Vec<_> = writes.iter().map(command).collect();
        order::assert_order_is_kept(&commands);
        self.in_flight.borrow_mut().extend(writes.iter().map(|_| shard));
        self.in_flight_peak.set(self.in_flight_peak.get().max(self.in_flight.borrow().len()));
        tokio::task::yield_now().await;
        let replies = commands.into_iter().map(|write| self.apply(write)).collect();
        tokio::task::yield_now().await;
        self.in_flight.borrow_mut().retain(|other| *other != shard);
        self.responses_left.set(self.responses_left.get().checked_sub(1).ok_or(Lost)?);
        Ok(replies)
    }
}

/// Records the journals in which the import found foreign events.
#[derive(Default)]
struct ForeignEvents(RefCell<Vec<PersistenceId>>);

impl Observer for ForeignEvents {
    fn foreign_events(&self, persistence_id: &PersistenceId) {
        self.0.borrow_mut().push(persistence_id.clone());
    }

    async fn ready(&self) {}
    fn sent(&self, _: &[InputWrite]) {}
    fn acknowledged(&self, _: Vec<InputWrite>, _: &WriteReply) {}
    fn failed(&self, _: &[InputWrite]) {}
}

const LIMITS: ImportLimits = ImportLimits { requests_in_flight_max: 40, writes_per_request_max: 16, writes_ahead_max: 1_000 };

async fn run(target: &MemoryTarget, text: &str) -> Result<Imported, ImportError<Lost>> {
    import(InputWrites::new(text.as_bytes()), target, SHARDS, &ForeignEvents::default(), LIMITS).await
}

/// Sorts lines into export order.
fn sorted(text: &str) -> String {
    let mut lines: Vec<_> = text
        .lines()
        .map(|line| {
            let read = crate::jsonl::format::Line::parse(line).expect("a valid line");
            (read.persistence_id, read.event.sequence_number, line)
        })
        .collect();
    lines.sort();
    lines.into_iter().flat_map(|(_, _, line)| [line, "\n"]).collect()
}

#[tokio::test]
async fn concurrent_import_round_trips() {
    let target = MemoryTarget::new(usize::MAX);
    let imported = run(&target, SAMPLE).await.expect("the import succeeds");
    assert_eq!(imported.events, SAMPLE.lines().count() as u64);
    assert!(target.exported() == sorted(SAMPLE), "the export differs");
    assert_eq!(target.in_flight_peak.get(), LIMITS.requests_in_flight_max);
}

#[tokio::test]
async fn repeated_import_stores_each_event_once() {
    let target = MemoryTarget::new(usize::MAX);
    for responses in [0, 1, 7, 30] {
        target.responses_left.set(responses);
        run(&target, SAMPLE).await.expect_err("a response is lost");
    }
    target.responses_left.set(usize::MAX);
    let imported = run(&target, SAMPLE).await.expect("the same writes again");
    assert_eq!(imported.events, SAMPLE.lines().count() as u64);
    assert!(target.exported() == sorted(SAMPLE), "the export differs");
}

/// Lines of one journal, with one atomic write each.
fn lines(numbers: std::ops::RangeInclusive<u64>) -> String {
    let line = |number| {
        format!(
            r#"{{"persistence_id":"one","sequence_number":{number},"write":{number},"timestamp_ms":1,"event":{{"n":{number}}}}}"#
        )
    };
    numbers.map(|number| line(number) + "\n").collect()
}

#[tokio::test]
async fn journal_with_deleted_events_is_skipped_and_others_are_imported() {
    let target = MemoryTarget::new(usize::MAX);
    run(&target, &lines(1..=20)).await.expect("there is no conflict");
    let (persistence_id, writer) =
        (PersistenceId::new("one").expect("a valid id"), WriterId::new("operator").expect("short ASCII"));
    let deletion = DeleteTo { persistence_id, to: SequenceNumber(10), permanent: true, writer, epoch: None };
    target.execute(Command::DeleteTo(deletion));
    let other = lines(1..=30).replace("one", "other");
    let error = run(&target, &(lines(1..=2 * LIMITS.writes_ahead_max as u64) + &other))
        .await
        .expect_err("deleted events cannot be compared");
    assert!(matches!(&error, ImportError::Skipped { journals: 1, line: 1, .. }), "{error}");
    assert_eq!(target.exported(), lines(11..=20) + &other);
}

#[tokio::test]
async fn import_resumes_wherever_an_earlier_one_ended() {
    let whole = lines(1..=40);
    for ended in [1, 5, 16, 17, 39, 40] {
        let target = MemoryTarget::new(usize::MAX);
        run(&target, &lines(1..=ended)).await.expect("an empty journal");
        let imported = run(&target, &whole).await.expect("the same writes, and those after them");
        assert_eq!(imported.events, 40, "ended at {ended}");
        assert!(target.exported() == whole, "ended at {ended}: the export differs");
    }
}

#[tokio::test]
async fn import_resumes_and_deduplicates_after_actors_claimed_the_journal() {
    let target = MemoryTarget::new(usize::MAX);
    let id = PersistenceId::new("one").expect("a valid id");
    // More runs than the number of former writers that a journal remembers.
    for end in (1..=FORMER_WRITERS_MAX as u64 + 4).map(|run| run * 20) {
        let whole = lines(1..=end);
        let imported = run(&target, &whole).await.expect("the same writes, and those after them");
        assert_eq!(imported.events, end);
        assert!(target.exported() == whole, "the export differs");
        target.claim(&id, &format!("actor-{end}"));
    }
}

#[tokio::test]
async fn claim_alone_is_not_reported_as_foreign_events() {
    let (target, reported) = (MemoryTarget::new(usize::MAX), ForeignEvents::default());
    let (other, limits) = (lines(1..=1).replace("one", "other"), ImportLimits { requests_in_flight_max: 1, ..LIMITS });
    run(&target, &lines(1..=3)).await.expect("it is new");
    target.claim(&PersistenceId::new("one").expect("a valid id"), "actor");
    let whole = other + &lines(1..=6);
    let imported =
        import(InputWrites::new(whole.as_bytes()), &target, SHARDS, &reported, limits).await.expect("the import continues");
    assert_eq!((imported.events, reported.0.take()), (7, Vec::new()));
}

/// A target on which something else happens just before one of this run's batches. The first batch is a check.
struct RacingTarget<'a, F> {
    target: &'a MemoryTarget,
    batches_before: Cell<usize>,
    /// Receives the batch's first request.
    first: F,
}

impl<F: Fn(Write)> Target for RacingTarget<'_, F> {
    type Error = Lost;

    async fn write_batch(&self, writes: Vec<cairn_client::Write>) -> Result<Vec<WriteReply>, Lost> {
        if self.batches_before.replace(self.batches_before.get().wrapping_sub(1)) == 0 {
            (self.first)(command(&writes[0]));
        }
        self.target.write_batch(writes).await
    }
}

#[tokio::test]
async fn import_tolerates_late_writes_of_an_earlier_run() {
    let (target, whole) = (MemoryTarget::new(usize::MAX), lines(1..=40));
    let first = |mut write: Write| {
        write.atomic_writes.truncate(5);
        target.apply(write).all_stored().expect("is stored");
    };
    let late = RacingTarget { target: &target, batches_before: Cell::new(1), first };
    let imported = import(InputWrites::new(whole.as_bytes()), &late, SHARDS, &ForeignEvents::default(), LIMITS)
        .await
        .expect("the same writes");
    assert_eq!(imported.events, 40);
    assert!(target.exported() == whole, "the export differs");
}

#[tokio::test]
async fn import_stops_at_events_that_an_actor_wrote_during_the_run() {
    let target = MemoryTarget::new(usize::MAX);
    run(&target, &lines(1..=1)).await.expect("the journal is empty");
    // Sequence number 2 is not in the file.
    let text = lines(1..=1) + &lines(3..=40);
    let first = |write: Write| {
        let event = Event { sequence_number: SequenceNumber(2), ..Event::default() };
        target.apply(foreign_write(&write.persistence_id, event)).all_stored().expect("is stored");
    };
    let racing = RacingTarget { target: &target, batches_before: Cell::new(1), first };
    let error = import(InputWrites::new(text.as_bytes()), &racing, SHARDS, &ForeignEvents::default(), LIMITS)
        .await
        .expect_err("another writer has the journal");
    assert!(matches!(&error, ImportError::Refused { line: 2, .. }), "{error}");
    let id = PersistenceId::new("one").expect("a valid id");
    let stored = target.store.borrow().replay(&id, SequenceNumber(1), SequenceNumber::MAX, 99).expect("stored");
    assert_eq!(stored.len(), 2, "the import's first event, and the actor's");
    let reported = ForeignEvents::default();
    import(InputWrites::new(text.as_bytes()), &target, SHARDS, &reported, LIMITS).await.expect("the numbers are free");
    assert_eq!(reported.0.take(), [id], "a new run continues and reports the journal");
}

#[tokio::test]
async fn journal_with_foreign_events_is_reported_once() {
    let target = MemoryTarget::new(usize::MAX);
    let id = PersistenceId::new("one").expect("a valid id");
    target
        .apply(foreign_write(&id, Event { sequence_number: SequenceNumber(1), ..Event::default() }))
        .all_stored()
        .expect("is stored");
    let reported = ForeignEvents::default();
    for text in [lines(7..=40), lines(41..=50)] {
        import(InputWrites::new(text.as_bytes()), &target, SHARDS, &reported, LIMITS).await.expect("the numbers are free");
    }
    assert_eq!(reported.0.take(), [id]);
}

#[tokio::test]
async fn journal_with_events_of_another_import_is_reported_by_each_run() {
    let target = MemoryTarget::new(usize::MAX);
    for (text, named) in [(lines(3..=3), 0), (lines(3..=3), 0), (lines(7..=7), 1), (lines(7..=7), 1)] {
        let reported = ForeignEvents::default();
        import(InputWrites::new(text.as_bytes()), &target, SHARDS, &reported, LIMITS).await.expect("the numbers are free");
        assert_eq!(reported.0.take().len(), named, "{text}");
    }
}

#[tokio::test]
async fn nothing_is_stored_after_a_rejected_write() {
    let target = MemoryTarget::new(usize::MAX);
    let id = PersistenceId::new("one").expect("a valid id");
    run(&target, &lines(1..=1)).await.expect("the journal is empty");
    let foreign = foreign_write(&id, Event { sequence_number: SequenceNumber(2), ..Event::default() });
    target.apply(foreign).all_stored().expect("is stored");
    let error = run(&target, &lines(1..=40)).await.expect_err("number 2 is taken");
    assert!(matches!(&error, ImportError::Refused { line: 2, .. }), "{error}");
    let stored = target.store.borrow().replay(&id, SequenceNumber(1), SequenceNumber::MAX, 99).expect("stored");
    assert_eq!(stored.len(), 2, "the first event, and the foreign one");
}

fn foreign_write(persistence_id: &PersistenceId, event: Event) -> Write {
    Write {
        persistence_id: persistence_id.clone(),
        writer: WriterId::new("somebody").expect("short ASCII"),
        epoch: None,
        after: None,
        atomic_writes: [AtomicWrite::new(&[event]).expect("one small event")].into(),
    }
}

#[tokio::test]
async fn conflicting_event_is_reported_and_not_overwritten() {
    let target = MemoryTarget::new(usize::MAX);
    let text = sorted(SAMPLE);
    let first = crate::jsonl::format::Line::parse(text.lines().next().expect("there are lines")).expect("a valid line");
    let foreign = Event {
        sequence_number: SequenceNumber(2),
        payload: Payload { serializer_id: 1, manifest: String::new(), bytes: b"foreign".as_slice().into() },
        ..Event::default()
    };
    target.apply(foreign_write(&first.persistence_id, foreign)).all_stored().expect("is stored");
    let error = run(&target, &text).await.expect_err("number 1 is below the highest");
    assert!(matches!(&error, ImportError::Refused { line: 1, .. }), "{error}");
    let stored = target.store.borrow().replay(&first.persistence_id, SequenceNumber(1), SequenceNumber::MAX, 9).expect("stored");
    assert_eq!(stored.len(), 1, "only the foreign event is there");
}

#[tokio::test]
async fn invalid_line_stops_the_import_after_earlier_writes() {
    let target = MemoryTarget::new(usize::MAX);
    let error = run(&target, &(lines(1..=40) + "x\n")).await.expect_err("line 41 is invalid");
    assert!(matches!(&error, ImportError::Input(InputError::Line { line: 41, .. })), "{error}");
    assert!(target.exported() == lines(1..=39), "all but the atomic write that the invalid line may belong to");
}

#[tokio::test]
async fn part_of_a_split_atomic_write_is_not_sent() {
    let target = MemoryTarget::new(usize::MAX);
    let rest_of_20 = lines(21..=21).replace(r#""write":21"#, r#""write":20"#);
    let text = lines(1..=20) + &lines(1..=1).replace("one", "other") + &rest_of_20;
    let error = run(&target, &text).await.expect_err("its lines are not adjacent");
    assert!(matches!(&error, ImportError::Input(InputError::NotAdjacent { line: 22, .. })), "{error}");
    assert!(!target.exported().contains(&lines(20..=20)));
}

#[test]
fn in_flight_writes_count_toward_the_memory_limit() {
    let payload = Payload { bytes: vec![7; 1024 * 1024].into(), ..Payload::default() };
    let events = vec![Event { sequence_number: SequenceNumber(1), payload, ..Event::default() }];
    let atomic_write = AtomicWrite::new(&events).expect("within the limits");
    let (target, observer, mut imported) = (MemoryTarget::new(usize::MAX), ForeignEvents::default(), Imported::default());
    let mut finish = |shard: &mut Shard, batch: shard::Batch| {
        let replies = batch.send(&observer).iter().map(|write| target.apply(command(write))).collect();
        shard.finish(batch, Ok::<_, Lost>(replies), &observer, &mut imported).expect("the journal is empty");
    };
    let (mut shards, mut in_flight) = (Vec::new(), Vec::new());
    while has_capacity(&shards, usize::MAX) {
        let (line, mut shard) = (in_flight.len() as u64, Shard::default());
        assert!(line < 100, "a hundred megabytes are in flight");
        let persistence_id = PersistenceId::new(line.to_string()).expect("a valid name");
        let write = InputWrite { persistence_id, line, events: events.clone(), atomic_write: atomic_write.clone() };
        shard.put(line, write, &mut Imported::default());
        let check = shard.take(1, 1);
        finish(&mut shard, check);
        in_flight.push(shard.take(1, 1));
        assert_eq!(shard.waiting(), 0);
        shards.push(shard);
    }
    shards.iter_mut().zip(in_flight).for_each(|(shard, batch)| finish(shard, batch));
    assert!(shards.iter().all(|shard| shard.held_bytes() == 0));
}
