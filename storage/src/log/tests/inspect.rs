//! Tests of segment inspection.

use super::*;
use crate::log::frame::{FrameHeader, HEADER_BYTES};
use crate::log::inspect::{Content, Frame, FrameKind, frame, frames};

fn segment(number: u32) -> Bytes {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("testdata/log-v1/{number:010}.segment"));
    std::fs::read(path).expect("the fixture is checked in").into()
}

fn inspect(segment: Bytes) -> Vec<Frame> {
    frames(segment).collect()
}

/// Replays frames into a shard's vote and entries.
fn replay(frames: &[Frame], shard: ShardId) -> (Option<Bytes>, Vec<LogEntry>) {
    let (mut vote, mut entries) = (None, Vec::<LogEntry>::new());
    for record in frames.iter().flat_map(|frame| &frame.records).filter(|record| record.shard == shard) {
        match record.content.clone() {
            Content::Entry { id, payload } => entries.push(LogEntry { id, payload }),
            Content::Copied { id, payload } => {
                assert!(entries.contains(&LogEntry { id, payload }), "the copied entry exists");
            }
            Content::Truncated { last_kept } => entries.retain(|entry| Some(entry.id.index) <= last_kept.map(|id| id.index)),
            Content::Purged { up_to } => entries.retain(|entry| entry.id.index > up_to.index),
            Content::Vote { bytes } => vote = Some(bytes),
            Content::Committed { id } => assert!(entries.iter().any(|entry| entry.id == id)),
        }
    }
    (vote, entries)
}

#[test]
fn inspection_of_the_fixture_matches_recovery() {
    let (mut all, second) = (inspect(segment(1)), inspect(segment(2)));
    assert_ne!(all[0].generation, second[0].generation);
    for (number, found) in [(1, &all), (2, &second)] {
        assert!(found.iter().all(|frame| frame.segment == number && frame.generation == found[0].generation));
        let openings = found.iter().map(|frame| frame.kind == FrameKind::Opening);
        assert!(openings.enumerate().all(|(at, is_opening)| is_opening == (at == 0)), "only the first frame is an opening");
    }
    all.extend(second);
    let batches: Vec<u64> = all.iter().map(|frame| frame.batch).collect();
    assert_eq!(batches, (1..=all.len() as u64).collect::<Vec<_>>());
    assert_eq!(all.last().map(|frame| frame.kind), Some(FrameKind::Closing));
    let mut of_a = entries(1, 2..4, 200);
    of_a.extend(entries(2, 4..6, 300));
    assert_eq!(replay(&all, A), (Some(Bytes::from_static(b"vote of A")), of_a));
    let mut of_b = entries(1, 9..11, 500);
    of_b.extend(entries(1, 11..12, 900));
    assert_eq!(replay(&all, B), (None, of_b));
}

#[test]
fn iteration_stops_at_a_flipped_bit() {
    let whole = segment(1);
    let expected = inspect(whole.clone());
    for at in 0..whole.len() {
        let mut changed = whole.to_vec();
        changed[at] ^= 1 << (at % 8);
        let before = expected.iter().take_while(|frame| frame.offset + frame.bytes <= at).count();
        let found = inspect(changed.into());
        assert_eq!(found, expected[..before], "byte {at}");
    }
}

#[test]
fn truncated_segment_ends_at_its_last_complete_frame() {
    let whole = segment(1);
    let expected = inspect(whole.clone());
    for length in 0..whole.len() {
        let fitting = expected.iter().take_while(|frame| frame.offset + frame.bytes <= length).count();
        let found = inspect(whole.slice(..length));
        assert_eq!(found, expected[..fitting], "{length} bytes");
    }
}

#[test]
fn stale_frames_of_a_recycled_file_are_ignored() {
    let earlier = segment(1);
    let opening = FrameHeader::decode(&earlier).expect("an opening");
    assert!(inspect(earlier.clone()).len() > 1);
    for later in [FrameHeader { generation: opening.generation ^ 1, ..opening }, FrameHeader { segment: 2, ..opening }] {
        let recycled = [&later.encode(), &earlier[HEADER_BYTES..]].concat();
        assert_eq!(inspect(recycled.into()).len(), 1, "{later:?}");
    }
}

#[test]
fn single_frame_decodes_at_any_offset_only_if_intact() {
    let bytes = segment(1);
    let all = inspect(bytes.clone());
    for found in &all {
        let written = bytes.slice(found.offset..);
        assert_eq!(frame(&written).as_ref(), Some(found));
        assert_eq!(frame(&written.slice(..found.bytes - 1)), None, "its end is missing");
        let mut flipped = written[..found.bytes].to_vec();
        *flipped.last_mut().expect("it has bytes") ^= 1;
        assert_eq!(frame(&Bytes::from(flipped)), None, "its body is corrupt");
    }
    assert_eq!(frame(&Bytes::from_static(&[0; 4096])), None);
    assert_eq!(frame(&Bytes::new()), None);
}
