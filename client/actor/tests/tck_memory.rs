//! The test kit against the journal and the snapshots in memory. Alone in its process, as it has to come in time.

#[path = "common/metered.rs"]
mod metered;
#[path = "common/told.rs"]
mod told;

use std::cell::Cell;

use cairn_actor::ActorSystem;
use cairn_actor::query::ReadJournal;
use cairn_actor::store::Store;
use cairn_actor::tck::{self, Capability, Case, Effort, Hook, ReadSide, Subject};
use cairn_client::memory::{Fault, MemoryCairn};
use cairn_client::{Cairn, Payload};
use metered::Metered;
use tokio::sync::{Mutex, oneshot};

const NODES: u16 = 3;
const NOT_CARRIED_OUT: &str = "with the leader";
const CARRIED_OUT: &str = "carried out";
const ANSWERED: &str = "answered";

/// A cluster of three nodes in memory; another one leads once a case has begun, and every connection breaks.
struct InMemory {
    cluster: MemoryCairn,
    first: Cairn,
    second: Cairn,
    meter: Metered,
    leader: Cell<u16>,
}

impl InMemory {
    fn new() -> Self {
        let cluster = MemoryCairn::with_nodes(NODES);
        let meter = Metered::new(cluster.clone());
        let first = cluster.builder().connector(meter.clone()).build().expect("builds");
        let second = cluster.builder().connector(meter.clone()).seed(1).build().expect("builds");
        Self { cluster, first, second, meter, leader: Cell::new(0) }
    }

    fn replace_leader(&self) {
        self.leader.set((self.leader.get() + 1) % NODES);
        self.cluster.lead(self.leader.get());
        self.cluster.break_connections();
    }

    /// Ready when the next command has reached the leader, and has met this there.
    fn next_command_meets(&self, fault: Fault) -> oneshot::Receiver<()> {
        let (tell, has_come) = oneshot::channel();
        let mut next = Some((tell, fault));
        self.cluster.inject(move |_| {
            let Some((tell, fault)) = next.take() else { return Fault::None };
            tell.send(()).expect("it is waited for");
            fault
        });
        has_come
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

    fn read_side(&self) -> Option<Box<dyn ReadSide + '_>> {
        Some(Box::new(ReadJournal::new(self.second.clone())))
    }

    fn can(&self, _: Capability) -> bool {
        true
    }

    /// All events of the contract. The further rounds are for the figures, which say nothing in a build that is not optimised.
    fn effort(&self) -> Effort {
        if cfg!(debug_assertions) { Effort { rounds: 2, ..Effort::default() } } else { Effort::default() }
    }

    fn unstorable(&self) -> Option<Payload> {
        Some(told::too_large())
    }

    fn sent_bytes(&self) -> Option<u64> {
        Some(self.meter.bytes())
    }

    fn between<'a>(&'a self, _case: &'a str) -> Hook<'a> {
        self.disturb()
    }

    fn after<'a>(&'a self, _case: &'a str) -> Hook<'a> {
        Box::pin(async { (0..NODES).for_each(|node| self.cluster.start(node)) })
    }

    fn disturb(&self) -> Hook<'_> {
        Box::pin(async { self.replace_leader() })
    }

    fn steps(&self) -> &[&'static str] {
        &[NOT_CARRIED_OUT, CARRIED_OUT, ANSWERED]
    }

    fn stop_at<'a>(&'a self, step: &'a str, write: Hook<'a>) -> Hook<'a> {
        if step == ANSWERED {
            return write;
        }
        let has_come = self.next_command_meets(if step == CARRIED_OUT { Fault::LoseAnswer } else { Fault::Silence });
        Box::pin(async move {
            tokio::select! {
                biased;
                _ = has_come => {}
                () = write => panic!("it is answered, and was only to be {step}"),
            }
        })
    }

    fn kill_leader(&self) -> Hook<'_> {
        self.disturb()
    }

    fn resume(&self) -> Hook<'_> {
        Box::pin(async { self.cluster.break_connections() })
    }

    fn cut_off(&self) -> Hook<'_> {
        Box::pin(async { (0..NODES).for_each(|node| self.cluster.stop(node)) })
    }

    fn restart(&self) -> Hook<'_> {
        Box::pin(async {
            self.cut_off().await;
            self.after("").await;
        })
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
    told::assert_passed("in memory", &tck::run(&InMemory::new(), cases).await);
}

/// Each half keeps a processor busy.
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
