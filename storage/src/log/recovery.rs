//! WAL recovery: scans every segment in order, and distinguishes a torn tail from corruption.
//!
//! Invariants
//! - Nothing on disk changes until every check has passed.
//! - Everything that recovery reports is durable when `open` returns. A killed process may have left data only in the page cache,
//!   and after a failed sync those pages may be marked clean, so that no later sync writes them. This can affect only the last
//!   batch, because earlier ones were synced, so the last batch is rewritten.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::ShardId;

use super::error::LogError;
use super::frame::{FRAME_ALIGNMENT, Found, FrameHeader, FrameKind, HEADER_BYTES, NotAHeader, VERSION};
use super::frame::{may_be_header, next_generation, probe};
use super::high_water_mark::{HighWaterMark, LAST_NAME, LastFile};
use super::preallocator::{PREPARING_SUFFIX, segment_number, segment_path};
use super::replay::Rebuild;
use super::segment_files::{OPEN_SEGMENTS_MAX, SegmentFiles};
use super::segment_header::{Opening, WrittenShard};
use super::settings::{LogSettings, SEGMENT_ALIGNMENT, SEGMENT_BYTES_MAX};
use super::state::{Segment, ShardState, Spare, State};
use super::writer::{CurrentSegment, Position};
use crate::fs::{Fs, OpenMode, make_dir};

/// The result of WAL recovery, for the caller to log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The torn tail that was truncated, if any.
    pub torn_tail: Option<TornTail>,
    /// How many segments were read.
    pub segments: usize,
    /// The last batch in the WAL, or 0 if there is none.
    pub last_batch: u64,
    /// Whether the last valid frame is a closing or opening frame, so that every data batch before it is known to be synced.
    pub closed: bool,
}

/// A truncated torn tail: the batch that was being written when the node stopped, and was never acknowledged.
///
/// Corruption of a batch that was synced just before the stop is indistinguishable from this. The other replicas still have that
/// data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The segment's file.
    pub segment: PathBuf,
    /// The offset at which the WAL now ends.
    pub offset: u64,
    /// The number of bytes truncated, up to the last nonzero byte.
    pub truncated_bytes: u64,
    /// The number of the torn batch.
    pub batch: u64,
}

/// A recovered WAL, ready for writing.
pub(super) struct Recovered {
    pub state: State,
    pub position: Position,
    pub written: BTreeMap<ShardId, WrittenShard>,
    pub last: LastFile,
    pub report: RecoveryReport,
}

/// See [`super::Log::create`].
pub(super) async fn create(fs: &dyn Fs, dir: &Path) -> Result<(), LogError> {
    make_dir(fs, dir).await.map_err(|error| LogError::io("create directory", dir, error))?;
    let (numbers, _) = segment_names(fs, dir).await?;
    let last_path = dir.join(LAST_NAME);
    match (exists(fs, &last_path).await?, numbers.is_empty()) {
        (false, true) => LastFile::create(fs, dir).await,
        // The process that created the file may have stopped before syncing the directory.
        (true, true) => fs.sync_dir(dir).await.map_err(|error| LogError::io("sync directory", dir, error)),
        (false, false) => Err(corruption(last_path, 0, None, None, "the file is missing".to_owned())),
        (true, false) => Err(unusable(dir, "it is not new: it already has segments".to_owned())),
    }
}

/// Recovers the WAL in `dir`.
pub(super) async fn recover(fs: &Arc<dyn Fs>, dir: &Path, settings: &LogSettings) -> Result<Recovered, LogError> {
    if let Some(problem) = settings.problem() {
        return Err(unusable(dir, problem));
    }
    let last_path = dir.join(LAST_NAME);
    if !exists(&**fs, &last_path).await? {
        let what = "the file is missing; if the WAL has its own disk, check that it is mounted";
        return Err(corruption(last_path, 0, None, None, what.to_owned()));
    }
    let (numbers, unfinished) = segment_names(&**fs, dir).await?;
    let (mut last, mark) = LastFile::open(&**fs, dir).await?;
    fs.make_private(dir).await;
    let mut scan =
        Scan { fs, dir, settings, rebuild: Rebuild::default(), segments: BTreeMap::new(), end: None, next_batch: None };
    scan.read_segments(&numbers).await?;
    scan.check(&mark)?;
    if scan.rebuild.shards.len() > usize::from(settings.shards_max) {
        let problem = format!("the WAL has {} shards, but shards_max is {}", scan.rebuild.shards.len(), settings.shards_max);
        return Err(unusable(dir, problem));
    }
    last.rewrite(&mark).await?;
    let recovered = scan.finish(last).await?;
    for path in unfinished {
        fs.remove(&path).await.map_err(|error| LogError::io("remove", &path, error))?;
    }
    Ok(recovered)
}

