//! State store benchmarks: apply to the memtable, flush to the engine, and replay from either.
//!
//! `memory` is the in-memory engine. `fjall` is the production engine on a real disk, with fsync. Throughput counts payload
//! bytes.

#[path = "../machine/benches/sample/mod.rs"]
mod sample;

use std::sync::Arc;
use std::time::Duration;

use cairn_machine::{Batch, ReplaySink, ShardId, StoredEvent, StoredWrite};
use cairn_storage::blocking::{Blocking, InlineBlocking, ThreadBlocking};
use cairn_storage::store::Replay;
use cairn_storage::{Engine, EntryId, FjallEngine, FjallSettings, MemoryDisk, MemoryEngine, ShardStore, StoreSettings};
use criterion::measurement::WallTime;
use criterion::{BenchmarkGroup, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::time::Instant;

use sample::{BATCH_WRITES, PAYLOAD_BYTES, assert_stored, batch_from_log, each, persistence_id};

/// Writes applied in one timed round.
const APPLIED_WRITES: u64 = 4_096;
/// The memtable is flushed above this size, outside the timed section.
const MEMTABLE_BYTES_KEPT: usize = 12 << 20;
/// Writes per flush: about 5 MiB. A node flushes at 8 MiB.
const FLUSHED_WRITES: u64 = 8_192;
/// Flushes per engine, after which a new engine is opened.
const FLUSHES_MAX: u32 = 8;
/// Total events per replay iteration, across all journals.
const REPLAYED_EVENTS: u64 = 10_000;
/// The page limits of the node's replay service.
const PAGE_EVENTS_MAX: usize = 512;
const PAGE_BYTES_TARGET: usize = 128 * 1024;
/// Threads for engine calls, as on a node.
const BLOCKING_THREADS: usize = 2;

#[derive(Clone, Copy)]
enum Backend {
    Memory,
    Fjall,
}

impl Backend {
    const BOTH: [Self; 2] = [Self::Memory, Self::Fjall];

    fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Fjall => "fjall",
        }
    }
}

/// One shard's state store.
struct Shard {
    store: ShardStore,
    applied: u64,
    // Dropped last, after the store has closed its files.
    _temp_dir: Option<TempDir>,
}

impl Shard {
    async fn open(backend: Backend) -> Self {
        let (engine, blocking, temp_dir): (Arc<dyn Engine>, Arc<dyn Blocking>, _) = match backend {
            Backend::Memory => (Arc::new(MemoryEngine::open(MemoryDisk::new())), Arc::new(InlineBlocking), None),
            Backend::Fjall => {
                // Under `target`, because the system's temporary directory is often in memory.
                let temp_dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
                let engine = FjallEngine::open(&temp_dir.path().join("tables"), FjallSettings::default()).expect("opens");
                let blocking = ThreadBlocking::start("store", BLOCKING_THREADS).expect("threads");
                (Arc::new(engine), Arc::new(blocking), Some(temp_dir))
            }
        };
        // No automatic flushes.
        let settings = StoreSettings { memtable_bytes_max: usize::MAX, ..StoreSettings::default() };
        let store = ShardStore::open(engine, ShardId(0), blocking, None, settings).await.expect("opens");
        Self { store, applied: 0, _temp_dir: temp_dir }
    }

    async fn apply(&mut self, batch: &Batch) {
        self.applied += 1;
        let entry = EntryId { term: 1, leader: 1, index: self.applied };
        assert_stored(&self.store.apply(entry, Some(batch), None).await.expect("it is applied"));
    }

    /// Applies writes in full batches.
    async fn fill(&mut self, writes: impl Iterator<Item = (u64, u64)>) {
        let mut writes = writes.peekable();
        while writes.peek().is_some() {
            self.apply(&batch_from_log(writes.by_ref().take(BATCH_WRITES as usize))).await;
        }
    }

    async fn flush(&self) {
        let flushed = self.store.flush().await.expect("it is flushed").expect("something was applied");
        assert_eq!(flushed.index, self.applied, "everything is flushed");
    }

    /// Replays a journal page by page and returns its event count.
    async fn replay(&self, journal: u64) -> u64 {
        let persistence_id = persistence_id(journal);
        let mut replay = Replay { events_max: PAGE_EVENTS_MAX, bytes_max: PAGE_BYTES_TARGET, ..Replay::ALL };
        let mut found = 0;
        loop {
            let page = self.store.read_events_into(&persistence_id, replay, RawWrites::expecting).await.expect("it is read");
            found += page.events.count;
            let Some(next) = page.next else { return found };
            replay = Replay { from: next, captured: Some(page.watermarks), ..replay };
        }
    }
}

/// A page of raw writes, as a node builds it for a client: stored bytes are copied without decoding.
struct RawWrites {
    bodies: Vec<u8>,
    count: u64,
}

impl RawWrites {
    fn expecting(events: usize) -> Self {
        Self { bodies: Vec::with_capacity(events * PAYLOAD_BYTES), count: 0 }
    }
}

impl ReplaySink for RawWrites {
    fn put_event(&mut self, _: &StoredEvent) {
        unreachable!("no write is partial or deleted");
    }

