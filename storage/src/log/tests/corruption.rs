//! Corruption of every kind is either reported or harmless. It never yields wrong data.

use super::*;
use crate::log::frame::{FrameHeader, FrameKind, HEADER_BYTES, aligned, body_checksum};
use crate::log::high_water_mark::{HighWaterMark, LastFile};

/// A small WAL of two shards over several segments, with its expected content.
struct Sample {
    fs: MemoryFs,
    /// The content before and after the last frame.
    before_last: [Content; 2],
    whole: [Content; 2],
    files: Vec<String>,
}

async fn contents(log: &Log) -> Result<[Content; 2], LogError> {
    Ok([content(log, A).await?, content(log, B).await?])
}

async fn reopened(fs: &MemoryFs) -> [Content; 2] {
    let (log, _writer, _) = open(&fs.duplicate(), small()).await.expect("open");
    contents(&log).await.expect("read")
}

async fn sample(closed: bool) -> Sample {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let (a, b) = (running.log.shard(A), running.log.shard(B));
    a.save_vote(Bytes::from_static(b"vote of A")).await.expect("vote");
    append(&a, entries(1, 0..6, 60)).await.expect("append");
    append(&b, entries(1, 5..8, 150)).await.expect("append");
    a.truncate_after(Some(3)).await.expect("truncate");
    append(&a, entries(2, 4..9, 100)).await.expect("append");
    b.save_committed(Some(id(1, 6)));
    append(&b, entries(1, 8..9, 2000)).await.expect("append");
    a.purge(id(1, 1)).await.expect("purge");
    b.save_vote(Bytes::from_static(b"vote of B")).await.expect("vote");
    a.save_committed(Some(id(2, 5)));
    let mut before_last = reopened(&fs).await;
    append(&a, entries(3, 9..11, 90)).await.expect("append");
    if closed {
        before_last = reopened(&fs).await;
        running.shut_down().await;
    } else {
        running.kill().await;
    }
    let whole = reopened(&fs).await;
    let mut files = Fs::list(&fs, Path::new(DIR)).await.expect("list");
    files.retain(|name| !name.ends_with(".tmp"));
    assert_eq!(files.len(), 4, "two segments, the next one, and LAST: {files:?}");
    Sample { fs, before_last, whole, files }
}

#[derive(Debug, Default)]
struct Outcomes {
    reported: usize,
    torn: usize,
    harmless: usize,
}

impl Sample {
    /// Opens a corrupted disk, and checks that the result is an error or correct data.
    async fn check(&self, fs: MemoryFs, corruption: &str, outcomes: &mut Outcomes) {
        match open(&fs, small()).await {
            Err(LogError::Corrupt { .. } | LogError::UnsupportedVersion { .. }) => outcomes.reported += 1,
            Err(other) => panic!("{corruption}: not reported as corruption: {other}"),
            Ok((log, _writer, report)) => {
                let found = contents(&log).await.unwrap_or_else(|error| panic!("{corruption}: {error}"));
                if found == self.whole {
                    outcomes.harmless += 1;
                } else {
                    assert!(report.torn_tail.is_some(), "{corruption}: silent data loss: {found:?}");
                    assert_eq!(found, self.before_last, "{corruption}: more than the unclosed batch is lost");
                    outcomes.torn += 1;
                }
            }
        }
    }
}

/// The offsets of the two slots of `LAST`. In these tests each uses fewer than `LAST_USED_BYTES`.
const LAST_SLOTS: [usize; 2] = [0, 16 << 10];
const LAST_USED_BYTES: usize = 96;

/// The offsets to corrupt: all, except the unused zeros in `LAST`, which are equivalent.
fn offsets(name: &str, len: usize) -> impl Iterator<Item = usize> {
    let is_last = name == "LAST";
    (0..len).filter(move |location| !is_last || LAST_SLOTS.iter().any(|slot| (*slot..slot + LAST_USED_BYTES).contains(location)))
}

