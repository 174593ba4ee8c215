//! The repair workload, which replaces the built-in one: that assumes that events never change.
//!
//! Each client owns one journal. It appends, replaces, skips, deletes and undeletes, and has single nodes purged. It repeats each
//! change until it is acknowledged, so it always knows the journal. Some deletions have a duplicate that arrives after an undelete.
//! One client also [skips an event while a subscriber reconnects](held_write).
//!
//! The property `repairs`: every linearizable read, on any node and in any direction, returns exactly the journal that its owner
//! knows, and a retried append gets its original reply. The replicas' states are compared as in every run.

mod held_write;

use std::time::Duration;

use cairn_client::v1::repair_request::Change;
use cairn_client::{
    Bytes, Cairn, Deletion, Error, Journal, NewEvent, SequenceNumber, StoredEvent, Write, WriteOutcome, WriterId, v1,
};
use futures::{FutureExt, TryStreamExt};
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::faults::delayed_request::Gate;
use crate::injected_bugs::Bug;
use crate::machine::client_address;
use crate::network;
use crate::plan::Plan;
use crate::rng::SimRng;
use crate::simulator::{ClientResult, UserClosure, UserTest};

/// Time limit for the last change and reads, after the faults.
const FINISH_MAX: Duration = Duration::from_secs(120);
const PAUSE_MAX: Duration = Duration::from_millis(200);
const READ_MAX: Duration = Duration::from_secs(3);
/// Repairs go to this many events at either end, so that most events have several.
const HOT_EVENTS: usize = 4;
/// Each stores half a MiB.
const HELD_WRITES_MAX: u32 = 3;
const LATE_DEADLINE: Duration = Duration::from_millis(300);
const TAG: &str = "repaired";

pub(crate) fn clients(plan: &Plan) -> UserTest {
    let (nodes, until, bug) = (plan.nodes, plan.faults_end, plan.bug);
    let client = |number| -> UserClosure { Box::new(move |cluster| run(cluster, number, nodes, until, bug).boxed_local()) };
    UserTest { closures: (1..=plan.load.clients).map(client).collect(), time_max: until + FINISH_MAX, ..UserTest::default() }
}

struct Owner {
    cairn: Cairn,
    journal: Journal,
    rng: SimRng,
    nodes: u64,
    /// By sequence number, from 1: each event's payload, and whether it is skipped.
    events: Vec<(Bytes, bool)>,
    deleted_to: usize,
    /// Each append with its reply.
    writes: Vec<(Write, Vec<WriteOutcome>)>,
    /// A second client, whose requests can be held at its gate.
    gated: (Cairn, Gate),
}

async fn run(cluster: Cluster, number: u16, nodes: u64, until: Duration, bug: Option<Bug>) -> ClientResult {
    let (cairn, rng) = (cluster.client(), cluster.rng("repairs"));
    let journal = cairn.journal(format!("repaired|{number}|"))?;
    let gate = Gate::default();
    let gated = (cluster.client_builder().connector(gate.clone().before(network::connect)).build()?, gate);
    let mut owner = Owner { cairn, journal, rng, nodes, events: Vec::new(), deleted_to: 0, writes: Vec::new(), gated };
    let mut held_writes = 1..=if number == 1 { HELD_WRITES_MAX } else { 0 };
    owner.append().await?;
    while cluster.elapsed() < until {
        match owner.rng.number(0, 21) {
            0..2 => owner.append().await?,
            2..8 => owner.repair().await?,
            8 => owner.delete().await?,
            9 => owner.undelete().await?,
            10 | 11 => owner.retry().await?,
            12 => owner.purge().await,
            13 => owner.undelete_before_a_late_deletion().await?,
            14 if let Some(round) = held_writes.next() => held_write::run(&cluster, &owner.cairn, round, bug).await?,
            _ => _ = owner.read().await?,
        }
        sleep(owner.rng.time(Duration::ZERO, PAUSE_MAX)).await;
    }
    // So that no run passes without a checked repair.
    owner.repair().await?;
    while !owner.read().await? {
        sleep(PAUSE_MAX).await;
    }
    Ok(())
}

/// Repeats a call until it succeeds or is refused for good.
async fn settled<T>(call: impl AsyncFn() -> Result<T, Error>) -> Result<T, Error> {
    loop {
        match call().await {
            Err(Error::Unknown { .. } | Error::Unavailable { .. } | Error::ReadOnly { .. }) => sleep(PAUSE_MAX).await,
            outcome => return outcome,
        }
    }
}

impl Owner {
    fn payload(&mut self) -> Bytes {
        format!("{:x}", self.rng.any()).repeat(*self.rng.pick(&[1, 1, 100])).into()
    }

    async fn append(&mut self) -> ClientResult {
        let (highest, payloads) = (self.events.len() as u64, Vec::from_iter((0..self.rng.count(1, 3)).map(|_| self.payload())));
        let event =
            |(number, payload): (u64, &Bytes)| NewEvent::from(payload.clone()).tagged(TAG).numbered(SequenceNumber(number));
        let write = Write {
            persistence_id: self.journal.persistence_id().clone(),
            writer: WriterId::new("owner").expect("it is short"),
            epoch: None,
            after: Some(SequenceNumber(highest)),
            atomic_writes: vec![(highest + 1..).zip(&payloads).map(event).collect()],
        };
        let reply = settled(async || self.cairn.write(&write).await).await?;
        self.writes.push((write, reply.outcomes.clone()));
        self.events.extend(payloads.into_iter().map(|payload| (payload, false)));
        Ok(reply.all_stored().map(drop).map_err(Error::from)?)
    }