    fn put_raw_write(&mut self, write: &StoredWrite) -> bool {
        self.bodies.extend_from_slice(&write.body);
        self.count += u64::from(write.count);
        true
    }
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime")
}

fn throughput(events: u64) -> Throughput {
    sample::throughput(events, PAYLOAD_BYTES * events as usize)
}

/// Applies decoded batches to the memtable. Known journals are served from memory. Each new journal needs a head lookup in the
/// (in-memory) engine first.
fn applying(criterion: &mut Criterion) {
    let runtime = runtime();
    let mut group = criterion.benchmark_group("apply");
    for writes in [1, BATCH_WRITES] {
        group.throughput(throughput(writes));
        let mut number = 0;
        // Every batch writes to the same journals.
        apply(&mut group, &runtime, BenchmarkId::new("known_journals", writes), writes, || {
            number += 1;
            batch_from_log(each(0..writes, number))
        });
        let mut created = 0;
        apply(&mut group, &runtime, BenchmarkId::new("new_journals", writes), writes, || {
            created += writes;
            batch_from_log(each(created..created + writes, 1))
        });
    }
    group.finish();
}

fn apply(
    group: &mut BenchmarkGroup<'_, WallTime>,
    runtime: &Runtime,
    id: BenchmarkId,
    writes: u64,
    mut next: impl FnMut() -> Batch,
) {
    let mut shard = runtime.block_on(Shard::open(Backend::Memory));
    // Warm-up: the first batch creates the journals.
    runtime.block_on(shard.apply(&next()));
    group.bench_function(id, |bencher| {
        bencher.iter_custom(|batches| {
            let mut took = Duration::ZERO;
            let mut left = batches;
            while left > 0 {
                let round: Vec<Batch> = (0..left.min(APPLIED_WRITES / writes)).map(|_| next()).collect();
                left -= round.len() as u64;
                took += runtime.block_on(async {
                    let started = Instant::now();
                    for batch in &round {
                        shard.apply(batch).await;
                    }
                    started.elapsed()
                });
                runtime.block_on(async {
                    if shard.store.statistics().await.memtable_bytes > MEMTABLE_BYTES_KEPT {
                        shard.flush().await;
                    }
                });
            }
            took
        });
    });
    let unplanned_reads = runtime.block_on(shard.store.statistics()).unplanned_reads;
    assert_eq!(unplanned_reads, 0, "every read was prefetched");
}

/// Flushes a typical memtable: few journals with many events each, and many journals with one event each.
fn flushing(criterion: &mut Criterion) {
    let runtime = runtime();
    let mut group = criterion.benchmark_group("flush");
    group.sample_size(10).throughput(throughput(FLUSHED_WRITES));
    for backend in Backend::BOTH {
        for journals in [BATCH_WRITES, FLUSHED_WRITES] {
            group.bench_function(BenchmarkId::new(backend.name(), format!("{journals}_journals")), |bencher| {
                bencher.iter_custom(|flushes| runtime.block_on(measure_flushes(backend, journals, flushes)));
            });
        }
    }
    group.finish();
}

async fn measure_flushes(backend: Backend, journals: u64, flushes: u64) -> Duration {
    let mut took = Duration::ZERO;
    let mut shard = Shard::open(backend).await;
    let (mut done, mut number) = (0, 0);
    for _ in 0..flushes {
        if done == FLUSHES_MAX {
            shard = Shard::open(backend).await;
            (done, number) = (0, 0);
        }
        let numbers = number + 1..=number + FLUSHED_WRITES / journals;
        number = *numbers.end();
        shard.fill(numbers.flat_map(|number| each(0..journals, number))).await;
        let started = Instant::now();
        shard.flush().await;
        took += started.elapsed();
        done += 1;
    }
    took
}

/// Replays the same number of events from one long journal and from 1,000 short ones in sequence. Reads from the memtable, and
/// from fjall with a warm cache.
fn replaying(criterion: &mut Criterion) {
    let runtime = runtime();
    let mut group = criterion.benchmark_group("replay");
    group.throughput(throughput(REPLAYED_EVENTS));
    for (backend, name) in [(Backend::Memory, "memtable"), (Backend::Fjall, "fjall")] {
        for journals in [1, 1_000] {
            let shard = runtime.block_on(async {
                let mut shard = Shard::open(backend).await;
                shard.fill((1..=REPLAYED_EVENTS / journals).flat_map(|number| each(0..journals, number))).await;
                if matches!(backend, Backend::Fjall) {
                    shard.flush().await;
                }
                shard
            });
            group.bench_function(BenchmarkId::new(name, format!("{journals}_journals")), |bencher| {
                bencher.iter(|| {
                    let found = runtime.block_on(async {
                        let mut found = 0;
                        for journal in 0..journals {
                            found += shard.replay(journal).await;
                        }
                        found
                    });
                    assert_eq!(found, REPLAYED_EVENTS, "all are replayed");
                });
            });
        }
    }
    group.finish();
}

criterion_group! {
    name = benches;
    config = Criterion::default().sample_size(30).warm_up_time(Duration::from_secs(1)).measurement_time(Duration::from_secs(3));
    targets = applying, flushing, replaying
}
criterion_main!(benches);
