//! Tests of the scripting API: faults happen when requested, and a failure reports everything needed to reproduce it. They take
//! minutes and a process runs one simulation at a time, so they have their own test binary.

mod losses;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_client::{Deletion, Error, JournalWriter, SequenceNumber};
use cairn_simulation::internals::Plan;
use cairn_simulation::{Cluster, Cut, Detail, Fault, Loss, Report, Simulation, Who};
use tokio::sync::Notify;
use tokio::time::Instant;

type ClientResult = Result<(), Box<dyn std::error::Error>>;

fn has_logged(report: &Report, text: &str) -> bool {
    report.log.lines.iter().any(|line| line.text.contains(text))
}

/// Runs `run` and returns its panic message.
fn panic_of(run: impl FnOnce() -> Report) -> String {
    let panic = catch_unwind(AssertUnwindSafe(run)).expect_err("the run must panic");
    panic.downcast_ref::<String>().expect("the panic has a message").clone()
}

#[test]
fn partitioned_leader_is_replaced_without_losing_acknowledged_writes() {
    let report = Simulation::new(1).run(|cluster| async move {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        account.append("before").await?;
        let cut_off = cluster.partition(Who::Leader(0), Cut::Isolate).await;
        account.append("meanwhile").await?;
        let hit_again = cluster.crash(Who::Leader(0)).await;
        assert_ne!(cut_off, hit_again, "another node leads now");
        cluster.heal().await;
        account.append("after").await?;
        let events = account.journal().replay(..).start().collect_all().await?;
        assert_eq!(events.len(), 3);
        Ok(())
    });
    assert_eq!(report.faults.keys().copied().collect::<Vec<_>>(), ["kill", "partition"]);
}

#[test]
fn write_fails_without_a_quorum_and_succeeds_once_it_is_restored() {
    Simulation::new(2).run(|cluster| async move {
        let client = cluster.client().with_deadline(Duration::from_secs(5));
        let mut account = client.journal("account-1")?.claim().await?;
        let first = cluster.crash(Who::Follower(0)).await;
        let second = cluster.cut_power(Who::Follower(0)).await;
        assert_ne!(first, second);
        let outcome = account.append("without a quorum").await;
        assert!(matches!(outcome, Err(Error::Unknown { .. } | Error::Unavailable { .. })), "{outcome:?}");
        cluster.restart(first).await;
        account.resume().await?;
        account.append("with a quorum").await?;
        cluster.restart(second).await;
        cluster.ready().await;
        Ok(())
    });
}

/// Takes the leader away from a writer without notice, by killing it or partitioning it from the other nodes. Returns the time to
/// the next acknowledgement, for that writer and for a new client.
fn gaps_of(seed: u64, is_cut_off: bool) -> [Duration; 2] {
    let gaps = Arc::new(Mutex::new([Duration::ZERO; 2]));
    let seen = gaps.clone();
    Simulation::new(seed).run(move |cluster| async move {
        let client = || cluster.client_builder().attempt_timeout(Duration::from_secs(20)).build();
        let mut account = client()?.journal("account-1")?.claim().await?;
        for _ in 0..20 {
            account.append("before").await?;
        }
        let lost = if is_cut_off {
            cluster.partition(Who::Leader(0), Cut::FromNodes).await
        } else {
            cluster.crash(Who::Leader(0)).await
        };
        let started = Instant::now();
        let writer = async {
            account.append("after").await?;
            Ok::<_, Error>(started.elapsed())
        };
        let new_client = async {
            client()?.journal("account-2")?.claim().await?.append("first").await?;
            Ok::<_, Error>(started.elapsed())
        };
        let (writer, new_client) = tokio::try_join!(writer, new_client)?;
        *seen.lock().expect("lock is not poisoned") = [writer, new_client];
        if is_cut_off {
            cluster.heal().await;
        } else {
            cluster.restart(lost).await;
        }
        Ok(())
    });
    *gaps.lock().expect("lock is not poisoned")
}

