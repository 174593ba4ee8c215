//! Runs the TCK against an embedded node on disk, restarting it when a case requires that.

use std::sync::Arc;
use std::time::Duration;

use cairn_actor::tck::{self, Hook, Subject};
use cairn_client::Cairn;
use cairn_node::Node;
use tempfile::TempDir;
use tokio::sync::Mutex;

use crate::tck_support::{self, Clients, subject_of_clients};
use crate::valves::{ACKNOWLEDGED, APPLIED, CLIENT, SENT, Valves};

/// A node, with two clients of it.
struct Embedded {
    /// `None` for an in-memory node.
    folder: Option<TempDir>,
    node: Arc<Mutex<Option<Node>>>,
    clients: Clients,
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
        let (running_node, fitted) = (Arc::clone(&node), valves.clone());
        // Connect to whichever node instance is currently running.
        let connector = move |address: String| {
            let (node, valves) = (Arc::clone(&running_node), fitted.clone());
            async move {
                let connect = node.lock().await.as_ref().map(Node::connector);
                let io = connect.ok_or_else(|| std::io::Error::other("no node is running"))?(address.clone()).await?;
                Ok(valves.fit(CLIENT, address, io))
            }
        };
        let clients = Clients::new(|| Cairn::builder().endpoints([address.clone()]), connector);
        Self { folder, node, clients, valves }
    }
}

async fn start(folder: Option<&TempDir>) -> Node {
    Node::embedded(folder.map(|folder| folder.path().join("data"))).await.expect("starts")
}

impl Subject for Embedded {
    subject_of_clients!();

    fn disturb(&self) -> Hook<'_> {
        self.restart()
    }

    fn steps(&self) -> &[&'static str] {
        &[SENT, APPLIED, ACKNOWLEDGED]
    }

    fn stop_at<'a>(&'a self, step: &'a str, write: Hook<'a>) -> Hook<'a> {
        Box::pin(async move {
            // Connect first, so that the valve blocks the write and not the handshake.
            self.clients.first.journal("any").expect("a valid id").highest().await.expect("is read");
            let node = self.node.lock().await.clone().expect("still running");
            assert!(self.valves.stop_at(step, &node, write).await, "the write completed instead of stopping at: {step}");
        })
    }

    /// A node on the test's own runtime cannot be killed, so reset its connections and restart it.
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

/// Number of abandoned replays. Large enough to stand out from the node's other tasks.
const ABANDONED: usize = 100;

/// An unfinished replay holds one task on the node while it is open, and none after it is dropped.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_replays_leave_no_tasks_on_the_node() {
    let embedded = Embedded::new().await;
    let mut writer = embedded.clients.first.journal("long").expect("a valid id").claim().await.expect("is claimed");
    for _ in 0..8 {
        writer.append_all((0..256).map(|_| vec![7; 8 * 1024])).await.expect("is stored");
    }
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let journal = embedded.clients.second.journal("long").expect("a valid id");
    let read_some = async || {
        let mut replay = journal.replay(..).start();
        for number in 1..=10 {
            let stored = replay.next().await.expect("is read").expect("an item exists");
            assert_eq!(stored.event.sequence_number.0, number);
        }
        replay
    };
    // Warm up, so that the baseline includes the connection and other one-time tasks.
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
    for _ in 0..ABANDONED {
        open.push(read_some().await);
    }
    let during = tasks();
    assert!(
        during >= before + ABANDONED,
        "open replays are not visible in the task count: {during} tasks with {ABANDONED} replays, {before} without"
    );
    drop(open);
    // Allow for the node's own tasks to vary.
    assert!(settled(before + ABANDONED / 10).await, "{} of {during} tasks are left; the baseline was {before}", tasks());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes on a small machine: run `just slow-tests`"]
async fn performance_cases_pass_on_disk_and_in_memory() {
    for (place, folder) in [("on files", Some(tempfile::tempdir().expect("a folder"))), ("in memory", None)] {
        let report = tck::run(&Embedded::within(folder).await, &tck::performance_cases()).await;
        tck_support::assert_passed(&format!("one node, {place}"), &report);
    }
}
