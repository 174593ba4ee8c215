//! The drill: takes a new group through one trouble at a time, in the healed and otherwise idle cluster.
//!
//! Nothing else writes or fails, so the group's figures must be exact, no good id may be parked, and delivery can be timed. The
//! steps are deletions without members, a failover, an outage, a hanging member, a pause, poison, another failover, and two restores
//! of one archive. The seed draws the filter, the events and the poison.

mod target;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use cairn_api::v1::consume_request::{Fail, Join, Kind};
use cairn_api::v1::{
    self, BlockedJournal, ConsumeRequest, ConsumeResponse, ConsumerGroup, GroupSettings, GroupStart, PauseReason, group_start,
};
use cairn_client::{Deletion, Write};
use cairn_machine::{Event, Payload, PersistenceId, SequenceNumber, ShardId, StoredEvent, WriterId};
use futures::channel::mpsc;
use futures::future::{OptionFuture, try_join};
use futures::{StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep};

use super::ERROR;
use crate::check::Finding;
use crate::check::invariants::InvariantChecker;
use crate::plan::Plan;
use crate::rng::SimRng;
use crate::{injected_bugs, network, workload};
use target::{Consumers, Target};

/// An event's generation and position.
type Key = (i64, u64);

/// The shard whose leader coordinates the group.
pub(crate) const SHARD: ShardId = ShardId(0);
const PREFIX: &str = "drill/";
const IDS: usize = 48;
/// An outage makes more ids fail than this, and poison fewer.
const PARKED_MAX: u32 = 32;
const ACK_TIMEOUT_MILLIS: u64 = 1_500;
/// G6: the time limit for all good events.
const FLOW_MAX: Duration = Duration::from_secs(10);
/// The same after an outage, while a member hangs.
const RECOVERY_MAX: Duration = Duration::from_secs(30);
/// G8: how long the figures may take to become true.
const FIGURES_MAX: Duration = Duration::from_secs(5);
const OUTAGE_MAX: Duration = Duration::from_secs(3);
/// How long the members of a paused group wait for a batch.
const PAUSED_FOR: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// More than a batch holds.
const HUGE_BYTES: usize = 1_100_000;

/// What the members do with a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// They fail only poison.
    Work,
    Outage,
    /// The first member answers this many more batches, and then none.
    HangAfter(u64),
    /// They must get none.
    Paused,
}

/// What a cluster holds. A restore takes it back.
#[derive(Clone, Default)]
struct Events {
    highest: BTreeMap<String, u64>,
    /// Those that are neither acknowledged nor deleted, by id and sequence number.
    owed: BTreeSet<(String, u64)>,
    deleted: u64,
    /// For each id with poison, the first number of that write, and the number of the event.
    poison: BTreeMap<String, (u64, u64)>,
}

pub(crate) struct Drill {
    plan: Plan,
    checker: InvariantChecker,
    name: String,
    mode: Cell<Mode>,
    events: RefCell<Events>,
    /// Each event starts with the next of these numbers, which a restore does not take back.
    serial: Cell<u64>,
    /// The key of each delivered event, by id and serial number.
    keys: RefCell<BTreeMap<String, BTreeMap<u64, Key>>>,
    /// The highest epoch so far, and the highest before the last failover or restore.
    epochs: Cell<(u64, u64)>,
    /// The simulator clears it once it has killed the coordinator's node, and the cluster has recovered.
    pub awaits_failover: Cell<bool>,
    pub has_passed: Cell<bool>,
}

fn not_served(error: impl Display) -> Finding {
    ("L1", format!("a healed cluster failed to serve a request: {error}"))
}

fn id(index: usize) -> String {
    format!("{PREFIX}{index}")
}

