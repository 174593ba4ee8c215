//! Proposer tests against a target whose replies the test controls.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use cairn_machine::limits::BATCH_BYTES_TARGET;
use cairn_machine::{
    Claim, ClaimReply, Criteria, DeleteSnapshots, PersistenceId, SequenceNumber, Timestamp, WriterEpoch, WriterId,
};
use cairn_raft::PendingProposals;
use cairn_storage::EntryId;
use cairn_storage::store::Progress;
use tokio::sync::watch;

use super::*;
use crate::limits::admission::Admission;
use crate::telemetry::metrics::Metrics;

mod costly;
mod pause;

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
    pending_proposals: PendingProposals,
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

    /// The number at the end of the id.
    fn cached_snapshot_count(&self, persistence_id: &PersistenceId) -> Option<u32> {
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

    fn register_proposal(&self) -> PendingProposal {
        self.pending_proposals.register_proposal(self.term.load(Ordering::Relaxed))
    }

    fn waiting(&self) -> usize {
        self.pending.lock().expect("not poisoned").len()
    }
}

struct FakeMemtables {
    headroom: AtomicUsize,
    progress: watch::Sender<Progress>,
}

impl Memtables for Arc<FakeMemtables> {
    fn headroom(&self) -> usize {
        self.headroom.load(Ordering::Relaxed)
    }

    fn flushed(&self) -> Option<EntryId> {
        self.progress.borrow().flushed
    }

    fn progress(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }
}

struct Fixture {
    memtables: Arc<FakeMemtables>,
    target: Arc<HeldTarget>,
    proposer: Proposer,
    admission: Arc<Admission>,
    responses: mpsc::UnboundedReceiver<Responses>,
    responses_sender: mpsc::UnboundedSender<Responses>,
    running: tokio::task::JoinHandle<()>,
}

fn fixture(in_flight_max: usize) -> Fixture {
    let target = Arc::new(HeldTarget::default());
    let settings = ProposerSettings { in_flight_max, deadline: Duration::from_secs(10) };
    let metrics = Metrics::new(1).shard(cairn_machine::ShardId(0));
    let memtables = Arc::new(FakeMemtables { headroom: usize::MAX.into(), progress: watch::Sender::default() });
    let (proposer, task) =
        Proposer::start(target.clone(), memtables.clone(), Arc::new(FixedClock), metrics, settings, CancellationToken::new());
    let running = tokio::spawn(task);
    let (responses_sender, responses) = mpsc::unbounded_channel();
    Fixture {
        memtables,
        target,
        proposer,
        admission: Admission::new(100_000, usize::MAX / 2),
        responses,
        responses_sender,
        running,
    }
}

fn claim(number: u64) -> Command {
    let persistence_id = PersistenceId::new(format!("journal-{number}")).expect("valid");
    Command::Claim(Claim { persistence_id, writer: WriterId::new("w").expect("valid"), epoch_read: WriterEpoch(0) })
}

impl Fixture {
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
        let admitted = self.admission.admit(items.len(), bytes).expect("is admitted");
        self.proposer.submit(Submission::of_stream(
            items,
            CommandPermits { admitted, pending_proposal: self.target.register_proposal() },
            self.responses_sender.clone(),
        ));
    }
}

/// A reply that identifies its command.
fn reply_to(command: &Command) -> Reply {
    let Command::Claim(claim) = command else { panic!("only claims are sent") };
    let number = claim.persistence_id.as_str().trim_start_matches("journal-").parse().expect("a number");
    Reply::Claim(Ok(ClaimReply { epoch: WriterEpoch(number), highest: SequenceNumber(0) }))
}

fn replies(batch: &Batch) -> Vec<Reply> {
    batch.commands.iter().map(reply_to).collect()
}

#[tokio::test(start_paused = true)]
async fn waiting_commands_share_the_next_batch_and_get_their_own_replies() {
    let mut fixture = fixture(1);
    fixture.submit(0..1, 10);
    let (first, reply_first) = fixture.target.next().await;
    assert_eq!((first.commands.len(), first.moment), (1, Timestamp(7)));
    for number in 1..=20 {
        fixture.submit(number * 10..number * 10 + 3, 10);
    }
    reply_first.send(Ok(replies(&first))).expect("is awaited");
    let (second, reply_second) = fixture.target.next().await;
    assert_eq!(second.commands.len(), 60, "all that waited");
    reply_second.send(Ok(replies(&second))).expect("is awaited");
    for _ in 0..21 {
        let responses = fixture.responses.recv().await.expect("has a response");
        let replies = responses.outcome.expect("was applied");
        assert_eq!(replies.len(), responses.tickets.len());
        for (ticket, reply) in responses.tickets.iter().zip(replies) {
            assert_eq!(reply, reply_to(&claim(ticket.request_id)));
        }
    }
    assert_eq!(fixture.admission.commands(), 0);
}

