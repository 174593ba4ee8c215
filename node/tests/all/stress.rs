//! Many tasks on many threads write through one node concurrently. Group commit must route each reply to its own caller.

use std::collections::BTreeSet;

use cairn_client::Cairn;
use cairn_node::{Components, Node, Settings};
use cairn_testkit::client_of;

/// Tasks that write to a journal of their own.
const OWNERS: u64 = 48;
/// Tasks that claim one journal from each other.
const CONTENDERS: u64 = 8;
/// Events that each owner writes, some in batches.
const EVENTS: u64 = 120;

/// Writes an owner's events and returns their acknowledged positions.
async fn own(cairn: Cairn, number: u64) -> Vec<u64> {
    let mut writer = cairn.journal(format!("own-{number}")).expect("a name").claim().await.expect("is claimed");
    let mut positions = Vec::new();
    let mut written = 0;
    while written < EVENTS {
        let count = 1 + (number + written) % 4;
        let payloads: Vec<Vec<u8>> = (written..written + count).map(|event| format!("{number} {event}").into_bytes()).collect();
        let appended = writer.append_all(payloads).await.expect("is stored");
        positions.extend(appended.position.0..appended.position.0 + count);
        written += count;
    }
    positions
}

/// Repeatedly claims the contested journal and writes to it. Returns the acknowledged events.
async fn contender(cairn: Cairn, number: u64) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for round in 0..20 {
        let journal = cairn.journal("rivals").expect("a name");
        let Ok(mut writer) = journal.claim().await else { continue };
        for event in 0..3 {
            let payload = format!("{number} {round} {event}");
            match writer.append(payload.clone().into_bytes()).await {
                Ok(_) => acknowledged.push(payload),
                Err(error) if error.is_definite() => break,
                Err(error) => panic!("a live single node knows every outcome: {error}"),
            }
        }
    }
    acknowledged
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_writes_are_stored_once_at_distinct_positions() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut settings = Settings::embedded(Some(folder.path().join("data")));
    settings.cluster.shards = Some(1);
    let node = Node::start(settings, Components::files().expect("components")).await.expect("starts");
    let cairn = client_of(&node).await;
    let owners: Vec<_> = (0..OWNERS).map(|number| tokio::spawn(own(cairn.clone(), number))).collect();
    let contenders: Vec<_> = (0..CONTENDERS).map(|number| tokio::spawn(contender(cairn.clone(), number))).collect();
    let mut positions = Vec::new();
    for owner in owners {
        positions.extend(owner.await.expect("no panic"));
    }
    let mut acknowledged = BTreeSet::new();
    for contender in contenders {
        acknowledged.extend(contender.await.expect("no panic"));
    }
    for number in 0..OWNERS {
        let stored = cairn_testkit::payloads(&cairn, &format!("own-{number}")).await;
        let expected: Vec<_> = (0..stored.len()).map(|event| format!("{number} {event}").into_bytes()).collect();
        assert!(stored.len() as u64 >= EVENTS && stored == expected, "journal {number}");
    }
    let contenders: Vec<_> = cairn_testkit::payloads(&cairn, "rivals").await;
    let stored: BTreeSet<_> = contenders.iter().map(|bytes| String::from_utf8_lossy(bytes).into_owned()).collect();
    assert_eq!(stored, acknowledged, "exactly the acknowledged events are stored");
    assert_eq!(stored.len(), contenders.len(), "nothing is there twice");
    let distinct: BTreeSet<u64> = positions.iter().copied().collect();
    assert_eq!(distinct.len(), positions.len(), "no two events have the same position");
    node.shutdown().await;
}
