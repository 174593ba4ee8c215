//! Replicas that differ are found, and no others.

use std::sync::Arc;

use cairn_machine::{Command, Decision, Timestamp};
use cairn_storage::TablesError;
use cairn_storage::tables::{Applying, CairnRules, Rules};

use super::world::{World, until};

/// Decides everything a moment later than the others.
struct Late;

impl Rules for Late {
    fn decide(&self, view: &Applying<'_>, command: &Command, moment: Timestamp) -> Result<Decision, TablesError> {
        CairnRules.decide(view, command, Timestamp(moment.0 + 1))
    }
}

#[tokio::test]
async fn a_leader_finds_the_follower_that_holds_another_state_and_not_one_that_is_behind() {
    let mut world = World::born_calm(3).await;
    let leader = world.leader().await;
    let (differs, behind) = ((leader + 1) % 3, (leader + 2) % 3);
    world.nodes[differs].kill();
    world.nodes[differs].rules = Arc::new(Late);
    world.start(differs).await;
    world.nodes[behind].held_tables.hold(true);
    world.write_bytes("a", 1, "event".into()).await;
    let found = || world.nodes[leader].group().followers_that_differ();
    until("it is found", || (!found().is_empty()).then_some(())).await;
    tokio::time::sleep(3 * world.nodes[leader].settings.timing.heartbeat).await;
    assert_eq!(found(), [world.nodes[differs].peers().identity().node_id]);
    world.nodes[behind].held_tables.hold(false);
}
