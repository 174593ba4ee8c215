//! Tests of blocks: when they are written, that reads use them, and that deleted events leave them.

use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use cairn_machine::{Command, Event, Position};
use tokio::time::{sleep, timeout};

use super::deletion::rows;
use super::fixture;
use super::harness::{Backend, Harness, check_once, delete, event, populated, positions_all, small, write};
use super::purge::{SECRET, dir, files_below, has_secret, purge, secret, store_and_delete};
use crate::engine::{CompactionOutcome, Row, Scan};
use crate::keys::block::{self, BlockKey, Entry};
use crate::keys::{self, Family};
use crate::memory_engine::MemoryDisk;
use crate::store::gc::blocks::Policy;
use crate::store::{Corruption, PositionsRead, StoreSettings};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/blocks-v1.txt");
const JOURNALS: usize = 40;

fn block_rows(harness: &Harness) -> Vec<Row> {
    let (start, end) = (keys::after(&block::unbuilt_key()), Family::Block.end());
    harness.store().inner.keyspace().scan(Scan::ascending(&start, &end, usize::MAX, usize::MAX)).expect("scans")
}

fn blocks(harness: &Harness) -> Vec<(BlockKey, Vec<Entry>)> {
    let decode = |(key, value): Row| {
        let key = block::decode_key(&key).expect("decodes");
        let entries = block::decode(&key, &value).expect("decodes");
        (key, entries)
    };
    block_rows(harness).into_iter().map(decode).collect()
}

/// The number of writes in the blocks of a tag.
fn copied(harness: &Harness, tag: &str) -> usize {
    blocks(harness).iter().filter(|(key, _)| key.tag == tag).map(|(_, entries)| entries.len()).sum()
}

fn blocks_have_secret(harness: &Harness) -> bool {
    blocks(harness).iter().any(|(key, entries)| key.tag == SECRET || entries.iter().any(|entry| has_secret(&entry.write.body)))
}

/// Small enough to be copied.
fn short_secret(number: u64) -> Event {
    let mut short = event(number, &["red"]);
    short.payload.bytes = SECRET.into();
    short
}

fn name(journal: usize) -> String {
    format!("{}|{journal}", ["cart", "order"][journal % 2])
}

/// Gives every journal one more event, and flushes. Every fourth journal's is red.
async fn write_round(harness: &mut Harness, number: u64) {
    let of_journal = |journal| write(&name(journal), &[event(number, if journal % 4 == 0 { &["red"] } else { &[] })]);
    harness.apply((0..JOURNALS).map(of_journal).collect()).await;
    harness.flush().await;
}

async fn upgraded(backend: Backend, settings: StoreSettings) -> Harness {
    let mut harness = Harness::new(backend, settings).await;
    harness.finish_upgrade().await;
    harness
}

fn removals(journals: impl Iterator<Item = usize>, to: u64) -> Vec<Command> {
    journals.map(|journal| delete(&name(journal), to, true)).collect()
}

#[tokio::test]
async fn reads_in_order_need_no_other_rows_even_after_deletions_and_a_restart() {
    let mut harness = upgraded(Backend::memory(), small(usize::MAX)).await;
    for number in 1..=2 {
        write_round(&mut harness, number).await;
    }
    harness.apply((0..JOURNALS / 2).map(|journal| delete(&name(journal), 1, false)).collect()).await;
    harness.flush().await;
    harness.restart().await;
    harness.backfilled().await;
    for family in [Family::Head, Family::Name, Family::Chunk, Family::Position, Family::Tag] {
        (0..rows(&harness, family)).for_each(|_| harness.lose_row(family, 0));
    }
    let all = harness.model.events_from_position(Position(1), usize::MAX).expect("decodes");
    let visible = Vec::from_iter(all.into_iter().filter(|(_, event)| !event.deleted));
    assert_eq!(visible.len(), JOURNALS * 3 / 2);
    assert_eq!(positions_all(harness.store(), None, PositionsRead::ALL).await, visible);
    let red = visible.into_iter().filter(|(_, stored)| !stored.event.tags.is_empty());
    assert_eq!(positions_all(harness.store(), Some("red"), PositionsRead::ALL).await, Vec::from_iter(red));
}

