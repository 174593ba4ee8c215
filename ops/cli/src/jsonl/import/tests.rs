//! Imports into the real rules in memory, with answers lost and writes of others in between.

use std::cell::{Cell, RefCell};

use cairn_machine::{
    AtomicWrite, Batch, Claim, Command, DeleteTo, Event, MemoryStore, Payload, Reply, Timestamp, Write, WriterId,
};

use super::*;

const SAMPLE: &str = include_str!("../../../data/sample.jsonl");

struct Rules {
    store: RefCell<MemoryStore>,
    in_flight: RefCell<Vec<PersistenceId>>,
    in_flight_most: Cell<usize>,
    /// Answers that are still given before one is lost.
    answers_left: Cell<usize>,
}

#[derive(Debug, thiserror::Error)]
#[error("the answer was lost")]
struct Lost;

impl Rules {
    fn new(answers_left: usize) -> Self {
        Self {
            store: RefCell::new(MemoryStore::new()),
            in_flight: RefCell::default(),
            in_flight_most: Cell::new(0),
            answers_left: Cell::new(answers_left),
        }
    }

    fn apply(&self, write: Write) -> WriteReply {
        match self.execute(Command::Write(write)) {
            Reply::Write(reply) => reply,
            other => panic!("a write is answered by a write's reply, not {other:?}"),
        }
    }

    fn execute(&self, command: Command) -> Reply {
        let batch = Batch { moment: Timestamp(1), commands: vec![command] };
        self.store.borrow_mut().apply(&batch).pop().expect("a reply for each command")
    }

    /// An actor starts: it has the journal from now on.
    fn claim(&self, persistence_id: &PersistenceId, actor: &str) {
        let epoch_read = self.store.borrow().journal(persistence_id).expect("it was written").epoch;
        let writer = WriterId::new(actor).expect("short ASCII");
        let claim = Claim { persistence_id: persistence_id.clone(), writer, epoch_read };
        assert!(matches!(self.execute(Command::Claim(claim)), Reply::Claim(Ok(_))));
    }

    /// Every journal's events as the lines they came from, by persistence id.
    fn exported(&self) -> String {
        let store = self.store.borrow();
        let mut out = Vec::new();
        for journal in store.journals("", None, usize::MAX) {
            let id = &journal.persistence_id;
            for stored in store.replay(id, SequenceNumber(1), SequenceNumber::MAX, usize::MAX).expect("stored by the rules") {
                crate::jsonl::format::Line::of(id, stored).render(&mut out);
            }
        }
        String::from_utf8(out).expect("lines are text")
    }
}

fn request(writer: WriterId, after: SequenceNumber, writes: &[InputWrite]) -> Write {
    Write {
        persistence_id: writes[0].persistence_id.clone(),
        writer,
        epoch: None,
        after: Some(after),
        atomic_writes: writes.iter().map(|write| write.atomic_write.clone()).collect(),
    }
}

impl Target for Rules {
    type Error = Lost;

    async fn write(&self, writer: WriterId, after: SequenceNumber, writes: &[InputWrite]) -> Result<WriteReply, Lost> {
        let id = writes[0].persistence_id.clone();
        let write = request(writer, after, writes);
        assert!(!self.in_flight.borrow().contains(&id), "{id} has two requests in flight");
        self.in_flight.borrow_mut().push(id.clone());
        self.in_flight_most.set(self.in_flight_most.get().max(self.in_flight.borrow().len()));
        tokio::task::yield_now().await;
        let reply = self.apply(write);
        tokio::task::yield_now().await;
        self.in_flight.borrow_mut().retain(|other| *other != id);
        match self.answers_left.get().checked_sub(1) {
            Some(left) => {
                self.answers_left.set(left);
                Ok(reply)
            }
            None => Err(Lost),
        }
    }
}

/// Hears only where an import goes on behind others.
#[derive(Default)]
struct Joined(RefCell<Vec<PersistenceId>>);

impl Observer for Joined {
    fn joins(&self, persistence_id: &PersistenceId) {
        self.0.borrow_mut().push(persistence_id.clone());
    }

    async fn ready(&self) {}
    fn sent(&self, _: &[InputWrite]) {}
    fn acknowledged(&self, _: Vec<InputWrite>, _: &WriteReply) {}
    fn failed(&self, _: &[InputWrite]) {}
}

const PACE: Pace = Pace { requests_in_flight_max: 40, writes_per_request_max: 16, writes_ahead_max: 1_000 };

async fn run(rules: &Rules, text: &str) -> Result<Imported, ImportError<Lost>> {
    import(InputWrites::new(text.as_bytes()), rules, &Joined::default(), PACE).await
}

