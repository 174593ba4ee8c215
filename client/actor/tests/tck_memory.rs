//! The test kit against the journal and the snapshots in memory. Alone in its process, as it has to come in time.

#[path = "common/metered.rs"]
mod metered;

use cairn_actor::ActorSystem;
use cairn_actor::store::Store;
use cairn_actor::tck::{self, Case, Effort, Hook, Subject};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Payload};
use metered::Metered;
use tokio::sync::Mutex;

/// More than an atomic write may have, and more than metadata may have.
const TOO_MANY_BYTES: usize = 5 * 1024 * 1024;

/// A cluster of three nodes in memory; another one leads once a case has begun, and every connection breaks.
struct InMemory {
    cluster: MemoryCairn,
    first: Cairn,
    second: Cairn,
    meter: Metered,
    effort: Effort,
}

impl InMemory {
    fn new() -> Self {
        let cluster = MemoryCairn::with_nodes(3);
        let meter = Metered::new(cluster.clone());
        let first = cluster.builder().connector(meter.clone()).build().expect("builds");
        let second = cluster.builder().connector(meter.clone()).seed(1).build().expect("builds");
        Self { cluster, first, second, meter, effort: Effort::default() }
    }
}

impl Subject for InMemory {
    fn store(&self) -> &dyn Store {
        &self.first
    }

    fn second_store(&self) -> &dyn Store {
        &self.second
    }

    fn actors(&self) -> Option<ActorSystem> {
        Some(ActorSystem::new(self.first.clone()))
    }

    fn unstorable(&self) -> Option<Payload> {
        Some(Payload { bytes: vec![0; TOO_MANY_BYTES].into(), ..Payload::default() })
    }

    fn sent_bytes(&self) -> Option<u64> {
        Some(self.meter.bytes())
    }

    fn between<'a>(&'a self, _case: &'a str) -> Hook<'a> {
        self.cluster.lead(1);
        self.cluster.break_connections();
        Box::pin(std::future::ready(()))
    }

    fn effort(&self) -> Effort {
        self.effort
    }
}

mod in_memory {
    use super::*;

    cairn_actor::store_tests!(InMemory::new());
}

/// Notes its hooks, and whether anything has been written then.
struct Hooked(Cairn, Mutex<Vec<(String, bool)>>);

impl Hooked {
    fn note(&self, hook: String) -> Hook<'_> {
        Box::pin(async {
            let journals = self.0.journals("").collect_all().await.expect("lists");
            self.1.lock().await.push((hook, !journals.is_empty()));
        })
    }
}

impl Subject for Hooked {
    fn store(&self) -> &dyn Store {
        &self.0
    }

    fn before<'a>(&'a self, case: &'a str) -> Hook<'a> {
        self.note(format!("before {case}"))
    }

    fn after<'a>(&'a self, case: &'a str) -> Hook<'a> {
        self.note(format!("after {case}"))
    }
}

#[tokio::test]
async fn hooks_run_before_a_case_has_written_and_after_it() {
    let subject = Hooked(MemoryCairn::new().client(), Mutex::default());
    let case = tck::examine(&subject, &tck::cases()[0]).await.name;
    assert_eq!(subject.1.into_inner(), [(format!("before {case}"), false), (format!("after {case}"), true)]);
}

async fn come_in_time(cases: &[Case]) {
    let report = tck::run(&InMemory::new(), cases).await;
    assert!(report.is_passed(), "{report}");
    println!("{report}");
}

/// Each half keeps a processor busy for a minute.
#[tokio::test]
async fn the_first_half_of_the_performance_cases_comes_in_time() {
    let cases = tck::performance_cases();
    come_in_time(&cases[..cases.len() / 2]).await;
}

#[tokio::test]
async fn the_second_half_of_the_performance_cases_comes_in_time() {
    let cases = tck::performance_cases();
    come_in_time(&cases[cases.len() / 2..]).await;
}
