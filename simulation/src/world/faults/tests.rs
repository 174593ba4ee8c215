//! Faults that overlap on one machine, and that a script asks for at odd moments.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::{Access, Cluster, Cut, Detail, Fault, Moment, Plan, Scheduled, Simulation, Who};

const WHO: Who = Who::Node(1);
const SECOND: Duration = Duration::from_secs(1);

/// Begins a fault that stays, and waits until another one has come and gone.
async fn overlap(cluster: &Cluster, stays: Fault, passes: Fault) {
    cluster.begin(stays).await;
    cluster.begin_for(passes, SECOND).await;
    sleep(2 * SECOND).await;
}

/// Whether a write is acknowledged within some seconds.
async fn takes_writes(cluster: &Cluster) -> bool {
    let journal = cluster.client().with_deadline(5 * SECOND).journal("account-1").expect("is legal");
    async { journal.claim().await?.append("event").await }.await.is_ok()
}

/// The node dies in a write, after so many.
fn dies(calls_before: u64) -> Fault {
    Fault::DiesIn { who: WHO, access: Access::Write, moment: Moment::Before, calls_before, power_cut: false }
}

/// After these steps a node makes more than ten writes, and dies in none.
fn no_death_follows<Steps: Future<Output = ()> + 'static>(steps: fn(Cluster) -> Steps) {
    let report = Simulation::new(1).nodes(1).tolerating_ineffective_faults().run(move |cluster| async move {
        steps(cluster.clone()).await;
        for _ in 0..10 {
            assert!(takes_writes(&cluster).await);
        }
        Ok(())
    });
    assert_eq!(report.faults.get(dies(0).kind()), None);
}

#[test]
fn the_end_of_one_fault_leaves_a_machine_as_another_one_keeps_it() {
    let (stuck, full, mute) =
        (Fault::StuckDisk { who: WHO }, Fault::FullDisk { who: WHO, bytes: 15_000 }, Fault::LostAnswers { who: WHO });
    for (stays, passes) in [(stuck, Fault::Pause { who: WHO }), (stuck, stuck), (full, full), (mute, mute)] {
        Simulation::new(1).nodes(1).run(move |cluster| async move {
            overlap(&cluster, stays, passes).await;
            assert!(!takes_writes(&cluster).await, "{passes:?} has ended {stays:?}");
            Ok(())
        });
    }
}

#[test]
fn a_disk_has_the_room_of_the_fault_that_stays_and_not_that_of_one_that_is_over() {
    Simulation::new(1).nodes(1).tolerating_ineffective_faults().run(|cluster| async move {
        let full = |bytes| Fault::FullDisk { who: WHO, bytes };
        overlap(&cluster, full(9_000_000), full(15_000)).await;
        assert!(takes_writes(&cluster).await);
        Ok(())
    });
}

#[test]
fn a_link_stays_slow_when_other_trouble_on_it_is_over() {
    const READS: u32 = 20;
    Simulation::new(1).nodes(1).run(|cluster| async move {
        let passes = Fault::Spikes { who: WHO, latency_max: SECOND / 20 };
        overlap(&cluster, Fault::SlowLinks { who: WHO, latency_max: SECOND }, passes).await;
        let (journal, begun) = (cluster.client().with_deadline(60 * SECOND).journal("account-1")?, Instant::now());
        for _ in 0..READS {
            journal.highest().await?;
        }
        // No world has links of more than 40 ms by itself.
        assert!(begun.elapsed() > SECOND / 5 * READS, "{:?}", begun.elapsed());
        Ok(())
    });
}

#[test]
fn beside_a_minority_that_is_apart_the_others_serve_and_can_do_without_nobody() {
    for (nodes, of_the_others) in [(5, 2), (7, 3)] {
        Simulation::new(1).nodes(nodes).run(move |cluster| async move {
            // Those after the last one are the first ones.
            cluster.partition(Who::Node(nodes), Cut::Minority).await;
            sleep(5 * SECOND).await;
            assert!(takes_writes(&cluster).await);
            cluster.crash(Who::Node(of_the_others)).await;
            assert!(!takes_writes(&cluster).await);
            Ok(())
        });
    }
}

#[test]
fn a_pause_ends_with_the_process_that_was_paused() {
    Simulation::new(1).nodes(1).run(|cluster| async move {
        cluster.pause(WHO).await;
        cluster.restart(cluster.crash(WHO).await).await;
        assert!(takes_writes(&cluster).await);
        Ok(())
    });
}

#[test]
fn a_death_that_lay_in_wait_ends_in_its_time_beside_another_one() {
    no_death_follows(|cluster| async move {
        overlap(&cluster, dies(u64::MAX), dies(10)).await;
    });
}

#[test]
fn a_death_that_lay_in_wait_ends_with_the_life_that_it_was_meant_for() {
    no_death_follows(|cluster| async move {
        cluster.begin(dies(10)).await;
        cluster.restart(cluster.crash(WHO).await).await;
        cluster.ready().await;
        // At its end it would leave the disk to the first one, if that still went on.
        cluster.begin_for(dies(u64::MAX), SECOND).await;
        sleep(2 * SECOND).await;
    });
}

#[test]
fn after_a_power_cut_some_disks_are_as_stuck_or_full_as_before_and_the_others_are_whole() {
    for fault in [Fault::StuckDisk { who: WHO }, Fault::FullDisk { who: WHO, bytes: 15_000 }] {
        let is_whole = |seed| {
            let report = Simulation::new(seed).nodes(1).run(move |cluster| async move {
                cluster.begin(fault).await;
                cluster.restart(cluster.cut_power(WHO).await).await;
                // A node that has just started may not have looked at its disk yet.
                sleep(2 * SECOND).await;
                tracing::info!(target: "world", "is whole: {}", takes_writes(&cluster).await);
                Ok(())
            });
            report.chronicle.lines.iter().any(|line| line.text == "is whole: true")
        };
        assert!((1..=20).any(is_whole), "no power cut ends {fault:?}");
        assert!(!(1..=20).all(is_whole), "every power cut ends {fault:?}");
    }
}

