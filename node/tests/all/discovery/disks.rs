//! Disks that are absent for a while, and files that are not Cairn's.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use cairn_node::StartError;
use cairn_storage::fs::{Fs, MemoryFs, make_dir, read_file, write_file_atomically};
use cairn_testkit::{Disk, SECRET};

use super::has_old_files;
use super::initial_members::{initial_members, remove_marks};
use super::machines::{Machines, settings};

const LOG: &str = "memory/log";

/// Puts `files` in the place of the WAL's, and returns those.
async fn swap_log(fs: &MemoryFs, files: Vec<(PathBuf, Bytes)>) -> Vec<(PathBuf, Bytes)> {
    let mut taken = Vec::new();
    for name in fs.list(Path::new(LOG)).await.expect("is listed") {
        let path = Path::new(LOG).join(name);
        taken.push((path.clone(), read_file(fs, &path, usize::MAX).await.expect("is read")));
        fs.remove(&path).await.expect("is removed");
    }
    for (path, bytes) in files {
        write_file_atomically(fs, &path, bytes).await.expect("is written");
    }
    taken
}

async fn refusal(machines: &mut Machines, n: u64) -> StartError {
    machines.start(&[n]);
    machines.try_node(n).await.err().expect("does not start")
}

/// Machine 2 replaces itself while its WAL's disk is absent, and acknowledges a write that machine 3 lacks.
async fn old_wal_returns(mut machines: Machines, owner: &str) {
    machines.stop(2).await;
    let old = swap_log(machines.machine(2).memory_fs(), Vec::new()).await;
    machines.wipe(2).await;
    machines.start(&[2]);
    assert_eq!(machines.expect_voters(&[1, 2, 3]).await, [1, 4, 3]);
    machines.stop(3).await;
    machines.write(1).await;
    machines.stop(1).await;
    machines.stop(2).await;

    let new = swap_log(machines.machine(2).memory_fs(), old).await;
    machines.start(&[3]);
    let error = refusal(&mut machines, 2).await.to_string();
    assert!(error.contains(&format!("log belongs to {owner}")) && error.contains("this is node 4"), "{error}");
    swap_log(machines.machine(2).memory_fs(), new).await;
    machines.start(&[1, 2]);
    assert_eq!(machines.expect_voters(&[1, 2, 3]).await, [1, 4, 3]);
    machines.expect_all_events(2).await;
}

#[tokio::test(start_paused = true)]
async fn node_does_not_vote_on_the_wal_of_a_previous_instance() {
    old_wal_returns(Machines::three().await, "node 2").await;
}

#[tokio::test(start_paused = true)]
async fn node_does_not_vote_on_an_older_wal_that_names_no_owner() {
    let mut machines = initial_members(3).bootstrapped().await;
    for n in 1..=3 {
        machines.stop(n).await;
        machines.machine(n).settings = settings(n, 3);
        machines.machine(n).settings.cluster.secret = SECRET.into();
        machines.start(&[n]);
    }
    machines.expect_voters(&[1, 2, 3]).await;
    remove_marks(&mut machines, 2).await;
    old_wal_returns(machines, "another node").await;
}

#[tokio::test(start_paused = true)]
async fn corrupt_wal_that_names_no_owner_is_kept() {
    let mut machines = Machines::three().await;
    machines.stop(3).await;
    remove_marks(&mut machines, 3).await;
    machines.corrupt_log(3).await;
    let before = machines.files(3).await;
    assert!(refusal(&mut machines, 3).await.is_corruption());
    assert_eq!(machines.files(3).await, before);
}

#[tokio::test(start_paused = true)]
async fn missing_wal_is_not_repaired_whatever_else_is_corrupt() {
    let mut machines = Machines::three().await;
    machines.stop(3).await;
    let log = swap_log(machines.machine(3).memory_fs(), Vec::new()).await;
    for corrupt in ["log/notes", "condemned", "identity"] {
        machines.overwrite(3, corrupt, 20, b"?").await;
        let error = refusal(&mut machines, 3).await;
        assert!(error.is_corruption() && error.to_string().contains("check that it is mounted"), "{corrupt}: {error}");
    }
    machines.machine(3).memory_fs().remove(Path::new("memory/identity")).await.expect("is removed");
    assert!(refusal(&mut machines, 3).await.to_string().contains("check that it is mounted"));

    swap_log(machines.machine(3).memory_fs(), log).await;
    machines.start(&[3]);
    assert_eq!(machines.expect_voters(&[1, 2, 3]).await, [1, 2, 4]);
}