impl Drill {
    pub(crate) fn new(plan: &Plan, checker: &InvariantChecker) -> Self {
        Self {
            plan: plan.clone(),
            checker: checker.clone(),
            name: workload::journal_in("drill-", SHARD, plan.shards).as_str().to_owned(),
            mode: Cell::new(Mode::Work),
            events: RefCell::default(),
            serial: Cell::new(0),
            keys: RefCell::default(),
            epochs: Cell::default(),
            awaits_failover: Cell::new(false),
            has_passed: Cell::new(false),
        }
    }

    /// Reports a violation to the checker.
    pub(crate) async fn run(&self, addresses: Vec<String>) {
        let rng = &mut SimRng::new(self.plan.seed).stream("drill");
        let target = &Target::new(addresses, network::connect, rng);
        let steps = async {
            self.deletions_without_members(target, rng).await?;
            self.with_members(target, self.outage_and_hang(target, rng)).await?;
            self.poison(target, rng).await?;
            self.restores(target, rng).await
        };
        match steps.await {
            Ok(()) => self.has_passed.set(true),
            Err((property, what)) => self.checker.report((property, format!("group {}: {what}", self.name))),
        }
    }

    async fn deletions_without_members(&self, target: &Target, rng: &mut SimRng) -> Result<(), Finding> {
        let settings = GroupSettings {
            persistence_id_prefix: (*rng.pick(&["", PREFIX])).to_owned(),
            ack_timeout_millis: ACK_TIMEOUT_MILLIS,
            attempts_max: *rng.pick(&[2, 5]),
            parked_max: PARKED_MAX,
            ..GroupSettings::default()
        };
        let start = Some(GroupStart { kind: Some(group_start::Kind::Now(true)) });
        let request = v1::CreateGroupRequest { group: self.name.clone(), settings: Some(settings), start, change_id: 0 };
        target.call(async |mut client| client.create(request.clone()).await).await;
        self.write(target, (0..IDS).map(|index| (index, false)), rng).await?;
        self.await_figures(target, "without members").await?;
        // With a filter, a permanent deletion counts only if the count of its events is stored.
        self.set_paused(target, false).await;
        for _ in 0..4 {
            let (id, to) = (id(rng.count(0, IDS - 1)), rng.number(1, 4));
            let (journal, deletion) = (target.cairn.journal(&id).map_err(not_served)?, [Deletion::Logical, Deletion::Permanent]);
            journal.delete_to(SequenceNumber(to), *rng.pick(&deletion)).await.map_err(not_served)?;
            let events = &mut *self.events.borrow_mut();
            events.deleted += (1..=to).filter(|number| events.owed.remove(&(id.clone(), *number))).count() as u64;
        }
        if rng.chance(0.5) {
            self.await_figures(target, "after deletions").await?;
        }
        self.fail_over(target).await
    }

    async fn outage_and_hang(&self, target: &Target, rng: &mut SimRng) -> Result<(), Finding> {
        self.mode.set(Mode::Outage);
        sleep(rng.time(Duration::ZERO, OUTAGE_MAX)).await;
        self.mode.set(Mode::HangAfter(rng.number(0, 3)));
        self.await_good_events(target, RECOVERY_MAX)
            .await
            .map_err(|(property, what)| (property, format!("one member hangs: {what}")))?;
        self.await_figures(target, "after an outage").await.map(drop)
    }

    /// The poison is at the start of the backlog, in one run, or anywhere.
    async fn poison(&self, target: &Target, rng: &mut SimRng) -> Result<(), Finding> {
        self.set_paused(target, true).await;
        let (count, from) = (rng.count(8, PARKED_MAX as usize - 1), *rng.pick(&[0, 10]));
        // Each is coprime to the number of ids.
        let stride = *rng.pick(&[1, 1, 29]);
        self.write(target, (0..IDS).map(|index| (index, (from..from + count).contains(&(index * stride % IDS)))), rng).await?;
        let mut is_paused = true;
        loop {
            let consume = async {
                if std::mem::take(&mut is_paused) {
                    self.resume(target, PauseReason::Operator).await?;
                }
                self.await_figures(target, "with poison").await
            };
            let described = self.with_members(target, consume).await?;
            // Events whose acknowledgement is not stored would return to the lag. A leadership transfer may come before this save.
            self.set_paused(target, false).await;
            if self.describe(target).await?.coordinator == described.coordinator {
                return self.fail_over(target).await;
            }
        }
    }

