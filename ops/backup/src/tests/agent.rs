//! The agent under faults of the cluster, the store and itself.

use std::time::Duration;

use cairn_machine::Timestamp;
use tokio::time::sleep;
use uuid::Uuid;

use crate::Error;
use crate::tests::store::Fault;
use crate::tests::{Fixture, SECOND, restore};

#[tokio::test(start_paused = true)]
async fn full_backup_adds_bases_and_keeps_earlier_ones() {
    let mut fixture = Fixture::new();
    let first = fixture.agent().create().await.unwrap();
    fixture.write_for(10).await;
    fixture.cluster.drop_log(0);
    let second = fixture.agent().create().await.unwrap();
    assert!(second.shards.iter().all(|shard| shard.base_index == 40));
    assert_eq!(fixture.check_caught_up().await, [second, first]);
    assert_eq!(fixture.archive().await.unwrap().gaps(), 0);
}

#[tokio::test(start_paused = true)]
async fn time_selects_the_last_point_at_or_before_it() {
    let mut fixture = Fixture::new();
    fixture.spawn();
    fixture.write_for(60).await;
    let points = fixture.check_caught_up().await;
    assert!(points.windows(2).skip(1).all(|pair| pair[0].time.0 - pair[1].time.0 < 5_100_000), "a point every 5 s");
    let archive = fixture.archive().await.unwrap();
    for pair in points.windows(2) {
        assert_eq!(archive.point_at(Some(pair[0].time)).await.unwrap(), pair[0]);
        assert_eq!(archive.point_at(Some(Timestamp(pair[0].time.0 - 1))).await.unwrap(), pair[1]);
    }
    let oldest = points.last().unwrap().time;
    assert!(
        matches!(archive.point_at(Some(Timestamp(oldest.0 - 1))).await, Err(Error::TooEarly { oldest: named }) if named == oldest)
    );
    assert_eq!(archive.points(3).await.unwrap(), points[..3]);
}

#[tokio::test(start_paused = true)]
async fn stopped_agent_ends_with_every_earlier_write() {
    // Also during the first bases, and in the middle of a round.
    for milliseconds in (0..20).chain(4_995..5_015) {
        let mut fixture = Fixture::new();
        let agent = fixture.agent();
        let stop = async {
            sleep(Duration::from_millis(milliseconds)).await;
            fixture.cluster.write(30);
            agent.stop();
        };
        let (point, ()) = tokio::join!(agent.run(), stop);
        assert_eq!(restore(&fixture.archive().await.unwrap(), &point.unwrap()).await.unwrap(), fixture.cluster.logs());
    }
}

#[tokio::test(start_paused = true)]
async fn agent_can_be_killed_at_any_time() {
    let mut fixture = Fixture::new();
    fixture.settings =
        crate::AgentSettings { interval: SECOND / 50, keep: Some(SECOND / 2), rebase_bytes_min: 200 << 10, ..fixture.settings };
    for milliseconds in 0..100 {
        let (_, running) = fixture.spawn();
        fixture.cluster.write(3);
        sleep(Duration::from_millis(milliseconds)).await;
        assert!(!running.is_finished());
        running.abort();
        if fixture.archive().await.is_ok_and(|archive| archive.manifest.newest_point > 0) && milliseconds % 10 == 0 {
            fixture.check_all_points().await;
        }
    }
    fixture.settings.interval = 5 * SECOND;
    fixture.spawn();
    fixture.check_caught_up().await;
    assert_eq!(fixture.archive().await.unwrap().gaps(), 0, "only durable entries were acknowledged");
}