fn unusable(dir: &Path, reason: String) -> LogError {
    LogError::Unusable { dir: dir.to_owned(), reason }
}

async fn exists(fs: &dyn Fs, path: &Path) -> Result<bool, LogError> {
    fs.exists(path).await.map_err(|error| LogError::io("check existence of", path, error))
}

/// Returns the segment numbers, which must have no gap, and the partly preallocated files.
async fn segment_names(fs: &dyn Fs, dir: &Path) -> Result<(Vec<u32>, Vec<PathBuf>), LogError> {
    let names = fs.list(dir).await.map_err(|error| LogError::io("list", dir, error))?;
    let mut numbers = Vec::new();
    let mut unfinished = Vec::new();
    for name in names {
        if name.ends_with(PREPARING_SUFFIX) {
            unfinished.push(dir.join(name));
        } else {
            numbers.extend(segment_number(&name));
        }
    }
    for pair in numbers.windows(2) {
        if pair[0] + 1 != pair[1] {
            return Err(corruption(segment_path(dir, pair[0] + 1), 0, None, None, "the segment is missing".to_owned()));
        }
    }
    Ok((numbers, unfinished))
}

struct Scan<'a> {
    fs: &'a Arc<dyn Fs>,
    dir: &'a Path,
    settings: &'a LogSettings,
    rebuild: Rebuild,
    segments: BTreeMap<u32, Arc<SegmentFiles>>,
    /// The last segment read, and where its frames end.
    end: Option<End>,
    /// The next batch number, once the first is known.
    next_batch: Option<u64>,
}

struct End {
    number: u32,
    bytes: Bytes,
    /// The offset of the last frame.
    last_frame: usize,
    /// The offset after the last frame.
    offset: usize,
    generation: u64,
    last_checksum: u64,
    recycled: bool,
    closed: bool,
    /// A valid header of the next batch follows, but its body is torn.
    torn: bool,
}

