//! The bounds of the peer protocol, and of the calls that wait for a shard. What bounds one module's own queues, pauses and tries stands
//! there.

use std::time::Duration;

/// Largest message that a node takes from a peer, in bytes: the largest entry still fits.
pub const PEER_MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Largest frame that a peer may send, in bytes: a system call for each.
pub const PEER_FRAME_BYTES: u32 = 64 * 1024;
/// Replication stops adding entries to one message at this size in bytes; one entry alone may be larger.
pub(crate) const APPEND_BYTES_TARGET: usize = 1024 * 1024;
/// Most entries in one replication message.
pub(crate) const APPEND_ENTRIES_MAX: u64 = 512;
/// A member that lacks at most so many entries has caught up.
pub(crate) const CAUGHT_UP_ENTRIES: u64 = 1_000;
/// Most streams that a peer may open at once on one connection: an append stream for each shard, and some to spare.
pub const PEER_STREAMS_MAX: u32 = 512;
/// Largest header list of a peer's call, in bytes.
pub const PEER_HEADERS_BYTES_MAX: u32 = 16 * 1024;
/// Bytes that a peer may have on their way in one stream.
pub(crate) const PEER_STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// The same in one connection.
pub(crate) const PEER_CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// A connection that is silent for this long is asked whether the peer is still there.
pub(crate) const PEER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// A peer that has not answered that within this time has lost its connection.
pub(crate) const PEER_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// A ballot whose term is this far above our own is forged or damaged, and refused.
pub(crate) const TERM_LEAP_MAX: u64 = 1 << 40;
/// News of a commit waits this long for entries that take it along; a strong read on a follower hurries it.
pub(crate) const COMMIT_HELD_MAX: Duration = Duration::from_millis(2);
/// Heartbeats that wait to be sent to one peer.
pub(crate) const BEATS_QUEUED_MAX: usize = 256;
/// Heartbeats that were sent to one peer and not answered yet: more than all shards send while a disk stalls for [`STREAM_STALL_MAX`].
pub(crate) const BEATS_IN_FLIGHT_MAX: usize = 1024;
/// Heartbeats in one message.
pub(crate) const BEATS_PER_MESSAGE_MAX: usize = 128;
/// A peer that refuses this node is connected to anew at most so often.
pub(crate) const RECONNECT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// After a peer could not be reached it is left alone for this long.
pub(crate) const UNREACHABLE_PAUSE: Duration = Duration::from_millis(50);
/// Replication to an unreachable peer is tried again after this long at first, doubling.
pub(crate) const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Replication to an unreachable peer is tried again at least this often.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_millis(400);
/// Opening a stream to a peer takes at most this long, beside the time that its first request may travel.
pub(crate) const STREAM_OPEN_MAX: Duration = Duration::from_millis(1_000);
/// A stream on which something is in flight and nothing came back for this long, beside the time that it may travel, is given up.
pub(crate) const STREAM_STALL_MAX: Duration = Duration::from_millis(1_000);
/// The slowest link between nodes that is waited for, in bytes a second: 8 Mbit/s.
const LINK_BYTES_PER_SECOND_MIN: usize = 1024 * 1024;
/// One frame of a checkpoint travels and is written within this time; one of a very large checkpoint within a multiple, and one
/// of many shards may travel for longer.
pub(crate) const CHECKPOINT_FRAME_MAX: Duration = Duration::from_secs(20);
/// A peer that is asked for a checkpoint flushes first, behind its merges: the last time that it is asked it has this long to begin.
pub(crate) const CHECKPOINT_FLUSH_MAX: Duration = Duration::from_secs(120);
/// A follower has this long to switch to a checkpoint that it received whole. Its sender waits longer where many shards share a link.
pub(crate) const CHECKPOINT_FINISH_MAX: Duration = Duration::from_secs(120);
/// Frames of a checkpoint on their way at once.
pub(crate) const CHECKPOINT_FRAMES_QUEUED_MAX: usize = 4;
/// A small question to a peer (hello, read index) is answered within this time.
pub(crate) const QUESTION_MAX: Duration = Duration::from_millis(1_000);
/// The same over a connection that is made for it, which has a second of its own.
pub(crate) const FIRST_QUESTION_MAX: Duration = QUESTION_MAX.saturating_mul(2);
/// In place of [`QUESTION_MAX`] for a read index behind what the leader has taken in: it waits for commits, and each question anew.
pub(crate) const SETTLING_MAX: Duration = Duration::from_secs(10);
/// A change of the members that was forwarded is answered within this time.
pub(crate) const MEMBERS_CHANGE_MAX: Duration = Duration::from_secs(60);
/// Entries that were proposed to one shard and not answered yet.
pub(crate) const PROPOSALS_IN_FLIGHT_MAX: usize = 4096;
/// Reads that wait for a barrier of one shard.
pub(crate) const READS_WAITING_MAX: usize = 65_536;
/// Heartbeat messages that wait for the transport; when they are this many the peer does not read, and more are lost.
pub(crate) const BEAT_MESSAGES_QUEUED_MAX: usize = 64;

/// How long so many bytes may take on the way to a peer, beside the times above.
pub(crate) fn travel_time(bytes: usize) -> Duration {
    Duration::from_micros(bytes as u64 * 1_000_000 / LINK_BYTES_PER_SECOND_MIN as u64)
}

/// The same for entries of one shard while all others send theirs: the transport lets them take turns, so that all arrive late.
pub(crate) fn shared_travel_time(bytes: usize, shards: u16) -> Duration {
    travel_time(bytes) * u32::from(shards)
}

/// A follower whose disk has no room for a checkpoint is sent the next one after this time.
pub(crate) const NO_ROOM_PAUSE: Duration = Duration::from_secs(10);