#[tokio::test(start_paused = true)]
async fn restarted_agent_continues_without_new_bases() {
    let mut fixture = Fixture::new();
    fixture.agent().create().await.unwrap();
    for _ in 0..2 {
        fixture.write_for(10).await;
        let (agent, running) = fixture.spawn();
        fixture.check_caught_up().await;
        assert_eq!(agent.status().borrow().bases, 0);
        running.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn gap_leads_to_a_new_base_of_that_shard() {
    let mut fixture = Fixture::new();
    let (agent, running) = fixture.spawn();
    fixture.write_for(12).await;
    fixture.cluster.drop_log(1);
    fixture.write_for(12).await;
    let points = fixture.check_caught_up().await;
    assert_eq!((points[0].shards[0].base_index, points[0].shards[1].base_index > 40), (22, true));
    assert_eq!((agent.status().borrow().gaps, agent.status().borrow().bases), (1, 3));

    running.abort();
    fixture.write_for(3).await;
    fixture.cluster.drop_log(0);
    fixture.spawn();
    fixture.check_caught_up().await;
    assert_eq!(fixture.archive().await.unwrap().gaps(), 2);
}

#[tokio::test(start_paused = true)]
async fn gap_during_a_base_discards_that_base() {
    let mut fixture = Fixture::new();
    fixture.cluster.state().frame_delay = SECOND;
    fixture.spawn();
    fixture.write_for(7).await;
    fixture.cluster.drop_log(0);
    fixture.cluster.state().frame_delay = Duration::ZERO;
    fixture.write_for(30).await;
    assert!(fixture.check_caught_up().await.iter().all(|point| point.shards[0].base_index >= 34));
}

#[tokio::test(start_paused = true)]
async fn entries_and_points_are_archived_during_slow_bases() {
    let mut fixture = Fixture::new();
    fixture.settings.base_interval = 100 * SECOND;
    fixture.cluster.state().frame_delay = SECOND;
    let (agent, _) = fixture.spawn();
    fixture.write_for(15).await;
    assert!(fixture.cluster.state().dropped[0] > 30, "the log is released before the first base is complete");
    assert!(matches!(fixture.restore_latest().await, Err(Error::NoRestorePoint)));
    fixture.write_for(100).await;
    let before = agent.status().borrow().clone();
    fixture.write_for(50).await;
    let after = agent.status().borrow().clone();
    assert_eq!((before.bases, after.bases, after.points - before.points), (2, 2, 10));
    sleep(200 * SECOND).await;
    assert!(fixture.check_caught_up().await[0].shards[0].base_index > 200);
}

#[tokio::test(start_paused = true)]
async fn large_increments_trigger_new_bases_of_busy_shards() {
    let mut fixture = Fixture::new();
    fixture.settings.rebase_bytes_min = 100 << 10;
    fixture.spawn();
    for _ in 0..60 {
        sleep(SECOND).await;
        fixture.cluster.write_to(1, 1);
    }
    let newest = &fixture.check_caught_up().await[0];
    assert!(newest.shards[0].base_time.0 < 1_000_000 && newest.shards[1].base_time.0 > 30_000_000);
    assert!(newest.manifest.first_needed() > 5, "the idle shard needs no old increments");
}

#[tokio::test(start_paused = true)]
async fn failed_base_is_deleted_and_retried() {
    let mut fixture = Fixture::new();
    fixture.cluster.state().failing_bases = 3;
    fixture.agent().create().await.unwrap();
    let verified = fixture.archive().await.unwrap().verify(|_| {}).await.unwrap();
    assert_eq!(fixture.store.names().await.len() as u64, verified.objects + 1);
    fixture.check_caught_up().await;
}

#[tokio::test(start_paused = true)]
async fn agent_survives_a_cluster_that_is_down_or_cannot_mark() {
    let mut fixture = Fixture::new();
    fixture.cluster.state().is_down = true;
    let (agent, _) = fixture.spawn();
    sleep(100 * SECOND).await;
    fixture.cluster.state().is_down = false;
    fixture.write_for(10).await;
    fixture.cluster.state().fails_marks = true;
    let points = agent.status().borrow().points;
    fixture.write_for(100).await;
    assert_eq!(agent.status().borrow().points, points);
    assert!(fixture.cluster.state().dropped.iter().all(|dropped| *dropped > 200), "entries are archived without restore points");
    fixture.cluster.state().fails_marks = false;
    fixture.check_caught_up().await;
}

#[tokio::test(start_paused = true)]
async fn agent_acknowledges_nothing_until_the_store_recovers() {
    for fault in [Fault::Fail, Fault::Stall] {
        let mut fixture = Fixture::new();
        let (agent, _) = fixture.spawn();
        fixture.write_for(12).await;
        fixture.store.inject(fault);
        let (archived, last_point) = (fixture.restore_latest().await.unwrap()[0].len(), agent.status().borrow().last_point);
        fixture.write_for(100).await;
        assert!(fixture.cluster.state().dropped[0] <= archived as u64);
        assert!(agent.status().borrow().failures > 0 && agent.status().borrow().last_point == last_point);
        fixture.store.inject(Fault::None);
        fixture.check_caught_up().await;
    }
}

#[tokio::test(start_paused = true)]
async fn lost_response_is_not_mistaken_for_a_second_agent() {
    let mut fixture = Fixture::new();
    fixture.store.inject(Fault::LoseResponse);
    fixture.spawn();
    fixture.write_for(20).await;
    fixture.check_caught_up().await;
}

#[tokio::test(start_paused = true)]
async fn full_backup_times_out_on_a_dead_store_or_cluster() {
    let mut fixture = Fixture::new();
    fixture.store.inject(Fault::Stall);
    assert!(matches!(fixture.agent().create().await, Err(Error::Store { .. })));
    fixture.store.inject(Fault::None);
    fixture.cluster.state().fails_marks = true;
    assert!(matches!(fixture.agent().create().await, Err(Error::Cluster(_))));
}

#[tokio::test(start_paused = true)]
async fn store_that_ignores_conditions_is_refused() {
    let mut fixture = Fixture::new();
    fixture.store.inject(Fault::IgnoreConditions);
    assert!(fixture.agent().run().await.unwrap_err().to_string().contains("ignores conditional writes"));
}

#[tokio::test(start_paused = true)]
async fn one_of_two_agents_stops() {
    let mut fixture = Fixture::new();
    let (_, first) = fixture.spawn();
    fixture.write_for(7).await;
    let (_, second) = fixture.spawn();
    fixture.write_for(20).await;
    assert_ne!(first.is_finished(), second.is_finished());
    let stopped = if first.is_finished() { first } else { second };
    assert!(matches!(stopped.await.unwrap(), Error::SecondAgent { .. }));
    fixture.check_caught_up().await;
}

#[tokio::test(start_paused = true)]
async fn stale_agent_stops_after_its_successor_has_pruned() {
    let mut fixture = Fixture::new();
    fixture.settings.store_timeout = 300 * SECOND;
    let (_, first) = fixture.spawn();
    fixture.write_for(7).await;
    fixture.store.inject(Fault::Stall);
    fixture.write_for(5).await;
    fixture.store.inject(Fault::None);
    (fixture.settings.keep, fixture.settings.base_interval) = (Some(20 * SECOND), 20 * SECOND);
    fixture.spawn();
    fixture.write_for(310).await;
    assert!(matches!(first.await.unwrap(), Error::LastIncrementMissing { .. }));
    fixture.check_caught_up().await;
}

#[tokio::test(start_paused = true)]
async fn other_cluster_is_refused() {
    let mut fixture = Fixture::new();
    fixture.agent().create().await.unwrap();
    fixture.cluster.state().id = Uuid::max();
    assert!(matches!(fixture.agent().run().await.unwrap_err(), Error::OtherCluster { .. }));
}

#[tokio::test(start_paused = true)]
async fn other_history_under_the_same_id_is_refused() {
    for entries in [5, 20, 50] {
        let mut fixture = Fixture::new();
        fixture.agent().create().await.unwrap();
        let names = fixture.store.names().await;
        *fixture.cluster.state() = super::model::State { history: 1, ..Default::default() };
        fixture.cluster.write(entries);
        assert!(matches!(fixture.agent().run().await.unwrap_err(), Error::OtherHistory { .. }), "{entries}");
        assert!(matches!(fixture.agent().create().await, Err(Error::OtherHistory { .. })), "{entries}");
        assert_eq!(fixture.store.names().await, names);
    }
}

#[tokio::test(start_paused = true)]
async fn running_agent_stops_when_the_cluster_is_recreated() {
    let mut fixture = Fixture::new();
    let (_, running) = fixture.spawn();
    fixture.write_for(7).await;
    *fixture.cluster.state() = Default::default();
    assert!(matches!(running.await.unwrap(), Error::OtherHistory { .. }));
}

#[tokio::test(start_paused = true)]
async fn pruning_keeps_the_whole_window_and_bounds_the_archive() {
    let mut fixture = Fixture::new();
    (fixture.settings.keep, fixture.settings.base_interval) = (Some(40 * SECOND), 30 * SECOND);
    fixture.store.replace("increments/notes.txt", "not ours").await;
    fixture.spawn();
    fixture.write_for(45).await;
    let (early, early_names) = (fixture.archive().await.unwrap(), fixture.store.names().await);
    for _ in 0..12 {
        fixture.write_for(13).await;
        let age = fixture.now().0 - fixture.check_all_points().await.last().unwrap().time.0;
        assert!((40_000_000..65_000_000).contains(&age), "the oldest point is {age} us old");
    }
    let names = fixture.store.names().await;
    assert!(early_names.iter().filter(|name| names.contains(name)).eq([
        "cairn-archive",
        "cairn-reserve",
        "increments/notes.txt"
    ]));
    let newest = crate::RestorePoint::new(early.manifest.newest_point, early.manifest.clone()).unwrap();
    assert!(matches!(restore(&early, &newest).await, Err(Error::Pruned { .. })), "pruning is not reported as damage");
}

#[tokio::test(start_paused = true)]
async fn leaderless_shard_does_not_block_the_others() {
    let mut fixture = Fixture::new();
    fixture.spawn();
    fixture.write_for(7).await;
    fixture.cluster.state().leaderless = Some(0);
    for _ in 0..100 {
        fixture.write_for(1).await;
        let state = fixture.cluster.state();
        // Two entries a second. A round waits for the mark and for shard 0, and the next one acknowledges.
        assert!(state.logs[1].len() as u64 - state.dropped[1] < 60);
    }
    fixture.cluster.state().leaderless = None;
    fixture.check_caught_up().await;
}

#[tokio::test(start_paused = true)]
async fn full_disks_defer_only_the_bases_that_replace_others() {
    let mut fixture = Fixture::new();
    fixture.settings.base_interval = 20 * SECOND;
    fixture.cluster.state().is_low_on_space = true;
    let (agent, _) = fixture.spawn();
    fixture.write_for(300).await;
    assert_eq!(agent.status().borrow().bases, 2);
    assert!((2..12).contains(&fixture.cluster.state().refused_bases), "the agent backs off");

    fixture.write_for(2).await;
    fixture.cluster.drop_log(1);
    fixture.check_caught_up().await;
    assert_eq!(agent.status().borrow().bases, 3, "a gap is closed at once");
    fixture.cluster.state().is_low_on_space = false;
    sleep(600 * SECOND).await;
    assert!(agent.status().borrow().bases > 4);
}

#[tokio::test(start_paused = true)]
async fn one_wrong_clock_does_not_misdate_restore_points() {
    const YEAR: i64 = 365 * 24 * 3600;
    let alone = [(0, YEAR, 0), (12, YEAR, 0), (12, -YEAR, 0), (0, 0, YEAR), (12, 0, YEAR), (12, 0, -YEAR)];
    let witnessed = [(0, YEAR, 0), (0, 60, 0), (0, -60, 0), (0, -YEAR, 0), (0, 0, YEAR), (0, 0, -YEAR)];
    let cases = alone.map(|case| (case, None)).into_iter().chain(witnessed.map(|case| (case, Some(0))));
    for ((right_for, agent_skew, node_skew), witness_skew) in cases {
        let mut fixture = Fixture::new();
        fixture.cluster.state().witness_skew = witness_skew;
        fixture.settings.base_interval = 100 * SECOND;
        let (agent, _) = fixture.spawn();
        for (seconds, skews) in [(right_for, (0, 0)), (20, (agent_skew, node_skew)), (20, (0, 0))] {
            {
                let mut state = fixture.cluster.state();
                (state.agent_skew, state.node_skew) = skews;
            }
            fixture.write_for(seconds).await;
            if seconds > 0 {
                let age = fixture.now().0 - agent.status().borrow().last_point.unwrap().0;
                assert!((0..6_000_000).contains(&age), "{skews:?}: the last point is {age} us old");
            }
        }
        assert!(agent.status().borrow().last_point_taken.unwrap().elapsed() < 6 * SECOND);
        assert!(fixture.check_caught_up().await[0].shards.iter().all(|shard| shard.base_time.0 <= fixture.now().0));
    }
}
