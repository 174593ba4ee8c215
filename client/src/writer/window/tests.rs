//! Model-based tests of the window against the real state machine. Requests and responses are lost or delayed, and deadlines
//! expire. Each reported outcome is then compared with what was stored.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_machine::{
    AtomicWrite, Batch, Claim, Command, Event, MemoryStore, Payload, PersistenceId, Reply, Timestamp, Write, WriteOutcome,
    WriterEpoch, WriterId,
};
use proptest::prelude::*;

use super::*;
use crate::write::appended;

/// One step of a test run.
#[derive(Clone, Copy, Debug)]
enum Action {
    Submit,
    /// The oldest request in flight is applied and gets a response.
    Respond,
    /// It is applied, but the response is lost.
    LoseResponse,
    /// It is delayed in transit, and may be applied much later.
    LoseRequest,
    /// The node responds that it is not the leader.
    NotLeader,
    /// The node reports an unknown outcome. The flag says whether it applied the request.
    Unknown(bool),
    /// The connection fails after this many requests were applied. None gets a response.
    Break(usize),
    /// A delayed request arrives.
    Late(usize),
    /// Time passes.
    Pass(u64),
    /// Time passes while no caller awaits an outcome.
    PassUnwatched(u64),
    /// The disk is full for one request.
    ReadOnly,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        8 => Just(Action::Submit),
        8 => Just(Action::Respond),
        2 => Just(Action::LoseResponse),
        2 => Just(Action::LoseRequest),
        2 => Just(Action::NotLeader),
        1 => any::<bool>().prop_map(Action::Unknown),
        1 => (0usize..6).prop_map(Action::Break),
        2 => (0usize..6).prop_map(Action::Late),
        2 => (0u64..6).prop_map(Action::Pass),
        2 => (0u64..12).prop_map(Action::PassUnwatched),
        1 => Just(Action::ReadOnly),
    ]
}

/// A request in transit.
#[derive(Clone, Debug)]
struct InTransit {
    ticket: u64,
    first: SequenceNumber,
    name: u64,
    epoch: u64,
}

/// The window, the network and the server.
struct World {
    window: Window,
    store: MemoryStore,
    wire: VecDeque<InTransit>,
    delayed: Vec<InTransit>,
    by_ticket: BTreeMap<u64, InTransit>,
    outcomes: BTreeMap<u64, oneshot::Receiver<Result<Receipt, Error>>>,
    expired: BTreeMap<u64, Error>,
    deadlines: BTreeMap<u64, Instant>,
    now: Instant,
    next_name: u64,
    epoch: u64,
}

const DEADLINE: Duration = Duration::from_secs(12);

/// Every third write holds three events.
fn events_in(name: u64) -> u64 {
    if name.is_multiple_of(3) { 3 } else { 1 }
}

fn persistence_id() -> PersistenceId {
    PersistenceId::new("p").unwrap()
}

fn writer(epoch: u64) -> WriterId {
    WriterId::new(format!("w-{epoch}")).unwrap()
}

fn claim(store: &mut MemoryStore, epoch: u64) -> SequenceNumber {
    let claim = Claim { persistence_id: persistence_id(), writer: writer(epoch), epoch_read: WriterEpoch(epoch - 1) };
    let replies = store.apply(&Batch { moment: Timestamp(1), commands: vec![Command::Claim(claim)] });
    match &replies[0] {
        Reply::Claim(Ok(reply)) => reply.highest,
        other => panic!("{other:?}"),
    }
}

impl World {
    fn new() -> Self {
        let mut store = MemoryStore::new();
        claim(&mut store, 1);
        Self {
            window: Window::new(SequenceNumber(1), Certainty::Certain),
            store,
            wire: VecDeque::new(),
            delayed: Vec::new(),
            by_ticket: BTreeMap::new(),
            outcomes: BTreeMap::new(),
            expired: BTreeMap::new(),
            deadlines: BTreeMap::new(),
            now: Instant::now(),
            next_name: 0,
            epoch: 1,
        }
    }

