//! The test kit against a node inside the program: on files, and stopped and started again where a case asks for it. Alone in
//! its process, as it has to come in time. How long a sync takes is up to the machine, so the node that is held to a time keeps no files.

#[path = "common/metered.rs"]
mod metered;
#[path = "common/told.rs"]
mod told;
#[path = "common/valves.rs"]
mod valves;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use cairn_actor::ActorSystem;
use cairn_actor::query::ReadJournal;
use cairn_actor::store::Store;
use cairn_actor::tck::{self, Capability, Effort, Hook, ReadSide, Subject};
use cairn_client::{Cairn, Payload};
use cairn_node::Node;
use metered::Metered;
use tempfile::TempDir;
use tokio::sync::Mutex;
use valves::{ANSWERED, APPLIED, CLIENT, SENT, Valves};

/// A node, with two clients of it.
struct Embedded {
    /// None: it keeps everything in memory.
    folder: Option<TempDir>,
    effort: Cell<Effort>,
    node: Arc<Mutex<Option<Node>>>,
    first: Cairn,
    second: Cairn,
    meter: Metered,
    valves: Valves,
}

impl Embedded {
    async fn new() -> Self {
        Self::within(Some(tempfile::tempdir().expect("a folder"))).await
    }

    async fn within(folder: Option<TempDir>) -> Self {
        let started = start(folder.as_ref()).await;
        let address = started.addresses().client.clone();
        let node = Arc::new(Mutex::new(Some(started)));
        let valves = Valves::default();
        let (lives, fitted) = (Arc::clone(&node), valves.clone());
        // Whichever node lives in the folder now.
        let meter = Metered::new(move |address: String| {
            let (node, valves) = (Arc::clone(&lives), fitted.clone());
            async move {
                let connect = node.lock().await.as_ref().map(Node::connector);
                let io = connect.ok_or_else(|| std::io::Error::other("no node is running"))?(address.clone()).await?;
                Ok(valves.fit(CLIENT, address, io))
            }
        });
        let client = |seed| {
            let builder = Cairn::builder().endpoints([address.clone()]).connector(meter.clone());
            builder.seed(seed).build().expect("builds")
        };
        let (first, second) = (client(1), client(2));
        Self { folder, effort: Cell::default(), node, first, second, meter, valves }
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

    fn read_side(&self) -> Option<Box<dyn ReadSide + '_>> {
        Some(Box::new(ReadJournal::new(self.second.clone())))
    }

    fn can(&self, _: Capability) -> bool {
        true
    }

    fn unstorable(&self) -> Option<Payload> {
        Some(told::too_large())
    }

    fn before<'a>(&'a self, case: &'a str) -> Hook<'a> {
        Box::pin(async { self.effort.set(told::effort_of_nodes(case, self.folder.is_some())) })
    }

    fn effort(&self) -> Effort {
        self.effort.get()
    }

    fn sent_bytes(&self) -> Option<u64> {
        Some(self.meter.bytes())
    }

    fn disturb(&self) -> Hook<'_> {
        self.restart()
    }

    fn steps(&self) -> &[&'static str] {
        &[SENT, APPLIED, ANSWERED]
    }

    fn stop_at<'a>(&'a self, step: &'a str, write: Hook<'a>) -> Hook<'a> {
        Box::pin(async move {
            // So that what is stopped is the write, and not what a client says when it connects.
            self.first.journal("any").expect("a name").highest().await.expect("is read");
            let node = self.node.lock().await.clone().expect("it runs");
            assert!(self.valves.stop_at(step, &node, write).await, "it is answered, and was only to be {step}");
        })
    }

    /// A node on the test's own runtime cannot be killed: it loses its connections, and stops.
    fn kill_leader(&self) -> Hook<'_> {
        self.valves.open_all();
        self.restart()
    }

    fn resume(&self) -> Hook<'_> {
        Box::pin(async { self.valves.open_all() })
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
    for (place, folder) in [("on files", Some(tempfile::tempdir().expect("a folder"))), ("in memory", None)] {
        let report = tck::run(&Embedded::within(folder).await, &tck::performance_cases()).await;
        told::assert_passed(&format!("one node, {place}"), &report);
    }
}
