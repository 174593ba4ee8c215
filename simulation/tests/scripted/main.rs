//! Scripts of users: what they ask for happens when they ask, and what goes wrong ends the test with everything that is needed to go on.
//! Alone in its process, where worlds run one after the other: these take minutes.

mod losses;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_client::{Deletion, Error, JournalWriter, SequenceNumber};
use cairn_simulation::{Cluster, Cut, Detail, Fault, Loss, Plan, Report, Simulation, Who};
use tokio::sync::Notify;
use tokio::time::Instant;

type Ended = Result<(), Box<dyn std::error::Error>>;

fn has_said(report: &Report, text: &str) -> bool {
    report.chronicle.lines.iter().any(|line| line.text.contains(text))
}

/// Runs `run` and gives back the text with which it panics.
fn panic_of(run: impl FnOnce() -> Report) -> String {
    let panic = catch_unwind(AssertUnwindSafe(run)).expect_err("it was to panic");
    panic.downcast_ref::<String>().expect("a text").clone()
}

#[test]
fn a_partitioned_leader_is_replaced_and_nothing_acknowledged_is_lost() {
    let report = Simulation::new(1).run(|cluster| async move {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        account.append("before").await?;
        let cut_off = cluster.partition(Who::Leader(0), Cut::Isolate).await;
        account.append("meanwhile").await?;
        let hit_again = cluster.crash(Who::Leader(0)).await;
        assert_ne!(cut_off, hit_again, "another node leads by now");
        cluster.heal().await;
        account.append("after").await?;
        let events = account.journal().replay(..).start().collect_all().await?;
        assert_eq!(events.len(), 3);
        Ok(())
    });
    assert_eq!(report.faults.keys().copied().collect::<Vec<_>>(), ["kill", "partition"]);
}

#[test]
fn without_a_quorum_the_outcome_is_unknown_and_with_it_the_cluster_serves_again() {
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

/// Takes the leader away under a writer so that nothing tells the client: its machine is gone, or cut off from the other nodes alone. How
/// long it takes until an event is acknowledged: the writer's next one, and the first one of a client that comes then.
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
        let begun = Instant::now();
        let writer = async {
            account.append("after").await?;
            Ok::<_, Error>(begun.elapsed())
        };
        let newcomer = async {
            client()?.journal("account-2")?.claim().await?.append("first").await?;
            Ok::<_, Error>(begun.elapsed())
        };
        let (writer, newcomer) = tokio::try_join!(writer, newcomer)?;
        *seen.lock().expect("nobody panics while holding it") = [writer, newcomer];
        if is_cut_off {
            cluster.heal().await;
        } else {
            cluster.restart(lost).await;
        }
        Ok(())
    });
    *gaps.lock().expect("nobody panics while holding it")
}

#[test]
fn a_leader_whose_machine_is_gone_is_waited_for_until_another_one_leads_and_not_until_the_try_ends() {
    for is_cut_off in [false, true] {
        let mut gaps: Vec<_> = (1..=10).flat_map(|seed| gaps_of(seed, is_cut_off)).collect();
        gaps.sort_unstable();
        // Some of these worlds time consensus two or four times slower.
        let (median, longest) = (gaps[gaps.len() / 2], gaps[gaps.len() - 1]);
        assert!(median <= Duration::from_millis(1_200) && longest <= Duration::from_secs(4), "{gaps:?}");
    }
}

/// Stores events one after the other for so long, and gives the longest time that one of them took. None may be refused.
async fn append_for(account: &mut JournalWriter, time: Duration) -> Result<Duration, Error> {
    let (end, mut longest) = (Instant::now() + time, Duration::ZERO);
    while Instant::now() < end {
        let begun = Instant::now();
        account.append("event").await?;
        longest = begun.elapsed().max(longest);
    }
    Ok(longest)
}

/// Longer than anybody may wait for the next leader, and than any closure here takes.
const DISK_HANGS: Duration = Duration::from_secs(60);

