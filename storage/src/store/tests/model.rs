//! Property tests with random histories.

use bytes::Bytes;
use cairn_machine::{
    AbortUpload, AtomicWrite, Claim, Command, Criteria, DeleteMarks, DeleteSnapshot, DeleteSnapshots, DeleteTo, Event, Revision,
    SaveId, SequenceNumber, SnapshotChunk, SnapshotData, Write, WriterEpoch,
};
use proptest::prelude::*;
use uuid::Uuid;

use super::harness::{Backend, Harness, event, id, open, save, small, writer};
use crate::store::StoreSettings;
use crate::store::gc::blocks::Policy;

/// One step of a history. It is resolved against the model's state when it runs.
#[derive(Clone, Debug)]
enum Step {
    Entry(Vec<Proposal>),
    Flush,
    CollapsePositions,
    FinishUpgrade,
    AwaitBackfill,
    CollectBlocks(Policy),
    Purge,
    Restart,
    /// Continues on a replica that has applied some of the entries and then installs a checkpoint.
    Install(usize),
    Check,
}

#[derive(Clone, Debug)]
enum Proposal {
    /// Atomic writes as (gap, event count, tagged). A nonzero `back` starts at an existing sequence number.
    Write {
        name: u8,
        writer: u8,
        back: u64,
        writes: Vec<(u64, u64, bool)>,
        /// How far the delete marks are below the last event, and below each other.
        marks: Option<(u64, u64)>,
    },
    Claim {
        name: u8,
        writer: u8,
    },
    Delete {
        name: u8,
        back: u64,
        permanent: bool,
    },
    Chunk {
        name: u8,
        save: u128,
        index: u32,
        size: usize,
    },
    AbortUpload {
        name: u8,
        save: u128,
    },
    SaveUpload {
        name: u8,
        save: u128,
        chunks: u32,
        bytes: u64,
        at: u64,
    },
    Save {
        name: u8,
        save: u128,
        at: u64,
        size: usize,
    },
    DeleteSnapshot {
        name: u8,
        at: u64,
    },
    DeleteSnapshots {
        name: u8,
        to: u64,
    },
    Repair {
        name: u8,
        back: u64,
        size: Option<usize>,
        skips: bool,
    },
    Undelete {
        name: u8,
        count: u64,
    },
    /// Repeats an earlier command.
    Again(usize),
}

fn proposals() -> impl Strategy<Value = Proposal> {
    let (name, marks) = (0..5u8, proptest::option::weighted(0.15, (0..3u64, 0..3u64)));
    prop_oneof![
        8 => (name.clone(), 0..2u8, 0..6u64, proptest::collection::vec((0..3u64, 1..4u64, any::<bool>()), 1..4), marks)
            .prop_map(|(name, writer, back, writes, marks)| Proposal::Write { name, writer, back: back.saturating_sub(4), writes, marks }),
        1 => (name.clone(), 0..3u8).prop_map(|(name, writer)| Proposal::Claim { name, writer }),
        2 => (name.clone(), 0..9u64, any::<bool>()).prop_map(|(name, back, permanent)| Proposal::Delete { name, back, permanent }),
        6 => (name.clone(), 0..8u64, proptest::option::of(0..150usize), any::<bool>())
            .prop_map(|(name, back, size, skips)| Proposal::Repair { name, back, size, skips }),
        1 => (name.clone(), 0..3u64).prop_map(|(name, count)| Proposal::Undelete { name, count }),
        2 => (name.clone(), 0..4u128, 0..3u32, 1..300usize)
            .prop_map(|(name, save, index, size)| Proposal::Chunk { name, save, index, size }),
        1 => (name.clone(), 0..4u128).prop_map(|(name, save)| Proposal::AbortUpload { name, save }),
        1 => (name.clone(), 0..4u128, 0..3u32, 0..600u64, 0..4u64)
            .prop_map(|(name, save, chunks, bytes, at)| Proposal::SaveUpload { name, save, chunks, bytes, at }),
        2 => (name.clone(), 0..20u128, 0..6u64, 0..700usize).prop_map(|(name, save, at, size)| Proposal::Save { name, save, at, size }),
        1 => (name.clone(), 0..6u64).prop_map(|(name, at)| Proposal::DeleteSnapshot { name, at }),
        1 => (name, 0..6u64).prop_map(|(name, to)| Proposal::DeleteSnapshots { name, to }),
        4 => any::<usize>().prop_map(Proposal::Again),
    ]
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        16 => proptest::collection::vec(proposals(), 1..6).prop_map(Step::Entry),
        2 => Just(Step::Flush),
        2 => Just(Step::CollapsePositions),
        2 => Just(Step::FinishUpgrade),
        1 => Just(Step::AwaitBackfill),
        1 => proptest::sample::select(&[Policy::Steady, Policy::MassDeletion, Policy::LowOnSpace]).prop_map(Step::CollectBlocks),
        2 => Just(Step::Purge),
        2 => Just(Step::Restart),
        1 => any::<usize>().prop_map(Step::Install),
        1 => Just(Step::Check),
    ];
    proptest::collection::vec(step, 1..40)
}

