//! A consumer group with a thousand members and a large backlog must cost the cluster neither a leader nor unbounded memory.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_client::{Cairn, Consumer, Error, Event, PersistenceId, SequenceNumber, Write, WriterId};
use futures::future::try_join_all;
use futures::{TryStreamExt, stream};
use tokio_util::sync::CancellationToken;

use crate::monitoring::metric;
use crate::one_address::make_leader;
use crate::support::{Cluster, DEADLINE, now, wait_for};
use crate::{ClusterDir, MIB, create_cluster, start_with};

/// The variable `GROUP_IDS` overrides it.
const IDS: usize = 1_000_000;
const MEMBERS: usize = 1_000;
const CLIENTS: usize = 50;
/// Each member takes this long for an event, so that the backlog lasts.
const HANDLING: Duration = Duration::from_secs(1);
const CONSUMER_BYTES: u64 = 16 * MIB;
const BUFFER_BYTES: u64 = 64 * MIB;
const STORE_BYTES: u64 = 64 * MIB;

async fn fill(cairn: &Cairn, ids: usize) -> Result<(), Error> {
    let append = async |id: usize| {
        let (persistence_id, writer) = (PersistenceId::new(format!("order|{id}"))?, WriterId::new("test")?);
        let atomic_writes = vec![vec![Event { sequence_number: SequenceNumber(1), ..Event::default() }]];
        cairn.write(&Write { persistence_id, writer, epoch: None, after: None, atomic_writes }).await.map(drop)
    };
    stream::iter((0..ids).map(Ok)).try_for_each_concurrent(1_024, append).await
}

/// Consumes slowly until `leave` is canceled. Returns the ids that it has acknowledged.
async fn member(cairn: Cairn, label: usize, leave: CancellationToken) -> Result<Vec<PersistenceId>, Error> {
    let mut consumer = cairn.consume("g").member(label.to_string()).batch_events_max(1).window(1).start().await?;
    let mut ids = Vec::new();
    while let Some(batch) = leave.run_until_cancelled(consumer.next()).await {
        let batch = batch?.expect("no error has ended the stream");
        leave.run_until_cancelled(tokio::time::sleep(HANDLING)).await;
        ids.extend(batch.events().map(|(id, _)| id.clone()));
        batch.ack();
    }
    consumer.leave().await.map(|()| ids)
}

async fn drain(mut consumer: Consumer, arrived: &mut BTreeSet<PersistenceId>, ids: usize) {
    while arrived.len() < ids {
        let next = tokio::time::timeout(DEADLINE, consumer.next()).await.expect("the other ids arrive");
        let batch = next.expect("the member stays").expect("no error has ended the stream");
        arrived.extend(batch.events().map(|(id, _)| id.clone()));
        batch.ack();
    }
}

/// The most memory that a node's process has had.
fn peak_resident_bytes(cluster: &Cluster, node: usize) -> u64 {
    let id = std::fs::read_to_string(cluster.dir.join(format!("{node}.pid"))).expect("the shell has written it");
    let status = std::fs::read_to_string(format!("/proc/{}/status", id.trim())).expect("the node runs");
    let kilobytes = status.split("VmHWM:").nth(1).and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    kilobytes.expect("the status has VmHWM") * 1024
}

fn terms(cluster: &Cluster) -> [f64; 2] {
    let term = |node, shard| metric(cluster, node, &format!("cairn_raft_term{{shard=\"{shard}\"}}")).expect("it is a metric");
    [0, 1].map(|shard| (1..=3).map(|node| term(node, shard)).fold(0.0, f64::max))
}