    /// Both restored clusters give the same sequence numbers and positions to new events.
    async fn restores(&self, target: &Target, rng: &mut SimRng) -> Result<(), Finding> {
        let (archive, archived) = (target.archive().await.map_err(not_served)?, self.events.borrow().clone());
        let good = (0..IDS).rfind(|index| !archived.poison.contains_key(&id(*index))).expect("not every id has poison");
        for _ in 0..2 {
            let (node, target) = archive.restore(rng).await.map_err(|error| ("B3", format!("the restore failed: {error:#}")))?;
            self.events.replace(archived.clone());
            // Only the time separates the epochs of two restores, so the cluster's must have been right.
            self.epochs.update(|(highest, _)| if self.checker.checks_times() { (highest, highest) } else { (0, 0) });
            let request = v1::RedeliverRequest { group: self.name.clone(), persistence_id: id(good), from: 1, change_id: 0 };
            target.call(async |mut client| client.redeliver(request.clone()).await).await;
            self.write(&target, [(good, false)].into_iter(), rng).await?;
            self.with_members(&target, self.resume(&target, PauseReason::Restore)).await?;
            node.shutdown().await;
            self.checker.mark("group restored");
        }
        Ok(())
    }

    /// Writes a few atomic writes to each id, with or without one poison event.
    async fn write(&self, target: &Target, ids: impl Iterator<Item = (usize, bool)>, rng: &mut SimRng) -> Result<(), Finding> {
        // A restore fences the writers before it.
        let writer = WriterId::new(format!("drill-{}", self.serial.get())).expect("valid writer id");
        let mut has_huge = rng.chance(0.3);
        let writes = Vec::from_iter(ids.map(|(index, has_poison)| {
            let (id, mut events) = (id(index), self.events.borrow_mut());
            let Events { highest, owed, poison, .. } = &mut *events;
            let (highest, mut atomic_writes) = (highest.entry(id.clone()).or_default(), Vec::new());
            for remaining in (1..=rng.count(1, 3)).rev() {
                let (first, count) = (*highest + 1, *rng.weighted(&[(12, 1), (6, 3), (1, 30)]));
                *highest += count;
                if has_poison && !poison.contains_key(&id) && rng.count(1, remaining) == 1 {
                    poison.insert(id.clone(), (first, rng.number(first, *highest)));
                }
                atomic_writes.push(Vec::from_iter((first..=*highest).map(|number| {
                    owed.insert((id.clone(), number));
                    let bytes = match poison.get(&id) == Some(&(first, number)) {
                        true if std::mem::take(&mut has_huge) => HUGE_BYTES,
                        true => *rng.weighted(&[(10, 8), (5, 2_000), (1, 100_000)]),
                        false => 8,
                    };
                    self.event(number, bytes)
                })));
            }
            let persistence_id = PersistenceId::new(id).expect("valid persistence id");
            Write { persistence_id, writer: writer.clone(), epoch: None, after: None, atomic_writes }
        }));
        let replies = futures::stream::iter(&writes).map(|write| target.cairn.write(write)).buffered(16);
        replies.try_collect::<Vec<_>>().await.map(drop).map_err(not_served)
    }

    fn event(&self, number: u64, size: usize) -> Event {
        self.serial.update(|serial| serial + 1);
        let mut bytes = self.serial.get().to_be_bytes().to_vec();
        bytes.resize(size, 0);
        let payload = Payload { serializer_id: 1, manifest: String::new(), bytes: bytes.into() };
        Event {
            sequence_number: SequenceNumber(number),
            payload,
            adapter_manifest: String::new(),
            metadata: None,
            tags: Vec::new(),
        }
    }