/// Runs `corrupt` on every file of the sample, one thread per file.
fn corrupt_each_file(sample: &Sample, corrupt: impl AsyncFn(&Sample, &str, &mut Outcomes) + Sync) -> Outcomes {
    let corrupt = &corrupt;
    let outcomes = std::thread::scope(|scope| {
        let threads: Vec<_> = sample
            .files
            .iter()
            .map(|name| {
                scope.spawn(move || {
                    let mut outcomes = Outcomes::default();
                    block_on(corrupt(sample, name, &mut outcomes));
                    outcomes
                })
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().expect("no wrong data")).collect::<Vec<_>>()
    });
    outcomes.into_iter().fold(Outcomes::default(), |sum, file| Outcomes {
        reported: sum.reported + file.reported,
        torn: sum.torn + file.torn,
        harmless: sum.harmless + file.harmless,
    })
}

async fn flip_every_bit(sample: &Sample, name: &str, outcomes: &mut Outcomes) {
    let bytes = file_bytes(&sample.fs, name).await;
    for offset in offsets(name, bytes.len()) {
        for bit in 0..8 {
            let fs = sample.fs.duplicate();
            overwrite(&fs, name, offset, &[bytes[offset] ^ (1 << bit)]).await;
            sample.check(fs, &format!("{name}, bit {bit} of byte {offset}"), outcomes).await;
        }
    }
}

async fn truncate_at_every_byte(sample: &Sample, name: &str, outcomes: &mut Outcomes) {
    let len = file_bytes(&sample.fs, name).await.len();
    for length in offsets(name, len) {
        let fs = sample.fs.duplicate();
        let file = fs.open(&Path::new(DIR).join(name), OpenMode::ReadWrite).await.expect("open");
        file.set_len(length as u64).await.expect("truncate");
        sample.check(fs, &format!("{name} truncated to {length} bytes"), outcomes).await;
    }
}

#[test]
fn every_bit_flip_in_a_closed_log_is_reported_or_harmless() {
    let outcomes = corrupt_each_file(&block_on(sample(true)), flip_every_bit);
    assert!(outcomes.reported > 10_000 && outcomes.harmless > 10_000 && outcomes.torn == 0, "{outcomes:?}");
}

#[test]
fn every_bit_flip_in_an_unclosed_log_is_reported_harmless_or_a_torn_tail() {
    let mut sample = block_on(sample(false));
    // The other files are as in a closed log.
    sample.files.retain(|name| ["0000000002.segment", "LAST"].contains(&name.as_str()));
    let outcomes = corrupt_each_file(&sample, flip_every_bit);
    assert!(outcomes.reported > 10_000 && outcomes.harmless > 10_000 && outcomes.torn > 1_000, "{outcomes:?}");
}

#[test]
fn every_file_truncation_is_reported_or_harmless() {
    for closed in [true, false] {
        let outcomes = corrupt_each_file(&block_on(sample(closed)), truncate_at_every_byte);
        assert!(outcomes.reported > 10_000, "{outcomes:?}");
        assert_eq!(outcomes.torn, 0, "a shorter file is never a torn write: {outcomes:?}");
    }
}

#[tokio::test]
async fn every_zeroed_sector_in_a_closed_log_is_reported_or_harmless() {
    let sample = sample(true).await;
    let mut outcomes = Outcomes::default();
    for name in sample.files.iter().filter(|name| *name != "LAST") {
        for offset in (0..4096).step_by(512) {
            let fs = sample.fs.duplicate();
            overwrite(&fs, name, offset, &[0; 512]).await;
            sample.check(fs, &format!("{name}, zeros from {offset}"), &mut outcomes).await;
        }
    }
    assert!(outcomes.reported > 5 && outcomes.harmless > 5 && outcomes.torn == 0, "{outcomes:?}");
}

#[tokio::test]
async fn every_misdirected_sector_in_a_closed_log_is_reported_or_harmless() {
    let sample = sample(true).await;
    let mut outcomes = Outcomes::default();
    let segments: Vec<_> = sample.files.iter().filter(|name| *name != "LAST").collect();
    for (source, target) in segments.iter().flat_map(|source| segments.iter().map(move |target| (*source, *target))) {
        let bytes = file_bytes(&sample.fs, source).await;
        for (from, to) in (0..64).map(|pair| (pair / 8 * 512, pair % 8 * 512)) {
            let fs = sample.fs.duplicate();
            overwrite(&fs, target, to, &bytes[from..from + 512]).await;
            let corruption = format!("{source} from {from} written to {target} at {to}");
            sample.check(fs, &corruption, &mut outcomes).await;
        }
    }
    assert!(outcomes.reported > 100 && outcomes.harmless > 50 && outcomes.torn == 0, "{outcomes:?}");
}

#[tokio::test]
async fn missing_file_is_reported() {
    let sample = sample(true).await;
    for name in &sample.files {
        let fs = sample.fs.duplicate();
        let blank = file_bytes(&fs, name).await.iter().all(|byte| *byte == 0);
        fs.remove(&Path::new(DIR).join(name)).await.expect("remove");
        match open(&fs, small()).await {
            Err(LogError::Corrupt { .. }) => assert!(!blank, "{name}"),
            other => assert!(blank, "{name} is gone: {other:?}"),
        }
    }
    let fs = sample.fs.duplicate();
    for name in sample.files.iter().filter(|name| *name != "LAST") {
        fs.remove(&Path::new(DIR).join(name)).await.expect("remove");
    }
    assert!(matches!(open(&fs, small()).await, Err(LogError::Corrupt { .. })), "the whole log is gone");
    fs.remove(&Path::new(DIR).join("LAST")).await.expect("remove");
    assert!(matches!(open(&fs, small()).await, Err(LogError::Corrupt { .. })), "nothing is left");
    let gone = Log::open(Arc::new(MemoryFs::new()), PathBuf::from(DIR), small()).await;
    assert!(matches!(gone, Err(LogError::Corrupt { .. })), "the directory is missing");
}

#[tokio::test]
async fn log_created_on_the_second_attempt_survives_power_loss() {
    for syncs in 0.. {
        let fs = MemoryFs::new();
        fs.fail_sync_after(syncs);
        if Log::create(&fs, Path::new(DIR)).await.is_ok() {
            return assert!(syncs >= 2, "its file and its directory are synced");
        }
        Log::create(&fs, Path::new(DIR)).await.expect("create");
        fs.crash(|| false);
        assert!(Log::open(Arc::new(fs), PathBuf::from(DIR), small()).await.is_ok(), "sync {syncs} has failed");
    }
}

#[tokio::test]
async fn create_succeeds_only_if_nothing_was_written() {
    let fs = MemoryFs::new();
    for _ in 0..2 {
        Log::create(&fs, Path::new(DIR)).await.expect("create");
        fs.crash(|| false);
    }
    let running = start(&fs, small()).await;
    append(&running.log.shard(A), entries(1, 0..1, 10)).await.expect("append");
    running.shut_down().await;
    assert!(matches!(Log::create(&fs, Path::new(DIR)).await, Err(LogError::Unusable { .. })), "it was written to");
    fs.remove(&Path::new(DIR).join("LAST")).await.expect("remove");
    assert!(matches!(Log::create(&fs, Path::new(DIR)).await, Err(LogError::Corrupt { .. })), "it has lost a file");
}

#[tokio::test]
async fn stale_copy_of_a_segment_is_reported() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..3, 500)).await.expect("append");
    let old = file_bytes(&fs, "0000000001.segment").await;
    append(&a, entries(1, 3..4, 500)).await.expect("append");
    append(&a, entries(1, 4..12, 500)).await.expect("append");
    running.shut_down().await;
    assert_ne!(old, file_bytes(&fs, "0000000001.segment").await);
    overwrite(&fs, "0000000001.segment", 0, &old).await;
    assert!(matches!(open(&fs, small()).await, Err(LogError::Corrupt { .. })));
}

