//! What an archive costs, and what happens when its target is full.

use std::sync::atomic::Ordering;

use tokio::time::sleep;

use crate::format::Name;
use crate::objects::{Objects, PAGE};
use crate::tests::store::Fault;
use crate::tests::{Fixture, SECOND};

#[tokio::test(start_paused = true)]
async fn idle_cluster_stores_nothing_and_stays_current() {
    for keep in [None, Some(20 * SECOND)] {
        let mut fixture = Fixture::new();
        fixture.settings.keep = keep;
        let (agent, _) = fixture.spawn();
        fixture.write_for(20).await;
        sleep(200 * SECOND).await;
        let names = fixture.store.names().await;
        sleep(3_600 * SECOND).await;
        assert_eq!(fixture.store.names().await, names);
        assert!(agent.status().borrow().last_point_taken.unwrap().elapsed() < 6 * SECOND);

        fixture.cluster.state().is_down = true;
        sleep(60 * SECOND).await;
        assert!(agent.status().borrow().last_point_taken.unwrap().elapsed() >= 60 * SECOND);
        fixture.cluster.state().is_down = false;
        fixture.write_for(1).await;
        fixture.check_caught_up().await;
    }
}

#[tokio::test(start_paused = true)]
async fn long_archive_is_not_listed_in_full() {
    let fixture = Fixture::new();
    let objects = Objects::new(fixture.store.clone(), SECOND);
    let listed = || fixture.store.listed.swap(0, Ordering::Relaxed) as usize;
    let mut first = 5_001;
    for last in [5_001, 5_999, 6_000, 6_001, 7_000, 7_001, 40_123] {
        for number in first..=last {
            fixture.store.replace(&Name::Increment(number).to_string(), "").await;
        }
        first = last + 1;
        assert_eq!(objects.last_increment().await.unwrap(), last);
        assert!(listed() < 2 * PAGE, "{last}");
    }
    assert_eq!(objects.increments(1..=5_002).await.unwrap(), [5_001, 5_002]);
    assert_eq!(objects.increments(20_000..=21_499).await.unwrap(), Vec::from_iter(20_000..=21_499));
    assert!(listed() <= 3 * PAGE);
    for lost in 6_500..30_000 {
        fixture.store.remove(&Name::Increment(lost).to_string()).await;
    }
    assert_eq!(objects.last_increment().await.unwrap(), 40_123, "a hole is not the end");
}

#[tokio::test(start_paused = true)]
async fn full_target_is_pruned_once_points_expire() {
    for (seconds, is_restarted, has_gap) in [(60, false, false), (62, true, false), (64, true, true)] {
        let mut fixture = Fixture::new();
        (fixture.settings.keep, fixture.settings.base_interval) = (Some(100 * SECOND), 15 * SECOND);
        let (_, running) = fixture.spawn();
        fixture.write_for(seconds).await;
        fixture.store.inject(Fault::Capacity(fixture.store.bytes().await));
        fixture.write_for(10).await;
        let oldest = fixture.check_all_points().await.pop().unwrap();
        if has_gap {
            fixture.cluster.drop_log(0);
        }
        if is_restarted {
            running.abort();
            fixture.spawn();
        }
        for _ in 0..8 {
            sleep(25 * SECOND).await;
            let retained = fixture.check_all_points().await.pop().unwrap();
            assert!(retained == oldest || fixture.now().0 - retained.time.0 >= 100_000_000, "a point was given up early");
        }
        assert_eq!(fixture.restore_latest().await.unwrap(), fixture.cluster.logs(), "{seconds} {is_restarted} {has_gap}");
    }
}

#[tokio::test(start_paused = true)]
async fn delayed_increment_is_not_mistaken_for_a_second_agent() {
    let mut fixture = Fixture::new();
    (fixture.settings.keep, fixture.settings.base_interval) = (Some(40 * SECOND), 15 * SECOND);
    let (_, running) = fixture.spawn();
    fixture.write_for(60).await;
    let last = fixture.archive().await.unwrap().last;
    fixture.store.inject(Fault::Delay);
    fixture.write_for(60).await;
    assert!(fixture.archive().await.unwrap().last > last && !running.is_finished());
    fixture.store.inject(Fault::None);
    fixture.check_caught_up().await;
}
