//! WALs with valid checksums but inconsistent frames, as a writer bug or a file spliced from two WALs would produce. Bit flips
//! never reach these checks.

use bytes::BytesMut;

use super::*;
use crate::log::frame::{FrameHeader, FrameKind, aligned, body_checksum, next_generation};
use crate::log::preallocator::segment_path;
use crate::log::record::{self, RecordKind};
use crate::log::segment_header::{Opening, WrittenShard};

struct Forged {
    kind: FrameKind,
    batch: u64,
    records: u32,
    body: BytesMut,
    is_torn: bool,
}

/// The frames of each segment, in order. A segment without frames has no file.
type Segments = [Vec<Forged>; 2];

/// An opening frame for a WAL in which [`A`] has this range of entries.
fn opening(batch: u64, first_and_last: Option<(u64, u64)>) -> Forged {
    let written = |(first, last)| (A, WrittenShard { first: Some(first), last: Some(id(1, last)), ..WrittenShard::default() });
    let shards = first_and_last.map(written).into_iter().collect();
    let mut body = BytesMut::new();
    Opening { segment_bytes: small().segment_bytes, recycled: false, shards }.encode(&mut body);
    Forged { kind: FrameKind::Opening, batch, records: 0, body, is_torn: false }
}

fn data(batch: u64, records: &[(RecordKind, EntryId)]) -> Forged {
    let mut body = BytesMut::new();
    records.iter().for_each(|(kind, id)| record::encode(&mut body, *kind, A, Some(*id), &[]));
    body.resize(aligned(body.len()), 0);
    Forged { kind: FrameKind::Data, batch, records: u32::try_from(records.len()).expect("few"), body, is_torn: false }
}

fn appended(index: u64) -> (RecordKind, EntryId) {
    (RecordKind::Entry, id(1, index))
}

/// Applies `change` to a valid WAL with entries 0 to 2, opens it, and returns its last entry.
async fn opened_after(change: impl FnOnce(&mut Segments)) -> Result<Option<EntryId>, LogError> {
    let mut segments =
        [vec![opening(1, None), data(2, &[appended(0), appended(1)])], vec![opening(3, Some((0, 1))), data(4, &[appended(2)])]];
    change(&mut segments);
    let fs = MemoryFs::new();
    Log::create(&fs, Path::new(DIR)).await?;
    let (mut generation, mut last_checksum) = (0, 0);
    for (segment, frames) in (1..).zip(segments).filter(|(_, frames)| !frames.is_empty()) {
        generation = next_generation(generation, last_checksum, segment);
        let mut bytes = Vec::new();
        for Forged { kind, batch, records, body, is_torn } in frames {
            let [offset, body_bytes] = [bytes.len(), body.len()].map(|bytes| u32::try_from(bytes).expect("it is small"));
            let body_checksum = body_checksum(&body) ^ u64::from(is_torn);
            bytes.extend(FrameHeader { kind, segment, offset, generation, batch, body_bytes, records, body_checksum }.encode());
            bytes.extend(body);
            last_checksum = if is_torn { last_checksum } else { body_checksum };
        }
        bytes.resize(small().segment_bytes as usize, 0);
        let file = fs.open(&segment_path(Path::new(DIR), segment), OpenMode::Create).await.expect("is created");
        file.write_at(0, bytes.into()).await.expect("is written");
    }
    Ok(open(&fs, small()).await?.0.shard(A).state().last)
}

async fn assert_corrupt(why: &str, change: impl FnOnce(&mut Segments)) {
    let outcome = opened_after(change).await;
    assert!(matches!(&outcome, Err(LogError::Corrupt { what, .. }) if what.contains(why)), "{why}: {outcome:?}");
}

#[tokio::test]
async fn unmodified_log_is_valid() {
    assert_eq!(opened_after(|_| {}).await.expect("opens"), Some(id(1, 2)));
    assert_eq!(opened_after(|log| log[1][1].is_torn = true).await.expect("opens"), Some(id(1, 1)));
}

#[tokio::test]
async fn batches_out_of_sequence_are_reported() {
    assert_corrupt("the frame is out of sequence", |log| log[1][1].batch = 5).await;
    assert_corrupt("the frame is out of sequence", |log| (log[1][1].batch, log[1][1].is_torn) = (5, true)).await;
    assert_corrupt("the frame is out of sequence", |log| log[1][1] = opening(4, Some((0, 1)))).await;
    assert_corrupt("does not follow the previous one", |log| log[1] = vec![opening(4, Some((0, 1)))]).await;
    assert_corrupt("a later one exists", |log| log[0].push(Forged { is_torn: true, ..data(3, &[appended(2)]) })).await;
}

#[tokio::test]
async fn invalid_or_mismatched_opening_is_reported() {
    assert_corrupt("does not start with an opening", |log| log[1][0] = data(3, &[appended(2)])).await;
    assert_corrupt("the opening frame is malformed", |log| log[1][0].body.truncate(16)).await;
    for other in [None, Some((0, 0)), Some((1, 1))] {
        assert_corrupt("does not match the preceding segments", |log| log[1][0] = opening(3, other)).await;
    }
    let torn = Forged { is_torn: true, ..opening(3, Some((0, 1))) };
    assert_corrupt("the oldest segment has no opening", |log| *log = [Vec::new(), vec![torn]]).await;
}

#[tokio::test]
async fn live_entries_of_a_missing_segment_are_reported() {
    assert_corrupt("entry 0 is missing", |log| log[0].clear()).await;
}

#[tokio::test]
async fn inconsistent_records_are_reported() {
    let cases: [(&str, &[_]); 8] = [
        ("does not follow", &[appended(3)]),
        ("does not follow", &[appended(1)]),
        ("which is not in the log", &[(RecordKind::Truncate, id(1, 2))]),
        ("which is not in the log", &[(RecordKind::Truncate, id(2, 0))]),
        ("is inconsistent with the log", &[(RecordKind::Copied, id(1, 2))]),
        ("is inconsistent with the log", &[(RecordKind::Copied, id(2, 0))]),
        ("is inconsistent with the log", &[(RecordKind::Purge, id(1, 0)), (RecordKind::Copied, id(1, 0))]),
        ("below the commit index", &[(RecordKind::Committed, id(1, 2))]),
    ];
    for (why, records) in cases {
        assert_corrupt(why, |log| log[1][1] = data(4, records)).await;
    }
}

#[tokio::test]
async fn wrong_record_count_or_padding_is_reported() {
    assert_corrupt("record 1 is malformed", |log| log[1][1].records = 2).await;
    assert_corrupt("bytes after the last record", |log| log[0][1].records = 1).await;
    assert_corrupt("bytes after the last record", |log| *log[1][1].body.last_mut().expect("it has padding") = 1).await;
}