/// While its disk hangs a leader hands over, and waits for the disk then, with a command that takes all the room that it has. How long the
/// writers of that time wait for an acknowledgement at most.
fn longest_gap_at_a_full_leader(seed: u64) -> Duration {
    let longest = Arc::new(Mutex::new(Duration::ZERO));
    let seen = longest.clone();
    Simulation::new(seed).places(1).run(move |cluster| async move {
        cluster.begin_for(Fault::StuckDisk { who: Who::Leader(0) }, DISK_HANGS).await;
        let writers = (0..4).map(async |number| {
            // Each has to find out by itself who leads.
            let client = cluster.client_builder().deadline(DISK_HANGS).build()?;
            let begun = Instant::now();
            let mut account = client.journal(format!("account-{number}"))?.claim().await?;
            let claiming = begun.elapsed();
            append_for(&mut account, Duration::from_secs(8)).await.map(|gap| gap.max(claiming))
        });
        let gaps = futures::future::try_join_all(writers).await?;
        *seen.lock().expect("nobody panics while holding it") = gaps.into_iter().max().unwrap_or_default();
        Ok(())
    });
    *longest.lock().expect("nobody panics while holding it")
}

#[test]
fn a_full_leader_whose_disk_hangs_keeps_nobody_from_the_next_one() {
    let gaps: Vec<_> = (4..=6).map(longest_gap_at_a_full_leader).collect();
    assert!(gaps.iter().all(|gap| *gap < Duration::from_secs(10)), "{gaps:?}");
}

/// A leader whose disk is nearly full refuses writes until another one leads. As the disk hangs too, it never hears that one does.
#[test]
fn writers_leave_a_leader_whose_disk_is_nearly_full_and_hangs() {
    for seed in 4..=6 {
        Simulation::new(seed).run(|cluster| async move {
            let client = cluster.client_builder().deadline(DISK_HANGS).build()?;
            let mut account = client.journal("account-1")?.claim().await?;
            account.append("before").await?;
            let leader = Who::Node(cluster.begin_for(Fault::StuckDisk { who: Who::Leader(0) }, DISK_HANGS).await.0);
            cluster.begin_for(Fault::FullDisk { who: leader, bytes: 15_000 }, DISK_HANGS).await;
            // Nodes look how full their disks are four times a second: by then it refuses the next write.
            tokio::time::sleep(Duration::from_millis(500)).await;
            let longest = append_for(&mut account, Duration::from_secs(2)).await?;
            assert!(longest < Duration::from_secs(10), "{longest:?}");
            Ok(())
        });
    }
}