    async fn retry(&mut self) -> ClientResult {
        let (write, original) = self.rng.pick(&self.writes);
        let outcomes = settled(async || self.cairn.write(write).await).await?.outcomes;
        if outcomes == *original {
            Ok(())
        } else {
            Err(format!("a retry got {outcomes:?}, but the original got {original:?}").into())
        }
    }

    async fn repair(&mut self) -> ClientResult {
        let from_end = self.rng.count(0, self.events.len().min(HOT_EVENTS) - 1);
        let index = if self.rng.chance(0.5) { from_end } else { self.events.len() - 1 - from_end };
        let change = if self.rng.chance(0.5) {
            self.events[index].1 ^= true;
            Change::Skip(self.events[index].1)
        } else {
            self.events[index].0 = self.payload();
            Change::Replace(v1::Replacement { data: Some(self.events[index].0.clone()), ..v1::Replacement::default() })
        };
        let (persistence_id, sequence_number) = (self.journal.persistence_id().to_string(), index as i64 + 1);
        let request = v1::RepairRequest { persistence_id, sequence_number, change: Some(change), ..v1::RepairRequest::default() };
        settled(async || self.cairn.maintenance().repair(request.clone()).await).await?;
        Ok(())
    }

    /// Deletes as an actor does, or as an operator.
    async fn delete(&mut self) -> ClientResult {
        self.deleted_to = self.rng.count(self.deleted_to, self.events.len());
        let (id, to) = (self.journal.persistence_id(), SequenceNumber(self.deleted_to as u64));
        if self.rng.chance(0.5) {
            settled(async || self.journal.delete_to(to, Deletion::Logical).await).await?;
        } else {
            settled(async || self.cairn.maintenance().delete_events(id, to, Deletion::Logical, false).await).await?;
        }
        Ok(())
    }

    /// A deletion reads the journal, is held at the gate, and times out. It arrives after its retry and an undelete.
    async fn undelete_before_a_late_deletion(&mut self) -> ClientResult {
        let (gated, gate) = self.gated.clone();
        let late = gated.journal_of(self.journal.persistence_id().clone()).with_deadline(LATE_DEADLINE);
        // Find the leader first, so that the next request is the deletion's own read.
        if late.highest().await.is_err() {
            return Ok(());
        }
        self.deleted_to = self.events.len();
        let to = SequenceNumber(self.deleted_to as u64);
        gate.close_after_next_request();
        let _unknown = late.delete_to(to, Deletion::Logical).await;
        settled(async || self.journal.delete_to(to, Deletion::Logical).await).await?;
        self.undelete().await?;
        gate.open().await;
        Ok(self.read().await.map(drop)?)
    }

    async fn undelete(&mut self) -> ClientResult {
        self.deleted_to = self.rng.count(0, self.deleted_to / 2);
        let (persistence_id, from) = (self.journal.persistence_id().to_string(), self.deleted_to as i64 + 1);
        let request = v1::UndeleteRequest { persistence_id, from, ..v1::UndeleteRequest::default() };
        settled(async || self.cairn.maintenance().undelete(request.clone()).await).await?;
        Ok(())
    }

    /// Starts a purge of one node, if it can be reached.
    async fn purge(&mut self) {
        let (cluster, purge_id, node_id) = (self.cairn.cluster(), self.rng.any().max(1), self.rng.number(1, self.nodes));
        let start = async {
            cluster
                .purge(v1::PurgeRequest { purge_id, node_id, cluster_id: cluster.status().await?.cluster_id, dry_run: false })
                .await
        };
        let _ = timeout(READ_MAX, start).await;
    }

    /// Reads the journal in one of several ways. Returns false if the read failed.
    async fn read(&mut self) -> Result<bool, String> {
        let (node, way) = (self.rng.number(1, self.nodes), *self.rng.pick(&["replay", "backward read", "query"]));
        let journal = self.journal.clone().read_at(client_address(node));
        let read = async {
            match way {
                "replay" => journal.replay(..).start().collect_all().await,
                "query" => {
                    let events = self.cairn.subscribe().tag(TAG).prefix(journal.persistence_id().as_str()).current().start();
                    events.map_ok(|event| event.stored).try_collect().await
                }
                _ => Ok(Vec::from_iter(journal.read(..).backward().start().try_collect::<Vec<_>>().await?.into_iter().rev())),
            }
        };
        let found: Vec<StoredEvent> = match timeout(READ_MAX, read).await {
            Ok(Err(error @ Error::Damaged { .. })) => return Err(format!("a {way} failed: {error}")),
            Ok(Ok(found)) => found,
            Ok(Err(_)) | Err(_) => return Ok(false),
        };
        let found = Vec::from_iter(found.into_iter().map(|stored| (stored.event.sequence_number.0, stored.event.payload.bytes)));
        let visible = (1..).zip(&self.events).skip(self.deleted_to).filter(|(_, (_, is_skipped))| !is_skipped);
        let known = Vec::from_iter(visible.map(|(number, (payload, _))| (number, payload.clone())));
        let Some(at) = (0..found.len().max(known.len())).find(|at| found.get(*at) != known.get(*at)) else { return Ok(true) };
        let shown =
            |events: &[(u64, Bytes)]| events.get(at).map(|(number, payload)| (*number, payload.slice(..payload.len().min(16))));
        Err(format!("a {way} returned {:?} where the journal has {:?}", shown(&found), shown(&known)))
    }
}
