//! Pruning never breaks a retained restore point.

use std::time::Duration;

use tokio::time::sleep;

use crate::Error;
use crate::format::{Entries, Name};
use crate::tests::model::SHARDS;
use crate::tests::{Fixture, SECOND, restore};

#[tokio::test(start_paused = true)]
async fn every_retained_point_restores_after_idle_periods_slow_bases_gaps_and_restarts() {
    for seed in 0..12 {
        let mut draws = 0_u64;
        let mut below = |end: u32| {
            draws += 1;
            (xxhash_rust::xxh3::xxh3_64_with_seed(&draws.to_be_bytes(), seed) % u64::from(end)) as u32
        };
        let mut fixture = Fixture::new();
        fixture.settings.keep = Some((5 + below(40)) * SECOND);
        fixture.settings.base_interval = (20 + below(60)) * SECOND;
        fixture.cluster.state().frame_delay = Duration::from_millis(300) * (1 + below(4));
        let (_, mut running) = fixture.spawn();
        sleep(60 * SECOND).await;
        for _ in 0..80 {
            match below(40) {
                0..6 => fixture.cluster.write_to(below(SHARDS as u32) as usize, 1),
                6 => {
                    fixture.cluster.write(1);
                    fixture.cluster.drop_log(below(SHARDS as u32) as usize);
                }
                7 => {
                    running.abort();
                    running = fixture.spawn().1;
                }
                _ => {}
            }
            sleep(Duration::from_millis(below(12_000).into())).await;
            assert!(!running.is_finished(), "seed {seed}");
            let points = fixture.check_all_points().await;
            assert!(points.iter().rev().is_sorted_by_key(|point| point.manifest.first_needed()), "seed {seed}");
        }
        running.abort();
    }
}

/// An idle archive whose last point has a new base of shard 0, which needs earlier increments than the oldest point does.
async fn with_a_point_that_needs_older_objects() -> Fixture {
    let mut fixture = Fixture::new();
    for _ in 0..7 {
        let (_, running) = fixture.spawn();
        sleep(SECOND).await;
        running.abort();
    }
    let archive = fixture.archive().await.unwrap();
    let (mut manifest, name) = (archive.manifest.clone(), Name::Increment(archive.last + 1));
    (manifest.oldest_point, manifest.newest_point) = (archive.last, archive.last + 1);
    let base = manifest.shards[0].base.as_mut().unwrap();
    let old = base.clone();
    (base.first_increment, base.entries_from, base.parts) = (3, 3, 1);
    assert!(old.first_increment < 3 && old.entries_from > 4);
    let frames = crate::format::Frames { frames: fixture.cluster.logs().swap_remove(0) };
    fixture.store.replace(&base.part(0, 0).to_string(), archive.seal(base.part(0, 0), &(), &frames)).await;
    let entries = Entries { shards: vec![Default::default(); SHARDS] };
    fixture.store.replace(&name.to_string(), archive.seal(name, &manifest, &entries)).await;
    fixture
}

#[tokio::test(start_paused = true)]
async fn pruning_keeps_what_only_a_later_point_needs() {
    let mut fixture = with_a_point_that_needs_older_objects().await;
    fixture.settings.keep = Some(1_000 * SECOND);
    fixture.spawn();
    fixture.check_caught_up().await;
    assert!(!fixture.store.names().await.contains(&Name::Increment(2).to_string()), "the agent has pruned");
}

#[tokio::test(start_paused = true)]
async fn verify_reports_what_only_a_later_point_needs() {
    let (fixture, name) = (with_a_point_that_needs_older_objects().await, Name::Increment(3).to_string());
    assert_eq!(fixture.check_all_points().await.len(), 2);
    fixture.store.remove(&name).await;
    let verified = fixture.archive().await.unwrap().verify(|_| {}).await;
    assert!(matches!(verified, Err(Error::Missing { object }) if object == name));
}

/// The runbook's remedy for a corrupt increment.
#[tokio::test(start_paused = true)]
async fn pruned_archive_without_its_later_increments_restores_its_newest_point() {
    let mut fixture = Fixture::new();
    (fixture.settings.keep, fixture.settings.base_interval) = (Some(60 * SECOND), 20 * SECOND);
    let (_, running) = fixture.spawn();
    fixture.write_for(200).await;
    running.abort();
    let mut last = fixture.archive().await.unwrap().last;
    for point in fixture.check_all_points().await {
        while last > point.number {
            fixture.store.remove(&Name::Increment(last).to_string()).await;
            last -= 1;
        }
        let archive = fixture.archive().await.unwrap();
        assert_eq!(archive.point_at(None).await.unwrap(), point);
        restore(&archive, &point).await.unwrap();
    }
    assert!(matches!(fixture.archive().await.unwrap().oldest_point().await, Err(Error::Missing { .. })));
}
