//! Invalid input leaks neither memory nor permits. This test needs its own process, because it measures process memory.

use bytes::Bytes;
use cairn_api::v1::{self, Reason};
use cairn_node::internals::{OwnProcess, Process};
use cairn_testkit::raw_http2::{
    GRPC, PORTS, Port, WRITE, call, connect, frame, header_block, http2, is_disconnected, message, post, preface, well_framed,
};
use cairn_testkit::{Cluster, eventually, reason, replay_request, strong, write_request};
use prost::Message;
use tokio::io::AsyncWriteExt;

/// Warm-up rounds, and then the rounds in which memory must not grow.
const ROUNDS_BEFORE: usize = 5;
const ROUNDS: usize = 20;
/// Allowance for allocator noise. Leaking one message per round would be six times as much.
const GROWTH_BYTES_MAX: u64 = 20 * MIB;
const MIB: u64 = 1024 * 1024;
/// Connections per round that stop in the middle of a request.
const CONNECTIONS: usize = 50;

#[tokio::test]
async fn invalid_input_leaks_no_memory_or_permits() {
    let cluster = Cluster::with_settings(1, 1, |settings| {
        // Without a secret, invalid input gets past TLS on the peer port.
        settings.cluster.secret = cairn_node::Secret::default();
        settings.insecure = true;
        settings.limits.in_flight_commands_max = 1;
        settings.limits.replays_max = 4;
        settings.limits.stalled_reader_ms = 300;
    })
    .await;
    for number in 1..=4 {
        cluster.write("large", number, &vec![7; MIB as usize]).await;
    }
    let (mut before, invalid) = (0, InvalidInput::new());
    for round in 0..ROUNDS_BEFORE + ROUNDS {
        if round == ROUNDS_BEFORE {
            before = OwnProcess.usage().memory_bytes;
        }
        send_invalid_input(&cluster, &invalid).await;
    }
    let after = OwnProcess.usage().memory_bytes;
    println!("resident: {} MiB, and {} MiB after {ROUNDS} rounds", before / MIB, after / MIB);
    assert!(after < before + GROWTH_BYTES_MAX, "{before} bytes became {after}");
    // The limit is one command, so this succeeds only if no permit leaked.
    let write = write_request("witness", 1, b"x");
    eventually("all admission permits are released", async || cluster.journal(1).write(write.clone()).await.ok()).await;
    eventually("all replay permits are released", async || {
        let replays = (0..4).map(|_| async { cluster.journal(1).replay(replay_request("witness", strong())).await });
        futures::future::join_all(replays).await.into_iter().collect::<Result<Vec<_>, _>>().ok()
    })
    .await;
}

/// The most expensive messages for a node.
struct InvalidInput {
    unknown_fields: Bytes,
    /// Announces 7 MiB but sends only 6.
    cut: Bytes,
    empty_writes: Bytes,
}

impl InvalidInput {
    fn new() -> Self {
        let atomic_writes = vec![v1::AtomicWrite::default(); 50_000];
        let empty_writes = v1::WriteRequest { atomic_writes, ..write_request("account-1", 1, b"") };
        Self {
            unknown_fields: well_framed(&[0xc0, 0x3e, 0x01].repeat(100_000)).into(),
            cut: message(7 * MIB as u32, &vec![1; 6 * MIB as usize]).into(),
            empty_writes: well_framed(&empty_writes.encode_to_vec()).into(),
        }
    }
}

/// One of each kind.
async fn send_invalid_input(cluster: &Cluster, invalid: &InvalidInput) {
    for port in PORTS {
        let method = port.method();
        call(cluster, port, post(method, GRPC), vec![invalid.unknown_fields.clone()]).await;
        call(cluster, port, post(method, GRPC), vec![invalid.cut.clone()]).await;
        let resets = |index| {
            let stream = index * 2 + 1;
            [frame(1, 4, stream, &header_block(method)), frame(3, 0, stream, &8u32.to_be_bytes())].concat()
        };
        is_disconnected(cluster, port, preface(), 50_000, resets).await;
        let opening = [preface(), frame(1, 0, 1, &header_block(method))].concat();
        let continuation = frame(9, 0, 1, &[&[0, 1, b'x', 127, 0][..], &[b'y'; 127]].concat().repeat(100));
        is_disconnected(cluster, port, opening, 20_000, |_| continuation.clone()).await;
        for _ in 0..CONNECTIONS {
            let mut stopped = connect(cluster, port).await;
            stopped.write_all(&[preface(), frame(1, 4, 1, &header_block(method))].concat()).await.expect("is written");
        }
    }
    call(cluster, Port::Client, post(WRITE, GRPC), vec![invalid.empty_writes.clone()]).await;
    refused_writes(cluster).await;
    abandoned_replay(cluster).await;
}

/// Writes beyond the in-flight limit, and one beyond the message size limit.
async fn refused_writes(cluster: &Cluster) {
    let data = vec![1; 32 * 1024];
    let writes = (0..8).map(|number| {
        let mut write = write_request(&format!("journal-{number}"), 1, &data);
        // If admitted, the state machine refuses it, but it is still written to the log.
        write.after = Some(5);
        async move { cluster.journal(1).write(write).await }
    });
    futures::future::join_all(writes).await;
    let too_large = write_request("account-1", 1, &vec![7; 9 * MIB as usize]);
    assert_eq!(reason(cluster.journal(1).write(too_large).await), Reason::TooLarge);
}

/// Requests a large replay and disconnects without reading it.
async fn abandoned_replay(cluster: &Cluster) {
    let mut client = http2(cluster, Port::Client).await;
    let (response, mut stream) = client.send_request(post("/cairn.v1.Journal/Replay", GRPC), false).expect("is sent");
    stream.send_data(Bytes::from(well_framed(&replay_request("large", strong()).encode_to_vec())), true).expect("is sent");
    response.await.expect("a response");
}
