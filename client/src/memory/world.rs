//! The state that all nodes in memory share, and what goes wrong on purpose.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_api::Freshness;
use cairn_api::v1::{Failure, Reason};
use cairn_machine::{Batch, Command, MemoryStore, NodeId, PersistenceId, Reply, ShardId, Slice, Timestamp};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// The leader's clock begins here: 2023-11-14 22:13:20 UTC, in microseconds since 1970.
const CLOCK_START: i64 = 1_700_000_000_000_000;

/// What shall happen to a command that reached a leader.
#[derive(Clone, Debug)]
pub enum Fault {
    /// Nothing bad.
    None,
    /// It is not carried out; the caller's connection breaks.
    LoseRequest,
    /// It is carried out; the caller's connection breaks.
    LoseAnswer,
    /// It is not carried out, and nothing is answered.
    Silence,
    /// It is not carried out; this is answered.
    Refuse(Box<Failure>),
    /// It is carried out; this is answered.
    Answer(Box<Failure>),
}

/// How a stream ends before it is whole.
#[derive(Clone, Copy)]
pub(super) enum StreamEnd {
    /// The connection breaks.
    Break,
    /// Nothing more comes.
    Silence,
}

/// How an answer fails.
pub(super) enum Trouble {
    /// With an answer that says why.
    Failure(Box<Failure>),
    /// The connection breaks.
    Break,
    /// Nothing is ever answered.
    Silence,
}

impl From<Failure> for Trouble {
    fn from(failure: Failure) -> Self {
        Self::Failure(Box::new(failure))
    }
}

type Choose = Box<dyn FnMut(&Command) -> Fault + Send>;

pub(super) struct World {
    nodes: u16,
    state: Mutex<State>,
    /// With a lock of its own: it may put another one in its place.
    faults: Mutex<Option<Arc<Mutex<Choose>>>>,
    /// Counts what was carried out: followers wait for it.
    changed: watch::Sender<u64>,
    /// How many clients were made: a seed for each, as two with one seed draw the same names.
    clients: AtomicU64,
}

pub(super) struct State {
    pub(super) shards: Vec<MemoryStore>,
    leader: Option<u16>,
    term: u64,
    stopped: BTreeSet<u16>,
    connections: Vec<(u16, AbortHandle)>,
    /// After how many messages streams end, and how.
    stream_end: Option<(usize, StreamEnd)>,
    started: Option<Instant>,
}

impl World {
    pub(super) fn new(nodes: u16, shards: u16) -> Self {
        let state = State {
            shards: (0..shards).map(|_| MemoryStore::new()).collect(),
            leader: Some(0),
            term: 1,
            stopped: BTreeSet::new(),
            connections: Vec::new(),
            stream_end: None,
            started: None,
        };
        let changed = watch::channel(0).0;
        Self { nodes, state: Mutex::new(state), faults: Mutex::new(None), changed, clients: AtomicU64::new(0) }
    }

    /// The seed of the next client.
    pub(super) fn next_seed(&self) -> u64 {
        self.clients.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        (0..self.nodes).map(|node| self.address(node)).collect()
    }

    pub(super) fn address(&self, node: u16) -> String {
        format!("memory-{node}:7101")
    }

    pub(super) fn node_at(&self, address: &str) -> Option<u16> {
        (0..self.nodes).find(|node| self.address(*node) == address)
    }

    /// Node ids begin at 1, as 0 means none.
    pub(super) fn node_id(node: u16) -> NodeId {
        NodeId(u64::from(node) + 1)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The same number, if it is that of a node.
    pub(super) fn existing(&self, node: u16) -> u16 {
        assert!(node < self.nodes, "no such node: {node}; there are {}, counted from 0", self.nodes);
        node
    }

    pub(super) fn lead(&self, node: Option<u16>) {
        let mut state = self.lock();
        state.leader = node;
        state.term += 1;
    }

    pub(super) fn leader(&self) -> (Option<NodeId>, u64) {
        let state = self.lock();
        (state.leader.map(Self::node_id), state.term)
    }

    pub(super) fn stop(&self, node: u16) {
        let mut state = self.lock();
        state.stopped.insert(node);
        state.sever(|at| at == node);
    }

    pub(super) fn start(&self, node: u16) {
        self.lock().stopped.remove(&node);
    }

    pub(super) fn break_connections(&self) {
        self.lock().sever(|_| true);
    }

    pub(super) fn is_stopped(&self, node: u16) -> bool {
        self.lock().stopped.contains(&node)
    }

    pub(super) fn connected(&self, node: u16, connection: AbortHandle) {
        let mut state = self.lock();
        state.connections.retain(|(_, connection)| !connection.is_finished());
        state.connections.push((node, connection));
    }

    pub(super) fn inject(&self, choose: Choose) {
        *self.faults.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(Mutex::new(choose)));
    }

