//! Shared test helpers.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use cairn_client::memory::{Fault, MemoryCairn};
use cairn_client::{Cairn, Connector, Event, Payload, PersistenceId, SequenceNumber, StoredEvent, Write, WriterId};
use cairn_machine::Command;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::time::Instant;

pub async fn events(cairn: &Cairn, name: &str) -> Vec<StoredEvent> {
    cairn.journal(name).unwrap().replay(..).start().collect_all().await.unwrap()
}

pub async fn payloads(cairn: &Cairn, name: &str) -> Vec<String> {
    let text = |stored: StoredEvent| String::from_utf8(stored.event.payload.bytes.to_vec()).unwrap();
    events(cairn, name).await.into_iter().map(text).collect()
}

/// Injects a fault into each write, chosen by its index in arrival order at the leader. Returns the count of writes.
pub fn fault_writes(cluster: &MemoryCairn, choose: impl Fn(usize) -> Fault + Send + 'static) -> Arc<AtomicUsize> {
    let seen = Arc::new(AtomicUsize::new(0));
    let counter = seen.clone();
    cluster.inject(move |command| match command {
        Command::Write(_) => choose(counter.fetch_add(1, Ordering::Relaxed)),
        _ => Fault::None,
    });
    seen
}

/// Faults that make a command's retry arrive after another client's command. The first attempt of a matching command is applied,
/// but its response is lost. Retries are dropped until `is_due` is set.
pub fn retry_after_other_command(
    is_due: Arc<AtomicBool>,
    is_target: impl Fn(&Command) -> bool + Send + 'static,
) -> impl FnMut(&Command) -> Fault + Send + 'static {
    let mut attempts = 0;
    move |command| {
        if !is_target(command) {
            return Fault::None;
        }
        attempts += 1;
        match (attempts, is_due.load(Ordering::Relaxed)) {
            (1, _) => Fault::LoseAnswer,
            (_, false) => Fault::LoseRequest,
            (_, true) => Fault::None,
        }
    }
}

/// A write of the first event of `journal-{journal}`.
pub fn first_write(journal: u32, payload: Payload) -> Write {
    Write {
        persistence_id: PersistenceId::new(format!("journal-{journal}")).unwrap(),
        writer: WriterId::new("writer").unwrap(),
        epoch: None,
        after: Some(SequenceNumber(0)),
        atomic_writes: vec![vec![Event { sequence_number: SequenceNumber(1), payload, ..Event::default() }]],
    }
}

/// The payloads "0", "1" and so on.
pub fn numbered(count: usize) -> Vec<String> {
    (0..count).map(|index| index.to_string()).collect()
}

/// A connection that delays everything from the node by `latency`.
pub async fn late_connection(node: MemoryCairn, address: String, latency: Duration) -> io::Result<DuplexStream> {
    let (mut from_node, mut to_node) = tokio::io::split(node.connect(address).await?);
    let (near, far) = tokio::io::duplex(64 * 1024);
    let (mut from_client, mut to_client) = tokio::io::split(far);
    let (pieces, mut in_transit) = mpsc::unbounded_channel();
    tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_node).await });
    tokio::spawn(async move {
        let mut piece = vec![0; 16 * 1024];
        while let Ok(len @ 1..) = from_node.read(&mut piece).await {
            if pieces.send((Instant::now() + latency, piece[..len].to_vec())).is_err() {
                return;
            }
        }
    });
    tokio::spawn(async move {
        while let Some((due, piece)) = in_transit.recv().await {
            tokio::time::sleep_until(due).await;
            if to_client.write_all(&piece).await.is_err() {
                return;
            }
        }
    });
    Ok(near)
}

/// Connections that each carry at most `piece_bytes` from the client per 8 ms. `sent` counts the bytes of all of them.
pub fn slow_connector(cluster: &MemoryCairn, piece_bytes: usize, sent: Arc<AtomicUsize>) -> impl Connector + use<> {
    buffering_connector(cluster, piece_bytes, 16 * 1024, sent)
}

/// Like [`slow_connector`], for a link that buffers `buffer_bytes` before the client blocks.
pub fn buffering_connector(
    cluster: &MemoryCairn,
    piece_bytes: usize,
    buffer_bytes: usize,
    sent: Arc<AtomicUsize>,
) -> impl Connector + use<> {
    let cluster = cluster.clone();
    move |address: String| {
        let (connecting, sent) = (cluster.connect(address), sent.clone());
        async move {
            let (mut from_node, mut to_node) = tokio::io::split(connecting.await?);
            let (near, far) = tokio::io::duplex(buffer_bytes);
            let (mut from_client, mut to_client) = tokio::io::split(far);
            tokio::spawn(async move { tokio::io::copy(&mut from_node, &mut to_client).await });
            tokio::spawn(async move {
                let mut piece = vec![0; piece_bytes];
                while let Ok(len @ 1..) = from_client.read(&mut piece).await {
                    sent.fetch_add(len, Ordering::Relaxed);
                    tokio::time::sleep(Duration::from_millis(8)).await;
                    if to_node.write_all(&piece[..len]).await.is_err() {
                        return;
                    }
                }
            });
            Ok::<_, io::Error>(near)
        }
    }
}