#[tokio::test]
async fn prefix_is_filtered_in_blocks() {
    let mut harness = upgraded(Backend::memory(), small(usize::MAX)).await;
    write_round(&mut harness, 1).await;
    for (tag, prefix, expected) in [(None, "order|", JOURNALS / 2), (Some("red"), "cart|1", 2), (Some("red"), "order|", 0)] {
        let page = harness.store().read_matching(tag, prefix, PositionsRead::ALL).await.expect("reads");
        assert!(page.is_at_end && page.events.iter().all(|found| found.persistence_id.as_str().starts_with(prefix)));
        assert_eq!(page.events.len(), expected, "{tag:?} {prefix}");
    }
}

#[tokio::test]
async fn large_bodies_rare_tags_and_tagged_noise_are_not_copied() {
    let mut harness = upgraded(Backend::memory(), small(usize::MAX)).await;
    let mut large = event(1, &["red", "rare"]);
    large.payload.bytes = vec![7; 10_000].into();
    harness.write("large", &[large]).await;
    for number in 1..=2 {
        harness.write("many tags", &[event(number, &["a", "b", "c", "d", "e", "f", "red"])]).await;
    }
    for journal in 0..3u8 {
        let mut noise = event(1, &["n"]);
        let random = [0, 1].map(|half| xxhash_rust::xxh3::xxh3_128(&[journal, half]).to_be_bytes());
        noise.payload.bytes = Bytes::copy_from_slice(random.as_flattened());
        harness.write(&format!("{:x}", xxhash_rust::xxh3::xxh3_128(&[journal])), &[noise]).await;
    }
    harness.flush().await;
    let with_bodies = |tag: &str| {
        let entries = blocks(&harness).into_iter().filter(|(key, _)| key.tag == tag).flat_map(|(_, entries)| entries);
        Vec::from_iter(entries.map(|entry| !entry.write.body.is_empty()))
    };
    assert_eq!(with_bodies(block::ALL), [false, true, true, true, true, true]);
    assert_eq!(["red", "rare", "n"].map(with_bodies), [vec![false; 3], vec![], vec![false; 3]]);
    harness.check().await;
}

