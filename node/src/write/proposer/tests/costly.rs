//! Tests of batching, pacing and admission by cost.

use cairn_machine::{AtomicWrite, Event, Write};

use super::*;

/// A write to the journal of [`claim`]`(number)`.
fn write(number: u64, atomic_writes: u64, events: u64, tags: usize) -> Item {
    let tags: Vec<_> = (0..tags).map(|tag| format!("{tag:02}")).collect();
    let event = |number| Event { sequence_number: SequenceNumber(number + 1), tags: tags.clone(), ..Event::default() };
    let atomic_write = |index| AtomicWrite::new(&(index * events..(index + 1) * events).map(event).collect::<Vec<_>>());
    let command = Command::Write(Write {
        persistence_id: claim(number).persistence_id().clone(),
        writer: WriterId::new("w").expect("valid"),
        epoch: None,
        after: None,
        atomic_writes: (0..atomic_writes).map(|index| atomic_write(index).expect("valid")).collect(),
        marks: None,
    });
    Item { ticket: Ticket::of_one_outcome(number), bytes: command.encoded_len(), command }
}

fn small(number: u64) -> Item {
    write(number, 1, 1, 3)
}

fn medium(number: u64) -> Item {
    write(number, 1, 16, 64)
}

fn large(number: u64) -> Item {
    write(number, 1, 1_000, 64)
}

fn journals(batch: &Batch) -> Vec<u64> {
    let number = |command: &Command| command.persistence_id().as_str().trim_start_matches("journal-").parse().expect("a number");
    batch.commands.iter().map(number).collect()
}

impl Fixture {
    /// The ids of the requests that have a response already. All of them must be rejected as overloaded.
    fn overloaded(&mut self) -> Vec<u64> {
        let mut ids = Vec::new();
        while let Ok(Responses { tickets, outcome }) = self.responses.try_recv() {
            let failure = outcome.expect_err("is rejected");
            assert!(failure.reason() == Reason::Overloaded && failure.retry_after().is_some(), "{failure:?}");
            ids.extend(tickets.iter().map(|ticket| ticket.request_id));
        }
        ids
    }

    fn flush(&self, index: u64, headroom: usize) {
        self.memtables.headroom.store(headroom, Ordering::Relaxed);
        self.memtables.progress.send_modify(|progress| progress.flushed = Some(EntryId { term: 1, leader: 1, index }));
    }

