//! Tests of overlapping faults, and of faults that a script injects at unusual times.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::fault::Scheduled;
use crate::plan::Plan;
use crate::{Access, Cluster, Cut, Fault, Moment, Simulation, Who};

const WHO: Who = Who::Node(1);
const SECOND: Duration = Duration::from_secs(1);

/// Injects a lasting fault, then a second one, and waits until the second has ended.
async fn overlap(cluster: &Cluster, stays: Fault, passes: Fault) {
    cluster.begin(stays).await;
    cluster.begin_for(passes, SECOND).await;
    sleep(2 * SECOND).await;
}

/// Whether a claim and a write succeed, each within 5 s.
async fn takes_writes(cluster: &Cluster) -> bool {
    let journal = cluster.client().with_deadline(5 * SECOND).journal("account-1").expect("valid persistence id");
    async { journal.claim().await?.append("event").await }.await.is_ok()
}

/// The node crashes in a write, after `calls_before` successful ones.
fn crashes_in_call(calls_before: u64) -> Fault {
    Fault::DiesIn { who: WHO, access: Access::Write, moment: Moment::Before, calls_before, power_cut: false }
}

/// Asserts that after `steps`, the node performs more than ten writes without crashing.
fn no_crash_follows<Steps: Future<Output = ()> + 'static>(steps: fn(Cluster) -> Steps) {
    let report = Simulation::new(1).nodes(1).tolerating_ineffective_faults().run(move |cluster| async move {
        steps(cluster.clone()).await;
        for _ in 0..10 {
            assert!(takes_writes(&cluster).await);
        }
        Ok(())
    });
    assert_eq!(report.faults.get(crashes_in_call(0).kind()), None);
}

