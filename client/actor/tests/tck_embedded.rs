//! The test kit against a node inside the program: on files, and stopped and started again where a case asks for it. Alone in
//! its process, as it has to come in time. How long a sync takes is up to the machine, so the node that is held to a time keeps no files.

#[path = "common/metered.rs"]
mod metered;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use cairn_actor::signal::Signal;
use cairn_actor::store::Store;
use cairn_actor::tck::{self, Capability, Effort, Hook, Subject};
use cairn_actor::{ActorKind, ActorSystem, Behavior, Context, Effect, ReplyTo, StopReason};
use cairn_client::{Cairn, Payload};
use cairn_node::Node;
use futures::future::try_join_all;
use metered::Metered;
use tempfile::TempDir;
use tokio::sync::Mutex;

/// More than an atomic write may have, and more than metadata may have.
const TOO_MANY_BYTES: usize = 5 * 1024 * 1024;

/// A node, with two clients of it.
struct Embedded {
    /// None: it keeps everything in memory.
    folder: Option<TempDir>,
    /// Whether a round that is measured may be thousands of syncs in a row.
    are_syncs_timed: bool,
    node: Arc<Mutex<Option<Node>>>,
    first: Cairn,
    second: Cairn,
    meter: Metered,
}

impl Embedded {
    async fn new() -> Self {
        Self::within(Some(tempfile::tempdir().expect("a folder"))).await
    }

    async fn within(folder: Option<TempDir>) -> Self {
        let started = start(folder.as_ref()).await;
        let address = started.addresses().client.clone();
        let node = Arc::new(Mutex::new(Some(started)));
        let lives = Arc::clone(&node);
        // Whichever node lives in the folder now.
        let meter = Metered::new(move |address: String| {
            let node = Arc::clone(&lives);
            async move {
                let connect = node.lock().await.as_ref().map(Node::connector);
                connect.ok_or_else(|| std::io::Error::other("no node is running"))?(address).await
            }
        });
        let client = |seed| {
            let builder = Cairn::builder().endpoints([address.clone()]).connector(meter.clone());
            builder.seed(seed).build().expect("builds")
        };
        let (first, second) = (client(1), client(2));
        Self { folder, are_syncs_timed: false, node, first, second, meter }
    }
}

async fn start(folder: Option<&TempDir>) -> Node {
    Node::embedded(folder.map(|folder| folder.path().join("data"))).await.expect("starts")
}

impl Subject for Embedded {
    fn store(&self) -> &dyn Store {
        &self.first
    }

    fn second_store(&self) -> &dyn Store {
        &self.second
    }

    fn actors(&self) -> Option<ActorSystem> {
        Some(ActorSystem::new(self.first.clone()))
    }

    fn can(&self, _: Capability) -> bool {
        true
    }

    fn unstorable(&self) -> Option<Payload> {
        Some(Payload { bytes: vec![0; TOO_MANY_BYTES].into(), ..Payload::default() })
    }

    fn effort(&self) -> Effort {
        // Without `--release` a fifth of the events, in the time that is meant for all.
        let effort =
            if cfg!(debug_assertions) { Effort { events: 2_000, rounds: 2, ..Effort::default() } } else { Effort::default() };
        match self.folder {
            // Its mean stands in the report beside the bar (contract 7.21).
            Some(_) if self.are_syncs_timed => Effort { round_time_max: effort.case_time_max, ..effort },
            Some(_) => effort,
            // The long prefix is for tables on files.
            None => Effort { prefix_events: 10_000, ..effort },
        }
    }

    fn sent_bytes(&self) -> Option<u64> {
        Some(self.meter.bytes())
    }

    fn disturb(&self) -> Hook<'_> {
        self.restart()
    }

    fn cut_off(&self) -> Hook<'_> {
        Box::pin(async {
            if let Some(running) = self.node.lock().await.take() {
                running.shutdown().await;
            }
        })
    }

    fn restart(&self) -> Hook<'_> {
        Box::pin(async {
            let mut node = self.node.lock().await;
            if let Some(running) = node.take() {
                running.shutdown().await;
            }
            *node = Some(start(self.folder.as_ref()).await);
        })
    }
}

/// Puts into each snapshot how many it was asked for: so they differ, though no event comes between them.
#[derive(Default)]
struct Saver {
    asked: u64,
    waiting: VecDeque<ReplyTo<()>>,
}

enum Save {
    Event,
    Snapshot(ReplyTo<()>),
    Look(ReplyTo<u64>),
}

impl Behavior for Saver {
    type State = u64;
    type Command = Save;
    type Event = ();

    fn empty_state(&self) -> u64 {
        0
    }

    fn apply(_: &mut u64, (): &()) {}

