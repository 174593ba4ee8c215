//! The memory cost of idle subscriptions. This test needs its own process, because it measures process memory.

use std::time::Duration;

use cairn_api::v1::{self, Reason};
use cairn_node::internals::{OwnProcess, Process};
use cairn_testkit::{Cluster, WAIT_MAX, reason};

const FOLLOWS: usize = 2_000;
/// Limit per subscription, for node and client together.
const FOLLOW_BYTES_MAX: u64 = 128 * 1024;

#[tokio::test]
async fn thousands_of_subscriptions_are_cheap_and_the_excess_is_rejected_immediately() {
    let cluster = Cluster::with_settings(1, 1, |settings| settings.limits.follows_max = FOLLOWS).await;
    let mut journal = cluster.journal(1);
    let mut follow = async |number: usize| {
        let request = v1::FollowRequest { persistence_id: format!("journal-{number}"), from: 1 };
        tokio::time::timeout(Duration::from_secs(10), journal.follow(request)).await.expect("it does not wait for others to end")
    };
    let before = OwnProcess.usage().memory_bytes;
    let mut follows = Vec::new();
    for number in 0..FOLLOWS {
        let mut opened = follow(number).await.expect("opens").into_inner();
        assert_eq!(opened.message().await.expect("continues").expect("has not ended").followed_to, 0);
        follows.push(opened);
    }
    let each = OwnProcess.usage().memory_bytes.saturating_sub(before) / FOLLOWS as u64;
    println!("{each} bytes per subscription");
    assert!(each < FOLLOW_BYTES_MAX, "{each} bytes");
    assert_eq!(reason(follow(FOLLOWS).await), Reason::Overloaded);
    cluster.write("journal-0", 1, b"x").await;
    // Skips progress messages.
    let received = async { while follows[0].message().await.expect("continues").expect("has not ended").followed_to == 0 {} };
    tokio::time::timeout(WAIT_MAX, received).await.expect("it receives the event");
}
