//! Logs whose checksums are all good, and whose frames do not hold together: what a fault of the writer would leave, or a file that was put
//! together from two logs. No flipped bit gets so far.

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

/// The frames of each segment, from the first one on; a segment without any has no file.
type Segments = [Vec<Forged>; 2];

/// Of a log that has come to these entries of [`A`].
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

/// Opens a sound log of the entries 0 to 2 after a change to it, and gives its last entry.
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
        let file = fs.open(&segment_path(Path::new(DIR), segment), OpenMode::Create).await.expect("is made");
        file.write_at(0, bytes.into()).await.expect("is written");
    }
    Ok(open(&fs, small()).await?.0.shard(A).state().last)
}

async fn assert_damaged(why: &str, change: impl FnOnce(&mut Segments)) {
    let outcome = opened_after(change).await;
    assert!(matches!(&outcome, Err(LogError::Damaged { what, .. }) if what.contains(why)), "{why}: {outcome:?}");
}

#[tokio::test]
async fn the_log_that_is_changed_here_is_sound() {
    assert_eq!(opened_after(|_| {}).await.expect("opens"), Some(id(1, 2)));
    assert_eq!(opened_after(|log| log[1][1].is_torn = true).await.expect("opens"), Some(id(1, 1)));
}

#[tokio::test]
async fn batches_that_do_not_follow_each_other_are_named() {
    assert_damaged("another batch stands", |log| log[1][1].batch = 5).await;
    assert_damaged("another batch stands", |log| (log[1][1].batch, log[1][1].is_torn) = (5, true)).await;
    assert_damaged("another batch stands", |log| log[1][1] = opening(4, Some((0, 1)))).await;
    assert_damaged("does not follow the one before", |log| log[1] = vec![opening(4, Some((0, 1)))]).await;
    assert_damaged("a later one exists", |log| log[0].push(Forged { is_torn: true, ..data(3, &[appended(2)]) })).await;
}

#[tokio::test]
async fn an_opening_that_is_none_or_tells_of_another_log_is_named() {
    assert_damaged("does not begin with an opening", |log| log[1][0] = data(3, &[appended(2)])).await;
    assert_damaged("the opening is malformed", |log| log[1][0].body.truncate(16)).await;
    for other in [None, Some((0, 0)), Some((1, 1))] {
        assert_damaged("does not say what the segments before it hold", |log| log[1][0] = opening(3, other)).await;
    }
    let torn = Forged { is_torn: true, ..opening(3, Some((0, 1))) };
    assert_damaged("the oldest segment has no opening", |log| *log = [Vec::new(), vec![torn]]).await;
}

#[tokio::test]
async fn entries_that_were_live_in_a_segment_which_is_gone_are_missed() {
    assert_damaged("entry 0 is missing", |log| log[0].clear()).await;
}

#[tokio::test]
async fn records_that_do_not_fit_the_log_before_them_are_named() {
    let cases: [(&str, &[_]); 8] = [
        ("does not follow", &[appended(3)]),
        ("does not follow", &[appended(1)]),
        ("which is not there", &[(RecordKind::Truncate, id(1, 2))]),
        ("which is not there", &[(RecordKind::Truncate, id(2, 0))]),
        ("does not fit", &[(RecordKind::Copied, id(1, 2))]),
        ("does not fit", &[(RecordKind::Copied, id(2, 0))]),
        ("does not fit", &[(RecordKind::Purge, id(1, 0)), (RecordKind::Copied, id(1, 0))]),
        ("below the committed", &[(RecordKind::Committed, id(1, 2))]),
    ];
    for (why, records) in cases {
        assert_damaged(why, |log| log[1][1] = data(4, records)).await;
    }
}

#[tokio::test]
async fn a_batch_that_holds_more_or_less_than_it_says_is_named() {
    assert_damaged("record 1 is malformed", |log| log[1][1].records = 2).await;
    assert_damaged("bytes after the last record", |log| log[0][1].records = 1).await;
    assert_damaged("bytes after the last record", |log| *log[1][1].body.last_mut().expect("it has padding") = 1).await;
}
