//! Model-based test: the WAL against a plain map, under random operations, restarts, power loss and disk errors. Every
//! acknowledged operation must survive, along with a prefix of the unacknowledged ones, and nothing else.

use std::collections::BTreeMap;

use proptest::prelude::*;
use tokio::sync::oneshot::Receiver;

use super::*;

/// The expected content of one shard's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ShardModel {
    vote: Option<Bytes>,
    purged: Option<EntryId>,
    last: Option<EntryId>,
    entries: BTreeMap<u64, LogEntry>,
}

/// One random step. `shard` selects one of two shards.
#[derive(Clone, Debug)]
enum Step {
    Append {
        shard: bool,
        count: u8,
        bytes: u16,
    },
    Truncate {
        shard: bool,
        back: u8,
    },
    Purge {
        shard: bool,
        forward: u8,
    },
    Vote {
        shard: bool,
        vote: u8,
    },
    Committed {
        shard: bool,
        back: u8,
    },
    CopyForward {
        shard: bool,
    },
    /// Operations that arrive while a copy waits for its read, or the writer for its sync.
    DuringCopy {
        shard: bool,
        sync: bool,
        back: u8,
        forward: Option<u8>,
    },
    /// Idles until the last batch is closed.
    Idle,
    Quiesce,
    ShutDown,
    Kill,
    /// Fails one disk call, after `after` successful ones.
    Fault {
        sync: bool,
        after: u8,
    },
    /// A power loss. With `again_after`, a sync fails during recovery and the power is lost again.
    Crash {
        seed: u64,
        again_after: Option<u8>,
    },
}

/// Tracks the model state after each operation (each entry, for appends), and the operations still in flight.
struct Driver {
    fs: MemoryFs,
    running: Option<Running>,
    states: Vec<[ShardModel; 2]>,
    /// The last state that is known to be durable.
    acknowledged: usize,
    /// In-flight operations: the index of the resulting state, and the completion.
    waiting: Vec<(usize, Receiver<Result<(), LogError>>)>,
    committed: [Vec<EntryId>; 2],
    term: u64,
}

fn shard_id(shard: bool) -> ShardId {
    if shard { A } else { B }
}

fn settings() -> LogSettings {
    LogSettings { cache_bytes_max: 600, idle_close_after: Duration::from_secs(2), ..small() }
}

impl Driver {
    async fn new() -> Self {
        let fs = MemoryFs::new();
        let running = Some(start(&fs, settings()).await);
        Self {
            fs,
            running,
            states: vec![Default::default()],
            acknowledged: 0,
            waiting: Vec::new(),
            committed: Default::default(),
            term: 1,
        }
    }

    async fn step(&mut self, step: &Step) {
        match *step {
            Step::Append { shard, count, bytes } => self.append(shard, count, bytes),
            Step::Truncate { shard, back } => self.truncate(shard, back),
            Step::Purge { shard, forward } => self.purge(shard, forward),
            Step::Vote { shard, vote } => {
                let vote = Bytes::from(vec![vote; 9]);
                let completion = self.log().shard(shard_id(shard)).save_vote(vote.clone());
                self.change(shard, |model| model.vote = Some(vote));
                self.expect(completion);
            }
            Step::Committed { shard, back } => self.save_committed(shard, back),
            // A WAL failure is detected by the next `quiesce`.
            Step::CopyForward { shard } => drop(self.log().copy_forward(shard_id(shard)).await),
            Step::DuringCopy { shard, sync, back, forward } => self.call_during_copy(shard, sync, back, forward).await,
            Step::Idle => tokio::time::sleep(2 * settings().idle_close_after).await,
            Step::Quiesce => self.quiesce().await,
            Step::ShutDown => {
                self.quiesce().await;
                let running = self.running.take().expect("the WAL is running");
                if running.log.shutdown().await.is_ok() {
                    running.writer.await.expect("the writer ends");
                    self.repair();
                    self.reopen().await;
                } else {
                    self.running = Some(running);
                    self.crash(1, None).await;
                }
            }
            Step::Kill => {
                self.running.take().expect("the WAL is running").kill().await;
                self.repair();
                self.await_completions().await;
                self.reopen().await;
            }
            Step::Fault { sync: true, after } => self.fs.fail_sync_after(u64::from(after)),
            Step::Fault { sync: false, after } => self.fs.fail_write_after(u64::from(after)),
            Step::Crash { seed, again_after } => {
                // Let the writer run once, so that only some operations are in progress.
                tokio::task::yield_now().await;
                self.crash(seed, again_after).await;
            }
        }
    }

    async fn call_during_copy(&mut self, shard: bool, sync: bool, back: u8, forward: Option<u8>) {
        let (log, fs) = (self.log(), self.fs.clone());
        let hold = |held: bool| if sync { fs.hold_syncs(held) } else { fs.hold_reads(held) };
        hold(true);
        let meanwhile = async {
            tokio::task::yield_now().await;
            self.truncate(shard, back);
            self.append(shard, 3, 100);
            self.save_committed(shard, back % 4);
            if let Some(forward) = forward {
                self.purge(shard, forward);
            }
            tokio::task::yield_now().await;
            hold(false);
        };
        drop(tokio::join!(biased; log.copy_forward(shard_id(shard)), meanwhile));
    }

