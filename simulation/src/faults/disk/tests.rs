//! What a simulated disk keeps, loses and holds back.

use super::*;
use crate::check::invariants::Watch;

fn disk() -> SimulatedDisk {
    SimulatedDisk::new(SimRng::new(1), DiskSpeed::INSTANT, Watch::default().tap(1))
}

#[tokio::test]
async fn after_a_power_cut_a_disk_is_as_stuck_and_full_as_before() {
    let disk = disk();
    disk.set_stuck(true);
    disk.set_room(Some(7));
    disk.cut_power();
    assert!(disk.exists(Path::new("file")).now_or_never().is_none());
    assert_eq!(disk.free_bytes(Path::new("")).await.expect("known").available, 7);
}

#[tokio::test]
async fn what_a_failed_sync_had_to_write_is_lost_with_the_power_though_the_next_sync_succeeds() {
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
async fn once_a_node_has_died_in_a_call_nothing_reaches_its_disk_and_not_before() {
    let disk = disk();
    let dirs = ["one", "two", "three"].map(Path::new);
    disk.strike(Some(Deadly { access: Access::Write, moment: Moment::After, calls_before: 1 }));
    let returned = dirs.map(|dir| disk.create_dir_all(dir).now_or_never().is_some());
    assert_eq!((returned, disk.is_struck()), ([true, false, false], true));
    disk.end_life();
    let are_there = dirs.map(|dir| disk.exists(dir).now_or_never().expect("it lives").expect("reads"));
    assert_eq!(are_there, [true, true, false]);
}

#[tokio::test]
async fn damage_is_read_for_as_long_as_it_is_there_and_changes_nothing() {
    let disk = disk();
    let path = Path::new("file");
    let file = disk.open(path, OpenMode::Create).await.expect("made");
    file.write_at(0, Bytes::from_static(b"bytes")).await.expect("written");
    let seen = async || (file.len().await.expect("measured"), file.read_at(1, 9).await.expect("read"));
    for (is_cut, expected) in [(false, (5, "yues")), (true, (2, "ytes"))] {
        disk.set_damage(Some(Damage { path: path.to_owned(), at: 2, is_cut }));
        assert_eq!(seen().await, (expected.0, Bytes::from(expected.1)));
        assert!(disk.has_read_damage());
        disk.set_damage(None);
        assert_eq!(seen().await, (5, Bytes::from("ytes")));
        disk.begin_life();
        assert!(!disk.has_read_damage());
    }
}

#[tokio::test]
async fn syncs_stay_held_when_a_disk_is_said_not_to_be_stuck_and_a_stuck_one_stays_so_when_they_are_let_go() {
    let disk = disk();
    let answers = || [Access::Write, Access::Sync].map(|access| disk.wait_while_stuck(access).now_or_never().is_some());
    disk.hold_syncs(true);
    disk.set_stuck(false);
    assert_eq!(answers(), [true, false]);
    disk.set_stuck(true);
    disk.hold_syncs(false);
    assert_eq!(answers(), [false, false]);
    disk.set_stuck(false);
    assert_eq!(answers(), [true, true]);
}

#[tokio::test]
async fn a_refusal_of_room_counts_for_one_life_and_not_where_a_segment_is_made_ready() {
    let disk = disk();
    disk.set_room(Some(0));
    for (name, counts) in [(format!("1{PREPARING_ENDING}"), false), ("1.segment".to_owned(), true)] {
        let file = disk.open(Path::new(&name), OpenMode::Create).await.expect("made");
        file.write_at(0, Bytes::from_static(b"too much")).await.expect_err("there is no room");
        assert_eq!(disk.was_refused_room(), counts, "{name}");
    }
    disk.set_room(None);
    assert!(disk.was_refused_room(), "the node may end only after room has come");
    disk.begin_life();
    assert!(!disk.was_refused_room());
}
