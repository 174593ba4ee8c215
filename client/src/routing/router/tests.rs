//! Tests of background discovery and error classification in the router.

use super::*;
use crate::Cairn;
use crate::memory::MemoryCairn;

async fn client_of_changing_members(cluster: &MemoryCairn) -> Cairn {
    Cairn::builder().endpoints(cluster.addresses()).connector(cluster.clone()).connect().await.unwrap()
}

async fn assert_discovers_leader(client: &Cairn, cluster: &MemoryCairn, leader: u16) {
    cluster.lead(leader);
    tokio::time::sleep(MEMBERS_INTERVAL + STATUS_TIMEOUT).await;
    let known = client.client.router().address_of(&Target::Shard(ShardId(0)));
    assert_eq!(known.as_ref(), cluster.addresses().get(usize::from(leader)));
}

#[tokio::test(start_paused = true)]
async fn membership_is_refreshed_periodically_until_the_client_is_dropped() {
    let cluster = MemoryCairn::with_nodes(3);
    let client = client_of_changing_members(&cluster).await;
    for leader in [1, 2] {
        assert_discovers_leader(&client, &cluster, leader).await;
    }
    let router = Arc::downgrade(client.client.router());
    drop(client);
    assert!(router.upgrade().is_none());
}

#[test]
fn membership_refresh_restarts_on_a_new_runtime() {
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let cluster = MemoryCairn::with_nodes(3);
    let client = run().block_on(client_of_changing_members(&cluster));
    run().block_on(async {
        client.journal("a").unwrap().highest().await.unwrap();
        assert_discovers_leader(&client, &cluster, 1).await;
    });
}

#[test]
fn discovery_ignores_a_clock_jump_on_an_earlier_runtime() {
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let client = MemoryCairn::new().client();
    run().block_on(async {
        tokio::time::sleep(Duration::from_secs(3600)).await;
        drop(client.client.router().refresh().await);
    });
    run()
        .block_on(async { drop(tokio::time::timeout(STATUS_TIMEOUT, client.client.router().refresh()).await.expect("in time")) });
}

#[tokio::test(start_paused = true)]
async fn discovery_error_is_reported_until_a_round_succeeds() {
    let cluster = MemoryCairn::new();
    let client = cluster.client();
    cluster.stop(0);
    drop(client.client.router().refresh().await);
    assert!(client.client.router().with_discovery_error("no leader").contains(&cluster.addresses()[0]));
    cluster.start(0);
    drop(client.client.router().refresh().await);
    assert_eq!(client.client.router().with_discovery_error("no leader"), "no leader");
}

#[test]
fn attempt_level_rejection_leaves_an_earlier_attempt_unknown() {
    for (reason, is_attempt_level) in [
        (Reason::Unsafe, true),
        (Reason::ReadOnly, true),
        (Reason::TooMany, true),
        (Reason::Invalid, true),
        (Reason::Unauthenticated, true),
        (Reason::Denied, true),
        (Reason::Fenced, false),
    ] {
        let failure = Failure::new(reason, "test");
        assert!(!matches!(final_error(&failure, false), Error::Unknown { .. }));
        assert_eq!(matches!(final_error(&failure, true), Error::Unknown { .. }), is_attempt_level, "{reason:?}");
    }
}