#[test]
fn client_fails_over_at_the_next_election_not_at_the_attempt_timeout() {
    for is_cut_off in [false, true] {
        let mut gaps: Vec<_> = (1..=10).flat_map(|seed| gaps_of(seed, is_cut_off)).collect();
        gaps.sort_unstable();
        // Some of these seeds have two or four times the default Raft timeouts.
        let (median, longest) = (gaps[gaps.len() / 2], gaps[gaps.len() - 1]);
        assert!(median <= Duration::from_millis(1_200) && longest <= Duration::from_secs(4), "{gaps:?}");
    }
}

/// Appends events sequentially for `time`, and returns the highest latency. Fails on any error.
async fn append_for(account: &mut JournalWriter, time: Duration) -> Result<Duration, Error> {
    let (end, mut longest) = (Instant::now() + time, Duration::ZERO);
    while Instant::now() < end {
        let started = Instant::now();
        account.append("event").await?;
        longest = started.elapsed().max(longest);
    }
    Ok(longest)
}

/// Longer than any acceptable failover, and than any closure here.
const STALL_DURATION: Duration = Duration::from_secs(60);

/// A leader with a stalled disk transfers leadership, and then blocks on the disk while a command holds its only permit. Returns
/// the writers' longest wait for an acknowledgement.
fn longest_gap_at_a_full_leader(seed: u64) -> Duration {
    let longest = Arc::new(Mutex::new(Duration::ZERO));
    let seen = longest.clone();
    Simulation::new(seed).permits(1).run(move |cluster| async move {
        cluster.begin_for(Fault::StuckDisk { who: Who::Leader(0) }, STALL_DURATION).await;
        let writers = (0..4).map(async |number| {
            // Use separate clients, so that each must discover the leader itself.
            let client = cluster.client_builder().deadline(STALL_DURATION).build()?;
            let started = Instant::now();
            let mut account = client.journal(format!("account-{number}"))?.claim().await?;
            let claiming = started.elapsed();
            append_for(&mut account, Duration::from_secs(8)).await.map(|gap| gap.max(claiming))
        });
        let gaps = futures::future::try_join_all(writers).await?;
        *seen.lock().expect("lock is not poisoned") = gaps.into_iter().max().unwrap_or_default();
        Ok(())
    });
    *longest.lock().expect("lock is not poisoned")
}

#[test]
fn overloaded_leader_with_a_stalled_disk_does_not_block_failover() {
    let gaps: Vec<_> = (4..=6).map(longest_gap_at_a_full_leader).collect();
    assert!(gaps.iter().all(|gap| *gap < Duration::from_secs(10)), "{gaps:?}");
}

/// A leader with a nearly full disk rejects writes until another takes over. Because its disk is also stalled, it never learns
/// that one has.
#[test]
fn writers_leave_a_leader_whose_disk_is_nearly_full_and_stalled() {
    for seed in 4..=6 {
        Simulation::new(seed).run(|cluster| async move {
            let client = cluster.client_builder().deadline(STALL_DURATION).build()?;
            let mut account = client.journal("account-1")?.claim().await?;
            account.append("before").await?;
            let leader = Who::Node(cluster.begin_for(Fault::StuckDisk { who: Who::Leader(0) }, STALL_DURATION).await.0);
            cluster.begin_for(Fault::FullDisk { who: leader, bytes: 15_000 }, STALL_DURATION).await;
            // Nodes check their free space every 250 ms, so the leader will reject the next write.
            tokio::time::sleep(Duration::from_millis(500)).await;
            let longest = append_for(&mut account, Duration::from_secs(2)).await?;
            assert!(longest < Duration::from_secs(10), "{longest:?}");
            Ok(())
        });
    }
}

