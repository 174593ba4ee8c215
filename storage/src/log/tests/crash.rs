//! Power loss at every disk call: acknowledged operations must survive.

use futures::FutureExt;

use super::*;
use crate::log::high_water_mark::LastFile;

/// Runs the first `steps` steps of a history of appends, votes, truncations and purges that recycles segments. Returns how many
/// were acknowledged before the WAL failed.
async fn perform(log: &Log, steps: usize) -> usize {
    let (a, b) = (log.shard(A), log.shard(B));
    for step in 0..steps {
        let done = match step % 6 {
            0 => append(&a, next_entries(&a, 3)).await,
            1 => b.save_vote(Bytes::from(format!("vote {step}"))).await,
            2 => append(&b, next_entries(&b, 2)).await,
            3 => a.truncate_after(Some(a.state().last.expect("not empty").index - 1)).await,
            4 => a.purge(a.entry_id(a.state().last.expect("not empty").index - 1).expect("is there")).await,
            _ => b.purge(b.state().last.expect("not empty")).await,
        };
        if done.is_err() {
            return step;
        }
    }
    steps
}

const STEPS: usize = 60;

fn next_entries(shard: &ShardLog, count: u64) -> Vec<LogEntry> {
    let next = shard.state().last.map_or(0, |last| last.index + 1);
    entries(1, next..next + count, 250)
}

/// The expected state after each step, from a run without faults.
async fn reference_states() -> Vec<[Content; 2]> {
    let (mut after, mut is_recycled) = (Vec::new(), false);
    for steps in 0..=STEPS {
        let running = start(&MemoryFs::new(), small()).await;
        assert_eq!(perform(&running.log, steps).await, steps);
        after.push([content(&running.log, A).await.expect("read"), content(&running.log, B).await.expect("read")]);
        is_recycled |= running.log.shared.lock().spare.as_ref().is_some_and(|spare| spare.recycled);
        running.kill().await;
    }
    assert!(is_recycled, "no segment was recycled");
    after
}

#[tokio::test]
async fn acknowledged_operations_survive_power_loss_at_every_disk_call() {
    let states = reference_states().await;
    let (mut torn, mut crashes) = (0, 0);
    for (sync, survivors) in [(true, 0), (true, 1), (true, 2), (true, 3), (false, 0), (false, 1)] {
        for call in 0.. {
            let fs = MemoryFs::new();
            let running = start(&fs, small()).await;
            if sync {
                fs.fail_sync_after(call)
            } else {
                fs.fail_write_after(call)
            }
            let acknowledged = perform(&running.log, STEPS).await;
            running.kill().await;
            let mut sector = 0;
            fs.crash(|| {
                sector += 1;
                // Keep no sectors, all, the even ones or the odd ones.
                [false, true, sector % 2 == 0, sector % 2 == 1][survivors]
            });
            let what = format!("sync {sync}, call {call}, survivors {survivors}: {acknowledged} acknowledged");
            let (log, _writer, report) = open(&fs, small()).await.unwrap_or_else(|error| panic!("{what}: {error}"));
            torn += usize::from(report.torn_tail.is_some());
            crashes += 1;
            let found = [content(&log, A).await.expect("read"), content(&log, B).await.expect("read")];
            let allowed = &states[acknowledged..=(acknowledged + 1).min(STEPS)];
            assert!(allowed.contains(&found), "{what}: {found:?}");
            if acknowledged == STEPS {
                break;
            }
        }
    }
    assert!(crashes > 200 && torn > 20, "{crashes} crashes tore {torn} batches");
}

#[tokio::test]
async fn torn_tail_is_truncated_durably() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..3, 100)).await.expect("append");
    fs.fail_sync_after(0);
    append(&a, entries(1, 3..9, 300)).await.expect_err("the sync fails");
    running.kill().await;
    let mut sector = 0;
    fs.crash(|| {
        sector += 1;
        sector != 3
    });
    let (log, _writer, report) = open(&fs, small()).await.expect("open");
    let torn = report.torn_tail.expect("it is reported");
    assert!(torn.truncated_bytes > 500 && torn.batch == 3, "{torn:?}");
    assert_eq!(content(&log, A).await.expect("read").entries, entries(1, 0..3, 100));
    // The truncation was synced, so another power loss does not undo it.
    fs.crash(|| false);
    let (log, _writer, report) = open(&fs, small()).await.expect("open");
    assert_eq!(report.torn_tail, None);
    assert_eq!(content(&log, A).await.expect("read").entries, entries(1, 0..3, 100));
}

#[tokio::test]
async fn recovery_makes_the_data_of_a_failed_sync_durable() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..3, 100)).await.expect("append");
    fs.fail_sync_after(0);
    append(&a, entries(1, 3..4, 100)).await.expect_err("the sync fails");
    running.kill().await;
    let (log, _writer, _) = open(&fs, small()).await.expect("open");
    assert_eq!(log.shard(A).durable_index(), Some(3));
    fs.crash(|| false);
    let (log, _writer, _) = open(&fs, small()).await.expect("open");
    assert_eq!(content(&log, A).await.expect("read").entries, entries(1, 0..4, 100));
}

#[tokio::test]
async fn recovery_syncs_the_name_of_a_just_renamed_spare() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    append(&running.log.shard(A), entries(1, 0..1, 100)).await.expect("append");
    let (dir, named) = (Path::new(DIR), Path::new(DIR).join("0000000002.segment"));
    until("the spare is there", || fs.exists(&named).now_or_never().is_some_and(|is_present| is_present.expect("exists"))).await;
    running.kill().await;
    let preparing = named.with_extension("preparing");
    fs.rename(&named, &preparing).await.expect("rename");
    fs.sync_dir(dir).await.expect("sync");
    fs.rename(&preparing, &named).await.expect("rename");
    let opened = open(&fs, small()).await.expect("open");
    fs.crash(|| false);
    assert!(fs.exists(&named).await.expect("exists"), "entries acknowledged in it would be lost");
    drop(opened);
}

#[tokio::test]
async fn power_loss_after_a_kill_leaves_one_valid_slot_in_last() {
    const SHARDS: u16 = 64;
    let settings = || LogSettings { segment_bytes: 32 << 10, shards_max: SHARDS, ..small() };
    let fs = MemoryFs::new();
    // Both slots take more than a sector each.
    for index in 0..2 {
        let running = start(&fs, settings()).await;
        for shard in (0..SHARDS).map(|shard| running.log.shard(ShardId(shard))) {
            append(&shard, entries(1, index..index + 1, 10)).await.expect("append");
            shard.save_committed(Some(id(1, index)));
        }
        running.shut_down().await;
    }
    let kill_during_sync_of_last = async || {
        let (mut last, mark) = LastFile::open(&fs, Path::new(DIR)).await.expect("one slot is valid");
        fs.hold_syncs(true);
        assert!(last.write(&mark).now_or_never().is_none());
        fs.hold_syncs(false);
    };
    kill_during_sync_of_last().await;
    drop(open(&fs, settings()).await.expect("open"));
    kill_during_sync_of_last().await;
    let mut sector = 0;
    fs.crash(|| {
        sector += 1;
        sector % 2 == 0
    });
    let (log, _writer, _) = open(&fs, settings()).await.expect("one slot is valid");
    assert_eq!(log.shard(ShardId(SHARDS - 1)).state().committed, Some(id(1, 1)));
}
