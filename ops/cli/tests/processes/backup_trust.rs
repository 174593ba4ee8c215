//! A backup that reports success can be restored, and holds what it claims to.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use serde_json::Value;

use crate::backup::{Archive, metric, refused, single_node, text};
use crate::one_address::texts;
use crate::support::{Cluster, Process, RunResult, run, send, skip, wait_for, without_settings};
use crate::{ClusterDir, MIB, Mounts, NO_MOUNT};

fn free_address() -> String {
    format!("127.0.0.1:{}", cairn_bench::free_ports(1).expect("a port")[0])
}

fn stop(mut agent: Process) -> Option<i32> {
    send(&agent.0, Signal::TERM);
    wait_for("the agent ends", || agent.0.try_wait().expect("waits")).code()
}

fn agent_log(cluster: &Cluster) -> String {
    std::fs::read_to_string(cluster.dir.join("agent.log")).expect("the agent has a log")
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = directory.read_dir().expect("lists").map(|file| file.expect("lists").path()).collect();
    files.sort();
    files
}

/// Replaces the cluster with a restore, and returns the events of the journal `account`.
fn restored(archive: &Archive, cluster: &mut Cluster, name: &str, more: &[&str]) -> Vec<String> {
    cluster.kill_all();
    let _node = archive.restore(cluster, name, more);
    texts(&cluster.run(&["-o", "json", "journal", "read", "account"]).ok())
}

#[test]
fn stopped_agent_stores_a_last_point_or_fails() {
    let root = ClusterDir::new();
    let mut cluster = single_node(&root.cluster());
    let archive = Archive::in_directory(&cluster.dir.join("archive"));
    let agent = archive.start_agent(&cluster, &["--interval", "1h"]);
    cluster.run(&["journal", "append", "account", "a", "b"]).ok();
    assert_eq!(stop(agent), Some(0));
    assert_eq!(restored(&archive, &mut cluster, "restored", &[]), ["a", "b"]);

    cluster.start_node(1);
    cluster.ready();
    let agent = archive.start_agent(&cluster, &["--interval", "1h", "--deadline", "5s"]);
    cluster.run(&["journal", "append", "account", "c"]).ok();
    cluster.kill_all();
    assert_eq!(stop(agent), Some(5));
    assert!(agent_log(&cluster).contains("may lack the writes after"), "{}", agent_log(&cluster));
}

#[test]
fn deleted_bases_are_reported_and_replaced() {
    let root = ClusterDir::new();
    let mut cluster = single_node(&root.cluster());
    let (path, http) = (cluster.dir.join("archive"), free_address());
    let archive = Archive::in_directory(&path);
    let delete_bases = || files(&path.join("bases")).iter().for_each(|file| std::fs::remove_file(file).expect("it exists"));
    let newest = || archive.run(&["-o", "json", "backup", "ls", "--from"]).json()["points"][0].clone();
    cluster.run(&["journal", "append", "account", "a"]).ok();
    archive.create(&cluster).ok();

    delete_bases();
    assert!(newest()["missing"].as_str().is_some_and(|object| object.starts_with("bases/")), "{}", newest());
    assert!(archive.run(&["backup", "ls", "--from"]).ok().contains("lacks bases/"));
    let unused = cluster.dir.join("unused");
    refused(archive.run(&["restore", "--data-dir", text(&unused), "--from"]), 8, "is missing");
    assert!(!unused.exists());
    let _agent = archive.start_agent(&cluster, &["--listen-http", &http]);
    assert_eq!((newest()["missing"].clone(), metric(&http, "losses_total")), (Value::Null, 2.0));

    delete_bases();
    wait_for("the agent takes new bases", || {
        (metric(&http, "bases_total") >= 4.0 && newest()["missing"].is_null()).then_some(())
    });
    assert!(metric(&http, "failures_total") >= 4.0);
    assert_eq!(restored(&archive, &mut cluster, "restored", &[]), ["a"]);
}

