//! Overloads a running cluster in one way, and reports how it coped.
//!
//! ```text
//! cargo run --release -p cairn-bench --example overload -- MODE ENDPOINTS [NAME=VALUE...]
//! ```
//!
//! | Mode | Load | Options and their defaults |
//! |---|---|---|
//! | `tags` | Many tags at the leaders, beside small writes | `writers=100 events=1000 tags=64 seconds=20 distinct=0` |
//! | `loads` | Concurrent loads of one snapshot at the first endpoint | `callers=1000 bytes=2000000 connections=1 pid=0` |
//! | `replays` | Concurrent replays of one event at the first endpoint | as for `loads` |
//!
//! `ENDPOINTS` is a comma-separated list. With `distinct=1`, no two events of a write share a tag. The load uses plain gRPC
//! calls, so that every refusal is counted.
//!
//! Memory is sampled from the node's status, which can miss the peak. For a node on this Linux machine, `pid` adds the kernel's
//! exact figure, which is the peak since the node started.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use cairn_api::v1::cluster_client::ClusterClient;
use cairn_api::v1::journal_client::JournalClient;
use cairn_api::v1::snapshots_client::SnapshotsClient;
use cairn_api::v1::{self, Failure, load_response};
use cairn_client::{Cairn, NewSnapshot, Payload};
use futures::future::try_join_all;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

const USAGE: &str = "usage: overload tags|loads|replays HOST:PORT[,HOST:PORT...] [NAME=VALUE...]";
/// The pause between two small writes, and between two memory samples.
const PAUSE: Duration = Duration::from_millis(20);
/// The retry delay after a failure that names none.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The field number of `AtomicWrite.events`.
const EVENTS_FIELD: u32 = 1;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [mode, endpoints, given @ ..] = &arguments[..] else { bail!(USAGE) };
    let endpoints: Vec<&str> = endpoints.split(',').collect();
    match mode.as_str() {
        "tags" => {
            let defaults = [("writers", 100), ("events", 1_000), ("tags", 64), ("seconds", 20), ("distinct", 0)];
            tags(&endpoints, options(given, defaults)?).await
        }
        "loads" | "replays" => {
            let defaults = [("callers", 1_000), ("bytes", 2_000_000), ("connections", 1), ("pid", 0)];
            reads(&endpoints, mode == "loads", options(given, defaults)?).await
        }
        _ => bail!(USAGE),
    }
}

fn options<const N: usize>(given: &[String], mut options: [(&str, usize); N]) -> Result<[usize; N]> {
    for option in given {
        let (name, value) = option.split_once('=').context(USAGE)?;
        let known = options.iter_mut().find(|(known, _)| *known == name);
        known.with_context(|| format!("this mode has no option {name}"))?.1 = value.parse().with_context(|| option.clone())?;
    }
    Ok(options.map(|(_, value)| value))
}

/// Counts calls by outcome.
#[derive(Default)]
struct Outcomes(Mutex<BTreeMap<String, usize>>);

impl Outcomes {
    fn count<T>(&self, outcome: &Result<T, Status>) {
        let name = match outcome.as_ref().map_err(|status| (status, Failure::from_status(status))) {
            Ok(_) => "served".to_owned(),
            Err((_, Some(failure))) => format!("refused, {}: {}", failure.reason().as_str_name(), failure.message),
            Err((status, None)) => format!("failed, {:?}: {}", status.code(), status.message()),
        };
        *self.0.lock().expect("lock is not poisoned").entry(name).or_default() += 1;
    }

    fn print(&self) {
        self.0.lock().expect("lock is not poisoned").iter().for_each(|(name, count)| println!("{count:>7} {name}"));
    }
}

async fn connect(address: &str) -> Result<Channel> {
    Endpoint::from_shared(format!("http://{address}"))?.connect().await.with_context(|| format!("connect to {address}"))
}

async fn status(channel: &Channel) -> Result<v1::StatusResponse> {
    Ok(ClusterClient::new(channel.clone()).status(v1::StatusRequest {}).await.context("read the status")?.into_inner())
}

fn terms(status: &v1::StatusResponse) -> Vec<u64> {
    status.shard_states.iter().map(|shard| shard.term).collect()
}

fn new_id() -> String {
    format!("overload-{}", uuid::Uuid::new_v4())
}