    /// Clears the injected faults.
    fn repair(&self) {
        self.fs.fail_sync_after(u64::MAX);
        self.fs.fail_write_after(u64::MAX);
    }

    fn log(&self) -> Log {
        self.running.as_ref().expect("the WAL is running").log.clone()
    }

    fn now(&self, shard: bool) -> &ShardModel {
        &self.states.last().expect("states is never empty")[usize::from(shard)]
    }

    fn change(&mut self, shard: bool, change: impl FnOnce(&mut ShardModel)) {
        let mut next = self.states.last().expect("states is never empty").clone();
        change(&mut next[usize::from(shard)]);
        self.states.push(next);
    }

    fn expect(&mut self, completion: impl Future<Output = Result<(), LogError>> + Send + 'static) {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        tokio::spawn(async move { sender.send(completion.await) });
        self.waiting.push((self.states.len() - 1, receiver));
    }

    fn append(&mut self, shard: bool, count: u8, bytes: u16) {
        let first = self.now(shard).last.map_or(u64::from(count % 3), |last| last.index + 1);
        let new = entries(self.term, first..first + u64::from(count), usize::from(bytes));
        for entry in &new {
            let entry = entry.clone();
            self.change(shard, |model| {
                model.last = Some(entry.id);
                model.entries.insert(entry.id.index, entry);
            });
        }
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let log = self.log().shard(shard_id(shard));
        log.append(new, Box::new(|result| drop(sender.send(result))));
        self.waiting.push((self.states.len() - 1, receiver));
    }

    fn truncate(&mut self, shard: bool, back: u8) {
        let committed = self.committed[usize::from(shard)].last().map(|id| id.index);
        let model = self.now(shard);
        let Some(last) = model.last else { return };
        let kept = last.index.checked_sub(u64::from(back)).filter(|kept| model.entries.contains_key(kept));
        let kept = kept.or(model.purged.map(|purged| purged.index));
        if kept < committed {
            return;
        }
        self.term += 1;
        let completion = self.log().shard(shard_id(shard)).truncate_after(kept);
        self.change(shard, |model| {
            model.entries.retain(|index, _| Some(*index) <= kept);
            model.last = model.entries.values().last().map(|entry| entry.id).or(model.purged);
        });
        self.expect(completion);
    }

    fn purge(&mut self, shard: bool, forward: u8) {
        let model = self.now(shard);
        let first = model.entries.keys().next().copied().unwrap_or(model.last.map_or(0, |last| last.index + 1));
        let index = first + u64::from(forward);
        let up_to = model.entries.get(&index).map_or(id(self.term, index), |entry| entry.id);
        let completion = self.log().shard(shard_id(shard)).purge(up_to);
        self.change(shard, |model| {
            model.entries.retain(|index, _| *index > up_to.index);
            model.purged = Some(up_to);
            if model.last.is_none_or(|last| last.index < up_to.index) {
                model.last = Some(up_to);
            }
        });
        self.expect(completion);
    }

    fn save_committed(&mut self, shard: bool, back: u8) {
        let model = self.now(shard);
        let Some(entry) = model.entries.values().rev().nth(usize::from(back)) else { return };
        let id = entry.id;
        let saved = &mut self.committed[usize::from(shard)];
        if saved.last().is_none_or(|last| last.index < id.index) {
            saved.push(id);
            self.log().shard(shard_id(shard)).save_committed(Some(id));
        }
    }

    /// Awaits all completions, and checks that no success follows a failure. Returns whether any failed.
    async fn await_completions(&mut self) -> bool {
        let mut failed = false;
        for (state, completion) in std::mem::take(&mut self.waiting) {
            match tokio::time::timeout(DEADLINE, completion).await.expect("completes in time") {
                Ok(Ok(())) => {
                    assert!(!failed, "operations complete in order");
                    self.acknowledged = state;
                }
                Ok(Err(LogError::Broken { .. } | LogError::Stopped)) | Err(_) => failed = true,
                Ok(Err(other)) => panic!("rejected: {other}"),
            }
        }
        failed
    }

    /// Waits until everything is durable and compares with the model. If the WAL has failed, simulates a power loss.
    async fn quiesce(&mut self) {
        // The WAL can fail without failing an operation, for example during preallocation.
        if self.await_completions().await || self.log().shared.failed.borrow().is_some() {
            return self.crash(7, None).await;
        }
        let now = self.states.pop().expect("states is never empty");
        self.states = vec![now];
        self.acknowledged = 0;
        self.compare("settled").await;
    }