impl Scan<'_> {
    /// Reads segments up to the end of the WAL, and verifies that no later frame exists.
    async fn read_segments(&mut self, numbers: &[u32]) -> Result<(), LogError> {
        for (at, number) in numbers.iter().enumerate() {
            let bytes = self.read_segment(*number).await?;
            match self.begin_segment(*number, bytes)? {
                true => self.read_frames()?,
                false => return self.check_after_end(&numbers[at..]).await,
            }
        }
        Ok(())
    }

    async fn read_segment(&mut self, number: u32) -> Result<Bytes, LogError> {
        let path = segment_path(self.dir, number);
        let opened = self.fs.open(&path, OpenMode::Read).await;
        let file = opened.map_err(|error| LogError::io("open", &path, error))?;
        let len = file.len().await.map_err(|error| LogError::io("get length of", &path, error))?;
        let valid_len =
            u32::try_from(len).ok().filter(|len| (1..=SEGMENT_BYTES_MAX).contains(len) && len % SEGMENT_ALIGNMENT == 0);
        let Some(valid_len) = valid_len else {
            return Err(corruption(path, len, self.next_batch, None, format!("{len} bytes is not a valid segment length")));
        };
        let read = file.read_at(0, valid_len as usize).await;
        let bytes = read.map_err(|error| LogError::io("read", &path, error))?;
        let files = SegmentFiles::open(&**self.fs, path, valid_len, self.settings).await?;
        self.segments.insert(number, Arc::new(files));
        if let Some(old) = number.checked_sub(OPEN_SEGMENTS_MAX).and_then(|old| self.segments.get(&old)) {
            old.close();
        }
        Ok(bytes)
    }

    /// Reads a segment's opening frame. Returns false if it has none, so that the WAL ends before this segment.
    fn begin_segment(&mut self, number: u32, bytes: Bytes) -> Result<bool, LogError> {
        let generation = self.expected_generation(number);
        let (header, body) = match probe(&bytes, number, generation, 0) {
            Found::Frame(header, body) => (header, body),
            Found::Nothing(NotAHeader::Version(found)) => return Err(self.unsupported(number, found)),
            Found::Torn(_) | Found::Nothing(_) | Found::Stale => {
                if self.end.is_none() && number > 1 {
                    let what = "the oldest segment has no opening frame".to_owned();
                    return Err(corruption(segment_path(self.dir, number), 0, None, None, what));
                }
                return Ok(false);
            }
        };
        let at_opening = |what: String| corruption(segment_path(self.dir, number), 0, self.next_batch, Some(header.batch), what);
        if header.kind != FrameKind::Opening {
            return Err(at_opening("the segment does not start with an opening frame".to_owned()));
        }
        if self.end.as_ref().is_some_and(|end| end.torn) {
            return Err(self.bad_frame_with_later(header.batch));
        }
        if self.next_batch.is_some_and(|next| next != header.batch) {
            return Err(at_opening("the segment does not follow the previous one".to_owned()));
        }
        let opening = Opening::decode(body).ok_or_else(|| at_opening("the opening frame is malformed".to_owned()))?;
        if opening.segment_bytes as usize != bytes.len() {
            let what = format!("the file has {} bytes, but was created with {}", bytes.len(), opening.segment_bytes);
            return Err(at_opening(what));
        }
        if self.next_batch.is_some() {
            self.rebuild.check_opening(&opening).map_err(at_opening)?;
        }
        let recycled = opening.recycled;
        if self.next_batch.is_none() {
            self.rebuild.begin(opening);
        }
        self.next_batch = Some(header.batch + 1);
        self.end = Some(End {
            number,
            bytes,
            last_frame: 0,
            offset: header.frame_bytes(),
            generation: header.generation,
            last_checksum: header.body_checksum,
            recycled,
            closed: true,
            torn: false,
        });
        Ok(true)
    }

    /// Each segment's generation is derived from the previous segment. The oldest may have any generation.
    fn expected_generation(&self, number: u32) -> Option<u64> {
        self.end.as_ref().map(|end| next_generation(end.generation, end.last_checksum, number))
    }

    /// Replays a segment's frames until the next batch is not found.
    fn read_frames(&mut self) -> Result<(), LogError> {
        let end = self.end.as_mut().expect("the segment has been opened");
        let path = segment_path(self.dir, end.number);
        loop {
            let next_batch = self.next_batch.expect("the opening frame was read");
            let (header, body) = match probe(&end.bytes, end.number, Some(end.generation), end.offset) {
                Found::Frame(header, body) => (header, body),
                Found::Nothing(NotAHeader::Version(found)) => {
                    return Err(LogError::UnsupportedVersion { file: path, found, supported: VERSION });
                }
                Found::Torn(header) if header.batch != next_batch => {
                    let what = "the frame is out of sequence".to_owned();
                    return Err(corruption(path, end.offset as u64, Some(next_batch), Some(header.batch), what));
                }
                Found::Torn(_) => {
                    end.torn = true;
                    return Ok(());
                }
                Found::Nothing(_) | Found::Stale => return Ok(()),
            };
            let corrupt_frame = |what| corruption(path.clone(), end.offset as u64, Some(next_batch), Some(header.batch), what);
            if header.batch != next_batch || header.kind == FrameKind::Opening {
                return Err(corrupt_frame("the frame is out of sequence".to_owned()));
            }
            let applied = self.rebuild.apply_body(end.number, end.offset + HEADER_BYTES, &body, header.records);
            applied.map_err(corrupt_frame)?;
            end.last_frame = end.offset;
            end.offset += header.frame_bytes();
            end.last_checksum = header.body_checksum;
            end.closed = header.kind == FrameKind::Closing;
            self.next_batch = Some(next_batch + 1);
        }
    }

    /// Checks the segments after the end of the WAL. Only one may exist, and it must be an unused spare.
    async fn check_after_end(&mut self, numbers: &[u32]) -> Result<(), LogError> {
        for number in numbers {
            let bytes = self.read_segment(*number).await?;
            // A recycled file is full of old payloads, which may resemble frames of any generation except the expected one.
            let (generation, start) = match probe(&bytes, *number, None, 0) {
                Found::Torn(header) if header.batch == self.next_batch.unwrap_or(1) => (Some(header.generation), FRAME_ALIGNMENT),
                Found::Stale => (self.expected_generation(*number), 0),
                Found::Frame(..) | Found::Torn(_) | Found::Nothing(_) => (None, 0),
            };
            if let Some(found) = find_header(&bytes, *number, generation, start) {
                return Err(self.bad_frame_with_later(found.batch));
            }
        }
        let Some(second) = numbers.get(1) else { return Ok(()) };
        // A spare is created only after the previous segment's opening frame is durable.
        let what = "the segment follows one that was never started".to_owned();
        Err(corruption(segment_path(self.dir, *second), 0, self.next_batch, None, what))
    }

    /// The checks that need the whole WAL.
    fn check(&self, mark: &HighWaterMark) -> Result<(), LogError> {
        let last_batch = self.next_batch.map_or(0, |next| next - 1);
        if let Some(end) = &self.end
            && let Some(found) = find_header(&end.bytes, end.number, Some(end.generation), end.offset + FRAME_ALIGNMENT)
        {
            return Err(self.bad_frame_with_later(found.batch));
        }
        if last_batch < mark.batch {
            let what = format!("the WAL ends at batch {last_batch}, but its high-water mark is batch {}", mark.batch);
            return Err(self.corruption_at_end(Some(mark.batch), what));
        }
        self.rebuild.check_complete().map_err(|what| self.corruption_at_end(None, what))?;
        for (shard, committed) in &mark.committed {
            let reaches = self.rebuild.check_covers_commit(*shard, Some(*committed));
            reaches.map_err(|what| self.corruption_at_end(None, what))?;
        }
        Ok(())
    }

    /// Runs after all checks have passed. Truncates the torn tail, makes the rest durable, and builds the runtime state.
    async fn finish(mut self, last: LastFile) -> Result<Recovered, LogError> {
        let mut torn_tail = None;
        let mut spare = None;
        let current = self.end.as_ref().map_or(0, |end| end.number);
        if let Some(files) = self.segments.remove(&(current + 1)) {
            (spare, torn_tail) = self.adopt_spare(current + 1, files).await?;
        }
        if let Some(end) = &self.end {
            let found = FrameHeader::decode(&end.bytes[end.offset..(end.offset + HEADER_BYTES).min(end.bytes.len())]);
            // In a recycled segment, stale data follows the zeros that mark the end.
            let clean = found == Err(NotAHeader::Blank) && end.recycled;
            if !clean && let Some(torn) = self.truncate(&self.segments[&end.number], &end.bytes, end.offset).await? {
                torn_tail = Some(torn);
            }
            self.rewrite_last_frame(end).await?;
        }
        self.fs.sync_dir(self.dir).await.map_err(|error| LogError::io("sync directory", self.dir, error))?;

        let report = RecoveryReport {
            torn_tail,
            segments: self.segments.len(),
            last_batch: self.next_batch.map_or(0, |next| next - 1),
            closed: self.end.as_ref().is_none_or(|end| end.closed),
        };
        let position = self.position();
        let written = self.rebuild.shards.iter().map(|(shard, rebuilt)| (*shard, rebuilt.written.clone())).collect();
        let shards = self
            .rebuild
            .shards
            .into_iter()
            .map(|(shard, rebuilt)| (shard, ShardState::new(rebuilt.index, rebuilt.written.vote, rebuilt.written.committed)));
        let segments = self.segments.into_iter().map(|(number, files)| (number, Segment { files, free_at: None }));
        let mut state = State::new(shards.collect(), segments.collect(), current);
        if let Some(spare) = spare {
            state.newest = spare.number;
            state.spare = Some(spare);
        }
        state.free_segments();
        Ok(Recovered { state, position, written, last, report })
    }

    fn position(&self) -> Position {
        let segment = self.end.as_ref().map(|end| CurrentSegment {
            number: end.number,
            files: self.segments[&end.number].clone(),
            offset: u32::try_from(end.offset).expect("segments are far below 4 GiB"),
            generation: end.generation,
            last_checksum: end.last_checksum,
        });
        let closed = self.end.as_ref().is_none_or(|end| end.closed);
        Position { segment, next_batch: self.next_batch.unwrap_or(1), closed }
    }

    /// Adopts the segment after the end of the WAL as the spare. It is either unused or has a torn opening frame.
    async fn adopt_spare(&self, number: u32, files: Arc<SegmentFiles>) -> Result<(Option<Spare>, Option<TornTail>), LogError> {
        // Not through the readers' file: a reader thread would retain a segment-sized allocation.
        let read = files.writing().read_at(0, files.bytes as usize).await;
        let bytes = read.map_err(|error| LogError::io("read", &files.path, error))?;
        let stale = matches!(probe(&bytes, number, None, 0), Found::Stale);
        let torn = if stale { None } else { self.truncate_opening(&files, &bytes).await? };
        if files.bytes != self.settings.segment_bytes {
            self.fs.remove(&files.path).await.map_err(|error| LogError::io("remove", &files.path, error))?;
            return Ok((None, torn));
        }
        if stale {
            self.sync(&files).await?;
        }
        Ok((Some(Spare { number, files, recycled: stale }), torn))
    }

    /// Truncates a segment by zeroing it from `offset` to its last nonzero byte.
    async fn truncate(&self, files: &SegmentFiles, bytes: &Bytes, offset: usize) -> Result<Option<TornTail>, LogError> {
        let Some(last) = last_nonzero(&bytes[offset..]) else { return Ok(None) };
        self.zero(files, offset, last + 1).await?;
        Ok(Some(self.torn_tail(files, offset, last + 1)))
    }

    /// Zeroes a whole segment. The header is zeroed last, because it distinguishes the payloads after it from frames. It is
    /// written even if it reads as zeros, which may be left from a failed sync.
    async fn truncate_opening(&self, files: &SegmentFiles, bytes: &Bytes) -> Result<Option<TornTail>, LogError> {
        let torn = last_nonzero(bytes).map(|last| self.torn_tail(files, 0, last + 1));
        if torn.is_some() {
            self.zero(files, HEADER_BYTES, bytes.len() - HEADER_BYTES).await?;
        }
        self.zero(files, 0, HEADER_BYTES).await?;
        Ok(torn)
    }

    async fn zero(&self, files: &SegmentFiles, offset: usize, bytes: usize) -> Result<(), LogError> {
        let zeroed = files.writing().write_at(offset as u64, Bytes::from(vec![0; bytes])).await;
        zeroed.map_err(|error| LogError::io("truncate", &files.path, error))?;
        self.sync(files).await
    }

    fn torn_tail(&self, files: &SegmentFiles, offset: usize, truncated_bytes: usize) -> TornTail {
        let (offset, truncated_bytes) = (offset as u64, truncated_bytes as u64);
        TornTail { segment: files.path.clone(), offset, truncated_bytes, batch: self.next_batch.unwrap_or(1) }
    }

    /// Rewrites and syncs the last frame, and the zeros after it that mark the end.
    async fn rewrite_last_frame(&self, end: &End) -> Result<(), LogError> {
        let files = &self.segments[&end.number];
        let mut frame = end.bytes[end.last_frame..end.offset].to_vec();
        frame.resize((frame.len() + HEADER_BYTES).min(end.bytes.len() - end.last_frame), 0);
        let written = files.writing().write_at(end.last_frame as u64, Bytes::from(frame)).await;
        written.map_err(|error| LogError::io("write", &files.path, error))?;
        self.sync(files).await
    }

    async fn sync(&self, files: &SegmentFiles) -> Result<(), LogError> {
        files.writing().sync_data().await.map_err(|error| LogError::io("sync", &files.path, error))
    }

    fn unsupported(&self, number: u32, found: u8) -> LogError {
        LogError::UnsupportedVersion { file: segment_path(self.dir, number), found, supported: VERSION }
    }

    fn bad_frame_with_later(&self, found: u64) -> LogError {
        let mut error =
            self.corruption_at_end(self.next_batch.or(Some(1)), "the frame is invalid, but a later one exists".to_owned());
        if let LogError::Corrupt { found_batch, .. } = &mut error {
            *found_batch = Some(found);
        }
        error
    }

    fn corruption_at_end(&self, expected_batch: Option<u64>, what: String) -> LogError {
        let (number, offset) = self.end.as_ref().map_or((1, 0), |end| (end.number, end.offset));
        corruption(segment_path(self.dir, number), offset as u64, expected_batch, None, what)
    }
}

