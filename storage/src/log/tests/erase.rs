//! Erasure: no file keeps a purged or truncated entry, and live entries survive any power loss.

use super::*;

const SECRET: &str = "a secret";

async fn files_with_secret(fs: &MemoryFs) -> usize {
    let mut count = 0;
    for name in Fs::list(fs, Path::new(DIR)).await.expect("list") {
        count += usize::from(file_bytes(fs, &name).await.windows(SECRET.len()).any(|bytes| bytes == SECRET.as_bytes()));
    }
    count
}

/// Leaves the secret in pinned, freed and recycled segments, and in the current one. Returns the live state.
async fn fill(log: &Log) -> [Content; 2] {
    let (a, b) = (log.shard(A), log.shard(B));
    for index in 0..12 {
        append(&a, vec![entry(1, index, SECRET.repeat(300))]).await.expect("append");
        if index == 8 {
            a.purge(id(1, 8)).await.expect("purge");
            append(&b, entries(1, 0..3, 100)).await.expect("append");
        }
    }
    a.purge(id(1, 11)).await.expect("purge");
    append(&a, entries(1, 12..14, 100)).await.expect("append");
    append(&b, vec![entry(1, 3, SECRET)]).await.expect("append");
    b.truncate_after(Some(2)).await.expect("truncate");
    b.save_vote(Bytes::from("vote")).await.expect("save");
    until("the spare is recycled", || log.shared.lock().spare.as_ref().is_some_and(|spare| spare.recycled)).await;
    contents(log).await
}

async fn contents(log: &Log) -> [Content; 2] {
    [content(log, A).await.expect("read"), content(log, B).await.expect("read")]
}

#[tokio::test(start_paused = true)]
async fn power_loss_at_any_disk_call_loses_nothing_and_success_is_durable() {
    for (sync, survives) in [(true, false), (true, true), (false, false), (false, true)] {
        for call in 0.. {
            let fs = MemoryFs::new();
            let running = start(&fs, small()).await;
            let expected = fill(&running.log).await;
            assert!(files_with_secret(&fs).await >= 5);
            if sync {
                fs.fail_sync_after(call)
            } else {
                fs.fail_write_after(call)
            }
            let erased = running.log.erase_purged().await;
            running.kill().await;
            fs.crash(|| survives);
            let what = format!("sync {sync}, survives {survives}, call {call}");
            let is_erased = erased.is_ok_and(|erased| erased);
            assert!(!is_erased || files_with_secret(&fs).await == 0, "{what}");
            let running = start(&fs, small()).await;
            assert_eq!(contents(&running.log).await, expected, "{what}");
            if is_erased {
                assert!(call > 3, "{what}");
                break;
            }
            assert!(running.log.erase_purged().await.expect("erase"), "{what}");
            assert_eq!((files_with_secret(&fs).await, contents(&running.log).await), (0, expected), "{what}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn appends_continue_during_erasure_and_recycling_resumes() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let (a, [_, expected]) = (running.log.shard(A), fill(&running.log).await);
    let appending = async {
        for index in 14..60 {
            append(&a, entries(1, index..index + 1, 1_500)).await.expect("append");
            a.purge(id(1, index - 1)).await.expect("purge");
            running.log.copy_forward(B).await.expect("copy");
            tokio::time::sleep(Duration::from_millis(7)).await;
        }
    };
    let erasing = async {
        assert!(running.log.erase_purged().await.expect("erase"));
        assert!(a.state().last.is_some_and(|last| last.index < 59), "it ends while the log is busy");
    };
    tokio::join!(appending, erasing);
    assert_eq!(files_with_secret(&fs).await, 0);
    assert!(running.log.shared.lock().spare.as_ref().is_some_and(|spare| spare.recycled));
    assert_eq!(contents(&running.log).await.map(|content| content.entries), [entries(1, 59..60, 1_500), expected.entries]);
}

#[tokio::test(start_paused = true)]
async fn full_disk_is_reported_and_erasure_succeeds_once_there_is_space() {
    let fs = MemoryFs::new();
    let running = start(&fs, small()).await;
    let a = running.log.shard(A);
    append(&a, vec![entry(1, 0, SECRET), entry(1, 1, "live")]).await.expect("append");
    a.purge(id(1, 0)).await.expect("purge");
    until("there is a spare", || running.log.shared.lock().spare.is_some()).await;
    fs.limit_growth(Some(0));
    assert!(!running.log.erase_purged().await.expect("the WAL keeps working"));
    append(&a, vec![entry(1, 2, "more")]).await.expect("append");
    fs.limit_growth(None);
    until("there is a spare", || running.log.shared.lock().spare.is_some()).await;
    assert!(running.log.erase_purged().await.expect("erase"));
    assert_eq!(files_with_secret(&fs).await, 0);
    assert_eq!(content(&running.log, A).await.expect("read").entries, [entry(1, 1, "live"), entry(1, 2, "more")]);
}