/// The lines of a text in the order in which an export gives them.
fn sorted(text: &str) -> String {
    let mut lines: Vec<_> = text
        .lines()
        .map(|line| {
            let read = crate::jsonl::format::Line::parse(line).expect("a good line");
            (read.persistence_id, read.event.sequence_number, line)
        })
        .collect();
    lines.sort();
    lines.into_iter().flat_map(|(_, _, line)| [line, "\n"]).collect()
}

#[tokio::test]
async fn an_import_gives_the_same_lines_again_with_many_journals_in_flight() {
    let rules = Rules::new(usize::MAX);
    let imported = run(&rules, SAMPLE).await.expect("good lines into empty journals");
    assert_eq!(imported.events, SAMPLE.lines().count() as u64);
    assert!(rules.exported() == sorted(SAMPLE), "the export differs");
    assert_eq!(rules.in_flight_most.get(), PACE.requests_in_flight_max);
}

#[tokio::test]
async fn an_import_that_was_stopped_is_run_again_and_stores_each_event_once() {
    let rules = Rules::new(usize::MAX);
    for answers in [0, 1, 7, 100] {
        rules.answers_left.set(answers);
        run(&rules, SAMPLE).await.expect_err("an answer is lost");
    }
    rules.answers_left.set(usize::MAX);
    let imported = run(&rules, SAMPLE).await.expect("the same writes again");
    assert_eq!(imported.events, SAMPLE.lines().count() as u64);
    assert!(rules.exported() == sorted(SAMPLE), "the export differs");
}

/// Lines of one journal, an atomic write each.
fn lines(numbers: std::ops::RangeInclusive<u64>) -> String {
    let line = |number| {
        format!(
            r#"{{"persistence_id":"one","sequence_number":{number},"write":{number},"timestamp_ms":1,"event":{{"n":{number}}}}}"#
        )
    };
    numbers.map(|number| line(number) + "\n").collect()
}

#[tokio::test]
async fn a_journal_whose_imported_events_are_deleted_is_left_and_keeps_no_other_from_being_imported() {
    let rules = Rules::new(usize::MAX);
    run(&rules, &lines(1..=20)).await.expect("nothing is in the way");
    let (persistence_id, writer) =
        (PersistenceId::new("one").expect("a good id"), WriterId::new("operator").expect("short ASCII"));
    let deletion = DeleteTo { persistence_id, to: SequenceNumber(10), permanent: true, writer, epoch: None };
    rules.execute(Command::DeleteTo(deletion));
    let other = lines(1..=30).replace("one", "other");
    let error = run(&rules, &(lines(1..=2 * PACE.writes_ahead_max as u64) + &other)).await.expect_err("not all of it is known");
    assert!(matches!(&error, ImportError::Left { journals: 1, line: 1, .. }), "{error}");
    assert_eq!(rules.exported(), lines(11..=20) + &other);
}

#[tokio::test]
async fn an_import_goes_on_wherever_an_earlier_one_ended() {
    let whole = lines(1..=40);
    for ended in [1, 5, 16, 17, 39, 40] {
        let rules = Rules::new(usize::MAX);
        run(&rules, &lines(1..=ended)).await.expect("an empty journal");
        let imported = run(&rules, &whole).await.expect("the same writes, and those after them");
        assert_eq!(imported.events, 40, "ended at {ended}");
        assert!(rules.exported() == whole, "ended at {ended}: the export differs");
    }
}

#[tokio::test]
async fn an_import_goes_on_though_actors_have_started_since_and_knows_again_what_it_stored_before_each_of_them() {
    let rules = Rules::new(usize::MAX);
    let id = PersistenceId::new("one").expect("a good id");
    // More often than a journal remembers who wrote to it.
    for end in (1..=FORMER_WRITERS_MAX as u64 + 4).map(|run| run * 20) {
        let whole = lines(1..=end);
        let imported = run(&rules, &whole).await.expect("the same writes, and those after them");
        assert_eq!(imported.events, end);
        assert!(rules.exported() == whole, "the export differs");
        rules.claim(&id, &format!("actor-{end}"));
    }
}

