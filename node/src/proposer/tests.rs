//! Proposals against a target that answers when the test says so.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use cairn_machine::{Claim, ClaimReply, Criteria, PersistenceId, SequenceNumber, Timestamp, WriterEpoch, WriterId};
use cairn_raft::PendingProposals;

use super::*;
use crate::admission::Admission;
use crate::telemetry::metrics::Metrics;

struct FixedClock;

impl Clock for FixedClock {
    fn now(&self) -> Timestamp {
        Timestamp(7)
    }
}

type Pending = (Batch, oneshot::Sender<Result<Vec<Reply>, Failure>>);

#[derive(Default)]
struct HeldTarget {
    pending: Mutex<VecDeque<Pending>>,
    proposed: tokio::sync::Notify,
    term: AtomicU64,
    intakes: PendingProposals,
}

impl Target for HeldTarget {
    fn propose(&self, term: u64, batch: Batch) -> BoxFuture<'static, Result<Vec<Reply>, Failure>> {
        assert_eq!(term, self.term.load(Ordering::Relaxed));
        let (sender, reply) = oneshot::channel();
        self.pending.lock().expect("not poisoned").push_back((batch, sender));
        self.proposed.notify_one();
        async move { reply.await.unwrap_or_else(|_| Err(Failure::unknown("dropped"))) }.boxed()
    }

    fn check_term(&self, term: u64) -> Result<(), Failure> {
        if term == self.term.load(Ordering::Relaxed) { Ok(()) } else { Err(Failure::not_leader(None)) }
    }

    /// As many as its name ends with.
    fn snapshots_known(&self, persistence_id: &PersistenceId) -> Option<u32> {
        persistence_id.as_str().rsplit_once('-')?.1.parse().ok()
    }
}

impl HeldTarget {
    async fn next(&self) -> Pending {
        loop {
            if let Some(pending) = self.pending.lock().expect("not poisoned").pop_front() {
                return pending;
            }
            self.proposed.notified().await;
        }
    }

    fn take_in(&self) -> PendingProposal {
        self.intakes.take_in(self.term.load(Ordering::Relaxed))
    }

    fn waiting(&self) -> usize {
        self.pending.lock().expect("not poisoned").len()
    }
}

struct World {
    target: Arc<HeldTarget>,
    proposer: Proposer,
    admission: Arc<Admission>,
    answers: mpsc::UnboundedReceiver<Answers>,
    answers_sender: mpsc::UnboundedSender<Answers>,
    running: tokio::task::JoinHandle<()>,
}

fn world(in_flight_max: usize) -> World {
    let target = Arc::new(HeldTarget::default());
    let settings = ProposerSettings { in_flight_max, deadline: Duration::from_secs(10) };
    let metrics = Metrics::new(1).shard(cairn_machine::ShardId(0));
    let (proposer, task) = Proposer::start(target.clone(), Arc::new(FixedClock), metrics, settings, CancellationToken::new());
    let running = tokio::spawn(task);
    let (answers_sender, answers) = mpsc::unbounded_channel();
    World { target, proposer, admission: Admission::new(100_000, usize::MAX / 2), answers, answers_sender, running }
}

fn claim(number: u64) -> Command {
    let persistence_id = PersistenceId::new(format!("journal-{number}")).expect("valid");
    Command::Claim(Claim { persistence_id, writer: WriterId::new("w").expect("valid"), epoch_read: WriterEpoch(0) })
}

impl World {
    fn submit(&self, numbers: std::ops::Range<u64>, bytes: usize) {
        self.submit_sized(numbers.map(|number| (number, bytes)));
    }

    fn submit_sized(&self, commands: impl IntoIterator<Item = (u64, usize)>) {
        let items = commands.into_iter();
        self.submit_items(items.map(|(number, bytes)| Item {
            ticket: Ticket::of_one_outcome(number),
            bytes,
            command: claim(number),
        }));
    }

    fn submit_items(&self, items: impl Iterator<Item = Item>) {
        let items: VecDeque<_> = items.collect();
        let bytes = items.iter().map(|item| item.bytes).sum();
        let admitted = self.admission.admit(items.len(), bytes).expect("there is room");
        self.proposer.submit(Submission::of_stream(
            items,
            Taken { admitted, intake: self.target.take_in() },
            self.answers_sender.clone(),
        ));
    }
}

/// A reply by which a command is known again.
fn reply_to(command: &Command) -> Reply {
    let Command::Claim(claim) = command else { panic!("only claims are sent") };
    let number = claim.persistence_id.as_str().trim_start_matches("journal-").parse().expect("a number");
    Reply::Claim(Ok(ClaimReply { epoch: WriterEpoch(number), highest: SequenceNumber(0) }))
}

fn replies(batch: &Batch) -> Vec<Reply> {
    batch.commands.iter().map(reply_to).collect()
}

