//! The test kit against three nodes, whose leader is killed in the middle of every case.

use std::cell::RefCell;
use std::time::Duration;

use cairn_actor::ActorSystem;
use cairn_actor::store::Store;
use cairn_actor::tck::{self, Capability, Effort, Hook, Report, Subject};
use cairn_client::{Cairn, Payload};
use tokio::sync::Mutex;

use crate::metered::Metered;
use crate::nodes::{Cluster, client_address};

/// More than an atomic write may have, and more than metadata may have.
const TOO_MANY_BYTES: usize = 5 * 1024 * 1024;

/// No case takes longer, however many leaders are killed in it.
const CASE_TIME_MAX: Duration = Duration::from_secs(60);

/// Three nodes, with two clients of them.
struct ThreeNodes {
    cluster: Mutex<Cluster>,
    first: Cairn,
    second: Cairn,
    meter: Metered,
    is_leader_killed_in_between: bool,
}

impl ThreeNodes {
    async fn new(is_leader_killed_in_between: bool) -> Self {
        let cluster = Cluster::of_founders(3, 1).await;
        let meter = Metered::new(cluster.node(1).connector());
        let client = |seed| {
            let builder = Cairn::builder().endpoints((1..=3).map(client_address)).connector(meter.clone());
            builder.seed(seed).build().expect("builds")
        };
        let (first, second) = (client(1), client(2));
        Self { cluster: Mutex::new(cluster), first, second, meter, is_leader_killed_in_between }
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
        Effort { events: 200, rounds: 2, prefix_events: 2_000, case_time_max: CASE_TIME_MAX, ..Effort::default() }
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
        Box::pin(async {
            let mut cluster = self.cluster.lock().await;
            for id in 1..=3 {
                if !cluster.running().contains(&id) {
                    cluster.start(id).await;
                }
            }
            cluster.all_ready().await;
        })
    }

    fn disturb(&self) -> Hook<'_> {
        Box::pin(async {
            if self.cluster.lock().await.running().len() < 3 {
                self.after("").await;
            }
            let mut cluster = self.cluster.lock().await;
            let leader = cluster.leader(0).await;
            cluster.kill(leader);
            cluster.start(leader).await;
            cluster.all_ready().await;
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
            for id in 1..=3 {
                cluster.start(id).await;
            }
            cluster.all_ready().await;
        })
    }
}

/// Two clusters share the cases: each waits most of the time, for elections.
#[tokio::test]
async fn three_nodes_keep_the_contract_though_the_leader_is_killed_in_every_case() {
    let (left, report) = (RefCell::new(tck::cases()), RefCell::new(Report::default()));
    let take_share = async || {
        let cluster = ThreeNodes::new(true).await;
        loop {
            let Some(case) = left.borrow_mut().pop() else { return };
            let examined = tck::examine(&cluster, &case).await;
            report.borrow_mut().cases.push(examined);
        }
    };
    tokio::join!(take_share(), take_share());
    let report = report.into_inner();
    assert!(report.is_passed(), "{report}");
    assert_eq!(report.skipped(), 0, "{report}");
    println!("{report}");
}

#[tokio::test]
async fn three_nodes_pass_the_performance_cases_whether_or_not_the_leader_is_killed_in_each() {
    for is_leader_killed in [false, true] {
        let report = tck::run(&ThreeNodes::new(is_leader_killed).await, &tck::performance_cases()).await;
        assert!(report.is_passed(), "{report}");
        println!("{report}");
    }
}
