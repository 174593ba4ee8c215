//! The test kit against three nodes, whose leader is killed in the middle of every case.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use cairn_actor::ActorSystem;
use cairn_actor::store::Store;
use cairn_actor::tck::{self, Capability, Effort, Hook, Report, Subject};
use cairn_client::{Cairn, Payload};
use cairn_node::{DuplexNetwork, Io, Listener, Network};
use tempfile::TempDir;
use tokio::sync::Mutex;

use crate::metered::Metered;
use crate::nodes::{Cluster, Disk, client_address, founder_settings, peer_address};
use crate::told;
use crate::valves::{self, CLIENT, Valves, Way};

/// More than an atomic write may have, and more than metadata may have.
const TOO_MANY_BYTES: usize = 5 * 1024 * 1024;

/// No case takes longer, however many leaders are killed in it.
const CASE_TIME_MAX: Duration = Duration::from_secs(60);

const SENT: &str = "on its way to the leader";
const IN_ONE_LOG: &str = "in the leader's log alone";
const IN_TWO_LOGS: &str = "in one follower's log too, whose answer is on its way";
const IN_ALL_LOGS: &str = "in every log, the followers' answers on their way";
const APPLIED: &str = "applied by the leader, its answer on the way";
const ANSWERED: &str = "answered";
const STEPS: [&str; 6] = [SENT, IN_ONE_LOG, IN_TWO_LOGS, IN_ALL_LOGS, APPLIED, ANSWERED];

/// The network as one caller has it.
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
    first: Cairn,
    second: Cairn,
    meter: Metered,
    valves: Valves,
    /// The steps at which a write was when its leader was killed: one that hands over just then lets it through.
    killed_at: RefCell<BTreeSet<String>>,
    is_leader_killed_in_between: bool,
    /// None: the nodes keep everything in memory.
    folder: Option<TempDir>,
}

impl ThreeNodes {
    async fn new(folder: Option<TempDir>) -> Self {
        let (mut cluster, valves) = (Cluster::of_nobody(), Valves::default());
        let of_clients = Valved { network: cluster.network.clone(), valves: valves.clone(), caller: CLIENT };
        for id in 1..=3 {
            let disk =
                folder.as_ref().map_or_else(Disk::memory, |folder| Disk::Files { dir: folder.path().join(id.to_string()) });
            cluster.enlist(founder_settings(id, 3, 1), disk);
            cluster.members.get_mut(&id).expect("is enlisted").network = Arc::new(Valved { caller: id, ..of_clients.clone() });
        }
        cluster.start_all().await;
        let meter = Metered::new(move |address: String| {
            let network = of_clients.clone();
            async move { network.connect(&address).await }
        });
        let client = |seed| {
            let builder = Cairn::builder().endpoints((1..=3).map(client_address)).connector(meter.clone());
            builder.seed(seed).build().expect("builds")
        };
        let (first, second) = (client(1), client(2));
        let (cluster, killed_at) = (Mutex::new(cluster), RefCell::default());
        Self { cluster, first, second, meter, valves, killed_at, is_leader_killed_in_between: true, folder }
    }

    /// Lets a write come as far as a step; false if it is answered before.
    async fn stop_at(&self, cluster: &Cluster, leader: u64, step: &str, write: Hook<'_>) -> bool {
        let [one, other] = [leader % 3 + 1, (leader + 1) % 3 + 1];
        for follower in [one, other] {
            cluster.until_known_to_have_all(follower, 0).await;
        }
        let status = |id| cluster.node(id).status().remove(0);
        let before = status(leader).last;
        let (ways, holders): (&[Way], &[u64]) = match step {
            IN_ONE_LOG => (&[Way::There, Way::There], &[leader]),
            IN_TWO_LOGS => (&[Way::Back, Way::There], &[leader, one]),
            IN_ALL_LOGS => (&[Way::Back, Way::Back], &[leader, one, other]),
            _ => (&[], &[]),
        };
        ways.iter().zip([one, other]).for_each(|(way, follower)| self.valves.close(leader, peer_address(follower), *way));
        match step {
            SENT => self.valves.close(CLIENT, client_address(leader), Way::There),
            APPLIED => self.valves.close(CLIENT, client_address(leader), Way::Back),
            _ => {}
        }
        let is_there = || match step {
            SENT => self.valves.have_stopped_somebody(),
            APPLIED => status(leader).applied > before,
            ANSWERED => false,
            _ => (1..=3).all(|id| (status(id).last > before) == holders.contains(&id)) && status(leader).committed <= before,
        };
        valves::comes_to(is_there, write).await || step == ANSWERED
    }
}