    fn handle(&mut self, state: &u64, command: Save, _: &mut Context<Self>) -> Effect<Self> {
        match command {
            Save::Event => Effect::persist(()),
            Save::Snapshot(reply_to) => {
                self.asked += 1;
                self.waiting.push_back(reply_to);
                Effect::save_snapshot()
            }
            Save::Look(reply_to) => Effect::reply(reply_to, *state),
        }
    }

    fn before_snapshot(&self, state: &mut u64) {
        *state = self.asked;
    }

    fn recovery_completed(&mut self, state: &u64, _: &mut Context<Self>) -> Effect<Self> {
        self.asked = *state;
        Effect::none()
    }

    fn on_signal(&mut self, signal: Signal<u64>, _: &u64, _: &mut Context<Self>) -> Effect<Self> {
        match (signal, self.waiting.pop_front()) {
            (Signal::SnapshotSaved { .. }, Some(reply_to)) => Effect::reply(reply_to, ()),
            (signal, _) => Effect::fail(format!("{signal:?}")),
        }
    }
}

/// Contract 2.6, SS1 and SS2: without events all snapshots are at 0, with two at 2.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_actor_that_saves_four_snapshots_back_to_back_comes_back_from_the_last_one() {
    const PATIENCE: Duration = Duration::from_secs(60);
    let embedded = Embedded::new().await;
    let system = ActorSystem::new(embedded.first.clone());
    let kind = ActorKind::cbor(|_| Saver::default());
    let save = async |events: u64| {
        for round in 0..=200 {
            let actor = system.spawn(&kind, format!("saver|{events}")).expect("a name");
            assert_eq!(actor.ask(PATIENCE, Save::Look).await, Ok(4 * round), "after {round} rounds with {events} events");
            let missing = if round == 0 { events } else { 0 };
            for _ in 0..missing {
                assert!(actor.tell(Save::Event).await.is_ok(), "it runs");
            }
            let saved = try_join_all((0..4).map(|_| actor.ask(PATIENCE, Save::Snapshot))).await;
            assert_eq!(saved.map(|saved| saved.len()), Ok(4));
            actor.stop();
            assert_eq!(actor.stopped().await, StopReason::Done);
        }
    };
    tokio::join!(save(0), save(2));
}

mod in_an_embedded_node {
    use super::*;

    cairn_actor::store_tests!(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        Embedded::new().await
    );
}

/// Replays that are given up: more than the node does of anything else.
const GIVEN_UP: usize = 100;

/// A replay that nobody reads to its end costs its node a task while it is open, and none when it is dropped (contract 7.12).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replays_that_are_given_up_leave_no_work_behind_on_the_node() {
    let embedded = Embedded::new().await;
    let mut writer = embedded.first.journal("long").expect("a name").claim().await.expect("is claimed");
    for _ in 0..8 {
        writer.append_all((0..256).map(|_| vec![7; 8 * 1024])).await.expect("is stored");
    }
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let journal = embedded.second.journal("long").expect("a name");
    let read_some = async || {
        let mut replay = journal.replay(..).start();
        for number in 1..=10 {
            let stored = replay.next().await.expect("is read").expect("is there");
            assert_eq!(stored.event.sequence_number.0, number);
        }
        replay
    };
    // The connection and all that comes with the first replay is there before it is counted.
    drop(read_some().await);
    let settled = async |bound: usize| {
        for _ in 0..1_000 {
            if tasks() <= bound {
                return true;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        false
    };
    tokio::time::sleep(Duration::from_millis(200)).await;
    let before = tasks();
    let mut open = Vec::new();
    for _ in 0..GIVEN_UP {
        open.push(read_some().await);
    }
    let during = tasks();
    assert!(during >= before + GIVEN_UP, "{during} tasks with {GIVEN_UP} replays, {before} without: they are not counted");
    drop(open);
    // The node's own tasks come and go by some.
    assert!(settled(before + GIVEN_UP / 10).await, "{} tasks are left, of {during}; there were {before}", tasks());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_performance_cases_pass_on_files_and_come_in_time_where_no_disk_is_waited_for() {
    let (writes, reads) = tck::performance_cases().into_iter().partition(|case| case.name.contains("persisted"));
    for (place, embedded, cases) in [
        ("writes to files", Embedded { are_syncs_timed: true, ..Embedded::new().await }, writes),
        ("reads of files", Embedded::new().await, reads),
        ("in memory", Embedded::within(None).await, tck::performance_cases()),
    ] {
        let report = tck::run(&embedded, &cases).await;
        assert!(report.is_passed(), "{place}:\n{report}");
        println!("{place}:\n{report}");
    }
}
