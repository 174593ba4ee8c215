//! The allocations that a write causes on a leader and in the client. `--nocapture` prints them.
//!
//! The file has a single test, because the allocator counts for the whole process.

use std::alloc::System;

use bytes::Bytes;
use cairn_api::v1::journal_client::JournalClient;
use cairn_api::v1::pipeline_request::{Request, request};
use cairn_api::v1::pipeline_response::response;
use cairn_api::v1::{self, write_outcome};
use cairn_client::{Cairn, NewEvent, PersistenceId, SequenceNumber, Write};
use cairn_testkit::{client_of, single_node, write_request};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use uuid::Uuid;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const WRITERS: u64 = 128;
const ROUNDS: u64 = 20;
const PAYLOAD: &[u8] = &[7; 256];

fn journal(load: &str, run: u64, writer: u64) -> String {
    format!("{load}|{}", Uuid::from_u64_pair(run, writer))
}

async fn count(work: impl Future) -> usize {
    let region = Region::new(ALLOCATOR);
    work.await;
    region.change().allocations + region.change().reallocations
}

/// Sends prepared messages of tagged events, so that nearly all allocations are the leader's.
async fn leader(mut journals: JournalClient<Channel>, run: u64) -> usize {
    let request = |number: u64, request_id| {
        let mut write = write_request(&journal("leader", run, request_id), number.cast_signed(), PAYLOAD);
        write.atomic_writes[0].events[0].tags.push(format!("carts-{}", request_id % 50));
        Request { request_id, kind: Some(request::Kind::Write(write.into())) }
    };
    let message = |number| v1::PipelineRequest { requests: (0..WRITERS).map(|writer| request(number, writer)).collect() };
    // Encoding clones each `Bytes`, and the first clone allocates.
    let messages = (1..=ROUNDS).map(message).collect::<Vec<_>>().clone();
    let (sender, requests) = tokio::sync::mpsc::unbounded_channel();
    let mut responses = journals.pipeline(UnboundedReceiverStream::new(requests)).await.expect("opens").into_inner();
    let work = async {
        for message in messages {
            sender.send(message).expect("is open");
            let responses = responses.message().await.expect("continues").expect("has not ended").responses;
            assert_eq!(responses.len() as u64, WRITERS);
            for response in responses {
                let Some(response::Kind::Write(write)) = response.kind else { panic!("{response:?}") };
                assert!(matches!(write.outcomes[0].kind, Some(write_outcome::Kind::Stored(_))), "{write:?}");
            }
        }
    };
    count(work).await
}

async fn write(cairn: &Cairn, run: u64) -> usize {
    let mut tasks = JoinSet::new();
    for writer in 0..WRITERS {
        let mut write = Write {
            persistence_id: PersistenceId::new(journal("write", run, writer)).expect("is valid"),
            writer: Uuid::nil().into(),
            epoch: None,
            after: None,
            atomic_writes: vec![vec![NewEvent::from(PAYLOAD).numbered(SequenceNumber(1))]],
        };
        let cairn = cairn.clone();
        tasks.spawn(async move {
            for number in (1..=ROUNDS).map(SequenceNumber) {
                write.atomic_writes[0][0].sequence_number = number;
                assert_eq!(cairn.write(&write).await.expect("has a reply").all_stored(), Ok(number));
            }
        });
    }
    count(tasks.join_all()).await
}

async fn append(cairn: &Cairn, run: u64) -> usize {
    let mut claimed = Vec::new();
    for writer in 0..WRITERS {
        let mut writer = cairn.journal(journal("append", run, writer)).expect("is valid").claim().await.expect("is free");
        // The first write also finds the leader.
        writer.append(Bytes::new()).await.expect("is stored");
        claimed.push(writer);
    }
    let tasks = claimed.into_iter().map(|mut writer| async move {
        for _ in 0..ROUNDS {
            writer.append(PAYLOAD).await.expect("is stored");
        }
    });
    count(tasks.collect::<JoinSet<_>>().join_all()).await
}

/// The allocations per write, with its share of those for its message and its log entry.
async fn per_write(name: &str, load: impl AsyncFn(u64) -> usize) -> f64 {
    // The least of several runs, because one may open connections, grow buffers or flush.
    let mut least = usize::MAX;
    for run in 0..5 {
        least = least.min(load(run).await);
    }
    let allocations = least as f64 / (WRITERS * ROUNDS) as f64;
    println!("{name:>32}: {allocations:.2}");
    allocations
}

#[tokio::test(start_paused = true)]
async fn a_write_costs_the_leader_no_allocation_and_the_client_two() {
    let (node, journals) = single_node().await;
    let cairn = client_of(&node).await;
    let leader = per_write("leader", async |run| leader(journals.clone(), run).await).await;
    let write = per_write("leader and Cairn::write", async |run| write(&cairn, run).await).await;
    let append = per_write("leader and JournalWriter::append", async |run| append(&cairn, run).await).await;
    assert!(leader < 1.0, "{leader}: only a message or an entry may allocate, not each of its {WRITERS} writes");
    assert!(write - leader < 2.3, "{write}: only the encoded request and the outcomes that the caller gets");
    assert!(append - leader < 2.3, "{append}: only the encoded request and the channel for its outcome");
}
