//! What the router finds out by itself, and what it makes of an answer.

use super::*;
use crate::Cairn;
use crate::memory::MemoryCairn;

async fn client_of_changing_members(cluster: &MemoryCairn) -> Cairn {
    Cairn::builder().endpoints(cluster.addresses()).connector(cluster.clone()).connect().await.unwrap()
}

async fn assert_learns_by_itself(client: &Cairn, cluster: &MemoryCairn, leader: u16) {
    cluster.lead(leader);
    tokio::time::sleep(MEMBERS_INTERVAL + STATUS_TIMEOUT).await;
    let known = client.router().address_of(&Target::Shard(ShardId(0)));
    assert_eq!(known.as_ref(), cluster.addresses().get(usize::from(leader)));
}

#[tokio::test(start_paused = true)]
async fn the_nodes_are_asked_from_time_to_time_though_nothing_fails_and_no_more_once_the_client_is_gone() {
    let cluster = MemoryCairn::with_nodes(3);
    let client = client_of_changing_members(&cluster).await;
    for leader in [1, 2] {
        assert_learns_by_itself(&client, &cluster, leader).await;
    }
    let router = Arc::downgrade(client.router());
    drop(client);
    assert!(router.upgrade().is_none());
}

#[test]
fn they_are_asked_so_on_the_next_runtime_too() {
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let cluster = MemoryCairn::with_nodes(3);
    let client = run().block_on(client_of_changing_members(&cluster));
    run().block_on(async {
        client.journal("a").unwrap().highest().await.unwrap();
        assert_learns_by_itself(&client, &cluster, 1).await;
    });
}

#[test]
fn a_round_does_not_wait_for_the_moment_to_which_the_clock_of_an_earlier_runtime_has_leapt() {
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let client = MemoryCairn::new().client();
    run().block_on(async {
        tokio::time::sleep(Duration::from_secs(3600)).await;
        drop(client.router().refresh().await);
    });
    run().block_on(async { drop(tokio::time::timeout(STATUS_TIMEOUT, client.router().refresh()).await.expect("in time")) });
}

#[tokio::test(start_paused = true)]
async fn an_obstacle_is_told_until_a_round_meets_none() {
    let cluster = MemoryCairn::new();
    let client = cluster.client();
    cluster.stop(0);
    drop(client.router().refresh().await);
    assert!(client.router().obstacle("nobody leads").contains(&cluster.addresses()[0]));
    cluster.start(0);
    drop(client.router().refresh().await);
    assert_eq!(client.router().obstacle("nobody leads"), "nobody leads");
}

#[test]
fn an_answer_about_its_own_try_says_nothing_of_an_earlier_one() {
    for (reason, is_of_this_try) in [
        (Reason::Unsafe, true),
        (Reason::ReadOnly, true),
        (Reason::TooMany, true),
        (Reason::Invalid, true),
        (Reason::Fenced, false),
    ] {
        let failure = Failure::new(reason, "test");
        assert!(!matches!(final_error(&failure, false), Error::Unknown { .. }));
        assert_eq!(matches!(final_error(&failure, true), Error::Unknown { .. }), is_of_this_try, "{reason:?}");
    }
}
