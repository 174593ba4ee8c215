//! Limits and timeouts of the peer protocol and of calls that wait for a shard. Limits internal to one module are defined there.

use std::time::Duration;

/// Maximum size of a peer message, in bytes. The largest entry fits.
pub(crate) const PEER_MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum HTTP/2 frame size, in bytes. Each frame costs a system call.
pub const PEER_FRAME_BYTES: u32 = 64 * 1024;
/// Target size of an append request, in bytes. A single entry may be larger.
pub(crate) const APPEND_BYTES_TARGET: usize = 1024 * 1024;
/// Maximum entries in one append request.
pub(crate) const APPEND_ENTRIES_MAX: u64 = 512;
/// A member that lacks at most this many entries is caught up.
pub(crate) const CAUGHT_UP_ENTRIES: u64 = 1_000;
/// Maximum concurrent streams on one peer connection: an append stream per shard, plus spares.
pub const PEER_STREAMS_MAX: u32 = 512;
/// Maximum size of a peer RPC's header list, in bytes.
pub const PEER_HEADERS_BYTES_MAX: u32 = 16 * 1024;
/// HTTP/2 flow-control window of one stream, in bytes.
pub(crate) const PEER_STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// HTTP/2 flow-control window of one connection, in bytes.
pub(crate) const PEER_CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// Idle time before a keepalive ping.
pub(crate) const PEER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The connection is closed if a keepalive ping gets no response within this time.
pub(crate) const PEER_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// A vote whose term exceeds the local term by more than this is forged or corrupt, and is rejected.
pub(crate) const TERM_JUMP_MAX: u64 = 1 << 40;
/// How long a commit notification waits for entries to piggyback on. A linearizable read on a follower flushes it.
pub(crate) const COMMIT_HELD_MAX: Duration = Duration::from_millis(2);
/// Maximum heartbeats queued for one peer.
pub(crate) const HEARTBEATS_QUEUED_MAX: usize = 256;
/// Maximum unanswered heartbeats to one peer: more than all shards send while a disk stalls for [`STREAM_STALL_MAX`].
pub(crate) const HEARTBEATS_IN_FLIGHT_MAX: usize = 1024;
/// Maximum heartbeats in one message.
pub(crate) const HEARTBEATS_PER_MESSAGE_MAX: usize = 128;
/// Minimum interval between reconnects to a peer that rejects this node.
pub(crate) const RECONNECT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// How long RPCs to a peer are skipped after it was found unreachable.
pub(crate) const UNREACHABLE_PAUSE: Duration = Duration::from_millis(50);
/// Initial replication backoff for an unreachable peer. It doubles with each failure.
pub(crate) const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum replication backoff.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_millis(400);
/// Timeout for opening a stream, in addition to the transmission time of its first request.
pub(crate) const STREAM_OPEN_MAX: Duration = Duration::from_millis(1_000);
/// Timeout for a response on a stream with requests in flight, in addition to their transmission time.
pub(crate) const STREAM_STALL_MAX: Duration = Duration::from_millis(1_000);
/// The slowest link that the timeouts allow for, in bytes per second: 8 Mbit/s.
const LINK_BYTES_PER_SECOND_MIN: usize = 1024 * 1024;
/// Timeout for sending and writing one checkpoint frame. It is raised for very large checkpoints and for many shards.
pub(crate) const CHECKPOINT_FRAME_MAX: Duration = Duration::from_secs(20);
/// How long a peer has to start sending a checkpoint in the final round of a fetch. It must flush first, which may wait for
/// compactions.
pub(crate) const CHECKPOINT_FLUSH_MAX: Duration = Duration::from_secs(120);
/// Timeout for a follower to switch to a fully received checkpoint. The sender waits longer if many shards share the link.
pub(crate) const CHECKPOINT_FINISH_MAX: Duration = Duration::from_secs(120);
/// Maximum checkpoint frames queued for sending.
pub(crate) const CHECKPOINT_FRAMES_QUEUED_MAX: usize = 4;
/// Timeout for a small RPC, such as a probe or ReadIndex.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_000);
/// The same, plus one second to establish a new connection.
pub(crate) const FIRST_REQUEST_TIMEOUT: Duration = REQUEST_TIMEOUT.saturating_mul(2);
/// Replaces [`REQUEST_TIMEOUT`] for a resolving read. Such a read waits for commits, and a retry starts the wait again.
pub(crate) const RESOLVING_READ_MAX: Duration = Duration::from_secs(10);
/// Timeout for a membership change, including a forwarded one.
pub(crate) const MEMBERS_CHANGE_MAX: Duration = Duration::from_secs(60);
/// Maximum proposals in flight per shard.
pub(crate) const PROPOSALS_IN_FLIGHT_MAX: usize = 4096;
/// Maximum reads waiting for a barrier per shard.
pub(crate) const READS_WAITING_MAX: usize = 65_536;
/// Maximum heartbeat messages queued for the transport. A full queue means that the peer is not reading, and further ones are
/// dropped.
pub(crate) const HEARTBEAT_MESSAGES_QUEUED_MAX: usize = 64;

/// The transmission time allowed for `bytes`, in addition to the timeouts above.
pub(crate) fn transmission_time(bytes: usize) -> Duration {
    Duration::from_micros(bytes as u64 * 1_000_000 / LINK_BYTES_PER_SECOND_MIN as u64)
}

/// The same while all `shards` send concurrently. The transport interleaves their streams, so all of them arrive late.
pub(crate) fn shared_transmission_time(bytes: usize, shards: u16) -> Duration {
    transmission_time(bytes) * u32::from(shards)
}

/// Delay before another checkpoint is sent to a node that had no disk space for the last one.
pub(crate) const NO_SPACE_PAUSE: Duration = Duration::from_secs(10);