#[test]
fn ending_one_fault_does_not_undo_another() {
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
fn free_space_reverts_to_that_of_the_remaining_fault() {
    Simulation::new(1).nodes(1).tolerating_ineffective_faults().run(|cluster| async move {
        let full = |bytes| Fault::FullDisk { who: WHO, bytes };
        overlap(&cluster, full(9_000_000), full(15_000)).await;
        assert!(takes_writes(&cluster).await);
        Ok(())
    });
}

#[test]
fn link_stays_slow_after_another_latency_fault_ends() {
    const READS: u32 = 20;
    Simulation::new(1).nodes(1).run(|cluster| async move {
        let passes = Fault::Spikes { who: WHO, latency_max: SECOND / 20 };
        overlap(&cluster, Fault::SlowLinks { who: WHO, latency_max: SECOND }, passes).await;
        let (journal, started) = (cluster.client().with_deadline(60 * SECOND).journal("account-1")?, Instant::now());
        for _ in 0..READS {
            journal.highest().await?;
        }
        // Without faults, latency never exceeds 40 ms.
        assert!(started.elapsed() > SECOND / 5 * READS, "{:?}", started.elapsed());
        Ok(())
    });
}

#[test]
fn majority_serves_during_a_minority_partition_but_tolerates_no_further_failure() {
    for (nodes, of_the_others) in [(5, 2), (7, 3)] {
        Simulation::new(1).nodes(nodes).run(move |cluster| async move {
            // The minority wraps around from the last node to the first ones.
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
fn pause_ends_when_the_process_is_killed() {
    Simulation::new(1).nodes(1).run(|cluster| async move {
        cluster.pause(WHO).await;
        cluster.restart(cluster.crash(WHO).await).await;
        assert!(takes_writes(&cluster).await);
        Ok(())
    });
}

#[test]
fn crash_point_expires_while_another_is_armed() {
    no_crash_follows(|cluster| async move {
        overlap(&cluster, crashes_in_call(u64::MAX), crashes_in_call(10)).await;
    });
}

#[test]
fn crash_point_does_not_survive_a_restart() {
    no_crash_follows(|cluster| async move {
        cluster.begin(crashes_in_call(10)).await;
        cluster.restart(cluster.crash(WHO).await).await;
        cluster.ready().await;
        // When this fault ends, it would rearm the first one if that were still active.
        cluster.begin_for(crashes_in_call(u64::MAX), SECOND).await;
        sleep(2 * SECOND).await;
    });
}

#[test]
fn power_cycle_clears_disk_faults_on_some_machines() {
    for fault in [Fault::StuckDisk { who: WHO }, Fault::FullDisk { who: WHO, bytes: 15_000 }] {
        let is_healed = |seed| {
            let report = Simulation::new(seed).nodes(1).run(move |cluster| async move {
                cluster.begin(fault).await;
                cluster.restart(cluster.cut_power(WHO).await).await;
                // A node that has just started may not have checked its disk yet.
                sleep(2 * SECOND).await;
                tracing::info!(target: "simulator", "is whole: {}", takes_writes(&cluster).await);
                Ok(())
            });
            report.log.lines.iter().any(|line| line.text == "is whole: true")
        };
        assert!((1..=20).any(is_healed), "no power cut ends {fault:?}");
        assert!(!(1..=20).all(is_healed), "every power cut ends {fault:?}");
    }
}

#[test]
fn stop_of_a_down_node_is_ignored_and_the_quorum_check_waits_for_a_stopping_node() {
    let step = |at, fault| Scheduled { at, lasts: 2 * SECOND, fault };
    let (stop, faults_end) = (|node| Fault::Stop { who: Who::Node(node) }, 8 * SECOND);
    let faults = vec![
        step(3 * SECOND, Fault::Crash { who: WHO, power_cut: false }),
        step(4 * SECOND, stop(1)),
        step(5 * SECOND, Fault::ClockJump { who: Who::Node(2), micros: 1 }),
        step(faults_end - SECOND / 100, stop(2)),
    ];
    let remainder = vec![Fault::Pause { who: Who::Node(3) }];
    let plan = Plan { fjall: false, faults, faults_end, remainder, ..Plan::generate_with_nodes(1, 3) };
    let report = crate::simulator::report_of(plan);
    assert_eq!(report.violation, None);
    let when = |text: &str| report.log.lines.iter().find(|line| line.text.starts_with(text)).map(|line| line.at);
    assert_eq!(when("node-1 ended"), None);
    assert!(when("node-2 starts").expect("logged") <= when("Pause").expect("logged"));
}

#[test]
#[should_panic = "\"death in a write\" was injected but never took effect"]
fn script_fails_if_its_fault_never_takes_effect() {
    Simulation::new(1).nodes(1).run(|cluster| async move {
        cluster.begin(crashes_in_call(u64::MAX)).await;
        assert!(takes_writes(&cluster).await);
        Ok(())
    });
}

#[test]
#[should_panic = "a rolling restart had not finished"]
fn script_fails_if_it_does_not_wait_for_its_rolling_restart() {
    Simulation::new(1).run(|cluster| async move {
        cluster.begin(Fault::RollingRestart).await;
        Ok(())
    });
}

#[test]
fn ready_waits_until_a_rolling_restart_has_restarted_every_node() {
    let report = Simulation::new(1).run(|cluster| async move {
        cluster.begin(Fault::RollingRestart).await;
        cluster.ready().await;
        tracing::info!(target: "simulator", "is ready");
        Ok(())
    });
    let before = report.log.lines.iter().take_while(|line| line.text != "is ready");
    assert_eq!(before.filter(|line| line.text.ends_with(" starts")).count(), 3);
}

#[test]
fn stopped_node_stays_down_until_restarted_and_can_be_killed_during_startup() {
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
fn healing_ends_a_very_slow_disk_call() {
    Simulation::new(1).nodes(1).run(|cluster| async move {
        cluster.slow_disk(WHO, 100_000 * SECOND).await;
        assert!(!takes_writes(&cluster).await);
        cluster.heal().await;
        assert!(takes_writes(&cluster).await);
        Ok(())
    });
}

#[test]
#[should_panic = "it has no possible target"]
fn two_nodes_have_no_minority() {
    Simulation::new(1).nodes(2).run(|cluster| async move {
        cluster.partition(WHO, Cut::Minority).await;
        Ok(())
    });
}

/// The node crashes in a flush, after `flushes` successful ones.
fn crashes_in_flush(flushes: u64) -> Fault {
    Fault::DiesInFlush { who: WHO, flushes }
}

/// How often the node crashed in a flush during a write, `steps`, and a shutdown, which flushes.
fn crashes_in_a_flush<Steps: Future<Output = ()> + 'static>(steps: fn(Cluster) -> Steps) -> Option<u64> {
    let report = Simulation::new(1).nodes(1).tolerating_ineffective_faults().run(move |cluster| async move {
        assert!(takes_writes(&cluster).await);
        steps(cluster.clone()).await;
        cluster.begin_for(Fault::Stop { who: WHO }, SECOND).await;
        sleep(SECOND).await;
        cluster.ready().await;
        Ok(())
    });
    report.faults.get(crashes_in_flush(0).kind()).copied()
}

#[test]
fn flush_failure_during_shutdown_is_not_a_graceful_stop() {
    assert_eq!(crashes_in_a_flush(|cluster| async move { _ = cluster.begin(crashes_in_flush(0)).await }), Some(1));
}

#[test]
fn expired_fault_does_not_fail_a_flush() {
    assert_eq!(
        crashes_in_a_flush(|cluster| async move { overlap(&cluster, crashes_in_flush(1_000), crashes_in_flush(0)).await }),
        None
    );
}

#[test]
fn wal_failure_does_not_count_as_a_flush_crash() {
    let crashes = crashes_in_a_flush(|cluster| async move {
        cluster.begin(crashes_in_flush(1_000)).await;
        cluster.begin(Fault::DiskError { who: WHO, access: Access::Sync }).await;
        takes_writes(&cluster).await;
        cluster.ready().await;
    });
    assert_eq!(crashes, None);
}