impl Subject for ThreeNodes {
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
        // With `--release` all that the contract asks for.
        if !cfg!(debug_assertions) {
            return Effort::default();
        }
        match self.folder {
            // A fifth of the events, however long their syncs take: the mean stands in the report beside the bar (contract 7.21).
            Some(_) => Effort { events: 2_000, rounds: 2, round_time_max: Effort::default().case_time_max, ..Effort::default() },
            None => Effort { case_time_max: CASE_TIME_MAX, ..Effort::default() },
        }
    }

    fn sent_bytes(&self) -> Option<u64> {
        Some(self.meter.bytes())
    }

    fn between<'a>(&'a self, _case: &'a str) -> Hook<'a> {
        Box::pin(async {
            if self.is_leader_killed_in_between {
                let mut cluster = self.cluster.lock().await;
                let leader = cluster.leader(0).await;
                cluster.kill(leader);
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

    fn kill_at<'a>(&'a self, step: &'a str, write: Hook<'a>) -> Hook<'a> {
        Box::pin(async move {
            let mut cluster = self.cluster.lock().await;
            cluster.start_all().await;
            let leader = cluster.leader(0).await;
            if self.stop_at(&cluster, leader, step, write).await {
                self.killed_at.borrow_mut().insert(step.to_owned());
            }
            cluster.kill(leader);
            self.valves.open_all();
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

/// Two clusters share the cases: each waits most of the time, for elections.
#[tokio::test]
async fn three_nodes_keep_the_contract_though_the_leader_is_killed_in_every_case() {
    let (left, report) = (RefCell::new(tck::cases()), RefCell::new(Report::default()));
    let take_share = async || {
        let cluster = ThreeNodes::new(None).await;
        loop {
            let Some(case) = left.borrow_mut().pop() else { return cluster.killed_at.take() };
            let examined = tck::examine(&cluster, &case).await;
            report.borrow_mut().cases.push(examined);
        }
    };
    let (one, other) = tokio::join!(take_share(), take_share());
    let report = report.into_inner();
    assert!(report.is_passed(), "{report}");
    assert_eq!(report.skipped(), 0, "{report}");
    assert_eq!(&one | &other, STEPS.map(str::to_owned).into(), "the steps at which a leader was killed");
    println!("{report}");
}

#[tokio::test]
async fn three_nodes_on_files_pass_the_performance_cases_though_the_leader_is_killed_in_each() {
    let nodes = ThreeNodes::new(Some(tempfile::tempdir().expect("a folder"))).await;
    told::assert_passed("three nodes on files, the leader killed", &tck::run(&nodes, &tck::performance_cases()).await);
}

/// Two nodes do less than three, and sync less: this is the measure, and only a build that is optimised is worth it.
#[cfg(not(debug_assertions))]
#[tokio::test]
async fn three_nodes_on_files_pass_the_performance_cases_undisturbed() {
    let folder = Some(tempfile::tempdir().expect("a folder"));
    let nodes = ThreeNodes { is_leader_killed_in_between: false, ..ThreeNodes::new(folder).await };
    told::assert_passed("three nodes on files", &tck::run(&nodes, &tck::performance_cases()).await);
}