#[tokio::test(start_paused = true)]
async fn lost_tail_of_a_log_that_is_never_idle_is_reported() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..1, 50)).await.expect("append");
    let name = "0000000001.segment";
    let early = file_bytes(&fs, name).await;
    for index in 1..3 {
        tokio::time::advance(Duration::from_secs(1)).await;
        append(&a, entries(1, index..index + 1, 50)).await.expect("append");
    }
    running.kill().await;
    overwrite(&fs, name, 0, &early).await;
    assert!(matches!(open(&fs, small()).await, Err(LogError::Corrupt { .. })));
}

#[tokio::test]
async fn log_that_ends_below_its_commit_index_is_reported() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    append(&running.log.shard(A), entries(1, 0..3, 50)).await.expect("append");
    running.shut_down().await;
    let (mut last, mark) = LastFile::open(&fs, Path::new(DIR)).await.expect("LAST");
    let committed = [(A, 3)].into_iter().collect();
    last.write(&HighWaterMark { batch: mark.batch, committed }).await.expect("write");
    let error = open(&fs, small()).await.expect_err("entry 3 is not there");
    let text = error.to_string();
    assert!(
        text.contains("below the commit index") && !text.contains("; expected batch") && !text.contains("; found batch"),
        "{text}"
    );
}

fn in_version_2(header: FrameHeader) -> [u8; HEADER_BYTES] {
    let mut bytes = header.encode();
    bytes[4] = 2;
    let checksum = xxhash_rust::xxh3::xxh3_64(&bytes[..56]);
    bytes[56..].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

#[tokio::test]
async fn other_format_version_is_reported_as_unsupported() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    append(&running.log.shard(A), entries(1, 0..3, 50)).await.expect("append");
    running.kill().await;
    let name = "0000000001.segment";
    let opening = FrameHeader::decode(&file_bytes(&fs, name).await).expect("an opening");
    overwrite(&fs, name, 0, &in_version_2(opening)).await;
    match open(&fs, small()).await {
        Err(LogError::UnsupportedVersion { found: 2, supported: 1, .. }) => {}
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn corruption_found_by_a_read_fails_the_log() {
    let fs = MemoryFs::new();
    let running = start(&fs, LogSettings { cache_bytes_max: 0, ..small() }).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..3, 50)).await.expect("append");
    let bytes = file_bytes(&fs, "0000000001.segment").await;
    let at = bytes.windows(4).position(|window| window == b"1.1 ").expect("the payload is on disk");
    overwrite(&fs, "0000000001.segment", at, b"X").await;
    assert!(matches!(a.read(0..3, usize::MAX).await, Err(LogError::Corrupt { .. })));
    let failed = tokio::time::timeout(DEADLINE, running.log.failed()).await.expect("in time");
    assert!(matches!(failed, LogError::Corrupt { .. }));
    assert!(matches!(append(&a, entries(1, 3..4, 50)).await, Err(LogError::Broken { .. })));
}