/// The leader gives up its stream of entries to a node whose disk hangs and begins another one, again and again. What the older ones had
/// taken by then must not be missing in the last one. `raft/src/tests/given_up.rs` has exact steps; here the moment differs by the seed.
#[test]
fn a_follower_whose_disk_hung_comes_to_the_end_of_the_log_though_nobody_writes_any_more() {
    const HANGS: Duration = Duration::from_secs(6);
    for seed in (1..=20).step_by(4) {
        Simulation::new(seed).run(move |cluster| async move {
            let mut account = cluster.client().journal("account-1")?.claim().await?;
            let hung = cluster.begin_for(Fault::StuckDisk { who: Who::Follower(0) }, HANGS).await;
            let end = Instant::now() + HANGS + Duration::from_millis(100 * seed);
            while Instant::now() < end {
                account.append("an event of some length ".repeat(6_000)).await?;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            let late = cluster.client().with_deadline(Duration::from_secs(5));
            let seen = late.journal("account-1")?.read_at(format!("node-{}:7101", hung.0)).highest().await?;
            assert_eq!(seen.highest, account.submitted());
            Ok(())
        });
    }
}

#[test]
fn a_leader_whose_disk_is_nearly_full_hands_over_and_no_write_is_refused_meanwhile() {
    for seed in 1..=8 {
        Simulation::new(seed).run(|cluster| async move {
            let mut account = cluster.client().journal("account-1")?.claim().await?;
            cluster.begin_for(Fault::FullDisk { who: Who::Leader(0), bytes: 15_000 }, Duration::from_secs(60)).await;
            append_for(&mut account, Duration::from_secs(3)).await?;
            Ok(())
        });
    }
}

/// A disk that is nearly full is out of reach, and so are the two others for each other: once they are not any more they have room.
#[test]
fn a_quorum_with_room_takes_writes_as_soon_as_it_is_one_again() {
    for seed in 1..=4 {
        Simulation::new(seed).run(|cluster| async move {
            let mut account = cluster.client().journal("account-1")?.claim().await?;
            cluster.begin_for(Fault::FullDisk { who: Who::Node(1), bytes: 15_000 }, Duration::from_secs(60)).await;
            tokio::time::sleep(Duration::from_secs(2)).await;
            let lonely = Duration::from_secs(6);
            let cut_off = |node| Fault::Partition { who: Who::Node(node), cut: Cut::FromNodes };
            cluster.begin_for(cut_off(1), lonely * 10).await;
            cluster.begin_for(cut_off(2), lonely).await;
            tokio::time::sleep(lonely).await;
            append_for(&mut account, Duration::from_secs(2)).await?;
            Ok(())
        });
    }
}

#[test]
fn a_writer_that_is_cut_off_finds_itself_superseded_when_it_is_back() {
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
        let unheard = account.journal().clone().with_deadline(Duration::from_secs(5)).highest().await;
        assert!(matches!(unheard, Err(Error::Unavailable { .. })), "{unheard:?}");
        cluster.heal().await;
        let late = account.append("too late").await;
        assert!(matches!(late, Err(Error::Fenced { .. })), "{late:?}");
        Ok(())
    });
    assert_eq!(report.faults.get("client cut off"), Some(&1));
}

#[test]
fn a_paused_leader_is_replaced_and_goes_on_as_a_follower() {
    let report = Simulation::new(10).run(|cluster| async move {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        account.append("before").await?;
        let paused = cluster.pause(Who::Leader(0)).await;
        account.append("meanwhile").await?;
        assert_ne!(paused, cluster.leader(0).await, "another node leads by now");
        let late = cluster.client().with_deadline(Duration::from_secs(2));
        let waits = late.journal("account-1")?.read_at(format!("node-{}:7101", paused.0)).replay(..).start().collect_all().await;
        assert!(waits.is_err(), "who stands still answers nobody: {waits:?}");
        cluster.heal().await;
        cluster.ready().await;
        account.append("after").await?;
        Ok(())
    });
    assert_eq!(report.faults.get("pause"), Some(&1));
    let restarted = report.chronicle.lines.iter().find(|line| line.text.contains("starts"));
    assert!(restarted.is_none(), "it went on where it stopped: {restarted:?}");
}

#[test]
fn slow_disks_and_jumping_clocks_lose_nothing() {
    Simulation::new(3).shards(2).run(|cluster| async move {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        // The journal is of shard 1.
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
        assert_eq!(events[10].timestamp, events[9].timestamp, "the journal's time stands still while the clock is behind it");
        Ok(())
    });
}