#[test]
fn time_of_an_event_selects_the_state_before_it_and_unclear_times_are_refused() {
    let root = ClusterDir::new();
    let mut cluster = single_node(&root.cluster());
    let archive = Archive::in_directory(&cluster.dir.join("archive"));
    cluster.run(&["journal", "append", "account", "a"]).ok();
    archive.create(&cluster).ok();
    cluster.run(&["journal", "append", "audit", "deleting"]).ok();
    cluster.run(&["journal", "delete-to", "account", "all", "--permanent"]).ok();
    archive.create(&cluster).ok();
    let event = cluster.run(&["-o", "json", "journal", "read", "audit"]).json();
    let (micros, stored) = (event["stored_micros"].to_string(), event["stored"].as_str().expect("a time"));

    cluster.run_with_input(&["snapshot", "save", "audit", "1", "-"], b"state").ok();
    for (flag, time) in [("--until", &micros[..]), ("--since", &micros[..10]), ("--until", "9000-01-01")] {
        refused(cluster.run(&["snapshot", "delete", "audit", "--all", flag, time]), 2, flag);
    }
    refused(archive.run(&["backup", "run", "--keep", "6m", "--to"]), 2, "minutes or months");
    let unused = cluster.dir.join("unused");
    for future in [&format!("{micros}ms"), "9000-01-01", "9000-01-01T00:00:00Z"] {
        refused(archive.run(&["restore", "--data-dir", text(&unused), "--at", future, "--from"]), 3, "in the future");
    }
    assert_eq!(restored(&archive, &mut cluster, "micros", &["--at", &micros]), ["a"]);
    assert_eq!(restored(&archive, &mut cluster, "today", &["--at", &stored[..10]]), [""; 0]);
}

#[test]
fn full_target_is_pruned_and_the_agent_resumes() {
    let root = ClusterDir::new();
    let mut cluster = single_node(&root.cluster());
    let volumes = cluster.dir.join("volumes");
    (1..=3).for_each(|at| std::fs::create_dir_all(volumes.join(format!("node-{at}"))).expect("the directory is writable"));
    let Some(mounts) = Mounts::over(&volumes, 8 * MIB) else {
        return skip(NO_MOUNT);
    };
    let archive = Archive::in_directory(&mounts.dirs[0].join("archive"));
    // Two full backups, of which the first can be pruned. The reserve comes from the agent between them.
    let large: Vec<u8> = (0..500_000_u32).map(|at| (at.wrapping_mul(at) >> 7) as u8).collect();
    cluster.run_with_input(&["snapshot", "save", "large", "1", "-"], &large).ok();
    assert_eq!(stop(archive.start_agent(&cluster, &["--keep", "1d"])), Some(0));
    let second = archive.create(&cluster).json();
    mounts.fill_up(1);

    cluster.run(&["journal", "append", "account", "a"]).ok();
    let agent = archive.start_agent(&cluster, &["--keep", "100ms"]);
    assert_eq!(stop(agent), Some(0));
    assert!(agent_log(&cluster).contains("No space left"), "{}", agent_log(&cluster));
    let listed = archive.run(&["-o", "json", "backup", "ls", "--from"]).json();
    assert!(listed["oldest"]["point"].as_u64() >= second["point"].as_u64(), "{listed}");
    archive.run(&["backup", "verify", "--from"]).ok();
    assert_eq!(restored(&archive, &mut cluster, "restored", &[]), ["a"]);
}

#[test]
fn archive_is_private_and_foreign_files_in_it_are_skipped() {
    let root = ClusterDir::new();
    let mut cluster = single_node(&root.cluster());
    let path = cluster.dir.join("archive");
    std::fs::create_dir(&path).expect("the directory is writable");
    cluster.run(&["journal", "append", "account", "a"]).ok();
    let mut create = without_settings("sh");
    create.args(["-c", "umask 0; exec \"$@\"", "sh", env!("CARGO_BIN_EXE_cairn"), "--endpoints", &cluster.endpoints]);
    RunResult::from(create.args(["backup", "create", "--to", text(&path)]).output().expect("sh runs")).ok();
    let folders = [path.clone(), path.join("bases"), path.join("increments")];
    for file in folders.iter().flat_map(|folder| files(folder)) {
        let mode = file.metadata().expect("it exists").permissions().mode() & 0o777;
        assert_eq!(mode, if file.is_dir() { 0o700 } else { 0o600 }, "{file:?}");
    }

    for folder in &folders {
        for name in [&b"Icon\r"[..], b"\xff\xfe", b".DS_Store", b"000000000001 copy", b"notes#1"] {
            std::fs::write(folder.join(std::ffi::OsStr::from_bytes(name)), "foreign").expect("the directory is writable");
        }
        std::fs::create_dir_all(folder.join("000000000099/deeper")).expect("the directory is writable");
        for (target, name) in [(".", "loop"), ("nowhere", "000000000098"), ("000000000097", "000000000097")] {
            std::os::unix::fs::symlink(target, folder.join(name)).expect("the directory is writable");
        }
        assert!(Command::new("mkfifo").arg(folder.join("000000000096")).status().expect("it runs").success());
    }
    let partial = path.join("increments/000000000002#a1B2c3.partial");
    std::fs::write(&partial, "of a killed agent").expect("the directory is writable");
    let foreign = |folder: &PathBuf| files(folder).iter().filter(|file| file.as_os_str().as_bytes().ends_with(b"#1")).count();
    archive_works(&Archive::in_directory(&path), &mut cluster);
    assert_eq!((folders.each_ref().map(foreign), partial.exists()), ([1; 3], false));
}