    /// Returns once the record is stored, even if that changes nothing.
    async fn set_paused(&self, target: &Target, paused: bool) {
        target
            .call(async |mut client| {
                client.set_paused(v1::SetPausedRequest { group: self.name.clone(), paused, change_id: 0 }).await
            })
            .await;
    }

    /// G10, and then G6.
    async fn resume(&self, target: &Target, reason: PauseReason) -> Result<(), Finding> {
        self.mode.set(Mode::Paused);
        sleep(PAUSED_FOR).await;
        let group = self.describe(target).await?;
        if group.pause_reason() != reason {
            return Err(("G10", format!("it must be paused by {reason:?}, but is described as {group:?}")));
        }
        self.mode.set(Mode::Work);
        self.set_paused(target, false).await;
        self.await_good_events(target, FLOW_MAX).await
    }

    async fn fail_over(&self, target: &Target) -> Result<(), Finding> {
        self.awaits_failover.set(true);
        while self.awaits_failover.get() {
            sleep(POLL_INTERVAL).await;
        }
        self.epochs.update(|(highest, _)| (highest, highest));
        self.await_figures(target, "after a failover, without members").await.map(drop)
    }

    /// G7.
    async fn describe(&self, target: &Target) -> Result<ConsumerGroup, Finding> {
        let listed = target.call(async |mut client| client.list(v1::ListGroupsRequest { group: self.name.clone() }).await).await;
        let group = listed.groups.into_iter().next().expect("a listing by name has the group");
        match group.parked.iter().find(|parked| !self.events.borrow().is_poison(parked)) {
            Some(good) => Err(("G7", format!("a good write is parked: {good:?}"))),
            None => Ok(group),
        }
    }