#[test]
#[ignore = "takes minutes, and needs an idle machine: run `just large-group`"]
fn thousand_members_cause_no_election_and_stay_within_the_memory_budgets() {
    let ids = std::env::var("GROUP_IDS").map_or(IDS, |ids| ids.parse().expect("GROUP_IDS is a number"));
    let root = ClusterDir::new();
    let mut cluster = create_cluster(&root.cluster());
    let memory = format!("consumer_bytes_max = {CONSUMER_BYTES}\nbuffer_bytes_max = {BUFFER_BYTES}\nstore_bytes = {STORE_BYTES}");
    start_with(&mut cluster, &format!("[raft]\nspread_leaders = false\n[memory]\n{memory}\n"));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
    let connect =
        |cluster: &Cluster| runtime.block_on(Cairn::connect(cluster.endpoints.split(','))).expect("the cluster responds");
    runtime.block_on(fill(&connect(&cluster), ids)).expect("the events are stored");

    // New processes, so that their peaks are those of the group.
    for node in 1..=3 {
        assert_eq!(cluster.stop_node(node), Some(0));
        let file = cluster.dir.join(format!("{node}.pid")).display().to_string();
        cluster.start_node_under(node, &["sh", "-c", r#"echo $$ > "$0"; exec "$@""#, &file]);
        cluster.ready();
    }
    make_leader(&cluster, 1);
    cluster.ready();
    let (terms_before, resident_before) = (terms(&cluster), [1, 2, 3].map(|node| peak_resident_bytes(&cluster, node)));
    cluster.run(&["consumer", "create", "g"]).ok();

    let clients = Vec::from_iter((0..CLIENTS).map(|_| connect(&cluster)));
    let (mut arrived, mut buffered_max) = (BTreeSet::new(), 0.0_f64);
    let mut wait_for_members = |leader: u64, count: usize| {
        let mut print_at = now();
        wait_for(&format!("{count} members get events from node {leader}"), || {
            let buffered = (1..=3).map(|node| metric(&cluster, node, "cairn_consumer_buffer_bytes").expect("it is a metric"));
            buffered_max = buffered.fold(buffered_max, f64::max);
            let group = runtime.block_on(clients[0].group("g").describe()).ok()?;
            let served = group.members.iter().filter(|member| member.acknowledged_events > 0).count();
            if now() >= print_at {
                println!(
                    "node {}: {} members, {served} served, lag {}",
                    group.coordinator,
                    group.members.len(),
                    group.lag_events
                );
                print_at = now() + 5 * HANDLING;
            }
            // With 1,024 slices, a member may own only one, and have to wait for its events.
            (group.coordinator == leader && group.members.len() == count && served >= count / 2).then_some(())
        });
    };
    for (leader, successor) in [(1, 2), (2, 3)] {
        let leave = CancellationToken::new();
        let join = |label: usize| {
            let member = member(clients[label % CLIENTS].clone(), label, leave.clone());
            runtime.spawn(async { member.await.expect("no member fails") })
        };
        let members = Vec::from_iter((0..MEMBERS).map(join));
        wait_for_members(leader, MEMBERS);
        cluster.run(&["cluster", "transfer-leader", "--to", &successor.to_string()]).ok();
        wait_for_members(successor, MEMBERS);
        leave.cancel();
        arrived.extend(runtime.block_on(try_join_all(members)).expect("no member panics").into_iter().flatten());
        wait_for_members(successor, 0);
    }
    assert!(arrived.len() < ids / 2, "the backlog has not lasted: raise GROUP_IDS");
    let last = runtime.block_on(clients[0].consume("g").start()).expect("it joins");
    runtime.block_on(drain(last, &mut arrived, ids));

    let resident = [1, 2, 3].map(|node| peak_resident_bytes(&cluster, node));
    let in_mib = |bytes: [u64; 3]| bytes.map(|bytes| bytes / MIB);
    println!("read ahead {buffered_max} bytes; peak RSS from {:?} to {:?} MiB", in_mib(resident_before), in_mib(resident));
    assert_eq!(terms(&cluster), terms_before.map(|term| term + 2.0), "only the two transfers begin a term");
    assert!(buffered_max > 0.0 && buffered_max <= CONSUMER_BYTES as f64);
    for (before, after) in resident_before.into_iter().zip(resident) {
        assert!(after <= before + CONSUMER_BYTES + BUFFER_BYTES + STORE_BYTES);
    }
}
