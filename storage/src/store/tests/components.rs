//! Tests of the injected components: the state machine and the apply observer.

use std::sync::{Arc, Mutex};

use cairn_machine::{Batch, Command, Decision, Timestamp};

use super::harness::{Backend, delete, event, id, open, populated, small, write};
use crate::entry::EntryId;
use crate::store::{
    AppliedEntry, AppliedObserver, ApplyView, CairnStateMachine, MembershipChange, StateMachine, StoreError, StoreSettings,
};

/// An observer that records every entry.
#[derive(Default)]
struct Recorder(Mutex<Vec<Observation>>);

#[derive(Clone, Debug, PartialEq)]
struct Observation {
    entry: EntryId,
    commands: Option<usize>,
    decisions: Vec<Decision>,
    state_hash: u128,
}

impl Recorder {
    fn take(&self) -> Vec<Observation> {
        std::mem::take(&mut *self.0.lock().unwrap())
    }
}

impl AppliedObserver for Recorder {
    fn applied(&self, applied: &AppliedEntry<'_>) {
        let AppliedEntry { entry, batch, decisions, state_hash, .. } = *applied;
        let commands = batch.map(|batch| batch.commands.len());
        self.0.lock().unwrap().push(Observation { entry, commands, decisions: decisions.to_vec(), state_hash });
    }
}

fn observed(memtable_bytes_max: usize) -> (Arc<Recorder>, StoreSettings) {
    let recorder = Arc::new(Recorder::default());
    let applied: Option<Arc<dyn AppliedObserver>> = Some(recorder.clone());
    (recorder, StoreSettings { applied, ..small(memtable_bytes_max) })
}

#[tokio::test]
async fn observer_sees_every_decision_and_replicas_decide_identically() {
    let (recorder, settings) = observed(usize::MAX);
    let mut harness = populated(Backend::memory(), settings).await;
    let observations = recorder.take();
    assert_eq!(observations.len(), harness.log.len());
    for (observation, applied) in observations.iter().zip(&harness.log) {
        assert_eq!((observation.entry, observation.state_hash), (applied.entry, applied.chain));
        assert_eq!(observation.commands, Some(applied.batch.commands.len()));
        let replies: Vec<_> = observation.decisions.iter().map(|decision| decision.reply.clone()).collect();
        assert_eq!(replies, applied.replies);
        assert!(observation.decisions.iter().any(|decision| !decision.changes.is_empty()), "every entry here changes something");
    }
    // Unflushed entries are replayed and observed again.
    harness.restart().await;
    assert_eq!(recorder.take(), observations);
    let (other_recorder, settings) = observed(4_000);
    populated(Backend::memory(), settings).await;
    assert_eq!(other_recorder.take(), observations, "a replica that flushes at other times decides the same");
}

#[tokio::test]
async fn observer_sees_entries_without_commands() {
    let (recorder, settings) = observed(usize::MAX);
    let store = open(&Backend::memory().engine(), &settings, None).await.expect("opens");
    let at = |index| EntryId { term: 1, leader: 1, index };
    store.apply(at(1), None, None).await.expect("applies");
    let change = MembershipChange { membership: vec![1].into(), seen_nodes: vec![2].into() };
    store.apply(at(2), None, Some(change)).await.expect("applies");
    let observations: Vec<_> =
        recorder.take().into_iter().map(|observation| (observation.entry, observation.commands, observation.decisions)).collect();
    assert_eq!(observations, [(at(1), None, Vec::new()), (at(2), None, Vec::new())]);
}

/// A faulty state machine that acknowledges deletions without applying them.
struct IgnoresDeletions;

impl StateMachine for IgnoresDeletions {
    fn decide(&self, view: &ApplyView<'_>, command: &Command, moment: Timestamp) -> Result<Decision, StoreError> {
        let mut decision = CairnStateMachine.decide(view, command, moment)?;
        if matches!(command, Command::DeleteTo(_)) {
            decision.changes.clear();
        }
        Ok(decision)
    }
}

#[tokio::test]
async fn store_uses_injected_state_machine() {
    let entry = EntryId { term: 1, leader: 1, index: 1 };
    let commands = vec![write("a", &[event(1, &[]), event(2, &[])]), delete("a", 1, false)];
    let batch = Batch { moment: Timestamp(1), commands };
    let mut outcomes = Vec::new();
    for state_machine in [Arc::new(CairnStateMachine) as Arc<dyn StateMachine>, Arc::new(IgnoresDeletions)] {
        let settings = StoreSettings { state_machine, ..small(usize::MAX) };
        let store = open(&Backend::memory().engine(), &settings, None).await.expect("opens");
        let replies = store.apply(entry, Some(&batch), None).await.expect("applies");
        let head = store.head(&id("a")).await.expect("reads").expect("it was written");
        outcomes.push((replies, head.deleted_to.0, store.state_hash()));
    }
    let [(right_replies, 1, right_hash), (wrong_replies, 0, wrong_hash)] = &outcomes[..] else { panic!("{outcomes:?}") };
    assert_eq!(right_replies, wrong_replies, "the replies are the same");
    assert_ne!(right_hash, wrong_hash, "the state hash reveals the difference");
}
