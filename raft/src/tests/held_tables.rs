//! A leader whose disk hangs under its tables, while its log has nothing to sync: nobody is ever ahead of it.

use std::time::Duration;

use cairn_machine::{NodeId, PersistenceId};
use cairn_storage::blocking::{Blocking, Job};
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::silence::until;
use super::world::{Node, World, assert_stored, write};
use crate::group::UNAPPLIED_ENTRIES_MAX;
use crate::{BalanceSettings, Group, balance_leaders};

/// Runs the tables' work in place, unless it is held.
#[derive(Clone, Default)]
pub struct HeldTables(watch::Sender<bool>);

impl HeldTables {
    pub(super) fn hold(&self, is_held: bool) {
        self.0.send_replace(is_held);
    }
}

#[tonic::async_trait]
impl Blocking for HeldTables {
    async fn run_boxed(&self, job: Job) {
        self.0.subscribe().wait_for(|is_held| !is_held).await.expect("this is a sender");
        job();
    }
}

/// Three nodes with one event, of which the leader's tables have begun to hang: which one that is, and how long an election may take.
async fn leader_with_held_tables() -> (World, usize, Duration) {
    let world = World::born_here(3, 1).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let leader = world.leader().await;
    world.nodes[leader].held_tables.hold(true);
    let election_max = world.nodes[leader].settings.timing.election_max;
    (world, leader, election_max)
}

/// Looks for a journal that is in no memory, as a claim does first.
fn read_unknown_journal(group: &Group) {
    let (tables, name) = (group.tables().clone(), PersistenceId::new("b").expect("is legal"));
    tokio::spawn(async move { tables.head(&name).await });
}

/// Another node leads soon after the tables are asked for something, and not before.
async fn hands_over_after(ask: impl FnOnce(&Group)) {
    let (world, old, election_max) = leader_with_held_tables().await;
    sleep(election_max * 10).await;
    assert_eq!(world.leader().await, old, "tables that nobody needs are not known to hang");
    let (asked, others) = (Instant::now(), [(old + 1) % 3, (old + 2) % 3]);
    ask(world.nodes[old].group());
    until("another one leads", || others.iter().any(|index| world.nodes[*index].group().is_leader())).await;
    assert!(asked.elapsed() < election_max * 10, "{:?}", asked.elapsed());
    world.write_among(&others, "a", 2, "a/2".into()).await;
    world.nodes[old].held_tables.hold(false);
    world.converge("a", &[1, 2]).await;
}