/// The clock is paused, so that `LAST` does not cover the torn batch.
#[tokio::test(start_paused = true)]
async fn payload_that_resembles_a_frame_is_ignored() {
    let (log, _writer, report) = open(&with_header_in_torn_payload(|own| own ^ 1).await, small()).await.expect("open");
    assert!(report.torn_tail.is_some());
    assert_eq!(content(&log, A).await.expect("read").entries, entries(1, 0..1, 10));
    let same_generation = open(&with_header_in_torn_payload(|own| own).await, small()).await;
    assert!(matches!(same_generation, Err(LogError::Corrupt { .. })), "with the right generation it counts as a frame");
}

/// A WAL whose second entry is torn and contains the header of a later batch. `generation` derives that header's generation from
/// the segment's.
async fn with_header_in_torn_payload(generation: fn(u64) -> u64) -> MemoryFs {
    let (fs, name) = (MemoryFs::new(), "0000000001.segment");
    let running = start(&fs, small()).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..1, 10)).await.expect("append");
    append(&a, vec![entry(1, 1, vec![1; 512])]).await.expect("append");
    running.kill().await;
    let bytes = file_bytes(&fs, name).await;
    let opening = FrameHeader::decode(&bytes).expect("an opening");
    let at = aligned(bytes.windows(512).position(|window| window == [1; 512]).expect("it was written"));
    let empty = FrameHeader { kind: FrameKind::Closing, body_bytes: 0, records: 0, body_checksum: body_checksum(&[]), ..opening };
    let forged = FrameHeader { batch: 99, offset: at as u32, generation: generation(opening.generation), ..empty };
    overwrite(&fs, name, at, &forged.encode()).await;
    fs
}

/// A WAL with one entry and a recycled spare that contains a frame-like payload. `first` derives the spare's first header from
/// the opening frame.
async fn with_recycled_spare(first: fn(FrameHeader) -> FrameHeader) -> MemoryFs {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    append(&running.log.shard(A), entries(1, 0..1, 10)).await.expect("append");
    until("the next segment is ready", || running.log.shared.lock().spare.is_some()).await;
    running.kill().await;
    let (spare, earlier) = ("0000000002.segment", file_bytes(&fs, "0000000001.segment").await);
    let earlier = FrameHeader::decode(&earlier).expect("an opening");
    let forged = FrameHeader { segment: 2, offset: 1024, batch: 99, generation: 7, ..earlier };
    overwrite(&fs, spare, 1024, &forged.encode()).await;
    overwrite(&fs, spare, 0, &first(earlier).encode()).await;
    fs.crash(|| true);
    fs
}

fn torn_opening(earlier: FrameHeader) -> FrameHeader {
    FrameHeader { segment: 2, batch: 3, ..earlier }
}

#[tokio::test]
async fn payload_that_resembles_a_frame_is_ignored_in_a_recycled_spare() {
    for first in [std::convert::identity, torn_opening] {
        assert_eq!(reopened(&with_recycled_spare(first).await).await[0].entries, entries(1, 0..1, 10));
    }
}

