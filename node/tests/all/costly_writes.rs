//! Writes with many tags must not hold up the small writes of their shard.

use cairn_api::v1::{self, Failure, Reason};
use cairn_testkit::{Cluster, event, eventually, single_node, write_request};
use futures::future::join_all;

fn tagged(persistence_id: &str, events: i64) -> v1::WriteRequest {
    let tags: Vec<_> = (0..64).map(|tag| format!("{tag:02}")).collect();
    let events = (1..=events).map(|number| v1::Event { tags: tags.clone(), ..event(number, b"") }).collect();
    v1::WriteRequest { atomic_writes: vec![v1::AtomicWrite { events }], ..write_request(persistence_id, 1, b"") }
}

#[tokio::test]
async fn small_writes_pass_while_costly_ones_wait_for_a_flush_or_are_overloaded() {
    const WRITERS: usize = 30;
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    let leader = cluster.leader(0).await;
    let term = cluster.node(leader).status()[0].term;
    let write = async |request: v1::WriteRequest| cluster.journal(leader).write(request).await;
    // The first write looks the journal up in the engine. Later ones need only memory.
    write(write_request("small", 1, b"")).await.expect("is stored");
    for writer in 0..WRITERS {
        write(write_request(&format!("costly-{writer}"), 1, b"")).await.expect("is stored");
    }
    let costly = |writer: usize| {
        let mut request = v1::WriteRequest { after: Some(1), ..tagged(&format!("costly-{writer}"), 1_000) };
        request.atomic_writes[0].events.iter_mut().for_each(|event| event.sequence_number += 1);
        request
    };
    // Stalls the leader's flushes.
    let jobs = &cluster.members[&leader].jobs_allowed;
    let allowed = jobs.forget_permits(usize::MAX);

    let outcomes = join_all((0..WRITERS).map(|writer| write(costly(writer)))).await;
    let mut overloaded = Vec::new();
    for (writer, status) in outcomes.iter().enumerate().filter_map(|(writer, outcome)| Some((writer, outcome.as_ref().err()?))) {
        let failure = Failure::from_status(status).unwrap_or_else(|| panic!("{status:?}"));
        assert!(failure.reason() == Reason::Overloaded && failure.retry_after().is_some(), "{failure:?}");
        overloaded.push(writer);
    }
    assert!((WRITERS / 2..WRITERS).contains(&overloaded.len()), "{overloaded:?}");
    for number in 2..50 {
        write(write_request("small", number, b"")).await.expect("needs no flush");
    }

    jobs.add_permits(allowed);
    let retried = eventually("a costly write is stored", async || write(costly(overloaded[0])).await.ok()).await;
    assert_eq!(retried.into_inner().highest, 1_001);
    assert_eq!(cluster.node(leader).status()[0].term, term);
}

#[tokio::test]
async fn largest_write_is_stored_by_an_idle_node() {
    let (node, mut journal) = single_node().await;
    let response = journal.write(tagged("largest", 10_000)).await.expect("is stored");
    assert_eq!(response.into_inner().highest, 10_000);
    node.shutdown().await;
}