#[tokio::test(start_paused = true)]
async fn everything_that_waits_goes_into_the_next_batch_and_each_gets_its_own_reply() {
    let mut world = world(1);
    world.submit(0..1, 10);
    let (first, answer_first) = world.target.next().await;
    assert_eq!((first.commands.len(), first.moment), (1, Timestamp(7)));
    for number in 1..=20 {
        world.submit(number * 10..number * 10 + 3, 10);
    }
    answer_first.send(Ok(replies(&first))).expect("is awaited");
    let (second, answer_second) = world.target.next().await;
    assert_eq!(second.commands.len(), 60, "all that waited");
    answer_second.send(Ok(replies(&second))).expect("is awaited");
    for _ in 0..21 {
        let answers = world.answers.recv().await.expect("is answered");
        let replies = answers.outcome.expect("was applied");
        assert_eq!(replies.len(), answers.tickets.len());
        for (ticket, reply) in answers.tickets.iter().zip(replies) {
            assert_eq!(reply, reply_to(&claim(ticket.request_id)));
        }
    }
    assert_eq!(world.admission.commands(), 0);
}

#[tokio::test(start_paused = true)]
async fn batches_are_bounded_by_commands_and_bytes_and_keep_their_order() {
    let world = world(64);
    world.submit(0..2500, 10);
    world.submit(2500..2510, BATCH_BYTES_TARGET / 4);
    let mut sizes = Vec::new();
    let mut seen = Vec::new();
    while seen.len() < 2510 {
        let (batch, _) = world.target.next().await;
        sizes.push(batch.commands.len());
        seen.extend(batch.commands);
    }
    assert_eq!(sizes, [1024, 1024, 452 + 3, 4, 3]);
    assert_eq!(seen, (0..2510).map(claim).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn neither_small_commands_nor_large_ones_wait_for_all_of_the_other_also_where_they_come_together() {
    const LARGE: usize = 4 * BATCH_BYTES_TARGET;
    let mut world = world(1);
    world.submit(0..1, 10);
    let (first, answer_first) = world.target.next().await;
    // Some that are small stand behind a large one in their journal, and some beside those.
    world.submit_sized([(1, LARGE), (2, LARGE), (3, LARGE), (1, 10), (2, 10), (4, 10)]);
    world.submit_sized([(3, 10), (5, 10)]);
    answer_first.send(Ok(replies(&first))).expect("is awaited");
    for (expected, comes_next) in [(vec![1, 1, 4, 5], 6), (vec![2, 2, 6], 7), (vec![3, 3, 7], 8), (vec![8], 9)] {
        let (batch, answer) = world.target.next().await;
        assert_eq!(batch.commands, expected.into_iter().map(claim).collect::<Vec<_>>());
        // There is always something small.
        world.submit(comes_next..comes_next + 1, 10);
        answer.send(Ok(replies(&batch))).expect("is awaited");
    }
    let mut answered = Vec::new();
    while answered.len() < 12 {
        let answers = world.answers.recv().await.expect("is answered");
        for (ticket, reply) in answers.tickets.iter().zip(answers.outcome.expect("was applied")) {
            assert_eq!(reply, reply_to(&claim(ticket.request_id)));
            answered.push(ticket.request_id);
        }
    }
    assert_eq!(answered, [0, 1, 1, 4, 5, 2, 2, 6, 3, 3, 7, 8]);
}

#[tokio::test(start_paused = true)]
async fn deletions_fill_a_batch_by_the_snapshots_that_they_may_take_and_writes_pass_the_large_ones() {
    let narrow = Criteria { sequence_number_max: SequenceNumber(9), ..Criteria::LATEST };
    for (snapshots, criteria, expected) in
        [("3", Criteria::LATEST, 101), ("1000", Criteria::LATEST, 3), ("1000", narrow, 101), ("unknown", Criteria::LATEST, 31)]
    {
        let world = world(1);
        world.submit_items((0..100).map(|number| {
            let persistence_id = PersistenceId::new(format!("{number}-{snapshots}")).expect("valid");
            let delete = DeleteSnapshots { persistence_id, criteria, saves_read: None, writer: WriterId::default(), epoch: None };
            Item { ticket: Ticket::of_one_outcome(number), bytes: 10, command: Command::DeleteSnapshots(delete) }
        }));
        world.submit(100..101, 10);
        assert_eq!(world.target.next().await.0.commands.len(), expected, "of {snapshots} snapshots each, within {criteria:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_more_batches_are_in_flight_than_allowed() {
    let world = world(2);
    for number in 0..5 {
        world.submit(number..number + 1, BATCH_BYTES_TARGET);
    }
    let held = (world.target.next().await, world.target.next().await);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(world.target.waiting(), 0, "the third waits");
    drop(held);
    world.target.next().await;
}

#[tokio::test(start_paused = true)]
async fn a_proposal_without_a_reply_is_unknown_and_what_was_never_proposed_is_not() {
    let mut world = world(1);
    world.submit(0..1, 10);
    let held = world.target.next().await;
    world.submit(1..2, 10);
    let second = world.answers.recv().await.expect("is answered");
    let first = world.answers.recv().await.expect("is answered");
    assert_eq!(first.tickets, [Ticket::of_one_outcome(0)]);
    assert_eq!(first.outcome.expect_err("has no reply").reason(), Reason::Unknown);
    assert_eq!(second.tickets, [Ticket::of_one_outcome(1)]);
    assert!(second.outcome.expect_err("was not proposed").reason().is_not_applied());
    drop(held);
}

#[tokio::test(start_paused = true)]
async fn what_waits_behind_a_slow_batch_is_refused_before_a_client_gives_its_try_up() {
    let mut world = world(1);
    world.submit(0..1, 10);
    let _held = world.target.next().await;
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    let submitted = Instant::now();
    world.submit(1..2, 10);
    let refused = world.answers.recv().await.expect("is answered");
    assert_eq!(refused.tickets, [Ticket::of_one_outcome(1)]);
    assert_eq!(refused.outcome.expect_err("was not proposed").reason(), Reason::Overloaded);
    assert!((WAITING_MAX..Duration::from_millis(2_500)).contains(&submitted.elapsed()), "{:?}", submitted.elapsed());
    assert_eq!(world.admission.commands(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_proposal_that_was_answered_as_unknown_is_settled_only_by_its_reply() {
    let mut world = world(1);
    world.submit(0..1, 10);
    let (batch, answer) = world.target.next().await;
    let unknown = world.answers.recv().await.expect("is answered");
    assert_eq!(unknown.outcome.expect_err("has no reply").reason(), Reason::Unknown);
    let is_settled = async || tokio::time::timeout(Duration::from_secs(1), world.target.intakes.settled()).await.is_ok();
    assert!(!is_settled().await);
    answer.send(Ok(replies(&batch))).expect("is awaited");
    assert!(is_settled().await);
}

#[tokio::test(start_paused = true)]
async fn what_waits_since_an_earlier_term_is_refused_though_the_node_leads_again() {
    let mut world = world(1);
    world.submit(0..1, 10);
    let held = world.target.next().await;
    world.submit(1..2, 10);
    world.target.term.store(2, Ordering::Relaxed);
    world.submit(2..3, 10);
    drop(held);
    assert_eq!(world.target.next().await.0.commands, [claim(2)]);
    for expected in [Reason::Unknown, Reason::NoLeader] {
        let answers = world.answers.recv().await.expect("is answered");
        assert_eq!(answers.outcome.expect_err("is not applied").reason(), expected);
    }
}

/// Its thread stood still between taking it in and handing it over.
#[tokio::test(start_paused = true)]
async fn what_is_of_an_earlier_term_does_not_go_with_a_batch_that_it_comes_behind() {
    let mut world = world(2);
    for (number, term) in [(0, 2), (1, 0)] {
        world.target.term.store(term, Ordering::Relaxed);
        world.submit(number..number + 1, 10);
    }
    world.target.term.store(2, Ordering::Relaxed);
    let held = world.target.next().await;
    assert_eq!(held.0.commands, [claim(0)]);
    let answers = world.answers.recv().await.expect("is answered");
    assert_eq!(answers.outcome.expect_err("is not applied").reason(), Reason::NoLeader);
}

/// As a log does whose disk hangs: it holds all that it was handed.
#[tokio::test(start_paused = true)]
async fn a_target_that_never_answers_is_handed_no_more_batches_than_may_be_in_flight() {
    let mut world = world(2);
    let mut reasons = Vec::new();
    for number in 0..10 {
        world.submit(number..number + 1, 10);
        let answers = world.answers.recv().await.expect("is answered");
        reasons.push(answers.outcome.expect_err("nothing is applied").reason());
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
    assert_eq!(world.target.waiting(), 2);
    assert_eq!(reasons[..2], [Reason::Unknown; 2]);
    assert!(reasons[2..].iter().all(|reason| reason.is_not_applied()), "{reasons:?}");

    let (batch, answer) = world.target.next().await;
    answer.send(Ok(replies(&batch))).expect("it keeps its place until then");
    tokio::task::yield_now().await;
    world.submit(10..11, 10);
    let held = (world.target.next().await, world.target.next().await);
    assert_eq!(held.1.0.commands, [claim(10)], "it goes on");

    drop(world.proposer);
    let ended = tokio::time::timeout(Duration::from_secs(11), world.running).await;
    ended.expect("it does not wait for the target").expect("no panic");
}

#[tokio::test(start_paused = true)]
async fn batches_that_are_overdue_do_not_pile_up_where_many_may_be_in_flight() {
    let mut world = world(1024);
    for number in 0..10 {
        world.submit(number..number + 1, 10);
        world.answers.recv().await.expect("is answered");
    }
    assert_eq!(world.target.waiting(), OVERDUE_MAX);
}

#[tokio::test(start_paused = true)]
async fn a_command_whose_caller_is_gone_is_still_proposed() {
    let world = world(1);
    let admitted = world.admission.admit(1, 10).expect("there is room");
    let (submission, answer) = Submission::of_one(claim(1), 10, Taken { admitted, intake: world.target.take_in() });
    world.proposer.submit(submission);
    drop(answer);
    let (batch, reply) = world.target.next().await;
    reply.send(Ok(replies(&batch))).expect("is awaited");
    world.submit(2..3, 10);
    assert_eq!(world.target.next().await.0.commands, [claim(2)], "it goes on");
}