#[tokio::test]
async fn torn_opening_is_truncated_by_the_next_start_after_a_failed_sync() {
    // The syncs are, in order: `LAST`, the body, the header.
    for syncs in 1..3 {
        let fs = with_recycled_spare(torn_opening).await;
        overwrite(&fs, "0000000002.segment", 1024, &[0; HEADER_BYTES]).await;
        fs.crash(|| true);
        fs.fail_sync_after(syncs);
        assert!(open(&fs, small()).await.is_err());
        let running = start(&fs, small()).await;
        append(&running.log.shard(A), entries(1, 1..2, 10)).await.expect("append");
        running.kill().await;
        fs.crash(|| false);
        assert_eq!(reopened(&fs).await[0].entries, entries(1, 0..2, 10));
    }
}

#[tokio::test]
async fn power_loss_while_truncating_a_torn_opening_exposes_no_frame_like_payload() {
    for (syncs, kept) in (1..3).flat_map(|syncs| (0..16).map(move |kept| (syncs, kept))) {
        let fs = with_recycled_spare(torn_opening).await;
        fs.fail_sync_after(syncs);
        assert!(open(&fs, small()).await.is_err());
        let mut sectors = 0..;
        fs.crash(|| sectors.next() == Some(kept));
        assert_eq!(reopened(&fs).await[0].entries, entries(1, 0..1, 10));
    }
}

#[tokio::test]
async fn frame_of_another_generation_is_ignored_in_any_version() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    append(&running.log.shard(A), entries(1, 0..1, 10)).await.expect("append");
    running.kill().await;
    let name = "0000000001.segment";
    let bytes = file_bytes(&fs, name).await;
    let opening = FrameHeader::decode(&bytes).expect("an opening");
    let data = FrameHeader::decode(&bytes[opening.frame_bytes()..]).expect("a batch");
    let end = opening.frame_bytes() + data.frame_bytes();
    let next = FrameHeader {
        kind: FrameKind::Closing,
        offset: u32::try_from(end).expect("small"),
        generation: data.generation ^ 1,
        batch: data.batch + 1,
        body_bytes: 0,
        records: 0,
        body_checksum: body_checksum(&[]),
        ..data
    };
    for foreign in [next.encode(), in_version_2(next)] {
        overwrite(&fs, name, end, &foreign).await;
        let (_, _writer, report) = open(&fs.duplicate(), small()).await.expect("open");
        assert_eq!((report.last_batch, report.torn_tail.is_some()), (data.batch, true));
    }
    // With the right generation it is the next batch.
    let own = FrameHeader { generation: data.generation, ..next };
    overwrite(&fs, name, end, &in_version_2(own)).await;
    assert!(matches!(open(&fs.duplicate(), small()).await, Err(LogError::UnsupportedVersion { found: 2, .. })));
    overwrite(&fs, name, end, &own.encode()).await;
    let (_, _writer, report) = open(&fs, small()).await.expect("open");
    assert_eq!((report.last_batch, report.torn_tail), (data.batch + 1, None));
}

#[tokio::test]
async fn segment_truncated_at_a_page_boundary_is_reported() {
    let fs = MemoryFs::new();
    let large = || LogSettings { segment_bytes: 16384, ..small() };
    let running = start(&fs, large()).await;
    append(&running.log.shard(A), entries(1, 0..1, 10)).await.expect("append");
    running.kill().await;
    for pages in 1..4 {
        let fs = fs.duplicate();
        let file = fs.open(&Path::new(DIR).join("0000000001.segment"), OpenMode::ReadWrite).await.expect("open");
        file.set_len(pages * 4096).await.expect("truncate");
        assert!(matches!(open(&fs, large()).await, Err(LogError::Corrupt { .. })), "truncated to {pages} pages");
    }
}

#[tokio::test]
async fn entry_overwritten_by_another_is_reported_on_read() {
    let fs = MemoryFs::new();
    let running = start(&fs, LogSettings { cache_bytes_max: 0, ..small() }).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..3, 50)).await.expect("append");
    let name = "0000000001.segment";
    let bytes = file_bytes(&fs, name).await;
    let location = |index| running.log.shared.lock().shards[&A].index.get(index).expect("in the log").location;
    let (source, target) = (location(0), location(1));
    assert_eq!(source.bytes, target.bytes);
    let whole = source.offset as usize..(source.offset + source.bytes) as usize;
    overwrite(&fs, name, target.offset as usize, &bytes[whole]).await;
    assert!(matches!(a.read(1..2, usize::MAX).await, Err(LogError::Corrupt { .. })));
}