#[tokio::test(start_paused = true)]
async fn batches_are_bounded_by_commands_and_bytes_and_keep_their_order() {
    let fixture = fixture(64);
    fixture.submit(0..2500, 10);
    fixture.submit(2500..2510, BATCH_BYTES_TARGET / 4);
    let mut sizes = Vec::new();
    let mut seen = Vec::new();
    while seen.len() < 2510 {
        let (batch, _) = fixture.target.next().await;
        sizes.push(batch.commands.len());
        seen.extend(batch.commands);
    }
    assert_eq!(sizes, [1024, 1024, 452 + 3, 4, 3]);
    assert_eq!(seen, (0..2510).map(claim).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn small_and_large_commands_do_not_starve_each_other() {
    const LARGE: usize = 4 * BATCH_BYTES_TARGET;
    let mut fixture = fixture(1);
    fixture.submit(0..1, 10);
    let (first, reply_first) = fixture.target.next().await;
    // Some small commands follow a large one in the same journal, and others are independent.
    fixture.submit_sized([(1, LARGE), (2, LARGE), (3, LARGE), (1, 10), (2, 10), (4, 10)]);
    fixture.submit_sized([(3, 10), (5, 10)]);
    reply_first.send(Ok(replies(&first))).expect("is awaited");
    for (expected, comes_next) in [(vec![1, 1, 4, 5], 6), (vec![2, 2, 6], 7), (vec![3, 3, 7], 8), (vec![8], 9)] {
        let (batch, answer) = fixture.target.next().await;
        assert_eq!(batch.commands, expected.into_iter().map(claim).collect::<Vec<_>>());
        // Keeps small commands arriving.
        fixture.submit(comes_next..comes_next + 1, 10);
        answer.send(Ok(replies(&batch))).expect("is awaited");
    }
    let mut answered = Vec::new();
    while answered.len() < 12 {
        let responses = fixture.responses.recv().await.expect("has a response");
        for (ticket, reply) in responses.tickets.iter().zip(responses.outcome.expect("was applied")) {
            assert_eq!(reply, reply_to(&claim(ticket.request_id)));
            answered.push(ticket.request_id);
        }
    }
    assert_eq!(answered, [0, 1, 1, 4, 5, 2, 2, 6, 3, 3, 7, 8]);
}

#[tokio::test(start_paused = true)]
async fn snapshot_deletions_are_weighed_by_count_and_writes_overtake_large_ones() {
    let narrow = Criteria { sequence_number_max: SequenceNumber(9), ..Criteria::LATEST };
    for (snapshots, criteria, expected) in
        [("3", Criteria::LATEST, 101), ("1000", Criteria::LATEST, 3), ("1000", narrow, 101), ("unknown", Criteria::LATEST, 32)]
    {
        let fixture = fixture(1);
        fixture.submit_items((0..100).map(|number| {
            let persistence_id = PersistenceId::new(format!("{number}-{snapshots}")).expect("valid");
            let delete = DeleteSnapshots { persistence_id, criteria, saves_read: None, writer: WriterId::default(), epoch: None };
            Item { ticket: Ticket::of_one_outcome(number), bytes: 10, command: Command::DeleteSnapshots(delete) }
        }));
        fixture.submit(100..101, 10);
        assert_eq!(fixture.target.next().await.0.commands.len(), expected, "of {snapshots} snapshots each, within {criteria:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn batches_in_flight_are_limited() {
    let fixture = fixture(2);
    for number in 0..5 {
        fixture.submit(number..number + 1, BATCH_BYTES_TARGET);
    }
    let held = (fixture.target.next().await, fixture.target.next().await);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(fixture.target.waiting(), 0, "the third waits");
    drop(held);
    fixture.target.next().await;
}

#[tokio::test(start_paused = true)]
async fn only_a_proposed_command_has_an_unknown_outcome() {
    let mut fixture = fixture(1);
    fixture.submit(0..1, 10);
    let held = fixture.target.next().await;
    fixture.submit(1..2, 10);
    let second = fixture.responses.recv().await.expect("has a response");
    let first = fixture.responses.recv().await.expect("has a response");
    assert_eq!(first.tickets, [Ticket::of_one_outcome(0)]);
    assert_eq!(first.outcome.expect_err("has no reply").reason(), Reason::Unknown);
    assert_eq!(second.tickets, [Ticket::of_one_outcome(1)]);
    assert!(second.outcome.expect_err("was not proposed").reason().is_not_applied());
    drop(held);
}

#[tokio::test(start_paused = true)]
async fn command_behind_a_slow_batch_is_rejected_before_the_client_times_out() {
    let mut fixture = fixture(1);
    fixture.submit(0..1, 10);
    let _held = fixture.target.next().await;
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    let submitted = Instant::now();
    fixture.submit(1..2, 10);
    let refused = fixture.responses.recv().await.expect("has a response");
    assert_eq!(refused.tickets, [Ticket::of_one_outcome(1)]);
    assert_eq!(refused.outcome.expect_err("was not proposed").reason(), Reason::Overloaded);
    assert!((WAITING_MAX..Duration::from_millis(2_500)).contains(&submitted.elapsed()), "{:?}", submitted.elapsed());
    assert_eq!(fixture.admission.commands(), 1);
}

#[tokio::test(start_paused = true)]
async fn timed_out_proposal_stays_pending_until_its_reply() {
    let mut fixture = fixture(1);
    fixture.submit(0..1, 10);
    let (batch, answer) = fixture.target.next().await;
    let unknown = fixture.responses.recv().await.expect("has a response");
    assert_eq!(unknown.outcome.expect_err("has no reply").reason(), Reason::Unknown);
    let is_settled =
        async || tokio::time::timeout(Duration::from_secs(1), fixture.target.pending_proposals.resolved()).await.is_ok();
    assert!(!is_settled().await);
    answer.send(Ok(replies(&batch))).expect("is awaited");
    assert!(is_settled().await);
}

#[tokio::test(start_paused = true)]
async fn command_of_an_earlier_term_is_rejected_after_reelection() {
    let mut fixture = fixture(1);
    fixture.submit(0..1, 10);
    let held = fixture.target.next().await;
    fixture.submit(1..2, 10);
    fixture.target.term.store(2, Ordering::Relaxed);
    fixture.submit(2..3, 10);
    drop(held);
    assert_eq!(fixture.target.next().await.0.commands, [claim(2)]);
    for expected in [Reason::Unknown, Reason::NoLeader] {
        let responses = fixture.responses.recv().await.expect("has a response");
        assert_eq!(responses.outcome.expect_err("is not applied").reason(), expected);
    }
}

/// As if its thread was paused between admission and submission.
#[tokio::test(start_paused = true)]
async fn command_of_an_earlier_term_does_not_join_a_newer_batch() {
    let mut fixture = fixture(2);
    for (number, term) in [(0, 2), (1, 0)] {
        fixture.target.term.store(term, Ordering::Relaxed);
        fixture.submit(number..number + 1, 10);
    }
    fixture.target.term.store(2, Ordering::Relaxed);
    let held = fixture.target.next().await;
    assert_eq!(held.0.commands, [claim(0)]);
    let responses = fixture.responses.recv().await.expect("has a response");
    assert_eq!(responses.outcome.expect_err("is not applied").reason(), Reason::NoLeader);
}

/// Like a WAL on a stalled disk, which retains every batch that it receives.
#[tokio::test(start_paused = true)]
async fn stalled_target_receives_no_more_than_the_in_flight_limit() {
    let mut fixture = fixture(2);
    let mut reasons = Vec::new();
    for number in 0..10 {
        fixture.submit(number..number + 1, 10);
        let responses = fixture.responses.recv().await.expect("has a response");
        reasons.push(responses.outcome.expect_err("nothing is applied").reason());
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
    assert_eq!(fixture.target.waiting(), 2);
    assert_eq!(reasons[..2], [Reason::Unknown; 2]);
    assert!(reasons[2..].iter().all(|reason| reason.is_not_applied()), "{reasons:?}");

    let (batch, answer) = fixture.target.next().await;
    answer.send(Ok(replies(&batch))).expect("the batch keeps its slot until then");
    tokio::task::yield_now().await;
    fixture.submit(10..11, 10);
    let held = (fixture.target.next().await, fixture.target.next().await);
    assert_eq!(held.1.0.commands, [claim(10)], "proposing resumes");

    drop(fixture.proposer);
    let ended = tokio::time::timeout(Duration::from_secs(11), fixture.running).await;
    ended.expect("it does not wait for the target").expect("no panic");
}

#[tokio::test(start_paused = true)]
async fn timed_out_batches_do_not_accumulate_under_a_high_in_flight_limit() {
    let mut fixture = fixture(1024);
    for number in 0..10 {
        fixture.submit(number..number + 1, 10);
        fixture.responses.recv().await.expect("has a response");
    }
    assert_eq!(fixture.target.waiting(), OVERDUE_MAX);
}

#[tokio::test(start_paused = true)]
async fn command_is_proposed_after_its_caller_is_dropped() {
    let fixture = fixture(1);
    let admitted = fixture.admission.admit(1, 10).expect("is admitted");
    let (submission, answer) =
        Submission::of_one(claim(1), 10, CommandPermits { admitted, pending_proposal: fixture.target.register_proposal() });
    fixture.proposer.submit(submission);
    drop(answer);
    let (batch, reply) = fixture.target.next().await;
    reply.send(Ok(replies(&batch))).expect("is awaited");
    fixture.submit(2..3, 10);
    assert_eq!(fixture.target.next().await.0.commands, [claim(2)], "proposing continues");
}
