use std::path::Path;

use super::*;

async fn disks() -> (tempfile::TempDir, Vec<Arc<dyn Fs>>) {
    let dir = tempfile::tempdir().expect("a directory");
    let memory = MemoryFs::new();
    memory.create_dir_all(dir.path()).await.expect("create directory");
    (dir, vec![Arc::new(OsFs::inline()), Arc::new(memory)])
}

#[tokio::test]
async fn reads_return_written_data_and_stop_at_eof() {
    let (dir, disks) = disks().await;
    for fs in disks {
        let file = fs.open(&dir.path().join("a"), OpenMode::Create).await.expect("open");
        file.write_at(5000, Bytes::from_static(b"hello")).await.expect("write");
        assert_eq!(file.len().await.expect("len"), 5005);
        assert_eq!(file.read_at(4998, 100).await.expect("read"), &b"\0\0hello"[..]);
        assert_eq!(file.read_at(9000, 10).await.expect("read"), &b""[..]);
        file.set_len(5002).await.expect("truncate");
        file.set_len(5004).await.expect("grow");
        assert_eq!(file.read_at(5000, 9).await.expect("read"), &b"he\0\0"[..]);
    }
}

#[tokio::test]
async fn long_write_round_trips_at_any_offset() {
    let (dir, disks) = disks().await;
    let bytes: Bytes = (0..251).cycle().take(1 << 17).collect();
    for fs in disks {
        for offset in [0, 1, 32_767, 32_768, 100_000] {
            let file = fs.open(&dir.path().join(offset.to_string()), OpenMode::Create).await.expect("open");
            file.write_at(offset, bytes.clone()).await.expect("write");
            assert!(file.read_at(offset, bytes.len() + 1).await.expect("read") == bytes, "at {offset}");
        }
    }
}

#[tokio::test]
async fn names_are_listed_in_order_renamed_and_removed() {
    let (dir, disks) = disks().await;
    for fs in disks {
        let at = |name: &str| dir.path().join(name);
        for name in ["b", "c", "a"] {
            fs.open(&at(name), OpenMode::Create).await.expect("open");
        }
        fs.rename(&at("b"), &at("d")).await.expect("rename");
        fs.remove(&at("c")).await.expect("remove");
        fs.sync_dir(dir.path()).await.expect("sync");
        assert_eq!(fs.list(dir.path()).await.expect("list"), ["a", "d"]);
        assert!(!fs.exists(&at("c")).await.expect("exists"));
        let missing = fs.open(&at("c"), OpenMode::ReadWrite).await.expect_err("the file is removed");
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
        assert!(missing.to_string().contains("open") && missing.to_string().contains("c"), "{missing}");
        fs.remove(&at("a")).await.expect("remove");
        fs.remove(&at("d")).await.expect("remove");
    }
}

#[tokio::test]
async fn directory_lock_is_exclusive_and_released_on_drop() {
    let (dir, disks) = disks().await;
    for fs in disks {
        let held = fs.lock_dir(dir.path()).await.expect("lock");
        let refused = fs.lock_dir(dir.path()).await.expect_err("held");
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock, "{refused}");
        drop(held);
        fs.lock_dir(dir.path()).await.expect("free again");
    }
}

#[tokio::test]
async fn atomic_write_replaces_the_whole_file() {
    let (dir, disks) = disks().await;
    for fs in disks {
        let path = dir.path().join("identity");
        for text in ["a long first text", "short"] {
            write_file_atomically(&*fs, &path, Bytes::from(text)).await.expect("write");
            assert_eq!(read_file(&*fs, &path, 100).await.expect("read"), text.as_bytes());
        }
        assert!(read_file(&*fs, &path, 4).await.is_err());
        assert!(fs.free_bytes(dir.path()).await.expect("space").available > 0);
    }
}

#[tokio::test]
async fn os_fs_works_on_a_thread_pool() {
    let dir = tempfile::tempdir().expect("a directory");
    let threads = crate::blocking::ThreadBlocking::start("fs-test", 1).expect("threads");
    let fs = OsFs::through(Arc::new(threads));
    let path = dir.path().join("a");
    write_file_atomically(&fs, &path, Bytes::from_static(b"x")).await.expect("write");
    assert_eq!(read_file(&fs, &path, 1).await.expect("read"), &b"x"[..]);
    assert!(fs.open(Path::new("/nowhere/at/all"), OpenMode::Read).await.is_err());
}

#[tokio::test]
async fn crash_keeps_synced_data_and_lets_the_callback_choose_the_rest() {
    for keep in [false, true] {
        let fs = MemoryFs::new();
        let dir = Path::new("/disk");
        make_dir(&fs, dir).await.expect("create directory");
        let file = fs.open(&dir.join("a"), OpenMode::Create).await.expect("open");
        file.write_at(0, Bytes::from_static(b"synced")).await.expect("write");
        file.sync_data().await.expect("sync");
        fs.sync_dir(dir).await.expect("sync");
        file.write_at(0, Bytes::from_static(b"maybe!!")).await.expect("write");
        fs.open(&dir.join("b"), OpenMode::Create).await.expect("open");
        fs.crash(|| keep);
        file.write_at(0, Bytes::from_static(b"lost")).await.expect("write");
        assert_eq!(fs.list(dir).await.expect("list"), ["a"]);
        let after = read_file(&fs, &dir.join("a"), 100).await.expect("read");
        assert_eq!(after, if keep { &b"maybe!!"[..] } else { &b"synced"[..] });
    }
}