    fn submit(&mut self) {
        let Ok(first) = self.window.next() else { return self.resume() };
        let name = self.next_name;
        self.next_name += 1;
        let (sender, outcome) = oneshot::channel();
        let deadline = self.now + DEADLINE;
        let last = SequenceNumber(first.0 + events_in(name) - 1);
        let ticket = self.window.push(Entry::new(first, LastNumbers::One(last), Body::default(), deadline, sender));
        self.by_ticket.insert(ticket, InTransit { ticket, first, name, epoch: self.epoch });
        self.outcomes.insert(name, outcome);
        self.deadlines.insert(ticket, deadline);
        if !self.window.is_held() {
            self.send(ticket);
        }
    }

    /// Models `JournalWriter::resume` after an error that stopped the writer.
    fn resume(&mut self) {
        let mut outcomes = Vec::new();
        self.window.abandon(&mut outcomes);
        self.deliver(outcomes);
        // Requests in flight may still arrive, but their responses are ignored.
        self.delayed.extend(self.wire.drain(..));
        self.deadlines.clear();
        self.epoch += 1;
        let highest = claim(&mut self.store, self.epoch);
        self.window = Window::new(SequenceNumber(highest.0 + 1), Certainty::Certain);
        self.by_ticket.clear();
    }

    fn send(&mut self, ticket: u64) {
        let entry = &self.window.entries[self.window.index(ticket).unwrap()];
        assert!(!entry.is_overdue(self.now), "write {ticket} was resent after its deadline, which makes its outcome unknown");
        self.window.sent(ticket);
        self.wire.push_back(self.by_ticket[&ticket].clone());
    }

    fn apply(&mut self, request: &InTransit) -> WriteOutcome {
        let events: Vec<Event> = (0..events_in(request.name))
            .map(|ordinal| Event {
                sequence_number: SequenceNumber(request.first.0 + ordinal),
                payload: Payload { bytes: request.name.to_string().into(), ..Payload::default() },
                ..Event::default()
            })
            .collect();
        let write = Write {
            persistence_id: persistence_id(),
            writer: writer(request.epoch),
            epoch: Some(WriterEpoch(request.epoch)),
            after: Some(SequenceNumber(request.first.0 - 1)),
            atomic_writes: [AtomicWrite::new(&events).unwrap()].into(),
            marks: None,
        };
        let replies = self.store.apply(&Batch { moment: Timestamp(2), commands: vec![Command::Write(write)] });
        match replies.into_iter().next() {
            Some(Reply::Write(reply)) => reply.outcomes.into_iter().next().unwrap(),
            other => panic!("{other:?}"),
        }
    }

    fn respond(&mut self, request: &InTransit, outcome: WriteOutcome) {
        let last = SequenceNumber(request.first.0 + events_in(request.name) - 1);
        match appended(outcome, request.first, last) {
            Ok(first) => {
                let outcome = self.window.stored(request.ticket, Receipt { first, rest: Vec::new() }, last);
                self.deliver(outcome);
            }
            Err(error) => self.window.failed(request.ticket, Problem::Refused(error)),
        }
    }

    fn fail(&mut self, request: &InTransit, failed: Failed) {
        self.window.failed(request.ticket, failed.into());
    }

    fn deliver(&mut self, outcomes: impl IntoIterator<Item = Outcome>) {
        for (waiter, outcome) in outcomes {
            drop(waiter.send(outcome));
        }
    }

    fn perform(&mut self, action: Action) {
        match action {
            Action::Submit => self.submit(),
            Action::Late(index) => {
                if !self.delayed.is_empty() {
                    let request = self.delayed.remove(index % self.delayed.len());
                    self.apply(&request);
                }
            }
            Action::Pass(seconds) => self.pass(Duration::from_secs(seconds)),
            Action::PassUnwatched(seconds) => self.now += Duration::from_secs(seconds),
            Action::Break(applied_count) => {
                let requests: Vec<InTransit> = self.wire.drain(..).collect();
                for (index, request) in requests.into_iter().enumerate() {
                    if index < applied_count {
                        self.apply(&request);
                    }
                    self.fail(&request, Failed::Lost("broken".to_owned()));
                }
            }
            _ => {
                let Some(request) = self.wire.pop_front() else { return self.recover() };
                self.handle_request(&request, action);
            }
        }
        self.recover();
    }

