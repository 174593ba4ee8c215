//! Fixed limits on messages, retries, connections, streams and pages. Configurable values have their defaults and bounds next to
//! the setting.

use std::time::Duration;

/// Maximum number of requests in one pipeline message.
pub(crate) const PIPELINE_MESSAGE_REQUESTS_MAX: usize = 256;
const _: () = assert!(PIPELINE_MESSAGE_REQUESTS_MAX <= cairn_api::PIPELINE_MESSAGE_REQUESTS_MAX);
/// Batching into one pipeline message stops at this size. A single request may be larger.
pub(crate) const PIPELINE_MESSAGE_BYTES_TARGET: usize = 1024 * 1024;
/// Larger snapshot saves use a separate RPC, so that they do not delay writes in the pipeline.
pub(crate) const PIPELINED_SAVE_BYTES_MAX: usize = 16 * 1024;
/// Added to each request's size for admission, which also bounds the number of requests in flight.
pub(crate) const IN_FLIGHT_REQUEST_BYTES_MIN: usize = 1024;
/// A pipeline with more unanswered requests than this is closed. Their callers timed out long ago.
pub(crate) const PIPELINE_WAITING_MAX: usize = 256 * 1024;
/// Maximum concurrent inline reads per node. Responses arrive sequentially, and the last one must arrive within the attempt
/// timeout.
pub(crate) const INLINE_READS_MAX: usize = 128;
/// If no inline read permit has been granted for this long, queued reads use separate RPCs: they may be for another shard, or the
/// node may be far away.
pub(crate) const INLINE_READS_STALL_MAX: Duration = Duration::from_millis(100);
/// How often a pipeline checks for timed-out requests.
pub(crate) const PIPELINE_WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// If a leader has not responded for this long, the client asks the other nodes who leads, because it may have failed without
/// closing its connections. This is about the duration of an election. Earlier, no new leader would be known.
pub(crate) const LEADER_CHECK_AFTER: Duration = Duration::from_millis(300);
/// Approximate delay before the first retry. It doubles with each retry, up to [`RETRY_DELAY_MAX`].
pub(crate) const RETRY_DELAY_MIN: Duration = Duration::from_millis(5);
/// See [`RETRY_DELAY_MIN`].
pub(crate) const RETRY_DELAY_MAX: Duration = Duration::from_millis(250);
/// A delay requested by the server is capped at this multiple of [`RETRY_DELAY_MAX`].
pub(crate) const RETRY_AFTER_FACTOR_MAX: u32 = 4;
/// Replaces [`RETRY_DELAY_MAX`] while no leader is reachable. A new leader is elected within 500 ms, and polling is cheap.
pub(crate) const RETRY_DELAY_UNSENT_MAX: Duration = Duration::from_millis(40);
/// Number of such fast retries, which take 2 s in total. In a longer outage, thousands of polling calls would waste CPU.
pub(crate) const RETRIES_UNSENT_QUICK_MAX: u32 = 50;
/// How long a leader that was unreachable or denied leadership is avoided, unless it reports itself as leader. This exceeds the
/// longest retry delay. Otherwise every retry would find the suspicion expired and never look for the new leader.
pub(crate) const LEADER_SUSPECTED: Duration = RETRY_DELAY_MAX.saturating_mul(RETRY_AFTER_FACTOR_MAX + 1);
/// Minimum interval between reconnects to an address that seems to have resolved to the wrong node.
pub(crate) const RECONNECT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// How long a leader's address gets to respond for the first time before the client tries to reach that leader through an
/// endpoint.
pub(crate) const RELAY_AFTER: Duration = Duration::from_millis(200);
/// Minimum interval between the probes of one leader.
pub(crate) const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Minimum interval between reconnects to a failing relay. It differs from [`RECONNECT_INTERVAL_MIN`], so that a round-robin load
/// balancer does not see a repeating sequence of connections and assign each to the same node as before.
pub(crate) const RELAY_RECONNECT_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Replaces [`MEMBERS_INTERVAL`] while calls are relayed, to notice that an advertised address works again.
pub(crate) const RELAYED_MEMBERS_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum interval between the starts of leader discovery rounds.
pub(crate) const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// How often membership is refreshed while nothing fails. All known members may be replaced one by one.
pub(crate) const MEMBERS_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of addresses queried in one discovery round.
pub(crate) const REFRESH_ADDRESSES_MAX: usize = 32;
/// Minimum interval between discovery rounds triggered by an unresponsive leader, across all callers.
pub(crate) const LEADER_CHECK_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// Number of leader hints that are followed immediately before retries back off.
pub(crate) const HINTS_FOLLOWED_MAX: u32 = 2;
/// Timeout of a status request in a discovery round.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a discovery round waits for the other nodes after the first response.
pub(crate) const STATUS_GRACE: Duration = Duration::from_millis(50);
/// Timeout for establishing a connection.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between HTTP/2 keep-alive pings on an idle connection.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// Minimum timeout of a keep-alive ping.
pub(crate) const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum timeout of a keep-alive ping, for long attempt timeouts. Nothing else detects a half-open connection.
pub(crate) const KEEP_ALIVE_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// HTTP/2 stream window. This is how much a slow reader of one replay buffers.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// HTTP/2 stream window of a subscription.
pub(crate) const FOLLOW_WINDOW_BYTES: u32 = 128 * 1024;
/// Number of shard event subscriptions per node that get the full [`STREAM_WINDOW_BYTES`], enough for one query over the maximum
/// number of shards. The window limits how much one round trip can deliver.
pub(crate) const WIDE_FOLLOWS_MAX: u32 = 64;
/// A node's default limit on concurrent finite streams.
const STREAMS_MAX: u32 = 1024;
/// A node's default limit on concurrent subscriptions.
const FOLLOWS_MAX: u32 = 8 * 1024;
/// HTTP/2 connection window. It covers the windows of all streams, so that stalled readers do not block the others. Only unread
/// data uses memory.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = STREAM_WINDOW_BYTES * STREAMS_MAX;
/// Like [`CONNECTION_WINDOW_BYTES`], for the subscription connection.
pub(crate) const FOLLOWS_CONNECTION_WINDOW_BYTES: u32 = FOLLOW_WINDOW_BYTES * FOLLOWS_MAX;
/// The largest window that HTTP/2 allows.
const WINDOW_BYTES_MAX: u32 = i32::MAX.cast_unsigned();
const _: () = assert!(CONNECTION_WINDOW_BYTES <= WINDOW_BYTES_MAX && FOLLOWS_CONNECTION_WINDOW_BYTES <= WINDOW_BYTES_MAX);
/// Largest HTTP/2 frame that a server may send. Large enough to save system calls per replay page, and small enough for the read
/// buffer to be reused.
pub(crate) const FRAME_BYTES: u32 = 64 * 1024;
/// Maximum retries of a claim that loses against concurrent claims.
pub(crate) const CLAIM_RETRIES_MAX: u32 = 16;
/// Maximum number of journals in one page of a listing.
pub(crate) const LIST_PAGE_JOURNALS: u32 = 1_000;
/// Maximum concurrent chunked uploads to one shard. More would not finish sooner, and the shard has 64 slots for all clients.
pub(crate) const UPLOADS_MAX: usize = 4;
/// Total size of concurrent single-request saves. A 10 Mbit/s link carries this within one attempt. Each shard has its own share,
/// because it may be leaderless, and that share always fits the largest such save.
pub(crate) const SMALL_SAVES_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum restarts of an upload whose chunks the server lost.
pub(crate) const UPLOAD_RETRIES_MAX: u32 = 8;
/// Maximum retries of an overtaken save. This many clients can save at the same sequence number concurrently.
pub(crate) const OVERTAKEN_RETRIES_MAX: u32 = 256;
/// How long aborting an upload is retried, which is enough to outlast an election. If it fails, the shard expires the upload
/// later.
pub(crate) const ABORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time reserved for the abort at the end of a large save's deadline, but at most an eighth of the remaining time.
pub(crate) const ABORT_TIME_RESERVED: Duration = Duration::from_millis(250);
/// Idle timeout of subscriptions. Also the upper bound for other reads, unless the attempt timeout is longer.
pub(crate) const FOLLOW_IDLE_TIMEOUT: Duration = cairn_api::FOLLOW_PROGRESS_INTERVAL.saturating_mul(3);
