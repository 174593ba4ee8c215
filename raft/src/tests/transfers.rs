//! Checkpoints on their way: what their answer promises, and whom they do not hold up.

use std::future::pending;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::no_room::send;
use super::world::World;

const SECOND: Duration = Duration::from_secs(1);

/// Else its leader would know that it has lost what it had promised, after a power cut, and condemn it.
#[tokio::test(start_paused = true)]
async fn a_checkpoint_that_is_not_needed_is_answered_only_when_its_entries_are_synced() {
    let world = World::born_here(3, 1).await;
    let follower = &world.nodes[(world.leader().await + 1) % 3];
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    follower.hold_syncs(true);
    world.write("a", 2).await;
    // Until it has heard of the commit.
    sleep(SECOND / 4).await;
    let mut sent = std::pin::pin!(send(&world, follower, pending()));
    assert!(timeout(SECOND, &mut sent).await.is_err(), "it has answered");
    follower.hold_syncs(false);
    sent.await.expect("it is answered");
}