/// Each change of the leader makes consensus wait for a follower's disk. What came meanwhile is taken in at once and applied; if the
/// next change waits for the disk again, consensus has not told yet how far the log goes by then.
#[test]
fn no_entry_is_told_to_be_applied_beyond_the_end_of_the_log_while_leaders_change_over_a_slow_disk() {
    const LASTS: Duration = Duration::from_secs(3);
    // Whether two changes come so close depends on how consensus is timed, which is drawn.
    for seed in 1..=10 {
        Simulation::new(seed).run(|cluster| async move {
            cluster.slow_disk(Who::Node(2), Duration::from_millis(300)).await;
            let mut account = cluster.client().journal("account-1")?.claim().await?;
            let end = Instant::now() + LASTS;
            let hand_over = async {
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
            tokio::try_join!(hand_over, write)?;
            Ok(())
        });
    }
}

#[test]
fn a_leader_whose_links_are_cut_one_by_one_is_not_named_as_the_leader() {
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
fn the_node_that_is_named_for_the_crash_of_a_quorum_brings_one_back_and_that_for_an_addition_is_the_new_one() {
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

/// Three of four can elect one of them, but hear a leader who can commit nothing: two links of it are cut, and those two followers reach
/// the third.
#[test]
fn a_leader_that_reaches_one_follower_of_three_makes_way_for_one_whom_a_quorum_reaches() {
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
            assert_ne!(cluster.leader(0).await, leader, "nobody but the third commits anything");
            Ok(())
        });
        assert!(has_said(&report, "no quorum answers this leader"));
    }
}

