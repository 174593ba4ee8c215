//! The work that one event causes on a follower, in counts that repeat on any machine. `--nocapture` prints them.
//!
//! The file has a single test, because the allocator counts for the whole process.

use std::alloc::System;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::{
    AtomicWrite, Batch, Command, Event, Payload, PersistenceId, SequenceNumber, ShardId, Timestamp, Write, WriterId,
};
use cairn_storage::blocking::InlineBlocking;
use cairn_storage::{EntryId, MemoryDisk, MemoryEngine, ShardStore, StoreSettings};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use uuid::Uuid;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const BATCH_WRITES: u64 = 128;
/// A sixteenth of 64 MiB, with journals in proportion.
const MEMTABLE_BYTES: usize = 4 << 20;
const JOURNALS_PER_SCALED: u64 = 16;

/// Writes to journals in turn. Each has an id with a UUID, a manifest, 256 bytes and perhaps a tag.
struct Load {
    store: ShardStore,
    journals: u64,
    is_tagged: bool,
    events: u64,
}

/// Totals over some events.
#[derive(Default)]
struct Counts {
    events: u64,
    apply_allocations: usize,
    flush_allocations: usize,
}

impl Load {
    async fn open(journals: u64, is_tagged: bool) -> Self {
        let engine = Arc::new(MemoryEngine::open(MemoryDisk::new()));
        let settings = StoreSettings { memtable_bytes_max: usize::MAX, ..StoreSettings::default() };
        let store = ShardStore::open(engine, ShardId(0), Arc::new(InlineBlocking), None, settings).await.expect("opens");
        Self { store, journals, is_tagged, events: 0 }
    }

    fn write(&self, ordinal: u64) -> Command {
        let journal = ordinal % self.journals;
        let uuid = Uuid::from_u128(xxhash_rust::xxh3::xxh3_128(&journal.to_be_bytes()));
        let event = Event {
            sequence_number: SequenceNumber(ordinal / self.journals + 1),
            payload: Payload { serializer_id: 7, manifest: "ItemAdded".to_owned(), bytes: Bytes::from_static(&[7; 256]) },
            tags: Vec::from_iter(self.is_tagged.then(|| format!("carts-{}", journal % 50))),
            ..Event::default()
        };
        Command::Write(Write {
            persistence_id: PersistenceId::new(format!("ShoppingCart|{uuid}")).expect("is valid"),
            writer: WriterId::from(uuid),
            epoch: None,
            after: None,
            atomic_writes: [AtomicWrite::new(&[event]).expect("is within the limits")].into(),
            marks: None,
        })
    }

    /// Fills one memtable and flushes it.
    async fn cycle(&mut self, counts: &mut Counts) {
        while self.store.statistics().await.memtable_bytes < MEMTABLE_BYTES {
            let commands = (self.events..self.events + BATCH_WRITES).map(|ordinal| self.write(ordinal)).collect();
            let record = Batch { moment: Timestamp(1), commands }.encode();
            let entry = EntryId { term: 1, leader: 1, index: self.events / BATCH_WRITES };
            let applying = Region::new(ALLOCATOR);
            let batch = Batch::decode(&record).expect("decodes");
            self.store.apply_without_replies(entry, Some(&batch), None).await.expect("applies");
            counts.apply_allocations += allocations(&applying);
            self.events += BATCH_WRITES;
            counts.events += BATCH_WRITES;
        }
        assert_eq!(self.store.newest_position().borrow().0, self.events, "every event is stored");
        let flushing = Region::new(ALLOCATOR);
        self.store.flush().await.expect("flushes");
        counts.flush_allocations += allocations(&flushing);
    }
}

fn allocations(region: &Region<'_, System>) -> usize {
    let change = region.change();
    change.allocations + change.reallocations
}

#[tokio::test]
async fn an_event_costs_a_follower_no_allocation_and_little_memtable() {
    println!("journals tagged | allocations: apply flush | memtable bytes | flushed: rows bytes");
    for (journals, is_tagged, bytes_max) in
        [(1_024, false, 540.0), (100_000, false, 720.0), (100_000, true, 780.0), (1_000_000, false, 760.0)]
    {
        let mut load = Load::open(journals / JOURNALS_PER_SCALED, is_tagged).await;
        while load.events < load.journals {
            load.cycle(&mut Counts::default()).await;
        }
        let (mut counts, before) = (Counts::default(), load.store.flush_totals());
        for _ in 0..3 {
            load.cycle(&mut counts).await;
        }
        let after = load.store.flush_totals();
        assert_eq!(after.events - before.events, counts.events);
        let [apply, flush, memtable, rows, bytes] = [
            counts.apply_allocations as f64,
            counts.flush_allocations as f64,
            (after.memtable_bytes - before.memtable_bytes) as f64,
            (after.rows - before.rows) as f64,
            (after.bytes - before.bytes) as f64,
        ]
        .map(|total| total / counts.events as f64);
        println!("{journals:>8} {is_tagged:>6} | {apply:>18.2} {flush:>5.2} | {memtable:>14.0} | {rows:>13.2} {bytes:>5.0}");
        assert!(apply < 0.2, "{apply} allocations: only an entry may allocate, not each of its {BATCH_WRITES} events");
        assert!(memtable < bytes_max, "{memtable} bytes");
    }
}