    /// G6: waits for every event that is not behind poison.
    async fn await_good_events(&self, target: &Target, limit: Duration) -> Result<(), Finding> {
        let began = Instant::now();
        loop {
            let group = self.describe(target).await?;
            let Some((id, number)) = self.events.borrow().first_good() else {
                tracing::info!(target: "simulator", "the drill's good events took {:?}", began.elapsed());
                return Ok(());
            };
            if began.elapsed() > limit {
                return Err(("G6", format!("the good event {number} of {id:?} is not acknowledged after {limit:?}: {group:?}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// G8. Any poison must have been delivered.
    async fn await_figures(&self, target: &Target, when: &str) -> Result<ConsumerGroup, Finding> {
        let end = Instant::now() + FIGURES_MAX;
        loop {
            let group = self.describe(target).await?;
            let Some(truth) = self.events.borrow().contradict(&group) else { return Ok(group) };
            if Instant::now() > end {
                return Err(("G8", format!("{when}, it has {truth}, but is described as {group:?}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs two members during `steps`, and then drops their streams.
    async fn with_members<T>(&self, target: &Target, steps: impl Future<Output = Result<T, Finding>>) -> Result<T, Finding> {
        let member = async |number: usize| {
            for client in target.consumers.iter().cycle().skip(number) {
                self.consume(client.clone(), number).await?;
                sleep(POLL_INTERVAL).await;
            }
            Ok::<_, Finding>(())
        };
        tokio::select! {
            biased;
            outcome = steps => outcome,
            outcome = try_join(member(0), member(1)) => Err(outcome.expect_err("members end only with a finding")),
        }
    }

    /// One stream of a member.
    async fn consume(&self, mut client: Consumers, member: usize) -> Result<(), Finding> {
        let (requests, stream) = mpsc::unbounded();
        // If the stream has ended, its responses end too.
        let send = |kind| _ = requests.unbounded_send(ConsumeRequest { kind: Some(kind) });
        send(Kind::Join(Join { group: self.name.clone(), member: format!("member-{member}"), ..Join::default() }));
        let Ok(mut responses) = client.consume(stream).await.map(tonic::Response::into_inner) else { return Ok(()) };
        while let Ok(Some(response)) = responses.message().await {
            let batch_id = response.batch_id;
            if batch_id == 0 {
                continue;
            }
            let delivered = self.check_keys(injected_bugs::consumed(self.plan.bug, response))?;
            let has_poison =
                delivered.iter().any(|(id, number)| self.events.borrow().poison.get(id).is_some_and(|at| at.1 == *number));
            match self.mode.get() {
                Mode::Paused => return Err(("G10", format!("it is paused, but sent batch {batch_id}"))),
                Mode::HangAfter(0) if member == 0 => continue,
                Mode::HangAfter(batches) if member == 0 => self.mode.set(Mode::HangAfter(batches - 1)),
                _ => {}
            }
            if has_poison || self.mode.get() == Mode::Outage {
                send(Kind::Fail(Fail { batch_id, error: ERROR.to_owned() }));
                OptionFuture::from(injected_bugs::failure_pause(self.plan.bug).map(sleep)).await;
            } else {
                send(Kind::Ack(batch_id));
                delivered.iter().for_each(|event| _ = self.events.borrow_mut().owed.remove(event));
            }
        }
        Ok(())
    }

    /// G9. Returns the id and sequence number of each event.
    fn check_keys(&self, ConsumeResponse { epoch, journals, .. }: ConsumeResponse) -> Result<Vec<(String, u64)>, Finding> {
        let (highest, earlier) = self.epochs.get();
        if epoch <= earlier {
            return Err(("G9", format!("a batch has epoch {epoch:#x}, and one before a failover or restore had {earlier:#x}")));
        }
        self.epochs.set((highest.max(epoch), earlier));
        let (mut delivered, mut all_keys) = (Vec::new(), self.keys.borrow_mut());
        for v1::ConsumedJournal { persistence_id: id, events, generations } in journals {
            let keys = all_keys.entry(id.clone()).or_default();
            for (index, event) in events.into_iter().enumerate() {
                let StoredEvent { event, position, .. } = StoredEvent::try_from(event).expect("a delivered event is well formed");
                let serial = u64::from_be_bytes(*event.payload.bytes.first_chunk().expect("the drill wrote it"));
                let key = (generations.get(index).copied().unwrap_or(0), position.0);
                if let Some((other, its)) = keys.iter().find(|(other, its)| serial.cmp(other) != key.cmp(its)) {
                    return Err((
                        "G9",
                        format!("in {id:?}, the event written as {serial} has key {key:?}, and {other} had {its:?}"),
                    ));
                }
                keys.insert(serial, key);
                delivered.push((id.clone(), event.sequence_number.0));
            }
        }
        Ok(delivered)
    }
}

impl Events {
    fn is_poison(&self, blocked: &BlockedJournal) -> bool {
        self.poison.get(&blocked.persistence_id).is_some_and(|(first, _)| *first == blocked.sequence_number.cast_unsigned())
    }

    fn first_good(&self) -> Option<(String, u64)> {
        self.owed.iter().find(|(id, number)| self.poison.get(id).is_none_or(|(first, _)| number < first)).cloned()
    }

    /// The true figures, if the description has others.
    fn contradict(&self, group: &ConsumerGroup) -> Option<String> {
        let is_parked = |id: &String| group.parked.iter().any(|parked| parked.persistence_id == *id);
        let lag = self.owed.iter().filter(|(id, _)| !is_parked(id)).count() as u64;
        let blocked = || group.parked.iter().chain(&group.failing);
        let has_failures = blocked().count() == self.poison.len() && blocked().all(|blocked| self.is_poison(blocked));
        let has_lag = group.lag_events == lag && !group.lag_is_partial && (lag > 0 || group.lag_millis == 0);
        (!has_failures || !has_lag || group.deleted_events != self.deleted)
            .then(|| format!("a lag of {lag}, {} deleted events and the poison {:?}", self.deleted, self.poison))
    }
}