    async fn crash(&mut self, seed: u64, again_after: Option<u8>) {
        let mut random = seed | 1;
        let mut keep = move || {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            random.is_multiple_of(3)
        };
        self.fs.crash(&mut keep);
        self.running.take().expect("the WAL is running").kill().await;
        self.await_completions().await;
        if let Some(after) = again_after {
            self.fs.fail_sync_after(u64::from(after));
            // Recovery may fail.
            drop(open(&self.fs, settings()).await);
            self.fs.crash(&mut keep);
        }
        self.reopen().await;
    }

    /// Reopens the WAL, which must match the last acknowledged state or a later one.
    async fn reopen(&mut self) {
        self.running = Some(start(&self.fs, settings()).await);
        let found = self.found().await;
        let candidates = &self.states[self.acknowledged..];
        let Some(state) = candidates.iter().rev().find(|state| **state == found) else {
            panic!("after a restart: {found:#?}\nis none of {candidates:#?}");
        };
        self.states = vec![state.clone()];
        self.acknowledged = 0;
        let log = self.log();
        for shard in [false, true] {
            let committed = log.shard(shard_id(shard)).state().committed;
            let saved = &mut self.committed[usize::from(shard)];
            assert!(committed.is_none_or(|committed| saved.contains(&committed)), "{committed:?} of {saved:?}");
            saved.retain(|saved| Some(saved.index) <= committed.map(|committed| committed.index));
        }
        self.compare("reopened").await;
    }

    async fn found(&self) -> [ShardModel; 2] {
        let log = self.log();
        let mut models = <[ShardModel; 2]>::default();
        for shard in [false, true] {
            let Content { state, entries } = content(&log, shard_id(shard)).await.expect("read");
            let entries = entries.into_iter().map(|entry| (entry.id.index, entry)).collect();
            models[usize::from(shard)] = ShardModel { vote: state.vote, purged: state.purged, last: state.last, entries };
        }
        models
    }

    async fn compare(&self, when: &str) {
        let expected = self.states.last().expect("states is never empty");
        assert_eq!(self.found().await, *expected, "{when}");
        let log = self.log();
        for shard in [false, true] {
            let last = expected[usize::from(shard)].last.map(|last| last.index);
            assert_eq!(log.shard(shard_id(shard)).durable_index(), last, "{when}: everything is durable");
        }
    }
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let shard = any::<bool>();
    let step = prop_oneof![
        12 => (shard, 1..7_u8, 0..700_u16).prop_map(|(shard, count, bytes)| Step::Append { shard, count, bytes }),
        2 => (shard, 0..9_u8).prop_map(|(shard, back)| Step::Truncate { shard, back }),
        4 => (shard, 0..12_u8).prop_map(|(shard, forward)| Step::Purge { shard, forward }),
        2 => (shard, any::<u8>()).prop_map(|(shard, vote)| Step::Vote { shard, vote }),
        3 => (shard, 0..6_u8).prop_map(|(shard, back)| Step::Committed { shard, back }),
        2 => shard.prop_map(|shard| Step::CopyForward { shard }),
        3 => (shard, any::<bool>(), 0..9_u8, proptest::option::of(0..12_u8))
            .prop_map(|(shard, sync, back, forward)| Step::DuringCopy { shard, sync, back, forward }),
        2 => Just(Step::Idle),
        4 => Just(Step::Quiesce),
        1 => Just(Step::ShutDown),
        1 => Just(Step::Kill),
        3 => (any::<bool>(), 0..8_u8).prop_map(|(sync, after)| Step::Fault { sync, after }),
        2 => (any::<u64>(), proptest::option::of(0..4_u8)).prop_map(|(seed, again_after)| Step::Crash { seed, again_after }),
    ];
    proptest::collection::vec(step, 1..80)
}

fn run_steps(steps: &[Step]) {
    block_on(async {
        let mut driver = Driver::new().await;
        for step in steps {
            driver.step(step).await;
        }
        driver.quiesce().await;
    });
}

/// A case found by the property test: the appends fill a batch, and the disk fails between the truncation and the next entry.
#[test]
fn commit_record_does_not_overtake_an_earlier_truncation() {
    let append = |shard, count, bytes| Step::Append { shard, count, bytes };
    run_steps(&[
        append(false, 1, 0),
        append(false, 1, 0),
        append(false, 1, 0),
        append(false, 2, 221),
        Step::ShutDown,
        append(true, 3, 493),
        append(false, 4, 485),
        Step::Fault { sync: false, after: 3 },
        Step::Truncate { shard: true, back: 1 },
        append(true, 1, 56),
        Step::Committed { shard: true, back: 0 },
    ]);
}

#[test]
fn log_opens_after_a_purge_below_its_first_entry() {
    block_on(async {
        let fs = MemoryFs::new();
        let running = start(&fs, settings()).await;
        append(&running.log.shard(A), entries(1, 5..8, 10)).await.expect("appended");
        running.log.shard(A).purge(id(1, 2)).await.expect("purged");
        running.shut_down().await;
        let reopened = start(&fs, settings()).await;
        assert_eq!(content(&reopened.log, A).await.expect("read").entries, entries(1, 5..8, 10));
    });
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_operations_restarts_and_faults_match_the_model(steps in steps()) {
        run_steps(&steps);
    }
}