    fn handle_request(&mut self, request: &InTransit, action: Action) {
        let rejected = |reason| Failed::Responded(Box::new(Failure::new(reason, "test")));
        match action {
            Action::Respond => {
                let outcome = self.apply(request);
                self.respond(request, outcome);
            }
            Action::LoseResponse => {
                self.apply(request);
                self.fail(request, Failed::Lost("lost".to_owned()));
            }
            Action::LoseRequest => {
                self.delayed.push(request.clone());
                self.fail(request, Failed::Lost("lost".to_owned()));
            }
            Action::NotLeader => self.fail(request, rejected(Reason::NotLeader)),
            Action::ReadOnly => self.fail(request, rejected(Reason::ReadOnly)),
            Action::Unknown(is_applied) => {
                if is_applied {
                    self.apply(request);
                } else {
                    self.delayed.push(request.clone());
                }
                self.fail(request, rejected(Reason::Unknown));
            }
            _ => unreachable!("the action does not apply to a single request"),
        }
    }

    fn pass(&mut self, time: Duration) {
        self.now += time;
        let due: Vec<u64> = self.deadlines.iter().filter(|(_, at)| **at <= self.now).map(|(ticket, _)| *ticket).collect();
        for ticket in due {
            self.deadlines.remove(&ticket);
            let mut outcomes = Vec::new();
            if let Some(error) = self.window.expire(ticket, &mut outcomes) {
                self.expired.insert(self.by_ticket[&ticket].name, error);
            }
            self.deliver(outcomes);
        }
    }

    fn recover(&mut self) {
        if !self.window.is_stalled() {
            return;
        }
        let mut outcomes = Vec::new();
        let step = self.window.step(self.now, &mut outcomes);
        self.deliver(outcomes);
        if matches!(step, Step::Resend(_)) {
            for (ticket, _) in self.window.resend() {
                self.send(ticket);
            }
        }
    }

    /// Delivers all outstanding requests, then compares the reported outcomes with the store.
    fn verify(mut self) -> Result<(), TestCaseError> {
        while !self.wire.is_empty() {
            self.perform(Action::Respond);
        }
        while !self.delayed.is_empty() {
            self.perform(Action::Late(0));
        }
        let stored = self.store.replay(&persistence_id(), SequenceNumber(1), SequenceNumber::MAX, usize::MAX).unwrap();
        let mut stored_at: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for event in &stored {
            let name = std::str::from_utf8(&event.event.payload.bytes).unwrap().parse().unwrap();
            stored_at.entry(name).or_default().push(event.event.sequence_number.0);
        }
        let in_order: Vec<u64> = stored_at.values().flatten().copied().collect();
        prop_assert!(in_order.is_sorted(), "stored in the order of submission: {stored_at:?}");
        for (name, mut outcome) in self.outcomes {
            let outcome = match self.expired.remove(&name) {
                Some(error) => Err(error),
                None => outcome.try_recv().map_err(|_| TestCaseError::fail(format!("write {name} has no outcome")))?,
            };
            let stored_numbers = stored_at.get(&name);
            match outcome {
                Ok(receipt) => {
                    let numbers: Vec<u64> = (receipt.first.first.0..=receipt.first.last.0).collect();
                    prop_assert_eq!(
                        stored_numbers,
                        Some(&numbers),
                        "write {} is stored once, completely, at the reported numbers",
                        name
                    );
                }
                Err(error) if error.is_definite() => {
                    prop_assert_eq!(stored_numbers, None, "write {} was reported as not stored: {:?}", name, error);
                }
                Err(_) => {}
            }
        }
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, ..ProptestConfig::default() })]

    #[test]
    fn reported_outcomes_match_the_store(actions in proptest::collection::vec(action(), 0..80)) {
        let mut world = World::new();
        for action in actions {
            world.perform(action);
        }
        world.verify()?;
    }
}

