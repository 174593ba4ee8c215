//! A raw HTTP/2 client that sends arbitrary frames to the client and peer ports.

use bytes::Bytes;
use cairn_node::{Io, Network};
use h2::client::SendRequest;
use http::{HeaderMap, Request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{Cluster, WAIT_MAX, client_address, peer_address};

/// A gRPC port of the test's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    Client,
    Peer,
}

pub const PORTS: [Port; 2] = [Port::Client, Port::Peer];

impl Port {
    pub fn address(self) -> String {
        match self {
            Self::Client => client_address(1),
            Self::Peer => peer_address(1),
        }
    }

    /// The path of an RPC that this port serves.
    pub fn method(self) -> &'static str {
        match self {
            Self::Client => WRITE,
            Self::Peer => VOTE,
        }
    }
}

pub async fn connect(cluster: &Cluster, port: Port) -> Io {
    cluster.network.connect(&port.address()).await.expect("connects")
}

/// An HTTP/2 connection whose requests the test writes itself.
pub async fn http2(cluster: &Cluster, port: Port) -> SendRequest<Bytes> {
    let (client, connection) = h2::client::handshake(connect(cluster, port).await).await.expect("handshake succeeds");
    tokio::spawn(connection);
    client.ready().await.expect("is ready")
}

pub fn post(path: &str, content_type: &str) -> Request<()> {
    Request::post(format!("http://node{path}"))
        .header("content-type", content_type)
        .header("te", "trailers")
        .body(())
        .expect("valid")
}

/// Sends a request and returns the HTTP status and the gRPC status, taken from the headers or the trailers.
pub async fn call(cluster: &Cluster, port: Port, request: Request<()>, body: Vec<Bytes>) -> (u16, Option<String>) {
    let mut client = http2(cluster, port).await;
    let (response, mut stream) = client.send_request(request, false).expect("is sent");
    for part in body {
        stream.reserve_capacity(part.len());
        stream.send_data(part, false).expect("is sent");
    }
    stream.send_data(Bytes::new(), true).expect("is sent");
    let responded = async {
        let response = response.await.expect("a response");
        let grpc = |headers: &HeaderMap| headers.get("grpc-status").map(|value| value.to_str().expect("digits").to_owned());
        let (status, in_headers) = (response.status().as_u16(), grpc(response.headers()));
        let mut body = response.into_body();
        while let Some(data) = body.data().await {
            let data = data.expect("data");
            body.flow_control().release_capacity(data.len()).expect("was received");
        }
        let trailers = body.trailers().await.expect("trailers");
        (status, in_headers.or_else(|| trailers.as_ref().and_then(grpc)))
    };
    tokio::time::timeout(WAIT_MAX, responded).await.expect("in time")
}

/// A gRPC message whose length prefix may be wrong.
pub fn message(claimed: u32, bytes: &[u8]) -> Vec<u8> {
    let mut message = vec![0];
    message.extend_from_slice(&claimed.to_be_bytes());
    message.extend_from_slice(bytes);
    message
}

pub fn well_framed(bytes: &[u8]) -> Vec<u8> {
    message(bytes.len() as u32, bytes)
}

pub const WRITE: &str = "/cairn.v1.Journal/Write";
pub const VOTE: &str = "/cairn.peer.v1.Peer/Vote";
pub const GRPC: &str = "application/grpc";

/// One HTTP/2 frame.
pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    frame.extend_from_slice(&[kind, flags]);
    frame.extend_from_slice(&stream.to_be_bytes());
    frame.extend_from_slice(payload);
    frame
}

/// The HTTP/2 connection preface.
pub fn preface() -> Vec<u8> {
    [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(4, 0, 0, &[])].concat()
}

/// The uncompressed header block of an RPC.
pub fn header_block(path: &str) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", "node"),
        ("content-type", GRPC),
        ("te", "trailers"),
    ] {
        block.push(0);
        for text in [name, value] {
            block.push(text.len() as u8);
            block.extend_from_slice(text.as_bytes());
        }
    }
    block
}

/// Floods a port with `count` generated frames. Returns true if the node closed the connection first.
pub async fn is_disconnected(
    cluster: &Cluster,
    port: Port,
    opening: Vec<u8>,
    count: u32,
    frames: impl Fn(u32) -> Vec<u8>,
) -> bool {
    let (mut reader, mut writer) = tokio::io::split(connect(cluster, port).await);
    let flood = async {
        writer.write_all(&opening).await?;
        for index in 0..count {
            writer.write_all(&frames(index)).await?;
        }
        std::io::Result::Ok(())
    };
    let read = async {
        let mut buffer = vec![0; 64 * 1024];
        while reader.read(&mut buffer).await.is_ok_and(|read| read > 0) {}
    };
    let ended = tokio::time::timeout(WAIT_MAX, async { tokio::join!(flood, read).0 }).await;
    ended.expect("in time").is_err()
}