/// Searches from `offset` for a header that was written for its location. Its body need not be valid: the header alone proves
/// that all earlier batches were synced.
fn find_header(bytes: &[u8], number: u32, generation: Option<u64>, offset: usize) -> Option<FrameHeader> {
    let starts = (offset..bytes.len().saturating_sub(HEADER_BYTES - 1)).step_by(FRAME_ALIGNMENT);
    starts
        .filter(|start| may_be_header(&bytes[*start..]))
        .filter_map(|start| Some((start, FrameHeader::decode(&bytes[start..start + HEADER_BYTES]).ok()?)))
        .filter(|(start, header)| header.is_at(number, *start))
        .map(|(_, header)| header)
        .find(|header| generation.is_none_or(|generation| generation == header.generation))
}

/// The offset of the last nonzero byte. A segment is often mostly zeros, so whole pages are compared first.
fn last_nonzero(bytes: &[u8]) -> Option<usize> {
    const ZEROS: [u8; SEGMENT_ALIGNMENT as usize] = [0; SEGMENT_ALIGNMENT as usize];
    let mut end = bytes.len();
    while end > 0 {
        let start = end.saturating_sub(ZEROS.len());
        if bytes[start..end] != ZEROS[..end - start] {
            return bytes[start..end].iter().rposition(|byte| *byte != 0).map(|at| start + at);
        }
        end = start;
    }
    None
}

fn corruption(file: PathBuf, offset: u64, expected_batch: Option<u64>, found_batch: Option<u64>, what: String) -> LogError {
    LogError::Corrupt { file, offset, expected_batch, found_batch, what }
}
