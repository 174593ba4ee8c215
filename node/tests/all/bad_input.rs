//! Invalid input on the client and peer ports must cause a clear error or a closed connection, without panics, memory growth, or
//! effects on other clients.

use std::time::Duration;

use bytes::Bytes;
use cairn_api::v1::{self, Reason};
use cairn_node::Io;
use cairn_testkit::raw_http2::{
    GRPC, PORTS, Port, VOTE, WRITE, call, connect, frame, header_block, http2, is_disconnected, message, post, preface,
    well_framed,
};
use cairn_testkit::{Cluster, WAIT_MAX, event, eventually, reason, replay_request, strong, write_request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinHandle;

/// Reads until the node closes the connection.
async fn is_closed(io: &mut Io) -> bool {
    let mut buffer = vec![0; 64 * 1024];
    let closed = async { while io.read(&mut buffer).await.is_ok_and(|read| read > 0) {} };
    tokio::time::timeout(WAIT_MAX, closed).await.is_ok()
}

async fn node() -> Cluster {
    node_with(|_| {}).await
}

async fn node_with(change: impl Fn(&mut cairn_node::Settings)) -> Cluster {
    Cluster::with_settings(1, 1, |settings| {
        // Without a secret, invalid input gets past TLS on the peer port.
        settings.cluster.secret = cairn_node::Secret::default();
        settings.insecure = true;
        change(settings);
    })
    .await
}

/// Asserts that the node has not failed and still serves another client.
async fn assert_serves(cluster: &Cluster, number: i64) {
    assert_eq!(cluster.write("witness", number, b"x").await.highest, number);
    let failed = tokio::time::timeout(Duration::from_millis(1), cluster.node(1).failed()).await;
    assert!(failed.is_err(), "{failed:?}");
}

#[tokio::test]
async fn out_of_range_numbers_are_rejected() {
    let cluster = node().await;
    for number in [0, -1, i64::MIN] {
        let mut write = write_request("account-1", 1, b"x");
        write.atomic_writes[0].events[0].sequence_number = number;
        assert_eq!(reason(cluster.journal(1).write(write).await), Reason::Invalid, "{number}");
    }
    let mut journal = cluster.journal(1);
    let replay = replay_request("account-1", strong());
    for bad in [
        v1::ReplayRequest { from: -1, ..replay.clone() },
        v1::ReplayRequest { to: -1, ..replay.clone() },
        v1::ReplayRequest { max: -1, ..replay.clone() },
        v1::ReplayRequest { from: 0, to: 0, max: 0, ..replay.clone() },
        v1::ReplayRequest { to: i64::MIN, ..replay.clone() },
        v1::ReplayRequest { persistence_id: String::new(), ..replay },
    ] {
        assert_eq!(reason(journal.replay(bad).await), Reason::Invalid);
    }
    let delete = v1::DeleteToRequest {
        persistence_id: "account-1".into(),
        to: -1,
        permanent: false,
        writer_id: String::new(),
        epoch: None,
        revisions: None,
    };
    assert_eq!(reason(journal.delete_to(delete.clone()).await), Reason::Invalid);
    let everything = journal.delete_to(v1::DeleteToRequest { to: i64::MAX, ..delete }).await.expect("is clamped").into_inner();
    assert_eq!((everything.deleted_to, everything.highest), (0, 0));
    // The maximum sequence number is valid, although nothing can follow it.
    let mut last = write_request("account-2", 1, b"x");
    last.after = None;
    last.atomic_writes[0].events[0].sequence_number = i64::MAX;
    assert_eq!(journal.write(last).await.expect("is stored").into_inner().highest, i64::MAX);
    let (events, end) = cluster.replay(1, "account-2", strong()).await;
    assert_eq!((events.len(), end.highest), (1, i64::MAX));
    let behind = v1::FollowRequest { persistence_id: "account-2".into(), from: i64::MAX };
    let mut stream = journal.follow(behind).await.expect("opens").into_inner();
    assert_eq!(stream.message().await.expect("the stream continues").expect("the event").followed_to, i64::MAX);
    assert_serves(&cluster, 1).await;
}

#[tokio::test]
async fn persistence_ids_are_checked_against_limits_but_not_normalized() {
    let cluster = node().await;
    for (name, expected) in [
        (String::new(), Reason::Invalid),
        (" \t".into(), Reason::Invalid),
        ("x".repeat(1025), Reason::TooLarge),
        ("x".repeat(64 * 1024), Reason::TooLarge),
    ] {
        assert_eq!(reason(cluster.journal(1).write(write_request(&name, 1, b"x")).await), expected, "{} bytes", name.len());
    }
    for name in ["\0", "a\0b", "a", "é", "e\u{301}", &"x".repeat(1024)] {
        assert_eq!(cluster.write(name, 1, name.as_bytes()).await.highest, 1, "{name:?} is a journal of its own");
    }
    for name in ["\0", "a\0b", "a", "é", "e\u{301}"] {
        assert_eq!(cluster.payloads(1, name).await, [name.as_bytes()]);
    }
}

#[tokio::test]
async fn malformed_peer_address_is_invalid_rather_than_unavailable() {
    let cluster = node().await;
    for peer_address in ["x", "127.0.0.1:99999"] {
        let added = cluster.admin(1).add(v1::AddRequest { peer_address: peer_address.to_owned() }).await;
        assert_eq!(reason(added), Reason::Invalid, "{peer_address}");
    }
}

#[tokio::test]
async fn empty_and_oversized_writes_get_a_response() {
    let cluster = node().await;
    let none = v1::WriteRequest { atomic_writes: vec![v1::AtomicWrite::default()], ..write_request("account-1", 1, b"") };
    assert_eq!(reason(cluster.journal(1).write(none).await), Reason::Invalid, "an atomic write without events");
    assert_eq!(cluster.write("account-1", 1, b"").await.highest, 1, "an empty payload is a payload");
    let many = v1::WriteRequest { atomic_writes: vec![v1::AtomicWrite::default(); 1001], ..write_request("account-1", 2, b"") };
    assert_eq!(reason(cluster.journal(1).write(many).await), Reason::TooLarge);
    let large = write_request("account-1", 2, &vec![7; 5 * 1024 * 1024]);
    assert_eq!(reason(cluster.journal(1).write(large).await), Reason::TooLarge);
    let largest = write_request("account-1", 2, &vec![7; 4 * 1024 * 1024 - 1024]);
    cluster.journal(1).write(largest).await.expect("fits");
    let over_all = write_request("account-1", 3, &vec![7; 9 * 1024 * 1024]);
    assert_eq!(reason(cluster.journal(1).write(over_all.clone()).await), Reason::TooLarge, "as a message");
    let kind = Some(v1::pipeline_request::request::Kind::Write(over_all.into()));
    let message = v1::PipelineRequest { requests: vec![v1::pipeline_request::Request { request_id: 1, kind }] };
    let mut responses = cluster.journal(1).pipeline(futures::stream::iter([message])).await.expect("opens").into_inner();
    assert_eq!(reason(responses.message().await), Reason::TooLarge, "in a pipeline");
    assert_serves(&cluster, 1).await;
}

#[tokio::test]
async fn malformed_messages_are_rejected_with_a_status() {
    let cluster = node().await;
    let invalid_utf8 = [0x0a, 2, 0xff, 0xfe];
    let cut_field = [0x0a, 200];
    for (what, body) in [
        ("a name that is not UTF-8", well_framed(&invalid_utf8)),
        ("a field that is longer than its message", well_framed(&cut_field)),
        ("a length of 4 GiB", message(u32::MAX, b"x")),
        ("a length above the limit", message(9 * 1024 * 1024, b"x")),
        ("a message that ends early", message(100, b"only ten b")),
        ("a prefix that ends early", vec![0, 0]),
        ("a compressed message without negotiated compression", [vec![1], well_framed(b"x")[1..].to_vec()].concat()),
        ("nothing at all", vec![]),
    ] {
        for port in PORTS {
            let (http, grpc) = call(&cluster, port, post(port.method(), GRPC), vec![body.clone().into()]).await;
            assert_eq!(http, 200, "{what}");
            match port {
                Port::Client => assert_eq!(grpc.as_deref(), Some("3"), "an invalid argument: {what}"),
                Port::Peer => assert!(grpc.as_deref().is_some_and(|status| status != "0"), "{what}: {grpc:?}"),
            }
        }
    }
    assert_serves(&cluster, 1).await;
}

#[tokio::test]
async fn unknown_methods_and_content_types_are_rejected() {
    let cluster = node().await;
    let unimplemented = Some("12".to_owned());
    for port in PORTS {
        // Includes a method of the other port.
        let others = if port == Port::Client { VOTE } else { WRITE };
        for path in ["/cairn.v1.Journal/Nothing", "/cairn.peer.v1.Peer/Nothing", "/nobody.Knows/This", others] {
            let response = call(&cluster, port, post(path, GRPC), vec![well_framed(b"").into()]).await;
            assert_eq!(response, (200, unimplemented.clone()), "{port:?} {path}");
        }
        let (http, grpc) = call(&cluster, port, post(port.method(), "text/html"), vec![well_framed(b"").into()]).await;
        assert!(http != 200 || grpc.is_some_and(|status| status != "0"), "{port:?}");
    }
    assert_serves(&cluster, 1).await;
}

#[tokio::test]
async fn million_unknown_fields_are_skipped() {
    let cluster = node().await;
    // Repeats field 1000, a varint.
    let fields = [0xc0, 0x3e, 0x01].repeat(1_000_000);
    let (http, grpc) = call(&cluster, Port::Client, post(WRITE, GRPC), vec![well_framed(&fields).into()]).await;
    assert_eq!((http, grpc.as_deref()), (200, Some("3")), "an invalid argument: the persistence id is missing");
    let (http, grpc) = call(&cluster, Port::Peer, post(VOTE, GRPC), vec![well_framed(&fields).into()]).await;
    assert_eq!((http, grpc.as_deref()), (200, Some("7")), "permission denied: the sender is not identified");
    assert_serves(&cluster, 1).await;
}

#[tokio::test]
async fn request_split_into_one_byte_frames_is_accepted() {
    use prost::Message;
    let cluster = node().await;
    let body = well_framed(&write_request("account-1", 1, b"x").encode_to_vec());
    let bytes: Vec<_> = body.into_iter().map(|byte| Bytes::copy_from_slice(&[byte])).collect();
    assert_eq!(call(&cluster, Port::Client, post(WRITE, GRPC), bytes.clone()).await, (200, Some("0".into())));
    assert_eq!(call(&cluster, Port::Peer, post(VOTE, GRPC), bytes).await.0, 200, "rejected, but parsed as a request");
    assert_eq!(cluster.payloads(1, "account-1").await, [b"x"]);
}

#[tokio::test]
async fn oversized_headers_are_rejected() {
    let cluster = node().await;
    for port in PORTS {
        let mut request = post(port.method(), GRPC);
        request.headers_mut().insert("x-large", "x".repeat(64 * 1024).parse().expect("a value"));
        let mut client = http2(&cluster, port).await;
        let refused = match client.send_request(request, true) {
            Err(_) => true,
            Ok((response, _)) => response.await.is_ok_and(|response| response.status() == 431) || client.ready().await.is_err(),
        };
        assert!(refused, "{port:?}");
    }
    assert_serves(&cluster, 1).await;
}

#[tokio::test]
async fn reset_flood_closes_the_connection() {
    let cluster = node().await;
    for port in PORTS {
        assert!(is_disconnected(&cluster, port, preface(), 50_000, |index| cancelled_call(port, index)).await, "{port:?}");
    }
    assert_serves(&cluster, 1).await;
}

/// The frames of an RPC that is opened and reset.
fn cancelled_call(port: Port, index: u32) -> Vec<u8> {
    let stream = index * 2 + 1;
    [frame(1, 4, stream, &header_block(port.method())), frame(3, 0, stream, &8u32.to_be_bytes())].concat()
}

#[tokio::test]
async fn rpcs_cancelled_during_a_node_pause_do_not_close_the_connection() {
    const CALLS: u32 = 200;
    const LAST: u32 = 2 * CALLS + 1;
    let cluster = node().await;
    for port in PORTS {
        let mut io = connect(&cluster, port).await;
        let cancelled = (0..CALLS).flat_map(|index| cancelled_call(port, index)).collect();
        io.write_all(&[preface(), cancelled, frame(1, 5, LAST, &header_block(port.method()))].concat()).await.expect("is sent");
        let mut head = [0; 9];
        while head[5..] != LAST.to_be_bytes() {
            io.read_exact(&mut head).await.expect("the last RPC gets a response");
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            io.read_exact(&mut vec![0; length as usize]).await.expect("a whole frame");
        }
    }
}

#[tokio::test]
async fn endless_headers_close_the_connection() {
    let cluster = node().await;
    // 256 MiB of continuation.
    let filler = [&[0, 1, b'x', 127, 0][..], &[b'y'; 127]].concat();
    let continuation = frame(9, 0, 1, &filler.repeat(100));
    for port in PORTS {
        let opening = [preface(), frame(1, 0, 1, &header_block(port.method()))].concat();
        assert!(is_disconnected(&cluster, port, opening, 20_000, |_| continuation.clone()).await, "{port:?}");
    }
    assert_serves(&cluster, 1).await;
}

#[tokio::test]
async fn truncated_frame_times_out() {
    let cluster = node_with(|settings| {
        settings.limits.keepalive_interval_ms = 300;
        settings.limits.keepalive_timeout_ms = 300;
    })
    .await;
    let cut = |bytes: &[u8]| bytes[..bytes.len() / 2].to_vec();
    for port in PORTS {
        for frame in [cut(&frame(1, 4, 1, &header_block(port.method()))), frame(0, 0, 1, &[0; 3])[..4].to_vec()] {
            let mut io = connect(&cluster, port).await;
            io.write_all(&[preface(), frame].concat()).await.expect("is written");
            assert!(is_closed(&mut io).await, "{port:?}");
        }
    }
    assert_serves(&cluster, 1).await;
}

#[tokio::test]
async fn non_http2_connection_is_closed() {
    let cluster = node().await;
    for garbage in
        [&b"GET / HTTP/1.1\r\nHost: node\r\n\r\n"[..], &[0xff; 4096], b"PRI * HTTP/2.0\r\n\r\nXX\r\n\r\n\0\0\0\0\0\0\0\0\0"]
    {
        for port in PORTS {
            let mut io = connect(&cluster, port).await;
            io.write_all(garbage).await.expect("is written");
            assert!(is_closed(&mut io).await, "{port:?}");
        }
    }
    assert_serves(&cluster, 1).await;
}

#[tokio::test]
async fn idle_connections_are_limited_and_time_out() {
    let cluster = node_with(|settings| {
        settings.limits.connections_max = 32;
        settings.limits.handshake_deadline_ms = 300;
    })
    .await;
    for port in PORTS {
        let mut idle = Vec::new();
        for _ in 0..10_000 {
            idle.push(connect(&cluster, port).await);
        }
        for mut io in idle {
            assert!(is_closed(&mut io).await, "{port:?}");
        }
    }
    assert_serves(&cluster, 1).await;
}

/// A client with a receive window of 0.
async fn stalled_client(cluster: &Cluster) -> (h2::client::SendRequest<Bytes>, JoinHandle<Result<(), h2::Error>>) {
    let (client, connection) = h2::client::Builder::new()
        .initial_window_size(0)
        .handshake::<_, Bytes>(connect(cluster, Port::Client).await)
        .await
        .expect("handshake succeeds");
    let connection = tokio::spawn(connection);
    (client.ready().await.expect("is ready"), connection)
}

#[tokio::test]
async fn stalled_reader_loses_its_permit_without_blocking_others() {
    use prost::Message;
    let cluster = node_with(|settings| {
        settings.limits.replays_max = 1;
        settings.limits.stalled_reader_ms = 300;
    })
    .await;
    for number in 1..=8 {
        let write = write_request("large", number, &vec![number as u8; 1024 * 1024]);
        cluster.journal(1).write(write).await.expect("is stored");
    }
    let (mut client, connection) = stalled_client(&cluster).await;
    let (response, mut stream) = client.send_request(post("/cairn.v1.Journal/Replay", GRPC), false).expect("is sent");
    stream.send_data(well_framed(&replay_request("large", strong()).encode_to_vec()).into(), true).expect("is sent");
    let response = response.await.expect("response headers arrive");
    assert_eq!(reason(cluster.journal(1).replay(replay_request("large", strong())).await), Reason::Overloaded, "one at a time");
    let list = v1::ListRequest { limit: 1, ..v1::ListRequest::default() };
    assert_eq!(reason(cluster.journal(1).list(list).await), Reason::Overloaded, "a listing needs a replay permit too");
    assert_serves(&cluster, 1).await;
    eventually("the permit is released", async || {
        cluster.journal(1).replay(replay_request("large", strong())).await.ok().map(|_| ())
    })
    .await;
    drop((response, client));
    connection.abort();
}

#[tokio::test]
async fn pipeline_is_not_read_while_its_responses_are_unconsumed() {
    use prost::Message;
    use v1::pipeline_request::{Request, request::Kind};
    const ATOMIC_WRITES: usize = 1_000;
    const WRITES: u64 = 10;
    // The window fits the response to one write, but not to two.
    let cluster = node_with(|settings| settings.limits.pipeline_requests_max = ATOMIC_WRITES + 1).await;
    let (mut client, connection) = stalled_client(&cluster).await;
    let (response, mut stream) = client.send_request(post("/cairn.v1.Journal/Pipeline", GRPC), false).expect("is sent");
    for number in 1..=WRITES {
        let atomic_writes = (1..=ATOMIC_WRITES as i64).map(|number| v1::AtomicWrite { events: vec![event(number, b"")] });
        let write =
            v1::WriteRequest { atomic_writes: atomic_writes.collect(), ..write_request(&format!("journal-{number}"), 1, b"") };
        let message =
            v1::PipelineRequest { requests: vec![Request { request_id: number, kind: Some(Kind::Write(write.into())) }] };
        stream.send_data(well_framed(&message.encode_to_vec()).into(), false).expect("is sent");
    }
    let highest = async |persistence_id: &str| {
        let request =
            v1::HighestRequest { persistence_id: persistence_id.into(), freshness: Some(strong()), acknowledged_only: false };
        cluster.journal(1).highest(request).await.expect("is read").into_inner().highest
    };
    eventually("the second is stored", async || (highest("journal-2").await > 0).then_some(())).await;
    // A few more are read because the connection buffers responses. If the node kept reading, it would have stored the last write
    // before these.
    for number in 1..=100 {
        cluster.write("witness", number, b"x").await;
    }
    assert_eq!(highest(&format!("journal-{WRITES}")).await, 0);
    drop((response, client));
    connection.abort();
}

#[tokio::test]
async fn overload_rejects_the_excess_and_completes_admitted_writes() {
    let cluster = node_with(|settings| {
        settings.limits.in_flight_bytes_max = 8 * 1024 * 1024;
        settings.limits.in_flight_commands_max = 64;
    })
    .await;
    cluster.hold_syncs(&[1]);
    let data = vec![1; 1024 * 1024];
    let writes = (0..100).map(|number| {
        let mut journal = cluster.journal(1);
        let write = write_request(&format!("journal-{number}"), 1, &data);
        // Nothing commits until the first refusal.
        let cluster = &cluster;
        async move { journal.write(write).await.inspect_err(|_| cluster.hold_syncs(&[])) }
    });
    let outcomes = futures::future::join_all(writes).await;
    let (stored, refused): (Vec<_>, Vec<_>) = outcomes.into_iter().partition(Result::is_ok);
    assert!(!stored.is_empty() && !refused.is_empty(), "{} stored, {} refused", stored.len(), refused.len());
    for outcome in refused {
        assert_eq!(reason(outcome), Reason::Overloaded);
    }
    assert_serves(&cluster, 1).await;
}
