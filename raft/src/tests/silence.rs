//! A node whose disk hangs, and a core that waits: for the disk as long as that takes, and for anything else not for ever.

use std::time::Duration;

use cairn_machine::ShardId;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use uuid::Uuid;

use super::network::Network;
use super::world::{Node, SHARD, World, assert_stored, write};
use crate::limits::CAUGHT_UP_ENTRIES;
use crate::{Group, MembersError, Timing};

/// A cluster of one on the test's own runtime, whose clock jumps when all wait.
async fn alone() -> (Node, Group) {
    let mut node = Node::new(1, Uuid::from_u128(0xca1));
    node.settings.upkeep_interval = Duration::from_secs(1);
    let group = node.start_here(&Network::default()).await;
    (node, group)
}

/// The same while its disk hangs, and the birth of its cluster, which waits for its vote to be synced.
async fn hung_in_its_vote() -> (Node, Group, JoinHandle<Result<(), MembersError>>) {
    let (node, group) = alone().await;
    node.hold_syncs(true);
    let (birth, info) = (group.clone(), node.info.clone());
    let born = tokio::spawn(async move { birth.initialize(vec![info]).await });
    (node, group, born)
}

/// Waits in the time that jumps.
pub(super) async fn until(what: &str, mut look: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(60);
    while !look() {
        assert!(Instant::now() < end, "{what} did not come");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_whose_disk_hangs_in_a_vote_for_hours_goes_on_after() {
    let (node, group, born) = hung_in_its_vote().await;
    tokio::time::sleep(Duration::from_secs(10 * 3600)).await;
    assert!(!group.is_leader(), "its vote is not synced");
    assert_eq!(*group.failed().borrow(), None, "whoever waits for the disk is not dead");
    node.hold_syncs(false);
    until("the election", || group.is_leader()).await;
    born.await.expect("no panic").expect("it is born");
    assert_stored(&group.propose(write("a", 1)).await.expect("it is stored"));
    // Its timers go on too: without them there is no lease.
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_stored(&group.propose(write("a", 2)).await.expect("it is stored"));
    assert_eq!(*group.failed().borrow(), None);
}

#[tokio::test(start_paused = true)]
async fn a_core_whose_end_was_not_waited_for_ends_when_its_disk_goes_on() {
    let (node, group, born) = hung_in_its_vote().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let in_time = tokio::time::timeout(Duration::from_secs(10), group.shutdown()).await;
    assert!(in_time.is_err(), "it waits for its vote to be synced");
    node.hold_syncs(false);
    group.shutdown().await;
    let _ = born.await.expect("no panic");
    assert!(group.propose(write("a", 1)).await.is_err(), "whoever asks is told that it has stopped");
}

#[tokio::test(start_paused = true)]
async fn a_core_that_is_silent_beside_a_disk_that_works_is_told_as_fatal() {
    let (node, group) = alone().await;
    group.initialize(vec![node.info.clone()]).await.expect("it is born");
    until("the election", || group.is_leader()).await;
    // Nothing is applied any more; what is committed piles up before the tables, until the core waits for room there.
    let stuck = group.clone();
    let _stuck = tokio::spawn(async move {
        let hung = stuck.raft().with_state_machine(|_| Box::pin(std::future::pending::<()>()));
        let _ = hung.await;
    });
    let mut proposals = Vec::new();
    for number in 1..=1100 {
        proposals.push(group.propose_start(write("a", number)));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let stuck_since = Instant::now();
    let mut failed = group.failed();
    let told = tokio::time::timeout(Duration::from_secs(120), failed.wait_for(Option::is_some)).await;
    let fatal = told.expect("in time").expect("told").clone().expect("a reason");
    assert!(fatal.reason.contains("no sign of life") && !fatal.is_lasting, "{fatal}");
    assert!(stuck_since.elapsed() >= Duration::from_secs(60), "{:?}", stuck_since.elapsed());
}

/// The followers are a quorum: but for the hand-over the leader would lead on, and hold everything in memory.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_hangs_hands_over_and_follows_when_it_goes_on() {
    let world = World::born_here(3, 4).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let old = world.leader().await;
    let others = [(old + 1) % 3, (old + 2) % 3];
    let election_max = world.nodes[old].settings.timing.election_max;
    world.nodes[old].hold_syncs(true);
    // A leader that has nothing to sync is not known to hang.
    tokio::time::sleep(election_max * 6).await;
    assert_eq!(world.leader().await, old);
    let held = Instant::now();
    let _uncertain = world.nodes[old].group().propose_start(write("a", 2));
    super::world::until("another one leads", || others.iter().find(|index| world.nodes[**index].group().is_leader())).await;
    assert!(held.elapsed() < election_max * 10, "{:?}", held.elapsed());
    world.write_among(&others, "a", 2, "a/2".into()).await;
    world.write_among(&others, "a", 3, "a/3".into()).await;
    world.nodes[old].hold_syncs(false);
    world.converge("a", &[1, 2, 3]).await;
    assert!(!world.nodes[old].group().is_leader());
}

/// What is committed without its disk does not hide that this one hangs.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_hangs_hands_over_while_it_is_written_to_all_the_time() {
    let world = World::born_here(3, 4).await;
    world.write("a", 1).await;
    let old = world.leader().await;
    let (group, election_max) = (world.nodes[old].group(), world.nodes[old].settings.timing.election_max);
    let others = [(old + 1) % 3, (old + 2) % 3];
    world.nodes[old].hold_syncs(true);
    let held = Instant::now();
    let mut uncertain = Vec::new();
    while !others.iter().any(|index| world.nodes[*index].group().is_leader()) {
        assert!(held.elapsed() < election_max * 20, "it leads on");
        uncertain.push(group.propose_start(write("a", 2 + uncertain.len() as u64)));
        tokio::time::sleep(election_max / 20).await;
    }
    world.nodes[old].hold_syncs(false);
}

/// Starts nodes that were killed, in time that jumps from here on: until then each needed a runtime of its own.
async fn start_anew(world: &mut World, indexes: &[usize]) {
    tokio::time::pause();
    for index in indexes {
        world.nodes[*index].start_here(&world.network).await;
    }
}

#[tokio::test]
async fn a_leader_whose_disk_hangs_hands_over_also_while_a_follower_lacks_what_is_on_it() {
    hands_over_beside_a_follower_that_lacks(20, true).await;
}

/// The other one would be waited for, and waits for this disk.
#[tokio::test]
async fn a_leader_whose_disk_hangs_hands_over_to_one_that_serves_no_clients_if_the_other_is_far_behind() {
    hands_over_beside_a_follower_that_lacks(CAUGHT_UP_ENTRIES + 100, false).await;
}

/// The leader's disk hangs after a restart: then what a follower lacks is in no memory. The third node has it all, and serves or not.
async fn hands_over_beside_a_follower_that_lacks(entries: u64, third_serves: bool) {
    let mut world = World::born_calm(3).await;
    let behind = (world.leader().await + 1) % 3;
    world.nodes[behind].kill();
    let others = [(behind + 1) % 3, (behind + 2) % 3];
    for number in 1..=entries {
        world.write("a", number).await;
    }
    for index in others {
        world.nodes[index].kill();
    }
    start_anew(&mut world, &others).await;
    let old = world.leader().await;
    world.converge_on(&others, "a", &(1..=entries).collect::<Vec<_>>()).await;
    world.nodes[3 - old - behind].groups().set_serves(third_serves);
    world.nodes[old].hold_reads(true);
    world.nodes[old].hold_syncs(true);
    world.nodes[behind].start_here(&world.network).await;
    let _uncertain = world.nodes[old].group().propose_start(write("a", entries + 1));
    let rest: Vec<usize> = (0..3).filter(|index| *index != old).collect();
    super::world::until("another one leads", || rest.iter().find(|index| world.nodes[**index].group().is_leader())).await;
    world.write_among(&rest, "a", entries + 1, format!("a/{}", entries + 1).into()).await;
    world.nodes[old].hold_reads(false);
    world.nodes[old].hold_syncs(false);
    world.converge("a", &(1..=entries + 1).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn a_leader_whose_disk_hangs_before_anybody_could_be_sent_anything_makes_way() {
    a_leader_whose_disk_hangs_from_its_election_on_makes_way(true).await;
}

/// Before its first entry is committed a leader serves no read, and whoever begins with one writes nothing that could wait for the disk.
#[tokio::test]
async fn a_leader_whose_disk_hangs_before_its_first_entry_is_committed_makes_way_although_nobody_writes() {
    a_leader_whose_disk_hangs_from_its_election_on_makes_way(false).await;
}

/// It took over after a restart: what the others lack is on its disk alone.
async fn a_leader_whose_disk_hangs_from_its_election_on_makes_way(is_written_to: bool) {
    let mut world = World::born_calm(3).await;
    let numbers: Vec<u64> = (1..=20).collect();
    for number in &numbers {
        world.write("a", *number).await;
    }
    world.converge("a", &numbers).await;
    let next = world.leader().await;
    let rest = [1, 2].map(|step| (next + step) % 3);
    rest.iter().for_each(|index| world.nodes[*index].kill());
    let (group, log) = (world.nodes[next].group(), world.nodes[next].group().log());
    let (held_by_all, _never_committed) = (log.state().last.map(|id| id.index), group.propose_start(write("b", 1)));
    super::world::until("it alone has an entry", || (log.durable_index() > held_by_all).then_some(())).await;
    world.nodes[next].kill();
    start_anew(&mut world, &[next]).await;
    world.nodes[next].hold_reads(true);
    // Of two the longer log wins, and an election needs no reads.
    world.nodes[rest[0]].start_here(&world.network).await;
    assert_eq!(world.leader().await, next);
    world.nodes[rest[1]].start_here(&world.network).await;
    let _uncertain = is_written_to.then(|| {
        world.nodes[next].hold_syncs(true);
        world.nodes[next].group().propose_start(write("a", 21))
    });
    super::world::until("another one leads", || rest.iter().find(|index| world.nodes[**index].group().is_leader())).await;
    world.write_among(&rest, "a", 21, "a/21".into()).await;
    world.nodes[next].hold_reads(false);
    world.nodes[next].hold_syncs(false);
    world.converge("a", &(1..=21).collect::<Vec<_>>()).await;
}

/// It is needed for the election, too: reads go on only if there is none.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_hangs_and_without_whom_there_is_no_quorum_leads_on() {
    let world = World::born_here(3, 4).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let leader = world.leader().await;
    let (term, election_max) = (world.nodes[leader].group().status().term, world.nodes[leader].settings.timing.election_max);
    world.network.isolate(&world.nodes[(leader + 1) % 3].info.peer_address);
    world.nodes[leader].hold_syncs(true);
    let waiting = world.nodes[leader].group().propose_start(write("a", 2));
    tokio::time::sleep(election_max * 10).await;
    let group = world.nodes[leader].group();
    group.read_barrier(election_max).await.expect("reads need no disk");
    world.nodes[leader].hold_syncs(false);
    assert_stored(&waiting.await.expect("the disk goes on"));
    assert_eq!((group.is_leader(), group.status().term), (true, term));
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_is_slow_leads_on() {
    let world = World::born_here(3, 4).await;
    world.write("a", 1).await;
    let leader = world.leader().await;
    let (node, term) = (&world.nodes[leader], world.nodes[leader].group().status().term);
    let election_max = node.settings.timing.election_max;
    let begun = Instant::now();
    let mut number = 1;
    // There is always something to sync, and a sync takes two elections.
    while begun.elapsed() < election_max * 12 {
        node.hold_syncs(true);
        for _ in 0..2 {
            number += 1;
            world.write("a", number).await;
            tokio::time::sleep(election_max).await;
        }
        node.hold_syncs(false);
        let all = node.group().status().last;
        super::world::until("a sync", || (node.log().shard(SHARD).durable_index() >= all).then_some(())).await;
    }
    assert_eq!((node.group().is_leader(), node.group().status().term), (true, term));
}

/// Followers answer when they have synced. An election would wait for the same disks.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_followers_wait_for_their_disks_leads_on() {
    let world = World::born_here(3, 2).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let leader = world.leader().await;
    let (group, election_max) = (world.nodes[leader].group(), world.nodes[leader].settings.timing.election_max);
    let (term, others) = (group.status().term, [(leader + 1) % 3, (leader + 2) % 3]);
    others.iter().for_each(|index| world.nodes[*index].hold_syncs(true));
    let waiting = group.propose_start(write("a", 2));
    tokio::time::sleep(election_max * 14).await;
    others.iter().for_each(|index| world.nodes[*index].hold_syncs(false));
    assert_stored(&waiting.await.expect("the disks go on"));
    assert_eq!((group.is_leader(), group.status().term), (true, term));
}

/// Two of five reach the leader, and one of these cannot store anything: the other one is a quorum with those that do not reach it.
#[tokio::test(start_paused = true)]
async fn a_quorum_that_answers_and_does_not_store_is_not_believed_in_for_ever() {
    replace_a_leader_whose_quorum_does_not_store(true, Duration::ZERO).await;
}

#[tokio::test(start_paused = true)]
async fn nor_is_it_where_no_write_was_under_way_when_the_lease_ran_out() {
    // At some moments a greeting fails by chance, which ends the belief, too.
    for later_ms in [170, 510] {
        replace_a_leader_whose_quorum_does_not_store(false, Duration::from_millis(later_ms)).await;
    }
}

async fn replace_a_leader_whose_quorum_does_not_store(is_write_under_way: bool, after: Duration) {
    let world = World::born_here(5, 1).await;
    tokio::time::sleep(after).await;
    world.write("a", 1).await;
    let old = world.leader().await;
    let hung = &world.nodes[(old + 1) % 5];
    hung.hold_syncs(true);
    world.write("b", 1).await;
    the_last_three_go_on_when_two_are_parted_from_the_leader(&world, old, is_write_under_way).await;
    hung.hold_syncs(false);
    world.network.heal();
    world.converge("a", &[1, 2]).await;
}

/// Its node says that it is there, and serves its other shards.
#[tokio::test(start_paused = true)]
async fn a_replica_that_takes_no_part_counts_for_no_quorum() {
    let world = World::born_here(5, 1).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let old = world.leader().await;
    let ahead = &world.nodes[(old + 1) % 5];
    ahead.group().divergence().hear_beyond(1);
    let hello = &world.nodes[old].peers().greet(vec![ahead.info.clone()]).await[&ahead.info.node_id];
    assert_eq!((hello.serves, hello.is_sound_in(SHARD), hello.is_sound_in(ShardId(SHARD.0 + 1))), (true, false, true));
    the_last_three_go_on_when_two_are_parted_from_the_leader(&world, old, false).await;
}

/// Of five, counted from the leader. The first of the three still hears it.
async fn the_last_three_go_on_when_two_are_parted_from_the_leader(world: &World, old: usize, is_write_under_way: bool) {
    let others = [2, 3, 4].map(|step| (old + step) % 5);
    let address = |index: usize| &world.nodes[index].info.peer_address;
    for away in &others[1..] {
        world.network.part(address(old), address(*away));
    }
    let _uncertain = is_write_under_way.then(|| world.nodes[old].group().propose_start(write("a", 2)));
    super::world::until("another one leads", || others.iter().find(|index| world.nodes[**index].group().is_leader())).await;
    world.write_among(&others, "a", 2, "a/2".into()).await;
}

/// Nobody can be elected here: it shows in silences that do not end when the quorum is there again.
#[tokio::test(start_paused = true)]
async fn a_quorum_that_comes_and_goes_and_does_not_store_is_not_believed_in_for_ever() {
    let mut world = World::new(3);
    world.found();
    let mut groups = Vec::new();
    for node in &mut world.nodes {
        groups.push(node.start_here(&world.network).await);
    }
    let leads = |group: &Group| group.is_leader() && group.status().committed > Some(0);
    until("a leader", || groups.iter().any(leads)).await;
    let leader = groups.iter().position(leads).expect("as it was a moment ago");
    let (group, hung) = (&groups[leader], &world.nodes[(leader + 1) % 3]);
    let address = |index: usize| world.nodes[index % 3].info.peer_address.as_str();
    world.network.isolate(address(leader + 2));
    hung.hold_syncs(true);
    let _uncertain = group.propose_start(write("a", 1));
    let election_max = Timing::default().election_max;
    let coming_and_going = async {
        for _ in 0..5 {
            // It is there some times in a row when it is asked, and once it is not.
            tokio::time::sleep(election_max * 20).await;
            world.network.part(address(leader), address(leader + 1));
            until("the leader falls silent", || group.is_silent_for_lost_quorum()).await;
            world.network.heal();
            world.network.isolate(address(leader + 2));
        }
    };
    let mut spoke = Instant::now();
    let silent_for_long = until("a silence of several elections", || {
        if !group.is_silent() {
            spoke = Instant::now();
        }
        spoke.elapsed() > election_max * 5
    });
    tokio::select! {
        biased;
        () = silent_for_long => {}
        () = coming_and_going => panic!("it is believed in for ever"),
    }
}

/// Nobody else has what it was handed, and by then it is silent for six seconds at a time.
#[tokio::test(start_paused = true)]
async fn a_leader_without_a_quorum_speaks_as_soon_as_one_is_back() {
    let world = World::born_here(3, 1).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let leader = world.leader().await;
    let others = [1, 2].map(|step| world.nodes[(leader + step) % 3].info.peer_address.as_str());
    others.iter().for_each(|address| world.network.isolate(address));
    let group = world.nodes[leader].group().clone();
    let waiting = group.propose_start(write("a", 2));
    for _ in 0..3 {
        until("it falls silent", || group.is_silent()).await;
        until("it tries again", || !group.is_silent()).await;
    }
    until("it falls silent", || group.is_silent()).await;
    let begun = Instant::now();
    world.network.heal();
    world.network.isolate(others[1]);
    assert_stored(&waiting.await.expect("a quorum has it"));
    assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_task_that_panics_beside_the_core_is_told_as_fatal() {
    let (_node, group) = alone().await;
    drop(group.life().spawn(async { panic!("as one that replicates might") }));
    until("the failure", || group.failed().borrow().is_some()).await;
    assert!(group.failed().borrow().as_ref().is_some_and(|fatal| fatal.reason.contains("panicked")));
}