#[tokio::test]
async fn an_actor_that_has_only_started_is_not_said_to_have_events() {
    let (rules, joined) = (Rules::new(usize::MAX), Joined::default());
    // Behind another journal's request all that there is of this one goes together, stored or not.
    let (other, pace) = (lines(1..=1).replace("one", "other"), Pace { requests_in_flight_max: 1, ..PACE });
    run(&rules, &lines(1..=3)).await.expect("it is new");
    rules.claim(&PersistenceId::new("one").expect("a good id"), "actor");
    let whole = other + &lines(1..=6);
    let imported = import(InputWrites::new(whole.as_bytes()), &rules, &joined, pace).await.expect("it goes on");
    assert_eq!((imported.events, joined.0.take()), (7, Vec::new()));
}

/// The rules, where something else is written just before the second request of this run.
struct Overtaken<'a> {
    rules: &'a Rules,
    requests: Cell<usize>,
    /// What, in the place of the request.
    first: fn(WriterId, SequenceNumber, &[InputWrite]) -> Write,
}

impl Target for Overtaken<'_> {
    type Error = Lost;

    async fn write(&self, writer: WriterId, after: SequenceNumber, writes: &[InputWrite]) -> Result<WriteReply, Lost> {
        if self.requests.replace(self.requests.get() + 1) == 1 {
            self.rules.apply((self.first)(writer.clone(), after, writes)).all_stored().expect("is stored");
        }
        self.rules.write(writer, after, writes).await
    }
}

#[tokio::test]
async fn what_an_earlier_run_sent_last_may_come_late() {
    let (rules, whole) = (Rules::new(usize::MAX), lines(1..=40));
    let first = |writer, after, writes: &[InputWrite]| request(writer, after, &writes[..5]);
    let late = Overtaken { rules: &rules, requests: Cell::new(0), first };
    let imported = import(InputWrites::new(whole.as_bytes()), &late, &Joined::default(), PACE).await.expect("the same writes");
    assert_eq!(imported.events, 40);
    assert!(rules.exported() == whole, "the export differs");
}

#[tokio::test]
async fn nothing_is_stored_behind_what_an_actor_has_written_since_the_import_began() {
    let rules = Rules::new(usize::MAX);
    // The first request holds one write. The number after it is not in the file.
    let text = lines(1..=1) + &lines(3..=40);
    let first = |_: WriterId, _: SequenceNumber, writes: &[InputWrite]| {
        of_somebody(&writes[0].persistence_id, Event { sequence_number: SequenceNumber(2), ..Event::default() })
    };
    let overtaken = Overtaken { rules: &rules, requests: Cell::new(0), first };
    let error = import(InputWrites::new(text.as_bytes()), &overtaken, &Joined::default(), PACE)
        .await
        .expect_err("others have the journal");
    assert!(matches!(&error, ImportError::Refused { line: 2, .. }), "{error}");
    let id = PersistenceId::new("one").expect("a good id");
    let stored = rules.store.borrow().replay(&id, SequenceNumber(1), SequenceNumber::MAX, 99).expect("stored");
    assert_eq!(stored.len(), 2, "the import's first event, and the actor's");
    let joined = Joined::default();
    import(InputWrites::new(text.as_bytes()), &rules, &joined, PACE).await.expect("the numbers are free");
    assert_eq!(joined.0.take(), [id], "a run that finds it so goes on, and says so");
}

#[tokio::test]
async fn a_journal_in_which_an_import_goes_on_behind_another_writer_is_named_once() {
    let rules = Rules::new(usize::MAX);
    let id = PersistenceId::new("one").expect("a good id");
    rules
        .apply(of_somebody(&id, Event { sequence_number: SequenceNumber(1), ..Event::default() }))
        .all_stored()
        .expect("is stored");
    let joined = Joined::default();
    for text in [lines(7..=40), lines(41..=50)] {
        import(InputWrites::new(text.as_bytes()), &rules, &joined, PACE).await.expect("the numbers are free");
    }
    assert_eq!(joined.0.take(), [id]);
}

#[tokio::test]
async fn so_is_one_with_events_of_an_import_of_other_data_by_each_run() {
    let rules = Rules::new(usize::MAX);
    for (text, named) in [(lines(3..=3), 0), (lines(3..=3), 0), (lines(7..=7), 1), (lines(7..=7), 1)] {
        let joined = Joined::default();
        import(InputWrites::new(text.as_bytes()), &rules, &joined, PACE).await.expect("the numbers are free");
        assert_eq!(joined.0.take().len(), named, "{text}");
    }
}

