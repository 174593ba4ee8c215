//! The state shared by all in-memory nodes, and the injected faults.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_api::Freshness;
use cairn_api::v1::{Failure, Reason};
use cairn_machine::{Batch, Command, MemoryStore, NodeId, PersistenceId, Reply, ShardId, Slice, Timestamp};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// Start of the leader's clock: 2023-11-14 22:13:20 UTC, in microseconds since the Unix epoch.
const CLOCK_START: i64 = 1_700_000_000_000_000;

/// A fault to inject into a command that reaches the leader. See [`MemoryCairn::inject`](super::MemoryCairn::inject).
#[derive(Clone, Debug)]
pub enum Fault {
    /// The command is handled normally.
    None,
    /// The command is not applied, and the caller's connection fails.
    LoseRequest,
    /// The command is applied, but the caller's connection fails before the response.
    LoseAnswer,
    /// The command is not applied, and no response is sent.
    Silence,
    /// The command is not applied, and this failure is returned.
    Refuse(Box<Failure>),
    /// The command is applied, but this failure is returned.
    Answer(Box<Failure>),
}

/// How an injected fault interrupts a stream.
#[derive(Clone, Copy)]
pub(super) enum StreamEnd {
    /// The connection fails.
    Break,
    /// The stream stalls.
    Silence,
}

/// How a request fails.
pub(super) enum RequestError {
    /// The server returns a failure.
    Failure(Box<Failure>),
    /// The connection fails.
    Break,
    /// The server never responds.
    Silence,
}

impl From<Failure> for RequestError {
    fn from(failure: Failure) -> Self {
        Self::Failure(Box::new(failure))
    }
}

type Choose = Box<dyn FnMut(&Command) -> Fault + Send>;

pub(super) struct ClusterState {
    nodes: u16,
    state: Mutex<State>,
    /// The callback has its own lock, so that it can install a replacement while it runs.
    faults: Mutex<Option<Arc<Mutex<Choose>>>>,
    /// Counts applied commands, to wake subscriptions.
    changed: watch::Sender<u64>,
    /// Number of clients created, used as the next seed. Two clients with the same seed would generate the same ids.
    clients: AtomicU64,
}

pub(super) struct State {
    pub(super) shards: Vec<MemoryStore>,
    leader: Option<u16>,
    term: u64,
    stopped: BTreeSet<u16>,
    connections: Vec<(u16, AbortHandle)>,
    /// After how many messages streams are interrupted, and how.
    stream_end: Option<(usize, StreamEnd)>,
    started: Option<Instant>,
}

impl ClusterState {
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

    /// Node ids start at 1, because 0 means none.
    pub(super) fn node_id(node: u16) -> NodeId {
        NodeId(u64::from(node) + 1)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `node`, or panics if it does not exist.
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
        state.disconnect(|at| at == node);
    }

    pub(super) fn start(&self, node: u16) {
        self.lock().stopped.remove(&node);
    }

    pub(super) fn break_connections(&self) {
        self.lock().disconnect(|_| true);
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

    /// Returns a receiver that is notified after each applied command.
    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Executes a command as the leader would, subject to injected faults.
    pub(super) fn execute(&self, node: u16, command: Command) -> Result<Reply, RequestError> {
        self.check_leader(node)?;
        command.check().map_err(Failure::from)?;
        let choose = self.faults.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let fault = choose.map_or(Fault::None, |choose| choose.lock().unwrap_or_else(PoisonError::into_inner)(&command));
        match fault {
            Fault::LoseRequest => return Err(RequestError::Break),
            Fault::Silence => return Err(RequestError::Silence),
            Fault::Refuse(failure) => return Err(RequestError::Failure(failure)),
            Fault::None | Fault::LoseAnswer | Fault::Answer(_) => {}
        }
        let reply = self.apply(command);
        match fault {
            Fault::LoseAnswer => Err(RequestError::Break),
            Fault::Answer(failure) => Err(RequestError::Failure(failure)),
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

    /// Rejects a linearizable read while there is no leader.
    pub(super) fn check_freshness(&self, freshness: Freshness) -> Result<(), Failure> {
        match (freshness, self.lock().leader) {
            (Freshness::Strong, None) => Err(Failure::not_leader(None)),
            _ => Ok(()),
        }
    }

    /// Like `check_freshness`, for a read of one journal, which may also require a sequence number that it has not reached.
    pub(super) fn check_freshness_of(&self, persistence_id: &PersistenceId, freshness: Freshness) -> Result<(), Failure> {
        match freshness {
            Freshness::AtLeast(number) if self.with_store(persistence_id, |store| store.highest(persistence_id).0 < number) => {
                Err(Failure::new(Reason::Behind, format!("the journal has not reached sequence number {number}")))
            }
            _ => self.check_freshness(freshness),
        }
    }

    /// Calls `read` with the store of the journal's shard.
    pub(super) fn with_store<T>(&self, persistence_id: &PersistenceId, read: impl FnOnce(&MemoryStore) -> T) -> T {
        let state = self.lock();
        let shard = state.shard_of(persistence_id);
        read(&state.shards[usize::from(shard.0)])
    }

    /// Calls `read` with the store of a shard.
    pub(super) fn with_shard<T>(&self, shard: ShardId, read: impl FnOnce(&MemoryStore) -> T) -> Result<T, Failure> {
        match self.lock().shards.get(usize::from(shard.0)) {
            Some(store) => Ok(read(store)),
            None => Err(Failure::new(Reason::NotFound, format!("there is no shard {shard}"))),
        }
    }
}

impl State {
    pub(super) fn shard_of(&self, persistence_id: &PersistenceId) -> ShardId {
        Slice::of(persistence_id).shard(u16::try_from(self.shards.len()).expect("the shard count came from a u16"))
    }

    fn disconnect(&mut self, mut is_disconnected: impl FnMut(u16) -> bool) {
        self.connections.retain(|(node, connection)| {
            let is_disconnected = is_disconnected(*node);
            if is_disconnected {
                connection.abort();
            }
            !is_disconnected
        });
    }
}
