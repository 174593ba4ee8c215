//! A follower that cannot take a checkpoint, and a leader that does not try all the time.

use std::time::Duration;

use openraft::errors::{ReplicationClosed, StreamingError};
use openraft::network::{NetSnapshot, RPCOption};
use tokio::time::Instant;

use super::world::{Node, World};
use crate::replication::network::NOT_NOW_PAUSE;
use crate::store::checkpoint_handle::CheckpointHandle;
use crate::type_config::{Ballot, CheckpointMeta, Types};

/// Sends a checkpoint as openraft does, until that is over.
pub(super) async fn send(
    world: &World,
    to: &Node,
    over: impl Future<Output = ReplicationClosed> + Send + 'static,
) -> Result<(), StreamingError<Types>> {
    let from = &world.nodes[world.leader().await];
    let (leader, mut network) = (from.group(), from.network_to(&to.info).await);
    let handle = CheckpointHandle::Local(leader.tables().clone());
    let snapshot = openraft::alias::SnapshotOf::<Types, _> { meta: CheckpointMeta::default(), snapshot: handle };
    let ballot = Ballot::new_committed(leader.status().term, from.info.node_id.0);
    network.full_snapshot(ballot, snapshot, over, RPCOption::new(Duration::from_secs(1))).await.map(drop)
}

#[tokio::test]
async fn whoever_waits_for_room_at_a_follower_hears_that_it_is_over() {
    let world = World::born(1).await;
    world.write("a", 1).await;
    let mut full = Node::new(2, world.nodes[0].cluster_id);
    full.disk.fill_up_after(0);
    full.start(&world.network).await.expect("it starts");
    let over = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        ReplicationClosed::new("over")
    };
    let begun = Instant::now();
    let sent = send(&world, &full, over).await;
    assert!(matches!(sent, Err(StreamingError::Closed(_))), "it was refused, and tried again later: {sent:?}");
    assert!(begun.elapsed() < Duration::from_secs(8), "{:?}", begun.elapsed());
}

/// Each try flushes the leader's tables, and the other one may take minutes.
#[tokio::test]
async fn a_follower_that_takes_another_checkpoint_is_left_alone_for_a_moment() {
    let world = World::born(1).await;
    world.write("a", 1).await;
    let mut busy = Node::new(2, world.nodes[0].cluster_id);
    busy.start(&world.network).await.expect("it starts");
    let _other = busy.group().tables().begin_install(0).await.expect("it begins");
    let begun = Instant::now();
    let sent = send(&world, &busy, std::future::pending()).await;
    assert!(matches!(sent, Err(StreamingError::Unreachable(_))), "{sent:?}");
    assert!(begun.elapsed() >= NOT_NOW_PAUSE, "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_leader_hands_over_to_a_voter_whose_disk_has_room() {
    for ahead in [1, 2] {
        let world = World::born_here(3, 1).await;
        world.write("a", 1).await;
        world.converge("a", &[1]).await;
        let leader = world.leader().await;
        let (full, roomy) = (&world.nodes[(leader + ahead) % 3], &world.nodes[(leader + 3 - ahead) % 3]);
        full.groups().set_disk_nearly_full(true);
        assert_eq!(
            world.nodes[leader].group().try_relinquish_leadership(crate::Fitness::Moved, |_| true).await,
            Some((roomy.info.node_id, Ok(())))
        );
    }
}