#[tokio::test]
async fn nothing_is_stored_behind_a_refused_write() {
    let rules = Rules::new(usize::MAX);
    let id = PersistenceId::new("one").expect("a good id");
    // A journal's first request holds one write: the refusal is to be in the second one, with others behind it.
    run(&rules, &lines(1..=1)).await.expect("the journal is empty");
    let foreign = of_somebody(&id, Event { sequence_number: SequenceNumber(2), ..Event::default() });
    rules.apply(foreign).all_stored().expect("is stored");
    let error = run(&rules, &lines(1..=40)).await.expect_err("number 2 is taken");
    assert!(matches!(&error, ImportError::Refused { line: 2, .. }), "{error}");
    let stored = rules.store.borrow().replay(&id, SequenceNumber(1), SequenceNumber::MAX, 99).expect("stored");
    assert_eq!(stored.len(), 2, "the first event, and the foreign one");
}

fn of_somebody(persistence_id: &PersistenceId, event: Event) -> Write {
    Write {
        persistence_id: persistence_id.clone(),
        writer: WriterId::new("somebody").expect("short ASCII"),
        epoch: None,
        after: None,
        atomic_writes: vec![AtomicWrite::new(&[event]).expect("one small event")],
    }
}

#[tokio::test]
async fn an_event_of_somebody_else_in_the_way_is_named_and_not_overwritten() {
    let rules = Rules::new(usize::MAX);
    let text = sorted(SAMPLE);
    let first = crate::jsonl::format::Line::parse(text.lines().next().expect("there are lines")).expect("a good line");
    let foreign = Event {
        sequence_number: SequenceNumber(2),
        payload: Payload { serializer_id: 1, manifest: String::new(), bytes: b"foreign".as_slice().into() },
        ..Event::default()
    };
    rules.apply(of_somebody(&first.persistence_id, foreign)).all_stored().expect("is stored");
    let error = run(&rules, &text).await.expect_err("number 1 is below the highest");
    assert!(matches!(&error, ImportError::Refused { line: 1, .. }), "{error}");
    let stored = rules.store.borrow().replay(&first.persistence_id, SequenceNumber(1), SequenceNumber::MAX, 9).expect("stored");
    assert_eq!(stored.len(), 1, "only the foreign event is there");
}

#[tokio::test]
async fn a_wrong_line_stops_the_import_after_what_came_before() {
    let rules = Rules::new(usize::MAX);
    let error = run(&rules, &(lines(1..=40) + "x\n")).await.expect_err("line 41 is wrong");
    assert!(matches!(&error, ImportError::Input(InputError::Line { line: 41, .. })), "{error}");
    assert!(rules.exported() == lines(1..=39), "all but the atomic write that the wrong line may belong to");
}

#[tokio::test]
async fn a_part_of_an_atomic_write_that_is_known_to_be_torn_is_not_sent() {
    let rules = Rules::new(usize::MAX);
    let rest_of_20 = lines(21..=21).replace(r#""write":21"#, r#""write":20"#);
    let text = lines(1..=20) + &lines(1..=1).replace("one", "other") + &rest_of_20;
    let error = run(&rules, &text).await.expect_err("its lines are apart");
    assert!(matches!(&error, ImportError::Input(InputError::Apart { line: 22, .. })), "{error}");
    assert!(!rules.exported().contains(&lines(20..=20)));
}

#[tokio::test]
async fn a_journal_whose_writes_are_all_answered_keeps_no_room_for_them() {
    let (mut input, mut queues) = (InputWrites::new(SAMPLE.as_bytes()), Queues::default());
    while let Some(write) = input.next().await.expect("good lines") {
        queues.put(write);
    }
    let room = |queues: &Queues| queues.journals.values().map(|queue| queue.waiting.capacity()).sum::<usize>();
    assert!(room(&queues) > 100);
    while !queues.ready.is_empty() {
        let (known, writes) = queues.take(10);
        queues.finish(&writes, known);
    }
    assert_eq!(room(&queues), 0);
}

#[test]
fn what_is_in_flight_leaves_no_room_to_read_more() {
    let payload = Payload { bytes: vec![7; 1024 * 1024].into(), ..Payload::default() };
    let events = vec![Event { sequence_number: SequenceNumber(1), payload, ..Event::default() }];
    let atomic_write = AtomicWrite::new(&events).expect("within the limits");
    let (mut queues, mut in_flight) = (Queues::default(), Vec::new());
    while queues.have_room(usize::MAX) {
        let line = in_flight.len() as u64;
        assert!(line < 100, "a hundred megabytes are in flight");
        let persistence_id = PersistenceId::new(line.to_string()).expect("a legal name");
        queues.put(InputWrite { persistence_id, line, events: events.clone(), atomic_write: atomic_write.clone() });
        in_flight.push(queues.take(1));
    }
    in_flight.iter().for_each(|(known, writes)| queues.finish(writes, *known));
    assert_eq!(queues.bytes, 0);
}