    async fn assert_nothing_is_proposed(&self) {
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert_eq!(self.target.waiting(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn small_write_overtakes_every_kind_of_costly_write() {
    // By bytes alone, twenty of each would fill at most three batches.
    for (atomic_writes, events, tags, per_batch) in [(1, 500, 64, 1), (1, 16, 64, 5), (1_000, 1, 0, 3), (1, 10_000, 0, 5)] {
        let fixture = fixture(1);
        fixture.submit_items((0..20).map(|number| write(number, atomic_writes, events, tags)));
        fixture.submit_items([small(19), small(20)].into_iter());
        let expected: Vec<_> = (0..per_batch).chain([20]).collect();
        assert_eq!(journals(&fixture.target.next().await.0), expected, "{atomic_writes} x {events} events x {tags} tags");
    }
}

#[tokio::test(start_paused = true)]
async fn excess_is_rejected_immediately_with_the_later_commands_of_its_journal() {
    let mut fixture = fixture(1);
    let (admitted, later) = (0..11, [small(10), small(11), small(13), medium(14)]);
    fixture.submit_items(admitted.chain(11..13).map(large).chain(later));
    assert_eq!(fixture.overloaded(), [11, 12, 11]);
    assert_eq!(fixture.admission.commands(), 14, "rejected commands hold no permit");

    let Item { command, bytes, .. } = large(15);
    let admitted = fixture.admission.admit(1, bytes).expect("is admitted");
    let (submission, mut response) =
        Submission::of_one(command, bytes, CommandPermits { admitted, pending_proposal: fixture.target.register_proposal() });
    fixture.proposer.submit(submission);
    assert_eq!(response.try_recv().expect("has a response").expect_err("is rejected").reason(), Reason::Overloaded);

    let held = fixture.target.next().await;
    assert_eq!(journals(&held.0), [0, 13, 14]);
    fixture.submit_items([large(16), large(17)].into_iter());
    assert_eq!(fixture.overloaded(), [17], "the proposed command has made space for one");

    tokio::time::sleep(2 * WAITING_MAX).await;
    assert_eq!(fixture.overloaded().len(), 12);
    fixture.submit_items((0..11).map(large));
    assert_eq!(fixture.overloaded(), [0; 0], "expired commands leave the backlog");
}

#[tokio::test(start_paused = true)]
async fn largest_write_is_admitted_unless_the_backlog_is_full() {
    let mut fixture = fixture(2);
    fixture.submit_items([large(0), write(1, 1, 10_000, 64), large(2)].into_iter());
    assert_eq!(fixture.overloaded(), [2]);
    let held = (fixture.target.next().await, fixture.target.next().await);
    assert_eq!([journals(&held.0.0), journals(&held.1.0)], [[0], [1]]);
}

#[tokio::test(start_paused = true)]
async fn costly_commands_wait_for_a_flush_and_small_ones_do_not() {
    let fixture = fixture(8);
    fixture.flush(1, 0);
    fixture.submit_items([large(0), small(0), medium(1), small(2), large(3)].into_iter());
    let first = fixture.target.next().await;
    assert_eq!(journals(&first.0), [2]);
    fixture.assert_nothing_is_proposed().await;

    let flushed_at = Instant::now();
    fixture.flush(2, 1 << 20);
    let second = fixture.target.next().await;
    assert_eq!((journals(&second.0), flushed_at.elapsed()), (vec![0, 0, 1], Duration::ZERO));
    // The batch in flight will use up the headroom.
    fixture.assert_nothing_is_proposed().await;
    drop((first, second));
    assert_eq!(journals(&fixture.target.next().await.0), [3]);
}

#[tokio::test(start_paused = true)]
async fn each_flush_allows_one_costly_batch_while_small_commands_keep_the_memtables_full() {
    let fixture = fixture(2);
    fixture.flush(1, 0);
    fixture.submit_items((0..3).map(large));
    for number in 0..3 {
        fixture.assert_nothing_is_proposed().await;
        fixture.flush(2 + number, 0);
        assert_eq!(journals(&fixture.target.next().await.0), [number]);
    }
}

#[tokio::test(start_paused = true)]
async fn command_that_waits_for_a_stalled_flush_is_rejected_even_at_shutdown() {
    let Fixture { proposer, running, mut responses, .. } = {
        let fixture = fixture(2);
        fixture.flush(1, 0);
        fixture.submit_items([large(0)].into_iter());
        fixture
    };
    drop(proposer);
    tokio::time::timeout(2 * WAITING_MAX, running).await.expect("it ends").expect("no panic");
    let rejected = responses.try_recv().expect("has a response");
    assert_eq!(rejected.outcome.expect_err("was not proposed").reason(), Reason::Overloaded);
}

/// The client documents these costs and limits, and imports depend on them.
#[tokio::test(start_paused = true)]
async fn cheap_submission_of_small_commands_is_not_split() {
    let item = write(0, 2, 3, 5);
    assert_eq!(cost::of(&item, &HeldTarget::default()), item.bytes + 2 * 240 + 6 * 16 + 30 * 192);
    // The first submission leaves too few commands, or too little of the budget.
    for ((before, before_bytes), (count, bytes)) in [((1, 10), (1_024, 256)), ((60, 16 * 1024), (16, 16 * 1024))] {
        let fixture = fixture(2);
        fixture.submit(0..before, before_bytes);
        fixture.submit(before..before + count, bytes);
        for expected in [0..before, before..before + count] {
            assert_eq!(journals(&fixture.target.next().await.0), expected.collect::<Vec<_>>());
        }
    }
}