fn name(number: u8) -> String {
    ["a", "ab", "a\0", "b", "ü"][usize::from(number)].to_owned()
}

fn tags(number: u64) -> &'static [&'static str] {
    [["red", "blue"].as_slice(), ["re", "r"].as_slice(), ["red\0"].as_slice()][usize::try_from(number % 3).expect("small")]
}

fn command(harness: &Harness, proposal: &Proposal) -> Option<Command> {
    let highest = |number: u8| harness.model.highest(&id(&name(number))).0;
    Some(match *proposal {
        Proposal::Write { name: number, writer: by, back, ref writes, marks } => {
            let mut next = (highest(number) + 1).saturating_sub(back).max(1);
            let mut atomic_writes = Vec::new();
            for (gap, count, is_tagged) in writes {
                let first = next + gap;
                let tags = |number| if *is_tagged && number % 2 == 0 { tags(number) } else { &[] };
                let events: Vec<Event> = (first..first + count).map(|number| event(number, tags(number))).collect();
                atomic_writes.push(AtomicWrite::new(&events).expect("valid"));
                next = first + count;
            }
            let (persistence_id, writer) = (id(&name(number)), writer(&format!("w{by}")));
            let below_last = |by: u64| SequenceNumber((next - 1).saturating_sub(by));
            let marks = marks.map(|(live, hidden)| {
                Box::new(DeleteMarks {
                    deleted_to: below_last(live),
                    removed_to: below_last(live + hidden),
                    skipped: below_last(hidden),
                    skipped_events: Vec::from_iter(atomic_writes.iter().map(AtomicWrite::first).filter(|_| live % 2 == 1)),
                })
            });
            Command::Write(Write { persistence_id, writer, epoch: None, after: None, atomic_writes: atomic_writes.into(), marks })
        }
        Proposal::Claim { name: number, writer: by } => {
            let persistence_id = id(&name(number));
            let epoch_read = harness.model.journal(&persistence_id).map_or(WriterEpoch(0), |head| head.epoch);
            Command::Claim(Claim { persistence_id, writer: writer(&format!("w{by}")), epoch_read })
        }
        Proposal::Delete { name: number, back, permanent } => {
            let to = SequenceNumber(highest(number).saturating_sub(back));
            Command::DeleteTo(DeleteTo {
                persistence_id: id(&name(number)),
                to,
                permanent,
                revisions_read: None,
                writer: writer(""),
                epoch: None,
            })
        }
        Proposal::AbortUpload { name: number, save } => {
            Command::AbortUpload(AbortUpload { persistence_id: id(&name(number)), save_id: SaveId(Uuid::from_u128(save)) })
        }
        Proposal::Chunk { name: number, save, index, size } => Command::SnapshotChunk(SnapshotChunk {
            persistence_id: id(&name(number)),
            save_id: SaveId(Uuid::from_u128(save)),
            index,
            bytes: Bytes::from(vec![u8::try_from(index).expect("small"); size]),
        }),
        Proposal::SaveUpload { name: number, save: which, chunks, bytes, at } => {
            // Use the real upload's size if there is one.
            let uploads = &cairn_machine::View::shard(&harness.model).uploads;
            let upload = uploads.get(&SaveId(Uuid::from_u128(which)));
            let (chunks, bytes_total) = upload.map_or((chunks, bytes), |upload| (upload.chunks, upload.bytes_total));
            save(&name(number), at, which, saves(harness, number), SnapshotData::Uploaded { chunks, bytes_total })
        }
        Proposal::Save { name: number, save: which, at, size } => {
            let bytes = Bytes::from(vec![u8::try_from(which).expect("small"); size]);
            save(&name(number), at, 1000 + which, saves(harness, number), SnapshotData::Inline(bytes))
        }
        Proposal::DeleteSnapshot { name: number, at } => Command::DeleteSnapshot(DeleteSnapshot {
            persistence_id: id(&name(number)),
            sequence_number: SequenceNumber(at),
            timestamp: None,
            saves_read: None,
            writer: writer(""),
            epoch: None,
        }),
        Proposal::DeleteSnapshots { name: number, to } => Command::DeleteSnapshots(DeleteSnapshots {
            persistence_id: id(&name(number)),
            criteria: Criteria { sequence_number_max: SequenceNumber(to), ..Criteria::LATEST },
            saves_read: None,
            writer: writer(""),
            epoch: None,
        }),
        Proposal::Repair { name: number, back, size, skips } => {
            let payload = size.map(|size| "r".repeat(size));
            harness.repair(&name(number), highest(number).saturating_sub(back), payload.as_deref(), skips)?
        }
        Proposal::Undelete { name: number, count } => {
            let to = harness.model.journal(&id(&name(number)))?.deleted_to;
            let (from, is_guarded) = (SequenceNumber(to.0.saturating_sub(count)), count > 1);
            harness.revise(&name(number), Revision::Undelete { from, to, is_guarded })?
        }
        Proposal::Again(which) => {
            let before: Vec<&Command> = harness.log.iter().flat_map(|applied| &applied.batch.commands).collect();
            before.get(which.checked_rem(before.len())?).map(|command| (*command).clone())?
        }
    })
}