async fn tags(endpoints: &[&str], [writers, events, tags, seconds, distinct]: [usize; 5]) -> Result<()> {
    let (cairn, first) = (Cairn::connect(endpoints.iter().copied()).await?, connect(endpoints[0]).await?);
    // One small journal per shard.
    let (shards, mut small) = (cairn.shards().await?, BTreeMap::new());
    while small.len() < usize::from(shards) {
        let journal = cairn.journal(new_id())?;
        small.insert(journal.slice().shard(shards), journal.claim().await?);
    }
    let before = status(&first).await?;
    let mut connected = Vec::new();
    for id in std::iter::repeat_with(new_id).take(writers) {
        let leader = before.shard_states[usize::from(cairn.journal(&id)?.slice().shard(shards).0)].leader;
        let leader = before.nodes.iter().find(|node| node.node_id == leader).context("a shard has no leader")?;
        connected.push((id, connect(&leader.client_address).await?));
    }
    let bodies = Arc::new(Bodies::new(events, tags, distinct > 0));
    let (outcomes, end) = (Arc::new(Outcomes::default()), Instant::now() + Duration::from_secs(seconds as u64));
    let spawn = |(id, channel)| tokio::spawn(write_tags(id, channel, Arc::clone(&bodies), Arc::clone(&outcomes), end));
    let writing: Vec<_> = connected.into_iter().map(spawn).collect();
    let small = small.into_values().map(|mut writer| async move {
        let mut latencies = Vec::new();
        while latencies.is_empty() || Instant::now() < end {
            let started = Instant::now();
            writer.append(b"small".to_vec()).await.context("a small write")?;
            latencies.push(started.elapsed());
            sleep(PAUSE).await;
        }
        Ok::<_, anyhow::Error>(latencies)
    });
    let mut latencies = try_join_all(small).await?.concat();
    try_join_all(writing).await?;
    latencies.sort_unstable();
    let at = |percent: usize| latencies[(latencies.len() - 1) * percent / 100];
    println!("{} small writes: median {:.0?}, p99 {:.0?}, worst {:.0?}", latencies.len(), at(50), at(99), at(100));
    println!("writes of {events} events with {tags} tags, by {writers} writers:");
    outcomes.print();
    println!("terms before {:?}, after {:?}", terms(&before), terms(&status(&first).await?));
    Ok(())
}

/// The events of a write, encoded in advance without their sequence numbers, so that the driver takes little CPU time.
struct Bodies(Vec<Vec<u8>>);

impl Bodies {
    fn new(events: usize, tags: usize, is_distinct: bool) -> Self {
        // Four characters, so that the largest write stays within the size limit.
        let name = |number: usize| [18, 12, 6, 0].map(|shift| char::from(b'0' + (number >> shift & 63) as u8)).iter().collect();
        let event = |index: usize| v1::Event {
            payload: Some(v1::Payload::default()),
            tags: (0..tags).map(|tag| name(if is_distinct { index * tags + tag } else { tag })).collect(),
            ..v1::Event::default()
        };
        Self((0..events).map(|index| event(index).encode_to_vec()).collect())
    }

    /// The encoded atomic write that follows sequence number `after`.
    fn after(&self, after: i64) -> Bytes {
        let mut body = Vec::new();
        for (sequence_number, rest) in (after + 1..).zip(&self.0) {
            // Protobuf merges concatenated messages.
            let number = v1::Event { sequence_number, ..v1::Event::default() }.encode_to_vec();
            encode_key(EVENTS_FIELD, WireType::LengthDelimited, &mut body);
            encode_varint((number.len() + rest.len()) as u64, &mut body);
            body.extend_from_slice(&number);
            body.extend_from_slice(rest);
        }
        body.into()
    }
}

/// Writes one atomic write after another until `end`, and retries after the delay that the node asks for.
async fn write_tags(id: String, channel: Channel, bodies: Arc<Bodies>, outcomes: Arc<Outcomes>, end: Instant) {
    let (mut grpc, mut highest) = (tonic::client::Grpc::new(channel), 0);
    while Instant::now() < end {
        // This type has the wire format of a `WriteRequest`.
        let request = v1::PipelinedWrite {
            persistence_id: id.clone().into(),
            writer_id: "overload".into(),
            epoch: None,
            after: Some(highest),
            atomic_writes: [bodies.after(highest)].into(),
        };
        let outcome = async {
            grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            let path = "/cairn.v1.Journal/Write".try_into().expect("a valid path");
            grpc.unary(tonic::Request::new(request), path, ProstCodec::<_, v1::WriteResponse>::default()).await
        };
        let outcome = outcome.await;
        outcomes.count(&outcome);
        match outcome {
            Ok(response) => highest = response.into_inner().highest,
            Err(status) => {
                let failure = Failure::from_status(&status).unwrap_or_default();
                if let Some(leader) = &failure.leader
                    && let Ok(channel) = connect(&leader.client_address).await
                {
                    grpc = tonic::client::Grpc::new(channel);
                }
                sleep(failure.retry_after().unwrap_or(RETRY_DELAY)).await;
            }
        }
    }
}