#[tokio::test]
async fn directory_survives_a_crash_once_its_ancestors_are_synced() {
    let (fs, dir) = (MemoryFs::new(), Path::new("/disk/one/two"));
    let write = async |fs: &MemoryFs| write_file_atomically(fs, &dir.join("a"), Bytes::from_static(b"x")).await.expect("write");
    fs.create_dir_all(dir).await.expect("create directory");
    write(&fs).await;
    fs.crash(|| true);
    assert!(!fs.exists(Path::new("/disk")).await.expect("exists") && !fs.exists(&dir.join("a")).await.expect("exists"));
    make_dir(&fs, dir).await.expect("create directory");
    write(&fs).await;
    fs.crash(|| false);
    assert!(fs.exists(&dir.join("a")).await.expect("exists"));
    let (_dir, disks) = disks().await;
    for fs in disks {
        let inside = _dir.path().join("one/two");
        for _ in 0..2 {
            make_dir(&*fs, &inside).await.expect("create directory");
        }
        assert!(fs.exists(&inside).await.expect("exists"));
    }
}

#[tokio::test]
async fn retry_of_an_interrupted_make_dir_is_durable() {
    let dir = Path::new("/disk/one/two");
    for syncs in 0..3 {
        let fs = MemoryFs::new();
        fs.fail_sync_after(syncs);
        make_dir(&fs, dir).await.expect_err("is interrupted");
        make_dir(&fs, dir).await.expect("create directory");
        fs.crash(|| false);
        assert!(fs.exists(dir).await.expect("exists"), "{syncs} syncs");
    }
}

#[tokio::test]
async fn later_sync_does_not_persist_data_of_a_failed_sync() {
    for again in [false, true] {
        let fs = MemoryFs::new();
        let file = fs.open(Path::new("/a"), OpenMode::Create).await.expect("open");
        file.write_at(0, Bytes::from_static(b"old")).await.expect("write");
        file.sync_data().await.expect("sync");
        fs.sync_dir(Path::new("/")).await.expect("sync");
        file.write_at(0, Bytes::from_static(b"new")).await.expect("write");
        fs.fail_sync_after(0);
        file.sync_data().await.expect_err("fails");
        if again {
            file.write_at(0, Bytes::from_static(b"new")).await.expect("write");
        }
        file.sync_data().await.expect("later syncs succeed");
        assert_eq!(file.read_at(0, 3).await.expect("read"), &b"new"[..]);
        fs.crash(|| false);
        let after = read_file(&fs, Path::new("/a"), 100).await.expect("read");
        assert_eq!(after, if again { &b"new"[..] } else { &b"old"[..] });
    }
}

#[tokio::test]
async fn injected_failure_fires_once() {
    let fs = MemoryFs::new();
    let file = fs.open(Path::new("/a"), OpenMode::Create).await.expect("open");
    fs.fail_sync_after(1);
    file.sync_data().await.expect("one more succeeds");
    file.sync_data().await.expect_err("this one fails");
    file.sync_data().await.expect("later syncs succeed");
    fs.fail_write_after(0);
    file.write_at(0, Bytes::from_static(b"x")).await.expect_err("fails");
}

#[tokio::test]
async fn full_disk_allows_overwrites_and_frees_removed_files() {
    let fs = MemoryFs::new();
    let file = fs.open(Path::new("/a"), OpenMode::Create).await.expect("open");
    file.write_at(0, Bytes::from_static(b"12345678")).await.expect("write");
    fs.limit_growth(Some(4));
    let full = file.write_at(4, Bytes::from_static(b"123456789")).await.expect_err("five bytes more");
    assert_eq!(full.kind(), io::ErrorKind::StorageFull);
    file.write_at(4, Bytes::from_static(b"12345678")).await.expect("four bytes more");
    assert_eq!(fs.free_bytes(Path::new("/")).await.expect("space").available, 0);
    fs.remove(Path::new("/a")).await.expect("remove");
    assert_eq!(fs.free_bytes(Path::new("/")).await.expect("space").available, 12);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn make_dir_accepts_an_existing_directory_whose_parent_cannot_be_synced() {
    make_dir(&OsFs::inline(), Path::new("/proc/sys")).await.expect("exists");
}

#[tokio::test]
async fn new_directories_have_mode_0700() {
    use std::os::unix::fs::PermissionsExt;
    let parent = tempfile::tempdir().expect("a directory");
    let dir = parent.path().join("data");
    make_dir(&OsFs::inline(), &dir).await.expect("is created");
    let store_dir = parent.path().join("tables");
    crate::fjall_engine::FjallEngine::open(&store_dir, Default::default()).expect("opens");
    assert_eq!([dir, store_dir].map(|dir| std::fs::metadata(dir).expect("exists").permissions().mode() & 0o777), [0o700; 2]);
}

#[tokio::test]
async fn atomic_write_ignores_a_longer_leftover_temp_file() {
    let (dir, disks) = disks().await;
    for fs in disks {
        let left = fs.open(&dir.path().join("a.tmp"), OpenMode::Create).await.expect("open");
        left.write_at(0, Bytes::from_static(b"an earlier try")).await.expect("write");
        write_file_atomically(&*fs, &dir.path().join("a"), Bytes::from_static(b"new")).await.expect("write");
        assert_eq!(read_file(&*fs, &dir.path().join("a"), 100).await.expect("read"), &b"new"[..]);
    }
}

#[tokio::test]
async fn file_extended_and_truncated_since_its_last_sync_is_empty_after_a_crash() {
    let (fs, path) = (MemoryFs::new(), Path::new("/a"));
    let file = fs.open(path, OpenMode::Create).await.expect("open");
    fs.sync_dir(Path::new("/")).await.expect("sync");
    file.write_at(0, Bytes::from_static(b"unsynced")).await.expect("write");
    file.set_len(0).await.expect("truncate");
    fs.crash(|| true);
    assert_eq!(read_file(&fs, path, 100).await.expect("read"), &b""[..]);
}