fn archive_works(archive: &Archive, cluster: &mut Cluster) {
    archive.create(cluster).ok();
    assert_eq!(archive.run(&["-o", "json", "backup", "ls", "--from"]).json()["points"].as_array().map(Vec::len), Some(2));
    archive.run(&["backup", "verify", "--from"]).ok();
    assert_eq!(restored(archive, cluster, "restored", &[]), ["a"]);
}

#[test]
fn idle_agent_stores_nothing_and_waits_for_a_volume_that_is_gone() {
    let root = ClusterDir::new();
    let mut cluster = single_node(&root.cluster());
    let (volume, away, http) = (cluster.dir.join("volume"), cluster.dir.join("away"), free_address());
    let archive = Archive::in_directory(&volume);
    let agent = archive.start_agent(&cluster, &["--listen-http", &http, "--keep", "1d"]);
    let (stored, mut age, mut rounds) = (files(&volume.join("increments")), 0.0, 0);
    wait_for("the age has been reset ten times", || {
        let now = metric(&http, "restore_point_age_seconds");
        rounds += u32::from(now < std::mem::replace(&mut age, now));
        (rounds == 10).then_some(())
    });
    assert_eq!(files(&volume.join("increments")), stored);

    std::fs::rename(&volume, &away).expect("the directory is writable");
    cluster.run(&["journal", "append", "account", "a"]).ok();
    let await_failures = || {
        let before = metric(&http, "failures_total");
        wait_for("the agent reports failures", || (metric(&http, "failures_total") >= before + 2.0).then_some(()));
    };
    await_failures();
    // Fails if the agent has recreated it.
    std::fs::create_dir(&volume).expect("an empty mount point");
    await_failures();
    // Fails unless it is still empty.
    std::fs::rename(&away, &volume).expect("the volume returns");
    assert_eq!(stop(agent), Some(0));
    assert_eq!(restored(&archive, &mut cluster, "restored", &[]), ["a"]);
}

#[test]
fn archive_is_not_begun_again_on_an_empty_mount_point_without_the_flag() {
    let root = ClusterDir::new();
    let mut cluster = single_node(&root.cluster());
    let (volume, away) = (cluster.dir.join("volume"), cluster.dir.join("away"));
    let (path, endpoints) = (volume.join("prod"), cluster.endpoints.clone());
    let archive = Archive::in_directory(&path);
    assert_eq!(stop(archive.start_agent(&cluster, &[])), Some(0));
    archive.create(&cluster).ok();
    let trail = cluster.run(&["audit", "ls"]).ok();
    assert!(trail.matches("has an archive").count() == 1 && !trail.contains("volume"), "{trail}");

    // The cluster that is restored from it remembers the URL too.
    cluster.kill_all();
    let _restored = archive.restore(&cluster, "restored", &[]);
    std::fs::rename(&volume, &away).expect("the directory is writable");
    std::fs::create_dir(&volume).expect("an empty mount point");
    let refuses = |mount_point: &Path| {
        for (command, url) in [("run", archive.url.clone()), ("create", format!("file://{}/", archive.url))] {
            let ended = Archive::at(url, Vec::new()).run(&["--endpoints", &endpoints, "backup", command, "--to"]);
            refused(ended, 4, "mount its volume");
            assert_eq!(files(mount_point), [] as [PathBuf; 0]);
        }
    };
    refuses(&volume);
    std::fs::create_dir(&path).expect("an empty mount point");
    refuses(&path);
    archive.run(&["--endpoints", &endpoints, "backup", "create", "--new-archive", "--to"]).ok();
    cluster.run(&["journal", "append", "account", "a"]).ok();
    assert_eq!(stop(archive.start_agent(&cluster, &[])), Some(0));
}

