//! Benchmarks a proposal: the overhead that consensus adds to the WAL, the state machine and the state store.
//!
//! The record encoding and openraft are private to this crate, so the smallest public operation is a proposal to a single-node
//! group: encode, append, commit, decode, apply and respond. The file system and the engine are in memory, to keep device latency
//! out of the figures. The WAL writer has its own thread, as in production. `cairn-storage` benchmarks the WAL and the state
//! store alone. Throughput counts the bytes of the encoded batches.

#[path = "../../storage/machine/benches/sample/mod.rs"]
mod sample;

use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use cairn_machine::{Batch, NodeId, ShardId};
use cairn_raft::{Group, GroupComponents, GroupSettings, Identity, NodeInfo, PeerConnector, Peers};
use cairn_storage::blocking::InlineBlocking;
use cairn_storage::fs::MemoryFs;
use cairn_storage::log::{Log, LogSettings, spawn_log_thread};
use cairn_storage::{MemoryDisk, MemoryEngine, ShardStore, StoreSettings};
use criterion::{BenchmarkId, Criterion, criterion_group, criterion_main};
use tokio::runtime::Runtime;
use tokio::time::Instant;
use tonic::transport::Channel;
use uuid::Uuid;

use sample::{BATCH_WRITES, assert_stored, batch, each, throughput};

const SHARD: ShardId = ShardId(0);

/// Connector for a node without peers.
struct NoPeers;

impl PeerConnector for NoPeers {
    fn channel(&self, address: &str) -> Result<Channel, String> {
        Err(format!("there is no peer at {address}"))
    }
}

/// A single-node shard.
struct Shard {
    group: Group,
    log: Log,
    log_thread: JoinHandle<()>,
}

impl Shard {
    async fn start() -> Self {
        let (fs, dir) = (MemoryFs::new(), PathBuf::from("/log"));
        Log::create(&fs, &dir).await.expect("create the log");
        let (log, writer, _) = Log::open(Arc::new(fs), dir, LogSettings::default()).await.expect("open the log");
        let log_thread = spawn_log_thread(writer).expect("spawn the log thread");
        let shard_log = log.shard(SHARD);
        let engine = Arc::new(MemoryEngine::open(MemoryDisk::new()));
        let (blocking, durable) = (Arc::new(InlineBlocking), Some(shard_log.durable()));
        let store =
            ShardStore::open(engine, SHARD, blocking, durable, StoreSettings::default()).await.expect("open the state store");
        let identity = Identity { cluster_id: Uuid::from_u128(1), node_id: NodeId(1), instance_id: Uuid::from_u128(2) };
        let (time_control, seed) = (None, [7; 32]);
        let peers = Peers::new(identity, 1, Arc::new(NoPeers), None);
        let components = GroupComponents { log: shard_log, store, peers, time_control, seed };
        let group = Group::start(GroupSettings::new(SHARD), components).await.expect("start the group");
        let node = NodeInfo { node_id: identity.node_id, instance_id: identity.instance_id, ..NodeInfo::default() };
        group.initialize(vec![node]).await.expect("bootstrap the group");
        group.watch().wait_for(|now| now.is_leader).await.expect("the group is running");
        Self { group, log, log_thread }
    }

    /// Proposes all batches concurrently and waits for their responses.
    async fn propose(&self, batches: Vec<Batch>) {
        let responses: Vec<_> = batches.into_iter().map(|batch| self.group.propose(batch)).collect();
        for response in responses {
            assert_stored(&response.await.expect("the proposal commits"));
        }
    }

    /// Times `rounds` rounds of `count` batches with `writes` writes each. Every journal continues after event `number`.
    async fn measure(&self, rounds: u64, count: u64, writes: u64, number: &mut u64) -> Duration {
        let mut elapsed = Duration::ZERO;
        for _ in 0..rounds {
            let batches = (1..=count).map(|next| batch(each(0..writes, *number + next))).collect();
            *number += count;
            let started = Instant::now();
            self.propose(batches).await;
            elapsed += started.elapsed();
        }
        elapsed
    }

    async fn stop(self) {
        self.group.shutdown().await;
        self.log.shutdown().await.expect("shut down the log");
        self.log_thread.join().expect("the log thread does not panic");
    }
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime")
}

fn proposing(criterion: &mut Criterion) {
    let runtime = runtime();
    let mut group = criterion.benchmark_group("propose");
    for (batches, writes) in [(1, 1), (1, BATCH_WRITES), (64, 1), (64, BATCH_WRITES)] {
        let shard = runtime.block_on(Shard::start());
        let bytes = batch(each(0..writes, 2)).encode().len();
        group.throughput(throughput(batches * writes, bytes * batches as usize));
        let mut number = 0;
        group.bench_function(BenchmarkId::new("memory", format!("{batches}x{writes}")), |bencher| {
            bencher.iter_custom(|rounds| runtime.block_on(shard.measure(rounds, batches, writes, &mut number)));
        });
        runtime.block_on(shard.stop());
    }
    group.finish();
}

criterion_group! {
    name = benches;
    config = Criterion::default().sample_size(30).warm_up_time(Duration::from_secs(1)).measurement_time(Duration::from_secs(3));
    targets = proposing
}
criterion_main!(benches);