fn saves(harness: &Harness, number: u8) -> u64 {
    harness.model.journal(&id(&name(number))).map_or(0, |head| head.saves.0)
}

async fn run(backend: Backend, memtable_bytes_max: usize, steps: Vec<Step>) {
    // A low threshold, so that some deletions trim chunks.
    let settings = StoreSettings { mass_deletion_events_min: 3, ..small(memtable_bytes_max) };
    let mut harness = Harness::new(backend, settings).await;
    for step in steps {
        match step {
            Step::Entry(proposals) => {
                // All commands are built from the state before the entry, so later ones often conflict.
                let commands = proposals.iter().filter_map(|proposal| command(&harness, proposal)).collect();
                harness.apply(commands).await;
            }
            Step::Flush => harness.flush().await,
            Step::CollapsePositions => harness.collapse_positions(),
            Step::FinishUpgrade => harness.finish_upgrade().await,
            Step::AwaitBackfill => harness.backfilled().await,
            Step::CollectBlocks(policy) => harness.collect_blocks(policy).await,
            Step::Purge => harness.purge_rows().await,
            Step::Restart => harness.restart().await,
            Step::Install(applied) => harness.move_by_checkpoint(applied % (harness.log.len() + 1)).await,
            Step::Check => harness.check().await,
        }
    }
    harness.check().await;
    harness.restart().await;
    harness.check().await;
    harness.flush().await;
    harness.backfilled().await;
    harness.check().await;
    let digest = harness.store().digest().await.expect("is made");
    let replica = open(&Backend::memory().engine(), &small(usize::MAX), None).await.expect("opens");
    for applied in &harness.log {
        replica.apply(applied.entry, Some(&applied.batch), None).await.expect("applies");
    }
    assert_eq!(replica.digest().await.expect("is made"), digest, "a replica that flushed only once has the same digest");
}

fn block_on(future: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime").block_on(future);
}

/// Runs `cases` histories, unless `PROPTEST_CASES` overrides that.
fn histories(cases: u32) -> ProptestConfig {
    let asked = std::env::var("PROPTEST_CASES").ok().and_then(|cases| cases.parse().ok());
    ProptestConfig { cases: asked.unwrap_or(cases), failure_persistence: None, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(histories(48))]

    #[test]
    fn store_matches_model_across_flushes_and_restarts(memtable_bytes_max in 600..20_000usize, steps in steps()) {
        block_on(run(Backend::memory(), memtable_bytes_max, steps));
    }
}

proptest! {
    #![proptest_config(histories(3))]

    #[test]
    fn store_on_fjall_matches_model_across_flushes_and_restarts(memtable_bytes_max in 2_000..20_000usize, steps in steps()) {
        block_on(run(Backend::fjall(), memtable_bytes_max, steps));
    }
}
