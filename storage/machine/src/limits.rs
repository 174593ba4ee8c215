//! All limits on user input.
//!
//! Limits that do not depend on stored state are enforced before a command is proposed, each with its own error. The state
//! machine relies on that and checks only the rest.

/// Maximum length of a persistence id, in UTF-8 bytes.
pub const PERSISTENCE_ID_BYTES_MAX: usize = 1024;
/// Maximum length of a writer id, in UTF-8 bytes.
pub const WRITER_ID_BYTES_MAX: usize = 128;
/// Maximum length of a serializer or event adapter manifest, in UTF-8 bytes.
pub const MANIFEST_BYTES_MAX: usize = 4096;
/// Maximum length of a tag, in UTF-8 bytes.
pub const TAG_BYTES_MAX: usize = 256;
/// Maximum number of tags per event.
pub const TAGS_MAX: usize = 64;
/// Maximum size of the metadata payload of an event or snapshot.
pub const METADATA_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of events per atomic write.
pub const ATOMIC_WRITE_EVENTS_MAX: usize = 10_000;
/// Maximum encoded size of an atomic write, including payloads, manifests, metadata and tags.
pub const ATOMIC_WRITE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum number of atomic writes per write command.
pub const WRITE_ATOMIC_WRITES_MAX: usize = 1_000;
/// Maximum encoded size of a write command. Fits one atomic write of the maximum size.
pub const WRITE_BYTES_MAX: usize = ATOMIC_WRITE_BYTES_MAX + 64 * 1024;
/// Maximum encoded size of a write command with origins. Fits one atomic write of the maximum size and event count, in which every
/// event has a time and the longest writer id, and is skipped.
pub const IMPORT_BYTES_MAX: usize = WRITE_BYTES_MAX + ATOMIC_WRITE_EVENTS_MAX * (WRITER_ID_BYTES_MAX + 24);
/// The same before state machine version 3.
pub(crate) const VERSION_2_IMPORT_BYTES_MAX: usize = WRITE_BYTES_MAX + ATOMIC_WRITE_EVENTS_MAX * 64;
/// Maximum number of requests per pipeline message.
pub const PIPELINE_MESSAGE_REQUESTS_MAX: usize = 1_024;
/// Maximum size of a message that servers and clients accept. Fits the largest write with its framing, a full pipeline message,
/// and the largest replay page.
pub const MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum number of journals per page of a listing.
pub const LIST_LIMIT_MAX: u32 = 10_000;
/// Maximum number of commands per Raft entry.
pub const BATCH_COMMANDS_MAX: usize = 1_024;
/// Group commit stops adding commands to a batch at this size, counted separately for small and large commands. A single large
/// command may exceed it.
pub const BATCH_BYTES_TARGET: usize = 1024 * 1024;
/// Maximum payload size of a Raft entry.
pub const BATCH_BYTES_MAX: usize = 7 * 1024 * 1024;
/// Maximum size of an uploaded snapshot chunk, and of an inline snapshot.
pub const SNAPSHOT_CHUNK_BYTES_MAX: usize = 512 * 1024;
/// Maximum size of a snapshot.
pub const SNAPSHOT_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// Maximum number of chunks per snapshot, since even a tiny chunk is a separate row. Allows the largest snapshot in 64 KiB
/// chunks.
pub const SNAPSHOT_CHUNKS_MAX: usize = 4_096;
/// Maximum number of snapshots per persistence id.
pub const SNAPSHOTS_MAX: usize = 10_000;
/// Maximum number of snapshot uploads in progress per shard.
pub const UPLOADS_MAX: usize = 64;
/// Idle timeout of an upload, in microseconds of the cluster's time. After that, the next upload, save or deletion in the shard
/// drops the upload, and its sender must start over.
pub const UPLOAD_IDLE_MICROS_MAX: i64 = 2 * 60 * 1_000_000;
/// Number of former writers remembered per journal, for fencing.
pub const FORMER_WRITERS_MAX: usize = 16;
/// Number of snapshot saves remembered per journal, for deduplication.
pub const RECENT_SAVES_MAX: usize = 16;
/// Maximum number of records per shard.
pub const RECORDS_MAX: usize = 128;

/// Maximum size of a record. All of a shard's are in memory, and in one row of its state store.
pub const RECORD_BYTES_MAX: usize = 32 * 1024;

/// Maximum size of an entry of the audit trail.
pub const AUDIT_ENTRY_BYTES_MAX: usize = 8 * 1024;

/// Maximum number of sources per shard whose offsets are stored.
pub const SOURCES_MAX: usize = 32;
/// Maximum number of pinned offsets per source.
pub const SOURCE_PINS_MAX: usize = 64;

/// Maximum number of shards in a cluster. The shard count must be a power of two.
pub const SHARDS_MAX: u16 = 64;

const _: () = assert!(IMPORT_BYTES_MAX < MESSAGE_BYTES_MAX);
const _: () = assert!(IMPORT_BYTES_MAX + BATCH_BYTES_TARGET <= BATCH_BYTES_MAX);
// A repair is no larger than an import.
const _: () = assert!(ATOMIC_WRITE_BYTES_MAX + 2 * METADATA_BYTES_MAX <= IMPORT_BYTES_MAX);
const _: () = assert!(SNAPSHOT_CHUNK_BYTES_MAX + METADATA_BYTES_MAX < BATCH_BYTES_TARGET);
const _: () = assert!(crate::SLICES.is_multiple_of(SHARDS_MAX));
