//! Runs the TCK against the in-memory cluster.

use std::cell::Cell;

use cairn_actor::store::Store;
use cairn_actor::tck::{self, Hook, Subject};
use cairn_client::Cairn;
use cairn_client::memory::{Fault, MemoryCairn};
use tokio::sync::{Mutex, oneshot};

use crate::tck_support::{self, Clients, subject_of_clients};

const NODES: u16 = 3;
const NOT_EXECUTED: &str = "with the leader";
const EXECUTED: &str = "carried out";
const ACKNOWLEDGED: &str = "answered";

/// A three-node in-memory cluster. During each case, the leader changes and all connections break.
struct InMemory {
    cluster: MemoryCairn,
    clients: Clients,
    leader: Cell<u16>,
}

impl InMemory {
    fn new() -> Self {
        let cluster = MemoryCairn::with_nodes(NODES);
        Self { clients: Clients::new(|| cluster.builder(), cluster.clone()), cluster, leader: Cell::new(0) }
    }

    fn replace_leader(&self) {
        self.leader.set((self.leader.get() + 1) % NODES);
        self.cluster.lead(self.leader.get());
        self.cluster.break_connections();
    }

    /// Injects `fault` into the next command. The receiver completes when that command reaches the leader.
    fn inject_into_next_command(&self, fault: Fault) -> oneshot::Receiver<()> {
        let (notify, reached) = oneshot::channel();
        let mut next = Some((notify, fault));
        self.cluster.inject(move |_| {
            let Some((notify, fault)) = next.take() else { return Fault::None };
            notify.send(()).expect("the receiver is alive");
            fault
        });
        reached
    }
}

impl Subject for InMemory {
    subject_of_clients!();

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
        &[NOT_EXECUTED, EXECUTED, ACKNOWLEDGED]
    }

    fn stop_at<'a>(&'a self, step: &'a str, write: Hook<'a>) -> Hook<'a> {
        if step == ACKNOWLEDGED {
            return write;
        }
        let reached = self.inject_into_next_command(if step == EXECUTED { Fault::LoseAnswer } else { Fault::Silence });
        Box::pin(async move {
            tokio::select! {
                biased;
                _ = reached => {}
                () = write => panic!("the write completed instead of stopping at: {step}"),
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

/// Records each hook call, and whether any journal existed at that time.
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

#[tokio::test]
async fn performance_cases_pass() {
    tck_support::assert_passed("in memory", &tck::run(&InMemory::new(), &tck::performance_cases()).await);
}
