//! Tests of the simulated disk's faults.

use super::*;
use crate::check::invariants::InvariantChecker;

fn disk() -> SimulatedDisk {
    SimulatedDisk::new(SimRng::new(1), DiskSpeed::INSTANT, InvariantChecker::default().tap(1))
}

#[tokio::test]
async fn stall_and_space_limit_survive_a_power_failure() {
    let disk = disk();
    disk.set_stuck(true);
    disk.set_free_space(Some(7));
    disk.cut_power();
    assert!(disk.exists(Path::new("file")).now_or_never().is_none());
    assert_eq!(disk.free_bytes(Path::new("")).await.expect("known").available, 7);
}

#[tokio::test]
async fn data_of_a_failed_sync_is_lost_on_power_failure_despite_a_later_sync() {
    let disk = disk();
    let path = Path::new("file");
    let file = disk.open(path, OpenMode::Create).await.expect("made");
    disk.sync_dir(Path::new("")).await.expect("synced");
    file.write_at(0, Bytes::from_static(b"lost")).await.expect("written");
    disk.fail_next(Access::Sync);
    file.sync_data().await.expect_err("fails");
    file.sync_data().await.expect("succeeds");
    assert_eq!(file.read_at(0, 4).await.expect("read"), "lost", "it is still in memory");
    disk.files.crash(|| false);
    let file = disk.open(path, OpenMode::Read).await.expect("is there");
    assert_eq!(file.read_at(0, 4).await.expect("read"), [0; 4].as_slice());
}

#[tokio::test]
async fn calls_take_effect_up_to_the_crash_point_and_not_after() {
    let disk = disk();
    let dirs = ["one", "two", "three"].map(Path::new);
    disk.set_crash_point(Some(CrashPoint { access: Access::Write, moment: Moment::After, calls_before: 1 }));
    let returned = dirs.map(|dir| disk.create_dir_all(dir).now_or_never().is_some());
    assert_eq!((returned, disk.has_crashed()), ([true, false, false], true));
    disk.end_incarnation();
    let are_there = dirs.map(|dir| disk.exists(dir).now_or_never().expect("it lives").expect("reads"));
    assert_eq!(are_there, [true, true, false]);
}

#[tokio::test]
async fn corruption_affects_reads_only_while_it_is_set() {
    let disk = disk();
    let path = Path::new("file");
    let file = disk.open(path, OpenMode::Create).await.expect("made");
    file.write_at(0, Bytes::from_static(b"bytes")).await.expect("written");
    let seen = async || (file.len().await.expect("measured"), file.read_at(1, 9).await.expect("read"));
    for (is_cut, expected) in [(false, (5, "yues")), (true, (2, "ytes"))] {
        disk.set_corruption(Some(Corruption { path: path.to_owned(), at: 2, is_cut }));
        assert_eq!(seen().await, (expected.0, Bytes::from(expected.1)));
        assert!(disk.has_read_corruption());
        disk.set_corruption(None);
        assert_eq!(seen().await, (5, Bytes::from("ytes")));
        disk.begin_incarnation();
        assert!(!disk.has_read_corruption());
    }
}

#[tokio::test]
async fn held_syncs_and_a_full_stall_are_released_independently() {
    let disk = disk();
    let completes = || [Access::Write, Access::Sync].map(|access| disk.wait_while_stuck(access).now_or_never().is_some());
    disk.hold_syncs(true);
    disk.set_stuck(false);
    assert_eq!(completes(), [true, false]);
    disk.set_stuck(true);
    disk.hold_syncs(false);
    assert_eq!(completes(), [false, false]);
    disk.set_stuck(false);
    assert_eq!(completes(), [true, true]);
}

#[tokio::test]
async fn enospc_counts_per_incarnation_and_not_for_preallocation() {
    let disk = disk();
    disk.set_free_space(Some(0));
    for (name, counts) in [(format!("1{PREPARING_SUFFIX}"), false), ("1.segment".to_owned(), true)] {
        let file = disk.open(Path::new(&name), OpenMode::Create).await.expect("made");
        file.write_at(0, Bytes::from_static(b"too much")).await.expect_err("the disk is full");
        assert_eq!(disk.had_fatal_enospc(), counts, "{name}");
    }
    disk.set_free_space(None);
    assert!(disk.had_fatal_enospc(), "the node may stop after space has been freed");
    disk.begin_incarnation();
    assert!(!disk.had_fatal_enospc());
}
