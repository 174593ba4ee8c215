//! Runs the TCK against three nodes and kills the leader in the middle of every case.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use cairn_actor::store::Answer;
use cairn_actor::tck::{self, Capability, Case, Hook, Outcome, Report, Subject};
use cairn_client::{Cairn, PersistenceId, SequenceNumber};
use cairn_machine::NodeId;
use cairn_node::{DuplexNetwork, Io, Listener, Network, Settings};
use cairn_testkit::{Cluster, Disk, client_address, eventually, member_settings, peer_address, slow_elections};
use futures::FutureExt;
use tempfile::TempDir;
use tokio::sync::Mutex;

use crate::tck_support::{self, Clients, subject_of_clients};
use crate::valves::{ACKNOWLEDGED, APPLIED, CLIENT, Direction, SENT, Valves};

/// Queued behind a command that is at [`ON_ONE_DISK`].
const QUEUED: &str = "waiting for its turn at the leader";
const IN_ONE_LOG: &str = "in the leader's log alone";
const UNSYNCED: &str = "in every log, and synced in none";
/// At this step, the leader can confirm reads but cannot commit.
const ON_ONE_DISK: &str = "synced by one follower and not by the leader, and on its way to the other";
const IN_TWO_LOGS: &str = "in one follower's log too, whose answer is on its way";
const IN_ALL_LOGS: &str = "in every log, the followers' answers on their way";
const STEPS: [&str; 9] = [SENT, QUEUED, IN_ONE_LOG, UNSYNCED, ON_ONE_DISK, IN_TWO_LOGS, IN_ALL_LOGS, APPLIED, ACKNOWLEDGED];

/// The network as seen by one caller.
#[derive(Clone)]
struct Valved {
    network: DuplexNetwork,
    valves: Valves,
    caller: u64,
}

#[async_trait::async_trait]
impl Network for Valved {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.network.listen(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        Ok(self.valves.fit(self.caller, address.to_owned(), self.network.connect(address).await?))
    }
}

/// Three nodes, with two clients of them.
struct ThreeNodes {
    cluster: Mutex<Cluster>,
    clients: Clients,
    valves: Valves,
    /// The steps at which a write was stopped. A leadership transfer at that moment lets the write through.
    stopped_at: RefCell<BTreeSet<String>>,
    is_leader_killed_in_between: bool,
    /// The cases in which the leader was killed.
    killed_in: RefCell<BTreeSet<String>>,
    /// `None` for in-memory nodes.
    _folder: Option<TempDir>,
}

impl ThreeNodes {
    async fn new(folder: Option<TempDir>, change: impl Fn(&mut Settings)) -> Self {
        let (mut cluster, valves) = (Cluster::empty(), Valves::default());
        let of_clients = Valved { network: cluster.network.clone(), valves: valves.clone(), caller: CLIENT };
        for id in 1..=3 {
            let disk =
                folder.as_ref().map_or_else(Disk::memory, |folder| Disk::Files { dir: folder.path().join(id.to_string()) });
            let mut settings = member_settings(id, 3, 1);
            change(&mut settings);
            cluster.add(settings, disk);
            cluster.member(id).network = Arc::new(Valved { caller: id, ..of_clients.clone() });
        }
        cluster.start_all().await;
        let connector = move |address: String| {
            let network = of_clients.clone();
            async move { network.connect(&address).await }
        };
        let clients = Clients::new(|| Cairn::builder().endpoints((1..=3).map(client_address)), connector);
        let (cluster, stopped_at, killed_in) = (Mutex::new(cluster), RefCell::default(), RefCell::default());
        Self { cluster, clients, valves, stopped_at, is_leader_killed_in_between: true, killed_in, _folder: folder }
    }