#[test]
fn a_node_that_is_down_is_not_stopped_in_its_next_life_and_one_that_stops_is_waited_for_before_a_quorum_must_serve() {
    let step = |at, fault| Scheduled { at, lasts: 2 * SECOND, fault };
    let (stop, faults_end) = (|node| Fault::Stop { who: Who::Node(node) }, 8 * SECOND);
    let faults = vec![
        step(3 * SECOND, Fault::Crash { who: WHO, power_cut: false }),
        step(4 * SECOND, stop(1)),
        step(5 * SECOND, Fault::ClockJump { who: Who::Node(2), micros: 1 }),
        step(faults_end - SECOND / 100, stop(2)),
    ];
    let remainder = vec![Fault::Pause { who: Who::Node(3) }];
    let plan = Plan { fjall: false, faults, faults_end, remainder, ..Plan::draw_of(1, 3) };
    let report = crate::run(plan, Detail::Lines).expect("worlds repeat here");
    assert_eq!(report.violation, None);
    let when = |text: &str| report.chronicle.lines.iter().find(|line| line.text.starts_with(text)).map(|line| line.at);
    assert_eq!(when("node-1 ended"), None);
    assert!(when("node-2 starts").expect("said") <= when("Pause").expect("said"));
}

#[test]
#[should_panic = "\"death in a write\" was begun and never struck"]
fn a_script_whose_fault_never_strikes_fails() {
    Simulation::new(1).nodes(1).run(|cluster| async move {
        cluster.begin(dies(u64::MAX)).await;
        assert!(takes_writes(&cluster).await);
        Ok(())
    });
}

#[test]
#[should_panic = "a rolling restart was not over"]
fn a_script_that_does_not_wait_for_its_rolling_restart_fails() {
    Simulation::new(1).run(|cluster| async move {
        cluster.begin(Fault::RollingRestart).await;
        Ok(())
    });
}

#[test]
fn a_cluster_is_ready_when_its_rolling_restart_has_come_to_every_node() {
    let report = Simulation::new(1).run(|cluster| async move {
        cluster.begin(Fault::RollingRestart).await;
        cluster.ready().await;
        tracing::info!(target: "world", "is ready");
        Ok(())
    });
    let before = report.chronicle.lines.iter().take_while(|line| line.text != "is ready");
    assert_eq!(before.filter(|line| line.text.ends_with(" starts")).count(), 3);
}

#[test]
fn a_node_that_a_script_has_stopped_stays_down_until_it_is_started_and_can_be_killed_while_it_starts() {
    Simulation::new(1).nodes(1).run(|cluster| async move {
        let node = cluster.begin_for(Fault::Stop { who: WHO }, Duration::MAX).await;
        sleep(5 * SECOND).await;
        assert!(!takes_writes(&cluster).await);
        cluster.restart(node).await;
        cluster.restart(cluster.cut_power(WHO).await).await;
        assert!(takes_writes(&cluster).await);
        Ok(())
    });
}

#[test]
fn a_call_to_a_disk_that_would_take_hours_ends_when_the_disk_is_healed() {
    Simulation::new(1).nodes(1).run(|cluster| async move {
        cluster.slow_disk(WHO, 100_000 * SECOND).await;
        assert!(!takes_writes(&cluster).await);
        cluster.heal().await;
        assert!(takes_writes(&cluster).await);
        Ok(())
    });
}

#[test]
#[should_panic = "there is nothing that it could hit"]
fn two_nodes_have_no_minority() {
    Simulation::new(1).nodes(2).run(|cluster| async move {
        cluster.partition(WHO, Cut::Minority).await;
        Ok(())
    });
}

/// The node dies in a flush, after so many.
fn dies_in_flush(flushes: u64) -> Fault {
    Fault::DiesInFlush { who: WHO, flushes }
}

/// How often a node has died in a flush: after a write, these steps, and a stop, which flushes.
fn deaths_in_a_flush<Steps: Future<Output = ()> + 'static>(steps: fn(Cluster) -> Steps) -> Option<u64> {
    let report = Simulation::new(1).nodes(1).tolerating_ineffective_faults().run(move |cluster| async move {
        assert!(takes_writes(&cluster).await);
        steps(cluster.clone()).await;
        cluster.begin_for(Fault::Stop { who: WHO }, SECOND).await;
        sleep(SECOND).await;
        cluster.ready().await;
        Ok(())
    });
    report.faults.get(dies_in_flush(0).kind()).copied()
}

#[test]
fn a_node_that_breaks_while_it_stops_has_not_stopped_in_order() {
    assert_eq!(deaths_in_a_flush(|cluster| async move { _ = cluster.begin(dies_in_flush(0)).await }), Some(1));
}

#[test]
fn no_node_dies_in_a_flush_for_a_fault_that_is_over() {
    assert_eq!(deaths_in_a_flush(|cluster| async move { overlap(&cluster, dies_in_flush(1_000), dies_in_flush(0)).await }), None);
}

#[test]
fn a_node_that_dies_of_its_log_has_not_died_in_a_flush() {
    let deaths = deaths_in_a_flush(|cluster| async move {
        cluster.begin(dies_in_flush(1_000)).await;
        cluster.begin(Fault::DiskError { who: WHO, access: Access::Sync }).await;
        takes_writes(&cluster).await;
        cluster.ready().await;
    });
    assert_eq!(deaths, None);
}