#[test]
fn window_releases_its_capacity_after_a_burst() {
    let mut world = World::new();
    for action in [Action::Submit, Action::Respond] {
        (0..1_000).for_each(|_| world.perform(action));
    }
    assert!(world.window.entries.capacity() <= ENTRIES_KEPT_MAX);
}

#[test]
fn only_a_rejection_of_the_first_write_is_final() {
    let mut world = World::new();
    for _ in 0..5 {
        world.perform(Action::Submit);
    }
    // The first write is lost, so the server rejects the later ones.
    world.perform(Action::LoseRequest);
    for _ in 0..4 {
        world.perform(Action::Respond);
    }
    assert_eq!(world.wire.len(), 5, "all five are resent");
    for _ in 0..5 {
        world.perform(Action::Respond);
    }
    for outcome in world.outcomes.values_mut() {
        assert!(outcome.try_recv().unwrap().is_ok());
    }
}

#[test]
fn rejection_from_an_earlier_round_is_ignored() {
    use Action::{NotLeader, Respond, Submit};
    let mut world = World::new();
    world.perform(Submit);
    world.perform(Submit);
    world.perform(NotLeader);
    let refused = world.wire.pop_front().unwrap();
    let outcome = world.apply(&refused);
    world.respond(&refused, outcome);
    // The connection closes after the first write is resent. The second, which was rejected earlier, is not resent yet.
    let mut outcomes = Vec::new();
    assert!(matches!(world.window.step(world.now, &mut outcomes), Step::Resend(_)));
    let first = world.window.resend()[0].0;
    world.send(first);
    world.window.hold();
    world.perform(Respond);
    assert_eq!(world.wire.len(), 1, "the second write is resent");
    world.perform(Respond);
    for outcome in world.outcomes.values_mut() {
        assert!(outcome.try_recv().unwrap().is_ok());
    }
}

#[test]
fn new_writes_wait_behind_resent_writes() {
    let mut world = World::new();
    world.perform(Action::Submit);
    world.perform(Action::Submit);
    world.perform(Action::NotLeader);
    assert!(world.window.is_held());
    world.perform(Action::Submit);
    assert_eq!(world.wire.len(), 1, "the third write waits for the response to the second");
    world.perform(Action::NotLeader);
    let order: Vec<u64> = world.wire.iter().map(|request| request.name).collect();
    assert_eq!(order, [0, 1, 2]);
}

#[test]
fn unapplied_write_behind_an_uncertain_one_is_not_sent_after_its_deadline() {
    let mut world = World::new();
    let mut submit_after = |seconds| {
        world.now += Duration::from_secs(seconds);
        world.submit();
        world.window.hold();
        world.now + DEADLINE
    };
    let deadlines = [0, 1, 1].map(&mut submit_after);
    world.send(0);
    let first = world.wire.pop_front().unwrap();
    world.handle_request(&first, Action::LoseResponse);
    assert_eq!(world.window.deadline(), Some(deadlines[1]), "resending stops at the second write's deadline");
    // No caller polls the outcomes in the meantime.
    world.now = deadlines[1];
    world.recover();
    assert!(world.wire.is_empty(), "{:?}", world.wire);
    let outcomes: Vec<_> = world.outcomes.values_mut().map(|outcome| outcome.try_recv().unwrap()).collect();
    let [Err(Error::Unknown { .. }), Err(Error::Unavailable { .. }), Err(Error::Unavailable { .. })] = outcomes[..] else {
        panic!("{outcomes:?}")
    };
}

/// A full disk rejects one write while the next is delayed in transit. If the writer continued in the same epoch, the delayed
/// write could be stored after a later one.
#[test]
fn delayed_write_is_never_stored_after_a_later_one() {
    use Action::{LoseRequest, ReadOnly, Respond, Submit};
    let mut world = World::new();
    for action in [Submit, Submit, Submit, Respond, Submit, ReadOnly, LoseRequest, Respond, Submit, Submit, Respond, Respond] {
        world.perform(action);
    }
    assert!(world.epoch > 1, "the writer had to claim again");
    world.verify().unwrap();
}