    pub(super) fn end_streams(&self, end: Option<(usize, StreamEnd)>) {
        self.lock().stream_end = end;
    }

    pub(super) fn stream_end(&self) -> Option<(usize, StreamEnd)> {
        self.lock().stream_end
    }

    /// Wakes whenever something was carried out.
    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Carries out a command as the leader would.
    pub(super) fn execute(&self, node: u16, command: Command) -> Result<Reply, Trouble> {
        self.check_leader(node)?;
        command.check().map_err(Failure::from)?;
        let choose = self.faults.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let fault = choose.map_or(Fault::None, |choose| choose.lock().unwrap_or_else(PoisonError::into_inner)(&command));
        match fault {
            Fault::LoseRequest => return Err(Trouble::Break),
            Fault::Silence => return Err(Trouble::Silence),
            Fault::Refuse(failure) => return Err(Trouble::Failure(failure)),
            Fault::None | Fault::LoseAnswer | Fault::Answer(_) => {}
        }
        let reply = self.apply(command);
        match fault {
            Fault::LoseAnswer => Err(Trouble::Break),
            Fault::Answer(failure) => Err(Trouble::Failure(failure)),
            _ => Ok(reply),
        }
    }

    fn apply(&self, command: Command) -> Reply {
        let reply = {
            let mut state = self.lock();
            let started = *state.started.get_or_insert_with(Instant::now);
            let elapsed = i64::try_from(started.elapsed().as_micros()).unwrap_or(i64::MAX - CLOCK_START);
            let batch = Batch { moment: Timestamp(CLOCK_START + elapsed), commands: vec![command] };
            let shard = state.shard_of(batch.commands[0].persistence_id());
            let mut replies = state.shards[usize::from(shard.0)].apply(&batch);
            replies.pop().expect("one reply for one command")
        };
        self.changed.send_modify(|count| *count += 1);
        reply
    }

    fn check_leader(&self, node: u16) -> Result<(), Failure> {
        match self.lock().leader {
            Some(leader) if leader == node => Ok(()),
            leader => Err(Failure::not_leader(leader.map(|leader| (Self::node_id(leader), self.address(leader))))),
        }
    }

    /// An error if a read asks for more than a cluster can say as it is: without a leader nobody knows what is the newest.
    pub(super) fn check_freshness(&self, freshness: Freshness) -> Result<(), Failure> {
        match (freshness, self.lock().leader) {
            (Freshness::Strong, None) => Err(Failure::not_leader(None)),
            _ => Ok(()),
        }
    }

    /// The same for a read of one journal, which may also ask for events that it does not have.
    pub(super) fn check_freshness_of(&self, persistence_id: &PersistenceId, freshness: Freshness) -> Result<(), Failure> {
        match freshness {
            Freshness::AtLeast(number) if self.look(persistence_id, |store| store.highest(persistence_id).0 < number) => {
                Err(Failure::new(Reason::Behind, format!("the journal has not reached number {number}")))
            }
            _ => self.check_freshness(freshness),
        }
    }

    /// Looks at the shard of a journal.
    pub(super) fn look<T>(&self, persistence_id: &PersistenceId, look: impl FnOnce(&MemoryStore) -> T) -> T {
        let state = self.lock();
        let shard = state.shard_of(persistence_id);
        look(&state.shards[usize::from(shard.0)])
    }

    /// Looks at a shard.
    pub(super) fn look_at_shard<T>(&self, shard: ShardId, look: impl FnOnce(&MemoryStore) -> T) -> Result<T, Failure> {
        match self.lock().shards.get(usize::from(shard.0)) {
            Some(store) => Ok(look(store)),
            None => Err(Failure::new(Reason::NotFound, format!("there is no shard {shard}"))),
        }
    }
}

impl State {
    pub(super) fn shard_of(&self, persistence_id: &PersistenceId) -> ShardId {
        Slice::of(persistence_id).shard(u16::try_from(self.shards.len()).expect("made from a number of 16 bits"))
    }

    fn sever(&mut self, mut is_severed: impl FnMut(u16) -> bool) {
        self.connections.retain(|(node, connection)| {
            let is_severed = is_severed(*node);
            if is_severed {
                connection.abort();
            }
            !is_severed
        });
    }
}