#[tokio::test(start_paused = true)]
async fn stray_file_in_log_does_not_block_the_bootstrap_but_a_foreign_store_is_refused() {
    let mut machines = Machines::new(3);
    let fs = machines.machine(3).memory_fs().clone();
    for dir in [LOG, "memory/tables"] {
        make_dir(&fs, Path::new(dir)).await.expect("is made");
    }
    machines.overwrite(3, "log/cairn.log", 0, b"hello").await;
    machines.overwrite(3, "tables/customers.csv", 0, b"a,b").await;
    let error = refusal(&mut machines, 3).await.to_string();
    assert!(error.contains("is not a state store") && error.contains("customers.csv"), "{error}");

    fs.remove(Path::new("memory/tables/customers.csv")).await.expect("is still there");
    let mut machines = machines.bootstrapped().await;
    assert!(machines.files(3).await.contains(&"cairn.log".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn volume_that_returns_after_its_node_was_replaced_names_the_remedy() {
    let mut machines = Machines::three().await;
    machines.stop(3).await;
    let volume = std::mem::replace(&mut machines.machine(3).disk, Disk::memory());
    machines.start(&[3]);
    assert_eq!(machines.expect_voters(&[1, 2, 3]).await, [1, 2, 4]);
    machines.stop(3).await;
    machines.machine(3).disk = volume;
    machines.start(&[3]);
    machines.expect_waiting(3, "without this data directory; to add it again, stop it, empty its data directory").await;

    machines.wipe(3).await;
    machines.start(&[3]);
    assert_eq!(machines.expect_voters(&[1, 2, 3]).await, [1, 2, 5]);
}

#[tokio::test]
async fn repair_keeps_foreign_files_and_the_disk_of_the_state_store() {
    let folder = tempfile::tempdir().expect("a folder");
    let (dir, disk) = (folder.path().join("data"), folder.path().join("disk"));
    std::fs::create_dir(&dir).expect("is made");
    std::os::unix::fs::symlink(&disk, dir.join("tables")).expect("is linked");
    let mut machines = Machines::new(3);
    machines.put_on_files(3, dir.clone());
    assert!(refusal(&mut machines, 3).await.to_string().contains("mount its disk"));
    std::fs::create_dir(&disk).expect("is made");
    let mut machines = machines.bootstrapped().await;

    machines.stop(3).await;
    let foreign = ["log/app.log", "log/saved/LAST", "log/a.replaced-by-4", "tables/customers.csv", "b.replaced-by-4/c"];
    for path in foreign.map(|name| dir.join(name)) {
        std::fs::create_dir_all(path.parent().expect("has one")).expect("is made");
        std::fs::write(path, "mine").expect("is written");
    }
    std::fs::write(disk.join("keyspaces/witness"), "").expect("is written");
    machines.overwrite(3, "identity", 20, b"?").await;
    machines.start(&[3]);
    assert_eq!(machines.expect_voters(&[1, 2, 3]).await, [1, 2, 4]);
    machines.expect_all_events(3).await;

    for name in foreign {
        assert_eq!(std::fs::read_to_string(dir.join(name)).expect(name), "mine");
    }
    assert!(dir.join("tables").is_symlink() && disk.join("keyspaces").is_dir() && !disk.join("keyspaces/witness").exists());
    let mut files = machines.files(3).await;
    files.retain(|name| !["a.replaced-by-4", "b.replaced-by-4"].contains(&name.as_str()));
    assert!(!has_old_files(&files) && !files.contains(&"joining".to_owned()), "{files:?}");
}

async fn stopped_with_four_shards(dir: &Path) -> Machines {
    let mut machines = Machines::new(1);
    machines.put_on_files(1, dir.to_owned());
    machines.machine(1).settings.cluster.shards = Some(4);
    machines.start(&[1]);
    machines.expect_voters(&[1]).await;
    machines.stop(1).await;
    machines
}

#[tokio::test]
async fn disk_reserve_is_checked_against_the_stored_shard_count() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut machines = stopped_with_four_shards(folder.path()).await;
    for shards in [Some(2), None] {
        let settings = &mut machines.machine(1).settings;
        (settings.cluster.shards, settings.storage.memtable_bytes) = (shards, Some(64 << 20));
        settings.disk.read_only_below_bytes = 192 << 20;
        assert_eq!([settings.validate(), settings.validate_reserve()].concat(), []);
        let error = refusal(&mut machines, 1).await;
        assert!(error.is_of_settings() && error.to_string().contains("at least 4 (shards) times"), "{error}");
    }
}

#[tokio::test]
async fn memory_budget_is_divided_among_the_stored_shard_count() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut machines = stopped_with_four_shards(folder.path()).await;
    let settings = &mut machines.machine(1).settings;
    (settings.cluster.shards, settings.storage) = (None, cairn_node::StorageSettings::default());
    settings.disk.read_only_below_bytes = 192 << 20;
    settings.memory.available_bytes = Some(8 << 30);
    assert_eq!(settings.store_memory().memtable_bytes, 48 << 20);
    // Three would fit into the reserve, but not four.
    settings.disk.read_only_below_bytes = 160 << 20;
    assert_eq!([settings.validate(), settings.validate_reserve()].concat(), []);
    machines.start(&[1]);
    machines.expect_voters(&[1]).await;
}