    /// Drives a write up to `step`. Returns false if it gets further.
    async fn run_to_step(&self, cluster: &Cluster, step: &str, write: Hook<'_>) -> bool {
        // Find the leader first, so that the valve blocks the write and not leader discovery.
        self.clients.first.journal("any").expect("a valid id").highest().await.expect("is read");
        let (leader, before) = eventually("every node has the whole log", async || {
            let statuses = (1..=3).map(|id| (id, cluster.node(id).status().remove(0)));
            let mut leading =
                statuses.filter(|(_, status)| status.replication.values().filter(|of| of.lag_entries == 0).count() == 2);
            leading.find(|(_, status)| status.applied == status.last).map(|(id, status)| (id, status.last))
        })
        .await;
        let [one, other] = [leader % 3 + 1, (leader + 1) % 3 + 1];
        let (closed, unsynced, holders) = match step {
            IN_ONE_LOG => (vec![(one, Direction::Outbound), (other, Direction::Outbound)], vec![], vec![leader]),
            UNSYNCED => (vec![], vec![leader, one, other], vec![leader, one, other]),
            QUEUED | ON_ONE_DISK => (vec![(other, Direction::Outbound)], vec![leader], vec![leader, one]),
            IN_TWO_LOGS => (vec![(one, Direction::Inbound), (other, Direction::Outbound)], vec![], vec![leader, one]),
            IN_ALL_LOGS => (vec![(one, Direction::Inbound), (other, Direction::Inbound)], vec![], vec![leader, one, other]),
            _ => return self.valves.stop_at(step, cluster.node(leader), write).await,
        };
        closed.into_iter().for_each(|(follower, way)| self.valves.close(leader, peer_address(follower), way));
        cluster.hold_syncs(&unsynced);
        let status = |id| cluster.node(id).status().remove(0);
        let is_reached =
            || (1..=3).all(|id| (status(id).last > before) == holders.contains(&id)) && status(leader).committed <= before;
        let is_known =
            || unsynced != [leader] || status(leader).replication.get(&NodeId(one)).is_some_and(|of| of.matched > before);
        let (leader, release) = (cluster.node(leader), || cluster.hold_syncs(&[]));
        if step != QUEUED {
            return self.valves.run_until(leader, || is_reached() && is_known(), write, release).await;
        }
        let ahead = Box::pin(async { drop(self.clients.second.journal("ahead").expect("a valid id").claim().await) });
        self.valves.run_until(leader, || is_reached() && is_known(), ahead, release).await
            && self.valves.run_until(leader, || leader.in_flight().commands > 1, write, release).await
    }
}

impl Subject for ThreeNodes {
    subject_of_clients!();

    fn highest_at_each_node(&self, persistence_id: &PersistenceId) -> Vec<Answer<'_, SequenceNumber>> {
        let journals = (1..=3).map(|id| self.clients.second.journal_of(persistence_id.clone()).read_at(client_address(id)));
        journals.map(|journal| async move { Ok(journal.highest().await?.highest) }.boxed()).collect()
    }

    fn between<'a>(&'a self, case: &'a str) -> Hook<'a> {
        Box::pin(async move {
            if self.is_leader_killed_in_between {
                self.kill_leader().await;
                self.killed_in.borrow_mut().insert(case.to_owned());
            }
        })
    }

    fn after<'a>(&'a self, _case: &'a str) -> Hook<'a> {
        Box::pin(async { self.cluster.lock().await.start_all().await })
    }

    fn disturb(&self) -> Hook<'_> {
        Box::pin(async {
            let mut cluster = self.cluster.lock().await;
            cluster.start_all().await;
            let leader = cluster.leader(0).await;
            cluster.kill(leader);
            cluster.start_all().await;
        })
    }

    fn steps(&self) -> &[&'static str] {
        &STEPS
    }

    fn stop_at<'a>(&'a self, step: &'a str, write: Hook<'a>) -> Hook<'a> {
        Box::pin(async move {
            let mut cluster = self.cluster.lock().await;
            cluster.start_all().await;
            if self.run_to_step(&cluster, step, write).await {
                self.stopped_at.borrow_mut().insert(step.to_owned());
            }
        })
    }

    fn kill_leader(&self) -> Hook<'_> {
        Box::pin(async {
            let mut cluster = self.cluster.lock().await;
            let leader = cluster.leader(0).await;
            cluster.kill(leader);
        })
    }

    fn resume(&self) -> Hook<'_> {
        Box::pin(async {
            self.valves.open_all();
            self.cluster.lock().await.hold_syncs(&[]);
        })
    }

    fn cut_off(&self) -> Hook<'_> {
        Box::pin(async {
            let mut cluster = self.cluster.lock().await;
            for id in cluster.running().into_iter().skip(1) {
                cluster.kill(id);
            }
        })
    }

    fn restart(&self) -> Hook<'_> {
        Box::pin(async {
            let mut cluster = self.cluster.lock().await;
            for id in cluster.running() {
                cluster.kill(id);
            }
            cluster.start_all().await;
        })
    }
}

