//! The fixture for the kameo and ractor tests: a counter that fails, panics or stops on command, on a `FaultyStore`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cairn_actor::adapter::Format;
use cairn_actor::codec::{Cbor, Versioned};
use cairn_actor::testing::faulty::{Call, Fault, FaultyStore};
use cairn_actor::{ActorKind, ActorSystem, Behavior, Context, Effect, ReplyTo};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, JournalWriter, PersistenceId};
use serde::{Deserialize, Serialize};

pub const NAME: &str = "counter|1";

pub struct Counter;

#[derive(Debug)]
pub enum Command {
    Add(u64),
    Read(ReplyTo<u64>),
    Close,
    Fail,
    Panic,
}

#[derive(Serialize, Deserialize)]
pub struct Added(u64);

impl Behavior for Counter {
    type State = u64;
    type Command = Command;
    type Event = Added;

    fn empty_state(&self) -> u64 {
        0
    }

    fn apply(total: &mut u64, Added(number): &Added) {
        *total += number;
    }

    fn handle(&mut self, total: &u64, command: Command, _: &mut Context<Self>) -> Effect<Self> {
        match command {
            Command::Add(number) => Effect::persist(Added(number)),
            Command::Read(reply_to) => Effect::reply(reply_to, *total),
            Command::Close => Effect::stop(),
            Command::Fail => Effect::fail("failed on command"),
            Command::Panic => panic!("panicked on command"),
        }
    }
}

/// An in-memory journal and a count of the incarnations created.
pub struct Fixture {
    pub cluster: MemoryCairn,
    pub store: FaultyStore<Cairn>,
    incarnations: Arc<AtomicUsize>,
}

impl Fixture {
    pub fn new() -> Self {
        let cluster = MemoryCairn::new();
        Self { store: FaultyStore::new(cluster.client()), cluster, incarnations: Arc::default() }
    }

    /// A fixture whose writes take 20 ms.
    pub fn slow() -> Self {
        let fixture = Self::new();
        fixture.store.inject(|call, _| match call {
            Call::Write => Fault::Delay(Duration::from_millis(20)),
            _ => Fault::None,
        });
        fixture
    }

    /// Use a different seed for each simulated process.
    pub fn system(&self, seed: u64) -> ActorSystem {
        ActorSystem::builder(self.store.clone()).seed(seed).build()
    }

    /// A kind with the default supervision, which restarts failed actors.
    pub fn kind(&self) -> ActorKind<Counter> {
        let incarnations = self.incarnations.clone();
        let make = move |_: &PersistenceId| {
            incarnations.fetch_add(1, Ordering::Relaxed);
            Counter
        };
        ActorKind::new(make, Format::new(Versioned::new("added", Cbor)))
    }

    pub fn incarnations(&self) -> usize {
        self.incarnations.load(Ordering::Relaxed)
    }

    /// How many events are stored.
    pub async fn stored(&self) -> u64 {
        let journal = self.cluster.client().journal(NAME).expect("a valid id");
        journal.highest().await.expect("is read").highest.0
    }

    /// Claims the journal, as another process would.
    pub async fn supersede(&self) -> JournalWriter {
        self.cluster.client().journal(NAME).expect("a valid id").claim().await.expect("is claimed")
    }

    /// Claims the journal, and asserts that a [slow claim](SLOW_CLAIM) does not take it away later.
    pub async fn assert_no_late_claim(&self) {
        let mut successor = self.supersede().await;
        tokio::time::sleep(2 * SLOW_CLAIM).await;
        successor.append("still its own").await.expect("is stored");
    }
}

/// Longer than a stopped actor waits for its claim.
pub const SLOW_CLAIM: Duration = Duration::from_secs(5);

/// Returns a kind, and a future that completes when every task that could create an incarnation of it has ended.
pub fn watched_kind() -> (ActorKind<Counter>, impl Future<Output = ()>) {
    let (alive, mut all_gone) = tokio::sync::mpsc::channel::<()>(1);
    let kind = ActorKind::cbor(move |_| {
        assert!(!alive.is_closed());
        Counter
    });
    (kind, async move {
        assert_eq!(tokio::time::timeout(Duration::from_secs(30), all_gone.recv()).await, Ok(None), "a task is still running")
    })
}
