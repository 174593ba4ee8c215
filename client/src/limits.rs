//! Bounds of the client's traffic that are not settings: of messages, tries, connections, streams and pages. The defaults and bounds of
//! settings stand beside the settings.

use std::time::Duration;

/// Most requests in one message of the pipeline.
pub(crate) const PIPELINE_MESSAGE_REQUESTS_MAX: usize = 256;
const _: () = assert!(PIPELINE_MESSAGE_REQUESTS_MAX <= cairn_api::PIPELINE_MESSAGE_REQUESTS_MAX);
/// Gathering into one message of the pipeline stops at this size in bytes; one request alone may be larger.
pub(crate) const PIPELINE_MESSAGE_BYTES_TARGET: usize = 1024 * 1024;
/// A larger save of a snapshot is a call of its own, in bytes: in the pipeline writes would wait behind it.
pub(crate) const PIPELINED_SAVE_BYTES_MAX: usize = 16 * 1024;
/// What a request counts at least towards the bytes in flight: bounds their number too.
pub(crate) const IN_FLIGHT_REQUEST_BYTES_MIN: usize = 1024;
/// Requests without an answer on one pipeline before it is given up, as their callers gave up long ago.
pub(crate) const PIPELINE_WAITING_MAX: usize = 256 * 1024;
/// Short reads that wait for one node's answer; more wait for a turn. Their answers come one behind the other, and the last must be there within a try.
pub(crate) const SHORT_READS_MAX: usize = 128;
/// Where none of those has made way for so long, the others are calls: they may be for another shard, or the node is far away.
pub(crate) const SHORT_READS_STILL_MAX: Duration = Duration::from_millis(100);
/// How often a pipeline looks for requests that wait too long for an answer.
pub(crate) const PIPELINE_WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// A leader that has said nothing for so long is asked after at the other nodes: it may be gone without its connections having ended.
/// As long as an election takes about: asked earlier, they would know of no other one.
pub(crate) const SILENCE_DOUBTED: Duration = Duration::from_millis(300);
/// A first retry waits about this long, each further one twice as long, up to [`RETRY_DELAY_MAX`].
pub(crate) const RETRY_DELAY_MIN: Duration = Duration::from_millis(5);
/// See [`RETRY_DELAY_MIN`].
pub(crate) const RETRY_DELAY_MAX: Duration = Duration::from_millis(250);
/// A server may ask for a longer wait, of at most so many times [`RETRY_DELAY_MAX`].
pub(crate) const RETRY_DELAY_ASKED_FACTOR: u32 = 4;
/// As [`RETRY_DELAY_MAX`], while there is nobody to send to: a new leader is there within half a second, and looking is cheap.
pub(crate) const RETRY_DELAY_UNSENT_MAX: Duration = Duration::from_millis(40);
/// So many times, which take two seconds: in a longer outage thousands of calls would do little else.
pub(crate) const RETRIES_UNSENT_QUICK_MAX: u32 = 50;
/// A leader that could not be reached, or does not lead, is left alone for so long, unless it says itself that it is there: longer than two
/// tries of a call lie apart. Else whoever comes again would find it trusted, each time, and never ask who leads by now.
pub(crate) const LEADER_SUSPECTED: Duration = RETRY_DELAY_MAX.saturating_mul(RETRY_DELAY_ASKED_FACTOR + 1);
/// Connections that seem to have led to somebody else are made anew no more often.
pub(crate) const RECONNECT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Rounds of questions who leads begin at least so far apart.
pub(crate) const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// While nothing fails the nodes are asked so often who the members are: all that are known may be replaced, one after the other.
pub(crate) const MEMBERS_INTERVAL: Duration = Duration::from_secs(30);
/// Most addresses that are asked in one such round.
pub(crate) const REFRESH_ADDRESSES_MAX: usize = 32;
/// A leader that is doubted is not asked after more often than this, by all callers together.
pub(crate) const DOUBT_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// How often a hint may be followed without waiting before retries slow down.
pub(crate) const HINTS_FOLLOWED_MAX: u32 = 2;
/// How long a node may take to answer in a round of questions who leads.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long other nodes are waited for once one has answered a status request.
pub(crate) const STATUS_GRACE: Duration = Duration::from_millis(50);
/// How long making a connection may take.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// HTTP/2 keep-alive: how often an unanswering peer is asked, and how long it may take at least.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// See [`KEEP_ALIVE_INTERVAL`].
pub(crate) const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// What it may take where tries have more time: nothing else replaces a connection that has died without a word.
pub(crate) const KEEP_ALIVE_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// HTTP/2 window of one stream, in bytes: what a slow reader of one replay buffers.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// HTTP/2 window of one follow, in bytes.
pub(crate) const FOLLOW_WINDOW_BYTES: u32 = 128 * 1024;
/// So many follows of the events of shards at one node have the window of a stream that ends: those of one query over the most shards. A window is what
/// a round trip brings at most.
pub(crate) const WIDE_FOLLOWS_MAX: u32 = 64;
/// Streams that end of which a node takes so many at once, unless it is set otherwise.
const STREAMS_MAX: u32 = 1024;
/// The same of follows.
const FOLLOWS_MAX: u32 = 8 * 1024;
/// HTTP/2 window of a connection, in bytes: readers that stand still must not stop the others, so that there is room for all of them. It is
/// taken only by what they have not read.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = STREAM_WINDOW_BYTES * STREAMS_MAX;
/// As [`CONNECTION_WINDOW_BYTES`], of the connection for follows.
pub(crate) const FOLLOWS_CONNECTION_WINDOW_BYTES: u32 = FOLLOW_WINDOW_BYTES * FOLLOWS_MAX;
/// HTTP/2 knows no larger window.
const WINDOW_BYTES_MAX: u32 = i32::MAX.cast_unsigned();
const _: () = assert!(CONNECTION_WINDOW_BYTES <= WINDOW_BYTES_MAX && FOLLOWS_CONNECTION_WINDOW_BYTES <= WINDOW_BYTES_MAX);
/// Largest HTTP/2 frame that a server may send, in bytes: fewer system calls for a page of a replay, and not so large that the memory
/// which one is read into is new each time.
pub(crate) const FRAME_BYTES: u32 = 64 * 1024;
/// Claims tried against other claimants before giving up.
pub(crate) const CLAIM_TRIES_MAX: u32 = 16;
/// Journals in one page of a listing.
pub(crate) const LIST_PAGE_JOURNALS: u32 = 1_000;
/// Snapshots that travel in chunks to one shard at the same time: more would be whole no sooner, and it has room for 64 of all clients.
pub(crate) const UPLOADS_MAX: usize = 4;
/// Bytes of snapshots that are one request each, and travel at the same time: 10 Mbit/s carry them within a try. Each shard has its share, as it may
/// have no leader, and at least what the largest takes.
pub(crate) const SMALL_SAVES_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Times an upload of a snapshot is begun anew because the server lost it.
pub(crate) const UPLOAD_TRIES_MAX: u32 = 8;
/// Times a save goes on behind one that has overtaken it: so many clients may save at one number at once.
pub(crate) const OVERTAKEN_TRIES_MAX: u32 = 256;
/// How long the withdrawal of an upload is tried: through an election. After that the shard drops it by itself, later.
pub(crate) const WITHDRAWAL_TIME_MAX: Duration = Duration::from_secs(5);
/// So much of a large save's time is kept for that, or an eighth if that is less.
pub(crate) const WITHDRAWAL_TIME_KEPT: Duration = Duration::from_millis(250);
/// How long a node may say nothing to whoever follows; and to any other read at most, unless its tries have more time.
pub(crate) const FOLLOW_SILENCE_MAX: Duration = cairn_api::FOLLOW_PROGRESS_INTERVAL.saturating_mul(3);