#[test]
fn a_replay_whose_connection_breaks_goes_on_in_the_state_in_which_it_began() {
    const EVENTS: usize = 2_000;
    let report = Simulation::new(14).run(|cluster| async move {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        for _ in 0..EVENTS / 100 {
            account.append_all(vec!["an event of some length ".repeat(100); 100]).await?;
        }
        let mut replay = account.journal().replay(..).start();
        let mut numbers: Vec<_> = replay.next().await?.iter().map(|stored| stored.event.sequence_number.0).collect();
        // What was shown is deleted, and something is written that was not there.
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
fn a_fault_begins_at_its_moment_and_ends_by_itself() {
    let (second, fault) = (Duration::from_secs(1), Fault::Crash { who: Who::Node(2), power_cut: true });
    let report = Simulation::new(4).fault_at(4 * second, 2 * second, fault).run(|cluster| async move {
        tokio::time::sleep(Duration::from_secs(6)).await;
        cluster.ready().await;
        Ok(())
    });
    let said = |text: &str| report.chronicle.lines.iter().find(|line| line.text.contains(text)).map(|line| line.at.as_secs());
    assert_eq!((said("Crash"), said("node-2 starts")), (Some(4), Some(6)));
}

#[test]
fn faults_of_ones_own_strike_and_are_healed_also_after_the_drawn_ones() {
    let (second, fault) = (Duration::from_secs(1), Fault::CrashAll { power_cut: false });
    let report = Simulation::new(4).swarm().fault_at(70 * second, 3_600 * second, fault).run(async move |_| {
        tokio::time::sleep(72 * second).await;
        Ok(())
    });
    let struck = report.chronicle.lines.iter().rfind(|line| line.text.contains("CrashAll"));
    assert!(struck.is_some_and(|line| line.at >= 70 * second));
}

#[test]
fn the_same_seed_gives_the_same_run_and_another_one_another() {
    async fn work(cluster: Cluster) -> Ended {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        for number in 0..cluster.rng("events").number(5, 20) {
            account.append(format!("event {number}")).await?;
            cluster.begin_for(Fault::Partition { who: Who::Leader(0), cut: Cut::Mute }, Duration::from_secs(1)).await;
        }
        Ok(())
    }
    let trace = |seed| Simulation::new(seed).detail(Detail::TraceHash).run(work).chronicle.trace;
    assert_eq!(trace(5), trace(5));
    assert_ne!(trace(5), trace(6));
}

#[test]
fn a_world_goes_the_same_way_whether_it_is_traced_or_not() {
    let seen = |detail| {
        let plan = Plan { faults_end: Duration::from_secs(15), ..Plan::draw_of(1, 3) };
        let report = cairn_simulation::run(plan, detail).expect("worlds repeat here");
        (report.history, report.faults, report.elapsed)
    };
    let (untraced, traced) = (seen(Detail::Lines), seen(Detail::TraceHash));
    assert!(!untraced.0.is_empty());
    assert!(untraced == traced, "a trace has changed its world");
}

#[test]
fn a_failed_assertion_of_a_user_says_seed_timeline_and_how_to_run_it_again() {
    let text = panic_of(|| {
        Simulation::new(7).run(|cluster| async move {
            cluster.partition(Who::Node(3), Cut::Isolate).await;
            panic!("the balance is wrong");
        })
    });
    for part in ["seed 7", "the workload", "the balance is wrong", "Isolate", "again:", "Simulation::new(7)"] {
        assert!(text.contains(part), "{part:?} is missing in:\n{text}");
    }
}

#[test]
fn a_fault_for_which_no_closure_waited_or_that_found_nobody_fails_the_test() {
    let (second, kill) = (Duration::from_secs(1), Fault::Crash { who: Who::Node(2), power_cut: false });
    let text = panic_of(|| Simulation::new(3).fault_at(10 * second, second, kill).run(async |_| Ok(())));
    assert!(text.contains("had not begun when all closures had ended"), "{text}");
    let kill_twice = async move |cluster: Cluster| {
        cluster.begin(kill).await;
        cluster.begin(kill).await;
        Ok(())
    };
    let text = panic_of(|| Simulation::new(3).run(kill_twice));
    assert!(text.contains("nothing that it could hit"), "{text}");
}

#[test]
fn a_swarm_in_which_little_went_wrong_before_the_closure_ended_proves_little_and_fails() {
    let text = panic_of(|| {
        Simulation::new(3).swarm().run(|cluster| async move {
            cluster.crash(Who::Node(2)).await;
            Ok(())
        })
    });
    assert!(text.contains("H1") && text.contains("before 4 kinds of faults had struck"), "{text}");
}

#[test]
fn a_loss_for_which_nobody_waited_and_a_link_that_is_none_fail_the_test() {
    let text_of = |fault| {
        panic_of(|| {
            Simulation::new(1).spares(1).run(move |cluster| async move {
                cluster.begin(fault).await;
                Ok(())
            })
        })
    };
    let text = text_of(Fault::Loss { who: Who::Follower(0), loss: Loss::Wiped });
    assert!(text.contains("was to lose its files (Wiped)"), "{text}");
    let text = text_of(Fault::Partition { who: Who::Node(1), cut: Cut::Link(1) });
    assert!(text.contains("nothing that it could hit"), "{text}");
}

#[test]
fn a_panic_fails_the_test_with_its_words_also_where_it_is_caught_unless_that_is_tolerated() {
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
fn a_message_with_more_writes_than_a_node_has_places_breaks_no_promise() {
    Simulation::new(1).places(1).run(|cluster| async move {
        let cairn = cluster.client();
        cluster.slow_disk(Who::Leader(0), Duration::from_millis(100)).await;
        let claims = (0..100).map(async |number| cairn.journal(format!("account-{number}"))?.claim().await);
        futures::future::try_join_all(claims).await?;
        Ok(())
    });
}

/// All of them, one after the other, take longer than one may.
#[test]
fn a_closure_may_leave_as_many_journals_as_it_likes() {
    let report = Simulation::new(965313).run(|cluster| async move {
        let client = cluster.client();
        let write = async |number| client.journal(format!("account-{number}"))?.claim().await?.append("opened").await;
        futures::future::try_join_all((0..1_000).map(write)).await?;
        Ok(())
    });
    assert!(report.elapsed > Duration::from_secs(70), "{:?}", report.elapsed);
}

#[test]
fn an_error_of_a_closure_ends_the_test() {
    let text = panic_of(|| Simulation::new(8).run(|_| async move { Err("no money".into()) }));
    assert!(text.contains("no money"), "{text}");
}

#[test]
fn a_closure_that_does_not_end_ends_the_test() {
    let text = panic_of(|| Simulation::new(9).time_max(Duration::from_secs(5)).run(|_| std::future::pending::<Ended>()));
    assert!(text.contains("0 of 1 closures have ended within 5s"), "{text}");
}
