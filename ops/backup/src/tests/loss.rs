//! Other programs delete objects, or the whole archive goes away.

use tokio::time::sleep;

use crate::tests::{Fixture, SECOND, restore};
use crate::{Error, Status};

#[tokio::test(start_paused = true)]
async fn agent_recovers_from_the_loss_of_any_object() {
    for (is_restarted, is_idle) in [(false, false), (false, true), (true, false), (true, true)] {
        for lost in 0.. {
            let mut fixture = Fixture::new();
            let (mut agent, running) = fixture.spawn();
            fixture.write_for(12).await;
            sleep(5 * SECOND).await;
            let names = fixture.store.names().await;
            // The loss of the last increment stops the agent.
            let Some(name) = names[..names.len() - 1].get(lost) else { break };
            let archive = fixture.archive().await.unwrap();
            let point = archive.point_at(None).await.unwrap();
            if is_restarted && name == "cairn-archive" {
                continue;
            }
            fixture.store.remove(name).await;
            let is_needed = name == "cairn-archive" || restore(&archive, &point).await.is_err();
            if name != "cairn-archive" {
                assert_eq!(archive.missing_objects(&[point]).await.unwrap(), [is_needed.then(|| name.clone())]);
            }
            if is_restarted {
                running.abort();
                agent = fixture.spawn().0;
            }
            if !is_idle {
                fixture.write_for(30).await;
            }
            sleep(60 * SECOND).await;
            assert_eq!(fixture.restore_latest().await.unwrap(), fixture.cluster.logs(), "{name}");
            let Status { losses, failures, .. } = *agent.status().borrow();
            assert_eq!((losses > 0, failures > 0), (is_needed, is_needed), "{name}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn full_backup_replaces_a_base_that_is_deleted_meanwhile() {
    let mut fixture = Fixture::new();
    fixture.cluster.state().frame_delay = SECOND;
    let agent = fixture.agent();
    let delete = async {
        sleep(15 * SECOND).await;
        fixture.store.remove(fixture.store.names().await.iter().find(|name| name.starts_with("bases")).unwrap()).await;
    };
    tokio::join!(agent.create(), delete).0.unwrap();
    assert_eq!(fixture.restore_latest().await.unwrap(), fixture.cluster.logs());
}

#[tokio::test(start_paused = true)]
async fn lost_increments_do_not_block_other_points_or_pruning() {
    let mut fixture = Fixture::new();
    (fixture.settings.keep, fixture.settings.base_interval) = (Some(200 * SECOND), 30 * SECOND);
    fixture.spawn();
    fixture.write_for(150).await;
    let points = fixture.check_all_points().await;
    let (kept, lost) = points.split_at(5);
    for number in 1..=lost[0].number {
        fixture.store.remove(&crate::format::Name::Increment(number).to_string()).await;
    }
    let archive = fixture.archive().await.unwrap();
    assert_eq!(archive.points(usize::MAX).await.unwrap(), kept);
    for point in kept {
        assert_eq!(archive.point_at(Some(point.time)).await.unwrap(), *point);
    }
    assert!(matches!(archive.point_at(Some(lost[0].time)).await, Err(Error::Missing { .. })));
    fixture.write_for(300).await;
    fixture.check_caught_up().await;
}

#[tokio::test(start_paused = true)]
async fn agent_pauses_while_the_archive_is_missing() {
    let mut fixture = Fixture::new();
    fixture.settings.keep = Some(1_000 * SECOND);
    let (agent, _) = fixture.spawn();
    fixture.write_for(12).await;
    let mut volume = Vec::new();
    for name in fixture.store.names().await {
        volume.push((fixture.store.content(&name).await, name.clone()));
        fixture.store.remove(&name).await;
    }
    fixture.write_for(100).await;
    assert_eq!(fixture.store.names().await, [""; 0]);
    assert!(agent.status().borrow().last_point_taken.unwrap().elapsed() > 100 * SECOND);
    for (content, name) in volume {
        fixture.store.replace(&name, content).await;
    }
    fixture.check_caught_up().await;
    assert_eq!(agent.status().borrow().bases, 2);
}