/// The leader stays while an entry waits for its tables, beside more trouble.
async fn leads_on_with_held_tables(trouble: impl FnOnce(&World, usize)) {
    let (world, leader, election_max) = leader_with_held_tables().await;
    let group = world.nodes[leader].group();
    let term = group.status().term;
    trouble(&world, leader);
    let waiting = group.propose_start(write("b", 1));
    sleep(election_max * 20).await;
    world.nodes.iter().for_each(|node| node.held_tables.hold(false));
    assert_stored(&waiting.await.expect("the disk goes on"));
    assert_eq!((group.is_leader(), group.status().term), (true, term));
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_hangs_between_the_sync_of_an_entry_and_its_apply_hands_over() {
    hands_over_after(|group| drop(group.propose_start(write("b", 1)))).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_hangs_in_a_read_hands_over_although_nobody_writes() {
    hands_over_after(read_unknown_journal).await;
}

/// Journals that are in memory are written to all the time, so that no follower is ever level with it, nor ahead.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_hangs_in_a_read_hands_over_although_writes_go_on() {
    let (world, old, election_max) = leader_with_held_tables().await;
    let group = world.nodes[old].group();
    world.network.delay(&world.nodes[old].info.peer_address, Duration::from_millis(20));
    read_unknown_journal(group);
    let (asked, mut number) = (Instant::now(), 1);
    while group.is_leader() {
        assert!(asked.elapsed() < election_max * 10, "it leads on");
        number += 1;
        drop(group.propose_start(write("a", number)));
        sleep(Duration::from_millis(5)).await;
    }
    assert!(group.status().applied > Some(100), "{:?}", group.status());
}

/// More commits pile up behind a read of a follower than its core can hand on.
async fn is_not_dead_behind_a_read_that_hangs(mut world: World, hold: impl Fn(&Node, bool)) {
    world.start_all_here().await;
    world.birth().await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let leader = world.leader().await;
    let follower = &world.nodes[(leader + 1) % 3];
    follower.group().tables().flush().await.expect("flushes");
    hold(follower, true);
    // The journal is in no memory.
    for number in 1..=1_100 {
        world.write_among(&[leader], "b", number, "b".into()).await;
        sleep(Duration::from_millis(15)).await;
    }
    sleep(Duration::from_secs(120)).await;
    assert!(follower.group().status().applied < Some(100), "it hangs");
    assert_eq!(*follower.group().failed().borrow(), None);
    hold(follower, false);
    until("it catches up", || follower.group().status().applied > Some(1_100)).await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_whose_core_waits_behind_a_read_of_its_tables_is_not_dead() {
    is_not_dead_behind_a_read_that_hangs(World::founders(3, 1), |node, is_held| node.held_tables.hold(is_held)).await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_whose_core_waits_behind_a_read_of_its_log_is_not_dead() {
    let mut world = World::founders(3, 1);
    world.nodes.iter_mut().for_each(|node| node.log_settings.cache_bytes_max = 0);
    is_not_dead_behind_a_read_that_hangs(world, Node::hold_reads).await;
}

/// As behind the same flush: the next one would hand over too, and so on.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_tables_stand_still_as_those_of_all_others_do_leads_on() {
    leads_on_with_held_tables(|world, _| world.nodes.iter().for_each(|node| node.held_tables.hold(true))).await;
}

/// Its log goes on, so that it looks like a follower that is fit to lead.
#[tokio::test(start_paused = true)]
async fn a_shard_waits_elsewhere_while_the_tables_of_its_preferred_leader_hang() {
    let world = World::born_here(3, 1).await;
    let leader = world.leader().await;
    world.nodes[leader].group().transfer_leader(NodeId(2)).await.expect("it takes over");
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let (preferred, second) = (&world.nodes[0], &world.nodes[1]);
    let term = second.group().status().term;
    preferred.held_tables.hold(true);
    read_unknown_journal(preferred.group());
    tokio::spawn(balance_leaders(second.groups().clone(), BalanceSettings::default()));
    sleep(Duration::from_secs(20)).await;
    assert_eq!(second.group().status().term, term);
    preferred.held_tables.hold(false);
    until("node 1 leads, which shard 0 prefers", || preferred.group().is_leader()).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_with_much_of_its_log_to_apply_serves_and_is_not_fit_to_lead() {
    let world = World::born_here(3, 1).await;
    let leader = world.leader().await;
    let follower = &world.nodes[(leader + 1) % 3];
    follower.held_tables.hold(true);
    let writes = (0..=UNAPPLIED_ENTRIES_MAX).map(|number| write(&format!("new-{number}"), 1));
    for stored in join_all(writes.map(|batch| world.nodes[leader].group().propose(batch))).await {
        assert_stored(&stored.expect("two of three apply"));
    }
    until("it says so", || !follower.groups().hello().is_fit_to_lead()).await;
    assert!(follower.groups().hello().serves, "it might be slow, for all that it knows");
    follower.held_tables.hold(false);
    until("it has caught up", || follower.groups().hello().is_fit_to_lead()).await;
}

/// The next leader would need this disk for each entry.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_tables_hang_and_without_whom_there_is_no_quorum_leads_on() {
    leads_on_with_held_tables(|world, leader| world.network.isolate(&world.nodes[(leader + 1) % 3].info.peer_address)).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_tables_are_slow_leads_on() {
    let (world, leader, election_max) = leader_with_held_tables().await;
    let node = &world.nodes[leader];
    let term = node.group().status().term;
    // There is always something to read and to apply, and that takes two elections.
    for round in 0..10 {
        node.held_tables.hold(true);
        read_unknown_journal(node.group());
        let waiting = node.group().propose_start(write(&format!("new-{round}"), 1));
        sleep(election_max * 2).await;
        node.held_tables.hold(false);
        assert_stored(&waiting.await.expect("the disk goes on"));
    }
    assert_eq!((node.group().is_leader(), node.group().status().term), (true, term));
}
