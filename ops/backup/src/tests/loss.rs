//! Other programs delete objects, or the whole archive goes away.

use tokio::time::sleep;

use crate::tests::{SECOND, World, restore};
use crate::{Error, Status};

#[tokio::test(start_paused = true)]
async fn agent_recovers_from_the_loss_of_any_object() {
    for (is_restarted, is_idle) in [(false, false), (false, true), (true, false), (true, true)] {
        for lost in 0.. {
            let mut world = World::new();
            let (mut agent, running) = world.spawn();
            world.write_for(12).await;
            sleep(5 * SECOND).await;
            let names = world.store.names().await;
            // The loss of the last increment stops the agent.
            let Some(name) = names[..names.len() - 1].get(lost) else { break };
            let archive = world.archive().await.unwrap();
            let point = archive.point_at(None).await.unwrap();
            if is_restarted && name == "cairn-archive" {
                continue;
            }
            world.store.remove(name).await;
            let is_needed = name == "cairn-archive" || restore(&archive, &point).await.is_err();
            if name != "cairn-archive" {
                assert_eq!(archive.missing_objects(&[point]).await.unwrap(), [is_needed.then(|| name.clone())]);
            }
            if is_restarted {
                running.abort();
                agent = world.spawn().0;
            }
            if !is_idle {
                world.write_for(30).await;
            }
            sleep(60 * SECOND).await;
            assert_eq!(world.restore_latest().await.unwrap(), world.cluster.logs(), "{name}");
            let Status { losses, failures, .. } = *agent.status().borrow();
            assert_eq!((losses > 0, failures > 0), (is_needed, is_needed), "{name}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn full_backup_replaces_a_base_that_is_deleted_meanwhile() {
    let mut world = World::new();
    world.cluster.state().frame_delay = SECOND;
    let agent = world.agent();
    let delete = async {
        sleep(15 * SECOND).await;
        world.store.remove(world.store.names().await.iter().find(|name| name.starts_with("bases")).unwrap()).await;
    };
    tokio::join!(agent.create(), delete).0.unwrap();
    assert_eq!(world.restore_latest().await.unwrap(), world.cluster.logs());
}

#[tokio::test(start_paused = true)]
async fn lost_increments_hinder_neither_other_points_nor_pruning() {
    let mut world = World::new();
    (world.settings.keep, world.settings.base_interval) = (Some(200 * SECOND), 30 * SECOND);
    world.spawn();
    world.write_for(150).await;
    let points = world.check_all_points().await;
    let (kept, lost) = points.split_at(5);
    for number in 1..=lost[0].number {
        world.store.remove(&crate::format::Name::Increment(number).to_string()).await;
    }
    let archive = world.archive().await.unwrap();
    assert_eq!(archive.points(usize::MAX).await.unwrap(), kept);
    for point in kept {
        assert_eq!(archive.point_at(Some(point.time)).await.unwrap(), *point);
    }
    assert!(matches!(archive.point_at(Some(lost[0].time)).await, Err(Error::Missing { .. })));
    world.write_for(300).await;
    world.check_caught_up().await;
}

#[tokio::test(start_paused = true)]
async fn agent_writes_nothing_while_the_archive_is_gone_and_then_continues() {
    let mut world = World::new();
    world.settings.keep = Some(1_000 * SECOND);
    let (agent, _) = world.spawn();
    world.write_for(12).await;
    let mut volume = Vec::new();
    for name in world.store.names().await {
        volume.push((world.store.content(&name).await, name.clone()));
        world.store.remove(&name).await;
    }
    world.write_for(100).await;
    assert_eq!(world.store.names().await, [""; 0]);
    assert!(agent.status().borrow().last_point_taken.unwrap().elapsed() > 100 * SECOND);
    for (content, name) in volume {
        world.store.replace(&name, content).await;
    }
    world.check_caught_up().await;
    assert_eq!(agent.status().borrow().bases, 2);
}
