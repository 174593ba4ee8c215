//! A long WAL keeps only its newest segments open.

use super::*;
use crate::log::segment_files::OPEN_SEGMENTS_MAX;

/// With one entry each.
const SEGMENTS: u64 = 5 * OPEN_SEGMENTS_MAX as u64;

fn uncached() -> LogSettings {
    LogSettings { cache_bytes_max: 0, ..small() }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn long_log_is_written_recovered_read_and_recycled_with_few_descriptors() {
    use crate::fs::OsFs;

    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path().canonicalize().expect("exists");
    let descriptors = || {
        let open = std::fs::read_dir("/proc/self/fd").expect("procfs").flatten();
        open.filter(|entry| std::fs::read_link(entry.path()).is_ok_and(|file| file.starts_with(&dir))).count()
    };
    let settings = LogSettings { read_fs: Some(Arc::new(OsFs::inline())), ..uncached() };
    Log::create(&OsFs::inline(), &dir).await.expect("create");
    for first in [0, SEGMENTS] {
        let (log, writer, _) = Log::open(Arc::new(OsFs::inline()), dir.clone(), settings.clone()).await.expect("open");
        assert!(descriptors() <= DESCRIPTORS_MAX, "{} after recovery", descriptors());
        let running = Running { log, writer: tokio::spawn(writer.run()) };
        let shard = running.log.shard(A);
        if first > 0 {
            assert_eq!(content(&running.log, A).await.expect("read").entries, entries(1, 0..first, 3_000));
            shard.purge(id(1, first - 1)).await.expect("purge");
        }
        let written = entries(1, first..first + SEGMENTS, 3_000);
        append(&shard, written.clone()).await.expect("append");
        assert_eq!(content(&running.log, A).await.expect("read").entries, written);
        assert!((1..=DESCRIPTORS_MAX).contains(&descriptors()), "{}", descriptors());
        running.shut_down().await;
    }
}

#[tokio::test(start_paused = true)]
async fn planned_read_survives_the_removal_of_its_closed_segments() {
    let fs = MemoryFs::new();
    let running = start(&fs, uncached()).await;
    let (shard, shared) = (running.log.shard(A), &running.log.shared);
    append(&shard, entries(1, 0..SEGMENTS, 3_000)).await.expect("append");
    let plan = read::plan(&shared.lock(), A, 0..3, usize::MAX);
    shard.purge(id(1, SEGMENTS - 1)).await.expect("purge");
    append(&shard, entries(1, SEGMENTS..2 * SEGMENTS, 3_000)).await.expect("append");
    assert!(!fs.exists(&preallocator::segment_path(Path::new(DIR), 1)).await.expect("exists"));
    assert_eq!(read::fetch(shared, A, plan).await.expect("read"), entries(1, 0..3, 3_000));
}