async fn reads(endpoints: &[&str], is_load: bool, [callers, bytes, connections, pid]: [usize; 4]) -> Result<()> {
    ensure!(connections > 0, "connections must be at least 1");
    let (id, data) = (new_id(), vec![7; bytes]);
    let journal = Cairn::connect(endpoints.iter().copied()).await?.journal(&id)?;
    if is_load {
        let payload = Payload { bytes: data.into(), ..Payload::default() };
        journal.save_snapshot(NewSnapshot { payload, ..NewSnapshot::default() }).await?;
    } else {
        journal.claim().await?.append(data).await?;
    }
    let (channels, sampled) =
        (try_join_all((0..connections).map(|_| connect(endpoints[0]))).await?, connect(endpoints[0]).await?);
    let (before, started) = (status(&sampled).await?.memory_bytes, Instant::now());
    let calls = channels.iter().cycle().take(callers).map(|channel| {
        let (id, channel) = (id.clone(), channel.clone());
        tokio::spawn(async move {
            let read = if is_load { load(id, channel).await } else { replay(id, channel).await }?;
            if read == bytes { Ok(()) } else { Err(Status::data_loss(format!("{read} of {bytes} bytes arrived"))) }
        })
    });
    let (mut calls, mut peak, mut is_done) = (std::pin::pin!(try_join_all(calls)), before, false);
    let outcomes = Outcomes::default();
    while !is_done {
        if let Ok(results) = tokio::time::timeout(PAUSE, &mut calls).await {
            results?.iter().for_each(|result| outcomes.count(result));
            is_done = true;
        }
        // An overloaded node may refuse this call too.
        peak = peak.max(status(&sampled).await.map_or(0, |status| status.memory_bytes));
    }
    println!("{callers} callers of {bytes} bytes on {connections} connections, in {:.1?}:", started.elapsed());
    outcomes.print();
    println!("resident memory of {}: {} MiB before, {} MiB at the sampled peak", endpoints[0], before >> 20, peak >> 20);
    if pid > 0 {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).with_context(|| format!("look up process {pid}"))?;
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
        println!("peak resident memory of process {pid}: {} MiB", peak.context("the kernel reports no peak")? >> 10);
    }
    Ok(())
}

/// Returns the size of the journal's latest snapshot.
async fn load(persistence_id: String, channel: Channel) -> Result<usize, Status> {
    let criteria =
        v1::SnapshotCriteria { sequence_number_min: 0, sequence_number_max: i64::MAX, timestamp_min: 0, timestamp_max: i64::MAX };
    let request = v1::LoadRequest { persistence_id, criteria: Some(criteria), freshness: None };
    let mut client = SnapshotsClient::new(channel).max_decoding_message_size(cairn_api::MESSAGE_BYTES_MAX);
    let (mut stream, mut bytes) = (client.load(request).await?.into_inner(), 0);
    while let Some(response) = stream.message().await? {
        if let Some(load_response::Kind::Data(data)) = response.kind {
            bytes += data.len();
        }
    }
    Ok(bytes)
}

/// Returns the size of the journal's payloads.
async fn replay(persistence_id: String, channel: Channel) -> Result<usize, Status> {
    let request = v1::ReplayRequest { persistence_id, from: 1, to: i64::MAX, max: i64::MAX, ..v1::ReplayRequest::default() };
    let mut client = JournalClient::new(channel).max_decoding_message_size(cairn_api::MESSAGE_BYTES_MAX);
    let (mut stream, mut bytes) = (client.replay(request).await?.into_inner(), 0);
    while let Some(response) = stream.message().await? {
        let events = response.events.decode().map_err(|invalid| Status::data_loss(invalid.to_string()))?;
        bytes += events.iter().map(|stored| stored.event.payload.bytes.len()).sum::<usize>();
    }
    Ok(bytes)
}
