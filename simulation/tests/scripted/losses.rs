//! Machines that lose files, or get wrong ones.

use std::time::Duration;

use cairn_simulation::{Fault, Loss, Report, Simulation, Who};

use crate::{append_for, has_said};

/// What the world said while a machine lost its files, under a writer who did not stop writing.
fn said_after_loss_of(seed: u64, loss: Loss) -> Report {
    said_after_loss_behind(0, seed, loss)
}

/// The same where so many events of 100 kB were stored before, and have had time to leave the logs.
fn said_after_loss_behind(large_events: u64, seed: u64, loss: Loss) -> Report {
    Simulation::new(seed).spares(1).time_max(Duration::from_secs(60)).run(move |cluster| async move {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        account.append("before").await?;
        for _ in 0..large_events {
            account.append("x".repeat(100_000)).await?;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        cluster.begin(Fault::Loss { who: Who::Follower(0), loss }).await;
        // It is lost some two seconds from now, and nobody loses anything any more once all is healed.
        for number in 0..60 {
            account.append(format!("event {number}")).await?;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    })
}

#[test]
fn a_node_with_an_older_copy_of_its_files_stops_and_says_so_and_is_replaced() {
    let report = said_after_loss_of(11, Loss::Old);
    assert_eq!(report.faults.get("old files"), Some(&1));
    for text in ["this node has acknowledged", "must not be used again", "changed: Replace"] {
        assert!(has_said(&report, text), "nobody said {text:?}");
    }
}

#[test]
fn a_wiped_node_serves_nobody_and_is_replaced() {
    let report = said_after_loss_of(12, Loss::Wiped);
    assert_eq!(report.faults.get("wiped disk"), Some(&1));
    assert!(has_said(&report, "changed: Replace"));
}

#[test]
fn a_node_with_another_ones_files_does_not_start_until_it_has_its_own_again() {
    let report = said_after_loss_of(13, Loss::Foreign);
    assert_eq!(report.faults.get("foreign files"), Some(&1));
    assert!(has_said(&report, "ended: NotStarted") && !has_said(&report, "changed: Replace"));
}

#[test]
fn a_node_that_finds_a_flipped_bit_says_so_and_is_replaced() {
    // Not every bit is needed, and which one flips is drawn.
    let mut reports = (1..=5).map(|seed| said_after_loss_of(seed, Loss::Flipped));
    assert!(reports.any(|report| has_said(&report, "damaged") && has_said(&report, "changed: Replace")));
}

#[test]
fn a_node_with_an_older_copy_of_one_file_says_so_and_is_replaced() {
    // Which file it is is drawn, and an older note of how far the log was takes nothing from it.
    let mut reports = (1..=5).map(|seed| said_after_loss_of(seed, Loss::OldFile));
    assert!(reports.any(|report| has_said(&report, "damaged") && has_said(&report, "changed: Replace")));
}

/// That it serves again, and shows what the others do, is what each run is held to at its end.
#[test]
fn a_node_that_comes_back_without_its_tables_gets_them_again_and_stays() {
    let report = said_after_loss_behind(120, 14, Loss::Tables);
    assert_eq!(report.faults.get("lost tables"), Some(&1));
    assert_eq!(["tables lost", "tables fetched"].map(|mark| report.chronicle.marks.get(mark)), [Some(&1); 2]);
    assert!(!has_said(&report, "Replace"), "nobody takes its place");
}

#[test]
fn nodes_with_damaged_logs_say_so_and_stay_down_and_the_others_serve() {
    let report = Simulation::new(15).nodes(5).run(|cluster| async move {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        append_for(&mut account, Duration::from_secs(1)).await?;
        for is_cut in [false, true] {
            cluster.begin(Fault::DamagedLog { who: Who::Leader(0), is_cut }).await;
            account.append("meanwhile").await?;
        }
        cluster.heal().await;
        cluster.ready().await;
        Ok(())
    });
    assert_eq!(report.chronicle.marks.get("damage named"), Some(&2));
}

#[test]
fn while_a_majority_has_damaged_logs_nobody_is_answered_and_afterwards_nothing_is_missing() {
    Simulation::new(16).run(|cluster| async move {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        append_for(&mut account, Duration::from_secs(1)).await?;
        for node in [1, 2] {
            let fault = Fault::DamagedLog { who: Who::Node(node), is_cut: false };
            cluster.begin_for(fault, Duration::from_secs(5)).await;
        }
        let unheard = cluster.client().with_deadline(Duration::from_secs(2)).journal("account-1")?.highest().await;
        assert!(unheard.is_err(), "{unheard:?}");
        account.append("afterwards").await?;
        assert_eq!(account.journal().highest().await?.highest, account.submitted());
        Ok(())
    });
}

#[test]
fn a_cluster_is_ready_only_when_a_loss_is_over_so_that_another_one_can_begin() {
    let report = Simulation::new(17).time_max(Duration::from_secs(60)).run(|cluster| async move {
        cluster.client().journal("account-1")?.claim().await?.append("before").await?;
        for _ in 0..2 {
            cluster.begin(Fault::Loss { who: Who::Follower(0), loss: Loss::Tables }).await;
            cluster.ready().await;
        }
        Ok(())
    });
    assert_eq!(report.faults.get("lost tables"), Some(&2));
}