/// The cases that stop a write at each step, or all other cases.
fn cases(needs_steps: bool) -> Vec<Case> {
    tck::cases().into_iter().filter(|case| case.needs.contains(&Capability::Steps) == needs_steps).collect()
}

/// Splits the cases between two clusters, because each spends most of its time waiting for elections.
#[tokio::test]
async fn three_nodes_pass_the_tck_with_the_leader_killed_in_every_case() {
    let (left, report) = (RefCell::new(cases(false)), RefCell::new(Report::default()));
    let take_share = async || {
        let cluster = ThreeNodes::new(None, |_| ()).await;
        loop {
            let Some(case) = left.borrow_mut().pop() else { return cluster.killed_in.take() };
            let examined = tck::examine(&cluster, &case).await;
            report.borrow_mut().cases.push(examined);
        }
    };
    let (some, others) = tokio::join!(take_share(), take_share());
    let report = report.into_inner();
    assert!(report.is_passed(), "{report}");
    assert_eq!(report.skipped(), 0, "{report}");
    let spared: Vec<_> =
        cases(false).iter().map(|case| case.name).filter(|name| !some.contains(*name) && !others.contains(*name)).collect();
    // This case sends no request to a node.
    assert_eq!(spared, ["unstorable_event_is_rejected_before_it_is_numbered"]);
    println!("{report}");
}

/// Uses long election timeouts, so that the leader keeps its role while a write is stopped, and allows one proposal in flight, so
/// that a stopped command blocks the next.
#[tokio::test]
async fn three_nodes_pass_the_tck_at_every_step_of_a_write() {
    let change = |settings: &mut Settings| {
        slow_elections(settings);
        settings.limits.proposals_in_flight_max = 1;
    };
    for case in cases(true) {
        let nodes = ThreeNodes { is_leader_killed_in_between: false, ..ThreeNodes::new(None, change).await };
        let cluster = nodes.cluster.lock().await;
        eventually("the preferred leader is elected", async || (cluster.leader(0).await == 1).then_some(())).await;
        drop(cluster);
        let report = tck::examine(&nodes, &case).await;
        assert_eq!(report.outcome, Outcome::Passed, "{report}");
        assert_eq!(nodes.stopped_at.take(), STEPS.map(str::to_owned).into(), "{report}");
    }
}

#[tokio::test]
#[ignore = "takes minutes on a small machine: run `just slow-tests`"]
async fn three_nodes_on_disk_pass_the_performance_cases_with_the_leader_killed_in_each() {
    let nodes = ThreeNodes::new(Some(tempfile::tempdir().expect("a folder")), |_| ()).await;
    tck_support::assert_passed("three nodes on files, the leader killed", &tck::run(&nodes, &tck::performance_cases()).await);
    assert_eq!(nodes.killed_in.borrow().len(), tck::performance_cases().len());
}

/// The reference measurement: with the leader killed, the two remaining nodes do less work and fewer syncs. Only meaningful in a
/// release build.
#[cfg(not(debug_assertions))]
#[tokio::test]
async fn three_nodes_on_disk_pass_the_performance_cases_undisturbed() {
    let folder = Some(tempfile::tempdir().expect("a folder"));
    let nodes = ThreeNodes { is_leader_killed_in_between: false, ..ThreeNodes::new(folder, |_| ()).await };
    tck_support::assert_passed("three nodes on files", &tck::run(&nodes, &tck::performance_cases()).await);
}