#[tokio::test]
async fn blocks_are_built_only_after_the_upgrade_and_again_after_an_install() {
    let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
    write_round(&mut harness, 1).await;
    harness.move_by_checkpoint(0).await;
    harness.backfilled().await;
    let without_blocks = |harness: &Harness| harness.store().events_without_blocks();
    assert_eq!((rows(&harness, Family::Block), without_blocks(&harness)), (0, JOURNALS as u64));
    harness.finish_upgrade().await;
    for _upgraded_and_installed in 0..2 {
        harness.backfilled().await;
        assert_eq!((copied(&harness, block::ALL), without_blocks(&harness)), (JOURNALS, 0));
        harness.check().await;
        harness.move_by_checkpoint(0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn backfill_continues_after_a_crash_at_any_ingestion() {
    for ingestions in 0.. {
        let disk = MemoryDisk::new();
        let mut harness = populated(Backend::Memory(disk.clone()), small(usize::MAX)).await;
        harness.flush().await;
        harness.reclaimed().await;
        disk.crash_after(ingestions);
        harness.finish_upgrade().await;
        sleep(Duration::from_secs(1)).await;
        let has_crashed = harness.store().failed().borrow().is_some();
        harness.stop().await;
        disk.restart();
        harness.start().await;
        harness.catch_up().await;
        check_once(harness.store(), &harness.model).await;
        harness.backfilled().await;
        assert_eq!(copied(&harness, block::ALL), 70, "each write that is not deleted, once");
        check_once(harness.store(), &harness.model).await;
        if !has_crashed {
            assert!(ingestions > 10);
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn backfill_does_not_use_the_last_free_space() {
    let disk = MemoryDisk::new();
    let mut harness = Harness::new(Backend::Memory(disk.clone()), small(usize::MAX)).await;
    write_round(&mut harness, 1).await;
    disk.fill_up_after(0);
    harness.finish_upgrade().await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(copied(&harness, block::ALL), 0);
    disk.fill_up_after(u64::MAX);
    harness.backfilled().await;
    assert_eq!(copied(&harness, block::ALL), JOURNALS);
}

#[tokio::test]
async fn write_stays_in_its_block_until_its_deletion_is_durable() {
    let mut harness = populated(Backend::memory(), small(usize::MAX)).await;
    harness.finish_upgrade().await;
    harness.move_by_checkpoint(0).await;
    harness.apply(vec![delete("a", 40, true), delete("b", 81, true)]).await;
    assert!(harness.store().events_without_blocks() > 100, "the backfill has hardly begun");
    harness.backfilled().await;
    harness.collect_blocks(Policy::Purge).await;
    assert_eq!(copied(&harness, block::ALL), 70);
    harness.flush().await;
    harness.collect_blocks(Policy::Steady).await;
    assert_eq!(blocks(&harness), []);
}

#[tokio::test(start_paused = true)]
async fn deleted_writes_leave_the_blocks_as_eagerly_as_the_space_is_needed() {
    // A quarter of the journals are deleted, and then all but a quarter.
    for (mass_deletion_events_min, is_low_on_space, expected) in
        [(1_000, false, [40, 10]), (5, false, [30, 10]), (1_000, true, [40, 0])]
    {
        let settings = StoreSettings { mass_deletion_events_min, is_low_on_space, ..small(usize::MAX) };
        let mut harness = upgraded(Backend::memory(), settings).await;
        write_round(&mut harness, 1).await;
        for (quarters, expected) in [1, 3].into_iter().zip(expected) {
            harness.apply(removals((0..JOURNALS).filter(|journal| journal % 4 < quarters), 1)).await;
            harness.flush().await;
            sleep(Duration::from_secs(1)).await;
            assert_eq!((copied(&harness, block::ALL), copied(&harness, "red")), (expected, 0), "{quarters} quarters");
            assert!(!harness.store().inner.reclaim().has_work());
            check_once(harness.store(), &harness.model).await;
        }
    }
}

#[tokio::test]
async fn purge_leaves_nothing_of_deleted_and_replaced_events_in_any_block() {
    for is_backfilled in [false, true] {
        let mut harness = Harness::new(Backend::fjall(), small(usize::MAX)).await;
        if !is_backfilled {
            harness.finish_upgrade().await;
        }
        for (name, events) in [
            ("deleted", vec![short_secret(1)]),
            ("replaced", vec![short_secret(1)]),
            ("part", vec![short_secret(1), event(2, &[])]),
        ] {
            harness.write(name, &events).await;
            harness.append("kept", 6).await;
        }
        store_and_delete(&mut harness).await;
        harness.finish_upgrade().await;
        harness.backfilled().await;
        let replacement = harness.repair("replaced", 1, Some("harmless"), false).expect("it exists");
        harness.apply(vec![delete("deleted", 1, true), delete("part", 1, true), replacement]).await;
        assert!(blocks_have_secret(&harness));
        purge(&harness).await;
        assert!(!blocks_have_secret(&harness) && copied(&harness, block::ALL) > 18);
        assert_eq!(files_below(dir(&harness)), 0);
        harness.check().await;
    }
}

#[tokio::test]
async fn backfill_after_a_purge_copies_nothing_that_a_reader_had_cached() {
    let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
    harness.write("a", &[short_secret(1), event(2, &[])]).await;
    harness.append("a", 1).await;
    harness.flush().await;
    harness.store().read_positions(PositionsRead { events_max: 1, ..PositionsRead::ALL }).await.expect("reads");
    harness.apply(vec![delete("a", 1, true)]).await;
    harness.purge_rows().await;
    harness.finish_upgrade().await;
    harness.backfilled().await;
    assert!(copied(&harness, block::ALL) == 2 && !blocks_have_secret(&harness));
}

#[tokio::test(start_paused = true)]
async fn purge_waits_for_a_backfill_that_has_read_the_deleted_events() {
    let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
    for number in 1..=2 {
        harness.write("a", &[secret(number, 1)]).await;
    }
    harness.append("b", 1).await;
    harness.flush().await;
    harness.finish_upgrade().await;
    // Like a step of the backfill, which has read its writes and not stored them yet.
    let step = harness.store().inner.readers.enter();
    harness.backfilled().await;
    let mut purging = std::pin::pin!(harness.store().purge_rows());
    assert!(timeout(Duration::from_secs(1), &mut purging).await.is_err());
    drop(step);
    assert_eq!(purging.await, Ok(CompactionOutcome::Done));
}

#[tokio::test(start_paused = true)]
async fn scrub_finds_a_block_that_differs_from_the_chunks() {
    let changes: [fn(&mut Vec<Entry>); 2] = [|entries| drop(entries.pop()), |entries| entries[1].write.timestamp.0 += 1];
    for (tag, change) in [block::ALL, "red"].into_iter().flat_map(|tag| changes.map(|change| (tag, change))) {
        let mut harness = upgraded(Backend::memory(), small(usize::MAX)).await;
        write_round(&mut harness, 1).await;
        let scrubbed = async || {
            harness.store().scrub(0, NonZeroU64::MAX).await;
            harness.store().corruption()
        };
        assert_eq!(scrubbed().await, None);
        let (key, mut entries) = blocks(&harness).into_iter().find(|(key, _)| key.tag == tag).expect("it has blocks");
        change(&mut entries);
        let (key, value) = block::encode(&key, &entries);
        harness.store().inner.keyspace().ingest(&mut std::iter::once((key, Some(value)))).expect("ingests");
        assert_eq!(scrubbed().await, Some(Corruption::Row), "{tag:?}");
    }
}

/// The bytes may differ from the fixture's, because they depend on the release of Zstandard.
#[tokio::test]
async fn version_1_blocks_are_readable() {
    let mut harness = populated(Backend::memory(), small(usize::MAX)).await;
    harness.finish_upgrade().await;
    harness.flush().await;
    let (keyspace, expected) = (harness.store().inner.keyspace(), blocks(&harness));
    if std::env::var_os("CAIRN_REWRITE_FIXTURES").is_some() {
        let rows = std::iter::once(block::unbuilt_row(&(Position(1)..Position(1)))).chain(block_rows(&harness));
        fixture::compare(FIXTURE, &Vec::from_iter(rows.map(|(key, value)| vec![key, value])));
    }
    keyspace.ingest(&mut block_rows(&harness).into_iter().map(|(key, _)| (key, None))).expect("ingests");
    let row = |fields: Vec<Bytes>| (fields[0].clone(), Some(fields[1].clone()));
    keyspace.ingest(&mut fixture::read(FIXTURE).into_iter().map(row)).expect("ingests");
    harness.restart().await;
    assert_eq!(blocks(&harness), expected);
    harness.check().await;
}

#[tokio::test]
async fn scan_that_reads_ahead_sees_a_deletion_between_its_pages() {
    let mut harness = upgraded(Backend::memory(), StoreSettings { chunk_cache_bytes_max: 1 << 20, ..small(usize::MAX) }).await;
    for number in 1..=4 {
        write_round(&mut harness, number).await;
    }
    let first =
        harness.store().read_positions(PositionsRead { events_max: JOURNALS, ..PositionsRead::ALL }).await.expect("reads");
    tokio::task::yield_now().await;
    harness.apply(removals(0..JOURNALS, 3)).await;
    let rest = positions_all(harness.store(), None, PositionsRead { from: first.next, ..PositionsRead::ALL }).await;
    assert_eq!(Vec::from_iter(rest.iter().map(|(_, stored)| stored.event.sequence_number.0)), [4; JOURNALS]);
}

#[tokio::test]
async fn scan_after_a_start_loads_the_heads_only_if_all_fit() {
    for (cached_heads_max, expected) in [(JOURNALS + 1, JOURNALS), (JOURNALS - 1, 0)] {
        let mut harness = upgraded(Backend::memory(), StoreSettings { cached_heads_max, ..small(usize::MAX) }).await;
        write_round(&mut harness, 1).await;
        harness.restart().await;
        harness.backfilled().await;
        assert_eq!(harness.store().inner.state().heads.len(), expected);
        // Without them, several threads load the heads of this entry.
        write_round(&mut harness, 2).await;
        assert_eq!(harness.store().apply_lookups(), (JOURNALS - expected) as u64);
        harness.check().await;
    }
}