#[test]
fn restore_is_dated_after_every_earlier_one_although_its_clock_is_behind() {
    const YEAR_2100_MILLIS: u128 = 4_102_444_800_000;
    let root = ClusterDir::new();
    let cluster = single_node(&root.cluster());
    let path = cluster.dir.join("archive");
    let archive = Archive::in_directory(&path);
    archive.create(&cluster).ok();
    let generation = |name: &str| {
        let dir = cluster.dir.join(name).display().to_string();
        let report = archive.run(&["-o", "json", "restore", "--data-dir", &dir, "--from"]).json();
        report["cluster_id"].as_str().and_then(|id| id.parse::<uuid::Uuid>().ok()).expect("an id").as_u128() >> 80
    };
    assert!(generation("first") < YEAR_2100_MILLIS);
    std::fs::write(path.join(format!("restores/{YEAR_2100_MILLIS}000")), "").expect("the first restore has made the folder");
    let (second, third) = (generation("second"), generation("third"));
    assert!(YEAR_2100_MILLIS < second && second < third, "{second} {third}");
}

#[test]
fn restore_warns_of_read_models_and_its_command_lists_the_journals_that_went_back() {
    let root = ClusterDir::new();
    let mut cluster = single_node(&root.cluster());
    let archive = Archive::in_directory(&cluster.dir.join("archive"));
    let append = |id: &str| drop(cluster.run(&["journal", "append", id, "event"]).ok());
    ["erased", "kept", "sales"].into_iter().for_each(append);
    let point = archive.create(&cluster).json();
    ["sales", "sales", "new"].into_iter().for_each(append);
    cluster.run(&["journal", "delete-to", "erased", "all", "--permanent"]).ok();
    archive.create(&cluster).ok();
    append("never archived");
    cluster.kill_all();

    let (at, dir) = (point["time"].as_str().expect("a time"), cluster.dir.join("restored"));
    let printed = archive.run(&["restore", "--data-dir", text(&dir), "--at", at, "--from"]).ok();
    assert!(printed.contains("Offset stored in Cairn"), "{printed}");
    let command = printed.lines().find_map(|line| line.trim().strip_prefix("cairn backup diff")).expect("a command");
    let diff = |more: &[&str]| {
        let mut shell = without_settings("sh");
        shell.args(["-c", &format!("exec \"$0\" backup diff {command} \"$@\""), env!("CARGO_BIN_EXE_cairn")]).args(more);
        RunResult::from(shell.output().expect("sh runs"))
    };
    let sorted = |ended: RunResult| Vec::from_iter(BTreeSet::from_iter(ended.ok().lines().map(str::to_owned)));
    let archived =
        ["erased has lost a later deletion, repair or undelete", "new went back from 1 to 0", "sales went back from 3 to 1"];
    assert_eq!(sorted(diff(&[])), archived);
    let with_old_node = sorted(diff(&["--old-data-dir", text(&cluster.data_dir(1))]));
    assert_eq!(with_old_node, [&archived[..1], &["never archived went back from 1 to 0"], &archived[1..]].concat());
    refused(diff(&["--old-data-dir", text(&dir)]), 3, "belongs to cluster");
}

#[test]
fn restore_prints_no_secret() {
    const SECRET: &str = "a-secret-that-is-long-enough";
    let root = ClusterDir::new();
    let fixture = crate::backup_corruption::copy_of_fixture(&root);
    let settings = [format!("cluster.secret={SECRET}"), format!("cluster.secret_accepted={SECRET}2")];
    for format in ["table", "json"] {
        let dir = root.cluster().with_file_name(format);
        let restore = ["-o", format, "restore", "--from", text(&fixture), "--data-dir", text(&dir)];
        let ended = run(&[&restore[..], &["--set", &settings[0], "--set", &settings[1]]].concat());
        assert!(!format!("{ended:?}").contains(SECRET), "{ended:?}");
        assert!(ended.ok().contains("CAIRN_CLUSTER__SECRET_ACCEPTED"));
    }
    let in_url = Archive::at(format!("s3://key:{SECRET}@bucket"), Vec::new()).run(&["backup", "ls", "--from"]);
    assert!(in_url.code == 3 && !in_url.err.contains(SECRET), "{in_url:?}");
}