/// The leader repeatedly times out and reopens its append stream to a node with a stalled disk. The last stream must not omit
/// entries that the earlier ones had taken. `raft/src/tests` covers the exact steps; here the timing varies with the seed.
#[test]
fn follower_catches_up_after_a_disk_stall_without_further_writes() {
    const STALL: Duration = Duration::from_secs(6);
    for seed in (1..=20).step_by(4) {
        Simulation::new(seed).run(move |cluster| async move {
            let mut account = cluster.client().journal("account-1")?.claim().await?;
            let stalled = cluster.begin_for(Fault::StuckDisk { who: Who::Follower(0) }, STALL).await;
            let end = Instant::now() + STALL + Duration::from_millis(100 * seed);
            while Instant::now() < end {
                account.append("an event of some length ".repeat(6_000)).await?;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            let late = cluster.client().with_deadline(Duration::from_secs(5));
            let seen = late.journal("account-1")?.read_at(format!("node-{}:7101", stalled.0)).highest().await?;
            assert_eq!(seen.highest, account.submitted());
            Ok(())
        });
    }
}

#[test]
fn leader_with_a_nearly_full_disk_transfers_leadership_without_failing_a_write() {
    for seed in 1..=8 {
        Simulation::new(seed).run(|cluster| async move {
            let mut account = cluster.client().journal("account-1")?.claim().await?;
            cluster.begin_for(Fault::FullDisk { who: Who::Leader(0), bytes: 15_000 }, Duration::from_secs(60)).await;
            append_for(&mut account, Duration::from_secs(3)).await?;
            Ok(())
        });
    }
}

/// The node with the nearly full disk is partitioned, and the other two are partitioned from each other. Once those two
/// reconnect, they form a quorum with free space.
#[test]
fn quorum_with_free_space_accepts_writes_as_soon_as_it_reconnects() {
    for seed in 1..=4 {
        Simulation::new(seed).run(|cluster| async move {
            let mut account = cluster.client().journal("account-1")?.claim().await?;
            cluster.begin_for(Fault::FullDisk { who: Who::Node(1), bytes: 15_000 }, Duration::from_secs(60)).await;
            tokio::time::sleep(Duration::from_secs(2)).await;
            let isolated_for = Duration::from_secs(6);
            let cut_off = |node| Fault::Partition { who: Who::Node(node), cut: Cut::FromNodes };
            cluster.begin_for(cut_off(1), isolated_for * 10).await;
            cluster.begin_for(cut_off(2), isolated_for).await;
            tokio::time::sleep(isolated_for).await;
            append_for(&mut account, Duration::from_secs(2)).await?;
            Ok(())
        });
    }
}

#[test]
fn disconnected_writer_is_fenced_when_it_reconnects() {
    let (cut_off, taken_over) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (is_cut_off, has_taken_over) = (cut_off.clone(), taken_over.clone());
    let second = async move |cluster: Cluster| {
        is_cut_off.notified().await;
        cluster.client().journal("account-1")?.claim().await?.append("by the second").await?;
        has_taken_over.notify_one();
        Ok(())
    };
    let report = Simulation::new(5).client(second).run(move |cluster| async move {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        account.append("by the first").await?;
        cluster.cut_off_here().await;
        cut_off.notify_one();
        taken_over.notified().await;
        let without_response = account.journal().clone().with_deadline(Duration::from_secs(5)).highest().await;
        assert!(matches!(without_response, Err(Error::Unavailable { .. })), "{without_response:?}");
        cluster.heal().await;
        let late = account.append("too late").await;
        assert!(matches!(late, Err(Error::Fenced { .. })), "{late:?}");
        Ok(())
    });
    assert_eq!(report.faults.get("client cut off"), Some(&1));
}

#[test]
fn paused_leader_is_replaced_and_resumes_as_a_follower() {
    let report = Simulation::new(10).run(|cluster| async move {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        account.append("before").await?;
        let paused = cluster.pause(Who::Leader(0)).await;
        account.append("meanwhile").await?;
        assert_ne!(paused, cluster.leader(0).await, "another node leads now");
        let late = cluster.client().with_deadline(Duration::from_secs(2));
        let waits = late.journal("account-1")?.read_at(format!("node-{}:7101", paused.0)).replay(..).start().collect_all().await;
        assert!(waits.is_err(), "a paused node must not respond: {waits:?}");
        cluster.heal().await;
        cluster.ready().await;
        account.append("after").await?;
        Ok(())
    });
    assert_eq!(report.faults.get("pause"), Some(&1));
    let restarted = report.log.lines.iter().find(|line| line.text.contains("starts"));
    assert!(restarted.is_none(), "the node must resume without a restart: {restarted:?}");
}

#[test]
fn slow_disks_and_jumping_clocks_lose_nothing() {
    Simulation::new(3).shards(2).run(|cluster| async move {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        // The journal is in shard 1.
        cluster.slow_disk(Who::Leader(1), Duration::from_millis(200)).await;
        for number in 0..20 {
            if number == 10 {
                cluster.clock_jump(Who::Leader(1), -3_600_000_000).await;
            }
            account.append(format!("event {number}")).await?;
        }
        let events = account.journal().replay(..).start().collect_all().await?;
        assert_eq!(events.len(), 20);
        assert!(events.is_sorted_by_key(|stored| stored.timestamp));
        assert!(events[10].timestamp > events[9].timestamp, "the cluster's time continues when the leader's clock jumps");
        Ok(())
    });
}

/// Each leader change makes Raft wait for a follower's disk. Entries that arrive meanwhile are then appended and applied
/// together. If the next change waits for the disk again, Raft has not yet published its new last log index.
#[test]
fn applied_index_never_exceeds_the_last_index_during_leader_changes_on_a_slow_disk() {
    const LASTS: Duration = Duration::from_secs(3);
    // Whether two changes come close enough depends on the Raft timeouts, which vary with the seed.
    for seed in 1..=10 {
        Simulation::new(seed).run(|cluster| async move {
            cluster.slow_disk(Who::Node(2), Duration::from_millis(300)).await;
            let mut account = cluster.client().journal("account-1")?.claim().await?;
            let end = Instant::now() + LASTS;
            let transfer = async {
                while Instant::now() < end {
                    cluster.begin_for(Fault::HandOver, Duration::ZERO).await;
                    tokio::time::sleep(Duration::from_millis(300)).await;
                }
                Ok::<_, Error>(())
            };
            let write = async {
                while Instant::now() < end {
                    account.append("event").await?;
                }
                Ok(())
            };
            tokio::try_join!(transfer, write)?;
            Ok(())
        });
    }
}

#[test]
fn leader_with_all_links_cut_individually_is_not_returned() {
    Simulation::new(1).run(|cluster| async move {
        let leader = cluster.leader(0).await;
        for follower in (1..=3).filter(|node| *node != leader.0) {
            cluster.partition(Who::Node(leader.0), Cut::Link(follower)).await;
        }
        assert_ne!(cluster.leader(0).await, leader);
        Ok(())
    });
}

#[test]
fn begin_returns_a_crashed_node_for_crash_quorum_and_the_new_node_for_add() {
    for seed in 1..=4 {
        Simulation::new(seed).spares(1).run(|cluster| async move {
            let hit = cluster.begin(Fault::CrashQuorum { power_cut: false }).await;
            cluster.restart(hit).await;
            cluster.client().journal("account-1")?.claim().await?;
            cluster.heal().await;
            assert_eq!(cluster.begin(Fault::Add).await.0, 4);
            Ok(())
        });
    }
}

/// Two of the leader's three links are cut, so it cannot commit. The three followers reach each other and could elect a new
/// leader, but one of them still receives heartbeats.
#[test]
fn leader_that_reaches_one_of_three_followers_steps_down() {
    for seed in 1..=3 {
        let report = Simulation::new(seed).nodes(4).run(|cluster| async move {
            let mut account = cluster.client().journal("account-1")?.claim().await?;
            account.append("before").await?;
            let leader = cluster.leader(0).await;
            for follower in (1..=4).filter(|node| *node != leader.0).take(2) {
                cluster.partition(Who::Node(leader.0), Cut::Link(follower)).await;
            }
            let cut = Instant::now();
            account.append("meanwhile").await?;
            assert!(cut.elapsed() < Duration::from_secs(20), "{:?}", cut.elapsed());
            assert_ne!(cluster.leader(0).await, leader, "only the third follower can commit");
            Ok(())
        });
        assert!(has_logged(&report, "no quorum responds to this leader"));
    }
}

#[test]
fn replay_resumes_in_its_original_state_after_a_connection_reset() {
    const EVENTS: usize = 2_000;
    let report = Simulation::new(14).run(|cluster| async move {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        for _ in 0..EVENTS / 100 {
            account.append_all(vec!["an event of some length ".repeat(100); 100]).await?;
        }
        let mut replay = account.journal().replay(..).start();
        let mut numbers: Vec<_> = replay.next().await?.iter().map(|stored| stored.event.sequence_number.0).collect();
        // Delete the event that was already returned, and append a new one.
        account.journal().delete_to(SequenceNumber(1), Deletion::Permanent).await?;
        account.append("later").await?;
        cluster.begin(Fault::Reset { who: Who::Leader(0), bytes_sent_max: 0 }).await;
        while let Some(stored) = replay.next().await? {
            numbers.push(stored.event.sequence_number.0);
        }
        assert_eq!(numbers, (1..=EVENTS as u64).collect::<Vec<_>>());
        assert_eq!(replay.end().map(|end| (end.highest.0, end.deleted_to.0)), Some((EVENTS as u64, 0)));
        Ok(())
    });
    assert_eq!(report.faults.get("reset"), Some(&1));
}

#[test]
fn scheduled_fault_starts_on_time_and_expires() {
    let (second, fault) = (Duration::from_secs(1), Fault::Crash { who: Who::Node(2), power_cut: true });
    let report = Simulation::new(4).fault_at(4 * second, 2 * second, fault).run(|cluster| async move {
        tokio::time::sleep(Duration::from_secs(6)).await;
        cluster.ready().await;
        Ok(())
    });
    let logged_at = |text: &str| report.log.lines.iter().find(|line| line.text.contains(text)).map(|line| line.at.as_secs());
    assert_eq!((logged_at("Crash"), logged_at("node-2 starts")), (Some(4), Some(6)));
}

#[test]
fn scripted_faults_are_injected_and_healed_after_the_swarm_ends() {
    let (second, fault) = (Duration::from_secs(1), Fault::CrashAll { power_cut: false });
    let report = Simulation::new(4).swarm().fault_at(70 * second, 3_600 * second, fault).run(async move |_| {
        tokio::time::sleep(72 * second).await;
        Ok(())
    });
    let fired = report.log.lines.iter().rfind(|line| line.text.contains("CrashAll"));
    assert!(fired.is_some_and(|line| line.at >= 70 * second));
}

#[test]
fn same_seed_gives_the_same_trace_and_another_seed_does_not() {
    async fn work(cluster: Cluster) -> ClientResult {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        for number in 0..cluster.rng("events").number(5, 20) {
            account.append(format!("event {number}")).await?;
            cluster.begin_for(Fault::Partition { who: Who::Leader(0), cut: Cut::Mute }, Duration::from_secs(1)).await;
        }
        Ok(())
    }
    let trace = |seed| Simulation::new(seed).detail(Detail::TraceHash).run(work).log.trace;
    assert_eq!(trace(5), trace(5));
    assert_ne!(trace(5), trace(6));
}

#[test]
fn tracing_does_not_change_a_run() {
    let seen = |detail| {
        let plan = Plan { faults_end: Duration::from_secs(15), ..Plan::generate_with_nodes(1, 3) };
        let report = cairn_simulation::internals::run(plan, detail).expect("runs are deterministic");
        (report.history, report.faults, report.elapsed)
    };
    let (untraced, traced) = (seen(Detail::Lines), seen(Detail::TraceHash));
    assert!(!untraced.0.is_empty());
    assert!(untraced == traced, "tracing changed the run");
}

#[test]
fn failed_assertion_reports_the_seed_the_log_and_how_to_reproduce() {
    let text = panic_of(|| {
        Simulation::new(7).run(|cluster| async move {
            cluster.partition(Who::Node(3), Cut::Isolate).await;
            panic!("the balance is wrong");
        })
    });
    for part in ["seed 7", "the workload", "the balance is wrong", "Isolate", "to reproduce:", "Simulation::new(7)"] {
        assert!(text.contains(part), "{part:?} is missing in:\n{text}");
    }
}

#[test]
fn fault_that_never_starts_or_has_no_target_fails_the_test() {
    let (second, kill) = (Duration::from_secs(1), Fault::Crash { who: Who::Node(2), power_cut: false });
    let text = panic_of(|| Simulation::new(3).fault_at(10 * second, second, kill).run(async |_| Ok(())));
    assert!(text.contains("had not started when the last closure returned"), "{text}");
    let kill_twice = async move |cluster: Cluster| {
        cluster.begin(kill).await;
        cluster.begin(kill).await;
        Ok(())
    };
    let text = panic_of(|| Simulation::new(3).run(kill_twice));
    assert!(text.contains("it has no possible target"), "{text}");
}

#[test]
fn swarm_that_ends_too_early_fails_as_vacuous() {
    let text = panic_of(|| {
        Simulation::new(3).swarm().run(|cluster| async move {
            cluster.crash(Who::Node(2)).await;
            Ok(())
        })
    });
    assert!(text.contains("H1") && text.contains("of the required 4 kinds of faults took effect"), "{text}");
}

#[test]
fn unfinished_loss_and_link_to_self_fail_the_test() {
    let text_of = |fault| {
        panic_of(|| {
            Simulation::new(1).spares(1).run(move |cluster| async move {
                cluster.begin(fault).await;
                Ok(())
            })
        })
    };
    let text = text_of(Fault::Loss { who: Who::Follower(0), loss: Loss::Wiped });
    assert!(text.contains("lost its files (Wiped)"), "{text}");
    let text = text_of(Fault::Partition { who: Who::Node(1), cut: Cut::Link(1) });
    assert!(text.contains("it has no possible target"), "{text}");
}

#[test]
fn caught_panic_fails_the_test_with_its_message_unless_tolerated() {
    let catches = async |_| {
        catch_unwind(|| panic!("in a handler")).expect_err("is caught");
        Ok(())
    };
    let text = panic_of(|| Simulation::new(1).run(catches));
    assert!(text.contains("in a handler") && text.contains(file!()), "{text}");
    Simulation::new(1).tolerating_panics().run(catches);
    let text = panic_of(|| Simulation::new(1).run(async |_| Ok(tokio::spawn(async { panic!("in a task") }).await?)));
    assert!(text.contains("panicked at") && text.contains("in a task"), "{text}");
}

#[test]
fn message_with_more_commands_than_the_limit_violates_nothing() {
    Simulation::new(1).permits(1).run(|cluster| async move {
        let cairn = cluster.client();
        cluster.slow_disk(Who::Leader(0), Duration::from_millis(100)).await;
        let claims = (0..100).map(async |number| cairn.journal(format!("account-{number}"))?.claim().await);
        futures::future::try_join_all(claims).await?;
        Ok(())
    });
}

/// Comparing all journals takes longer than the time limit for one.
#[test]
fn final_check_handles_any_number_of_journals() {
    let report = Simulation::new(965313).run(|cluster| async move {
        let client = cluster.client();
        let write = async |number| client.journal(format!("account-{number}"))?.claim().await?.append("opened").await;
        futures::future::try_join_all((0..1_000).map(write)).await?;
        Ok(())
    });
    assert!(report.elapsed > Duration::from_secs(70), "{:?}", report.elapsed);
}

#[test]
fn error_from_a_closure_fails_the_test() {
    let text = panic_of(|| Simulation::new(8).run(|_| async move { Err("no money".into()) }));
    assert!(text.contains("no money"), "{text}");
}

#[test]
fn closure_that_never_returns_fails_the_test() {
    let text = panic_of(|| Simulation::new(9).time_max(Duration::from_secs(5)).run(|_| std::future::pending::<ClientResult>()));
    assert!(text.contains("only 0 of 1 closures returned within 5s"), "{text}");
}
