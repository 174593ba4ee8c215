//! Tests of lost, stale, corrupt and foreign files.

use std::time::Duration;

use cairn_simulation::{Fault, Loss, Report, Simulation, Who};

use crate::{append_for, has_logged};

/// Runs a file loss under a continuous writer.
fn run_with_loss(seed: u64, loss: Loss) -> Report {
    run_with_loss_after_events(0, seed, loss)
}

/// The same, after `large_events` events of 100 kB have been stored and had time to be purged from the logs.
fn run_with_loss_after_events(large_events: u64, seed: u64, loss: Loss) -> Report {
    Simulation::new(seed).spares(1).time_max(Duration::from_secs(60)).run(move |cluster| async move {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        account.append("before").await?;
        for _ in 0..large_events {
            account.append("x".repeat(100_000)).await?;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        cluster.begin(Fault::Loss { who: Who::Follower(0), loss }).await;
        // The files change in about 2 s. Keep writing until then, because healing would cancel the loss.
        for number in 0..60 {
            account.append(format!("event {number}")).await?;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    })
}

#[test]
fn node_with_stale_files_reports_it_and_is_replaced() {
    let report = run_with_loss(11, Loss::Old);
    assert_eq!(report.faults.get("old files"), Some(&1));
    for text in ["this node has acknowledged", "must not be used again", "changed: Replace"] {
        assert!(has_logged(&report, text), "{text:?} was not logged");
    }
}

#[test]
fn wiped_node_serves_nothing_and_is_replaced() {
    let report = run_with_loss(12, Loss::Wiped);
    assert_eq!(report.faults.get("wiped disk"), Some(&1));
    assert!(has_logged(&report, "changed: Replace"));
}

#[test]
fn node_with_foreign_files_does_not_start_until_its_own_are_restored() {
    let report = run_with_loss(13, Loss::Foreign);
    assert_eq!(report.faults.get("foreign files"), Some(&1));
    assert!(has_logged(&report, "ended: NotStarted") && !has_logged(&report, "changed: Replace"));
}

#[test]
fn node_with_a_flipped_bit_reports_it_and_is_replaced() {
    // The flipped bit is random, and not every bit matters.
    let mut reports = (1..=5).map(|seed| run_with_loss(seed, Loss::Flipped));
    assert!(reports.any(|report| has_logged(&report, "is corrupt") && has_logged(&report, "changed: Replace")));
}

#[test]
fn node_with_one_stale_file_reports_it_and_is_replaced() {
    // The file is random, and a stale high-water mark loses nothing.
    let mut reports = (1..=5).map(|seed| run_with_loss(seed, Loss::OldFile));
    assert!(reports.any(|report| has_logged(&report, "is corrupt") && has_logged(&report, "changed: Replace")));
}

/// The final check of every run verifies that the node serves again and matches the others.
#[test]
fn node_without_its_state_store_fetches_it_and_stays_a_member() {
    let report = run_with_loss_after_events(120, 14, Loss::Tables);
    assert_eq!(report.faults.get("lost tables"), Some(&1));
    assert_eq!(["state store lost", "state store fetched"].map(|mark| report.log.marks.get(mark)), [Some(&1); 2]);
    assert!(!has_logged(&report, "Replace"), "the node is not replaced");
}

#[test]
fn nodes_with_corrupt_logs_report_it_and_stay_down_while_the_others_serve() {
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
    assert_eq!(report.log.marks.get("WAL corruption reported"), Some(&2));
}

#[test]
fn corrupt_majority_is_unavailable_but_loses_nothing() {
    Simulation::new(16).run(|cluster| async move {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        append_for(&mut account, Duration::from_secs(1)).await?;
        for node in [1, 2] {
            let fault = Fault::DamagedLog { who: Who::Node(node), is_cut: false };
            cluster.begin_for(fault, Duration::from_secs(5)).await;
        }
        let without_response = cluster.client().with_deadline(Duration::from_secs(2)).journal("account-1")?.highest().await;
        assert!(without_response.is_err(), "{without_response:?}");
        account.append("afterwards").await?;
        assert_eq!(account.journal().highest().await?.highest, account.submitted());
        Ok(())
    });
}

#[test]
fn ready_waits_for_a_file_loss_to_finish() {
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
