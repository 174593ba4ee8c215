//! The disk watch: a node whose disk is nearly full hands leadership over where most disks have room, and takes no writes while a quorum of
//! roomy nodes is missing. It clears by itself.
//!
//! What is left below the mark is reserved: deletions, claims and checkpoints go on, so that there is a way out.
//!
//! Invariants
//! - A shard is read-only where this node leads it and either this node's disk is nearly full, or fewer than a majority of the
//!   voters are alive and have room.
//! - Followers know whose disks are nearly full, too: one that comes to lead takes no write that its predecessor has refused for that.
//! - Between the two marks nothing changes: no flapping.

mod local;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_machine::{NodeId, ShardId};
use cairn_raft::{Fitness, Group, Groups, Hello, MembersError, NodeInfo, Peers, TransferBackoff, is_majority};
use tokio::sync::watch;
use tokio::time::Instant;

pub(crate) use local::OwnDisk;

/// A follower is given up here after so many times [`Group::silent_max`]: answers wait for disks, and one that is nearly full is slow.
/// Who is given up too early costs writes, who is given up late some bytes of what is reserved.
const SILENCE_FACTOR: u32 = 4;
/// So long a shard without room waits for another leader, or for those with room that do not answer: one that is only started again is back by
/// then. After that whoever writes is told at once, instead of trying again until his deadline.
const HOPE_MAX: Duration = Duration::from_secs(10);
/// Leadership is handed over within this time, or stays.
const HAND_OVER_MAX: Duration = Duration::from_secs(2);
/// Why a leader whose own disk is nearly full refuses a write, while others may have room.
const ANOTHER_IS_TO_LEAD: &str = "the disk is nearly full: another node is to lead";

/// What is known of the disks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskState {
    /// Free bytes of this node's disk; none before the first look, and for a disk without an end.
    pub free_bytes: Option<u64>,
    /// Its size in bytes.
    pub total_bytes: Option<u64>,
    /// This node's disk is nearly full.
    pub nearly_full: bool,
    /// Shards led here that take no writes, and since when.
    pub read_only: BTreeMap<ShardId, Instant>,
    /// Members other than this node whose disks are nearly full.
    pub others_nearly_full: BTreeSet<NodeId>,
}

impl DiskState {
    /// Whether this node takes no writes where it should: its own disk is nearly full, or too many of a shard's that it leads.
    pub(crate) fn refuses_writes(&self) -> bool {
        self.nearly_full || !self.read_only.is_empty()
    }

    /// Whether some member's disk is nearly full.
    pub(crate) fn is_nearly_full_anywhere(&self) -> bool {
        self.nearly_full || !self.others_nearly_full.is_empty()
    }

    /// Why a shard that this node leads takes no writes, if it takes none. Where too few disks have room it is for the caller to do something.
    /// Otherwise it should try again for a while: another node is about to lead, or those with room do not all answer and may at any moment.
    pub(crate) fn refusal(&self, group: &Group, own: NodeId) -> Option<Failure> {
        if !self.is_nearly_full_anywhere() {
            return None;
        }
        // None also where it has come to lead since the last look.
        let since = self.read_only.get(&group.shard());
        let passing = if since.is_none_or(|since| since.elapsed() < HOPE_MAX) { Reason::Overloaded } else { Reason::ReadOnly };
        let is_full = |id| if id == own { self.nearly_full } else { self.others_nearly_full.contains(&id) };
        let (reason, message) = if !has_room_on_most(group, is_full) {
            (Reason::ReadOnly, "the disk is nearly full: deletions and reads still work")
        } else if self.nearly_full {
            (passing, ANOTHER_IS_TO_LEAD)
        } else if since.is_none() || has_roomy_quorum(group, own, &self.others_nearly_full, Duration::MAX) {
            return None;
        } else {
            (passing, "a disk is nearly full, and too few of the others answer")
        };
        Some(Failure::new(reason, message))
    }
}

/// Whether the disk of a node that answers so is nearly full, where those of these were. One that does not serve may not have looked
/// yet, if it is of an earlier version.
pub(crate) fn is_believed_full(hello: &Hello, before: &BTreeSet<NodeId>) -> bool {
    hello.disk_nearly_full || !hello.serves && before.contains(&hello.node.node_id)
}

/// How the other members that have answered would do in the place of a leader whose disk is nearly full.
type Successors = BTreeMap<NodeId, Fitness>;

/// Watches the disks for as long as the node runs.
pub(crate) struct DiskWatch {
    pub disk: OwnDisk,
    pub own: NodeId,
    pub groups: Arc<Groups>,
    pub peers: Arc<Peers>,
}

impl DiskWatch {
    pub(crate) async fn run(self) {
        let (full, is_full) = watch::channel(None);
        tokio::join!(self.keep_looking(full), self.lead_nothing_while_full(is_full));
    }

    /// Says, while the own disk is nearly full, who could lead in its place.
    async fn keep_looking(&self, full: watch::Sender<Option<Successors>>) {
        let mut members = Members::default();
        loop {
            self.look(&mut members, &full).await;
            tokio::time::sleep(self.disk.interval()).await;
        }
    }

    /// Beside the looks: a hand-over takes as long as its successor does, and what is read-only changes meanwhile.
    async fn lead_nothing_while_full(&self, mut full: watch::Receiver<Option<Successors>>) {
        while full.wait_for(Option::is_some).await.is_ok() {
            let mut failures = TransferBackoff::default();
            while let Some(successors) = { full.borrow_and_update().clone() } {
                for successor in self.hand_over(&successors, &failures).await {
                    failures.note(successor, self.disk.interval(), Instant::now());
                }
                // Not by a timer of its own: one who has stopped since the last look would be handed the shard in vain.
                full.changed().await.expect("the looks go on as long as this does");
            }
        }
    }

    async fn look(&self, members: &mut Members, full: &watch::Sender<Option<Successors>>) {
        // Before the others are asked: one of them may be silent.
        let nearly_full = self.disk.look(&self.groups).await;
        let groups = self.groups.all();
        let others_nearly_full = members.nearly_full(&self.peers, &groups).await;
        members.note_led(&groups);
        let read_only = groups.iter().filter(|group| group.is_leader());
        let has_room = |group: &Group| has_roomy_quorum(group, self.own, &others_nearly_full, members.led_for(group.shard()));
        let read_only = read_only.filter(|group| nearly_full || !has_room(group)).map(Group::shard);
        let before = self.disk.known();
        let since = |shard| before.read_only.get(&shard).copied().unwrap_or_else(Instant::now);
        let read_only = read_only.map(|shard| (shard, since(shard))).collect();
        let successors = nearly_full.then(|| Fitness::of_each(&members.greeted));
        self.disk.tell(DiskState { read_only, others_nearly_full, ..before });
        full.send_replace(successors);
    }

    /// Leads nothing here that somebody fit for it could lead; gives who has not taken over, and has cost a shard its leader for nothing.
    ///
    /// Where writes wait for it, it is tried at each look. Deletions are the way out else, and need a leader: where too few disks have room it
    /// stays, and where too few of those answer here, which the successor may yet reach, who has failed is left alone for longer and longer.
    async fn hand_over(&self, successors: &Successors, failures: &TransferBackoff) -> Vec<NodeId> {
        let known = self.disk.known();
        if !known.nearly_full {
            return Vec::new();
        }
        // One that is silent here may have room by now.
        let is_full = |id| id == self.own || known.others_nearly_full.contains(&id) && successors.contains_key(&id);
        let led = self.groups.all().into_iter().filter(|group| group.is_leader() && has_room_on_most(group, is_full));
        // Side by side: the writes to all of them wait from the same moment on, and not for long.
        let handed_over = led.map(async |group| {
            let roomy = roomy_voters(&group, self.own, &known.others_nearly_full, Duration::MAX);
            let writes_wait = is_majority(roomy.len(), group.status().members.voters.len());
            let successor = group.successor_for_full_disk(&roomy, successors)?;
            let is_due = writes_wait || !failures.is_left_alone(successor, Instant::now());
            (is_due && is_handed_over_in_vain(&group, successor).await).then_some(successor)
        });
        futures::future::join_all(handed_over).await.into_iter().flatten().collect()
    }
}

/// Hands a shard over; true where its term has ended, or may have, and the successor does not lead.
async fn is_handed_over_in_vain(group: &Group, successor: NodeId) -> bool {
    let handed_over = tokio::time::timeout(HAND_OVER_MAX, group.transfer_own_leadership(successor)).await;
    let handed_over = handed_over.unwrap_or_else(|_| Err(MembersError::Unknown { reason: "not in time".to_owned() }));
    match &handed_over {
        Ok(()) => tracing::info!(shard = %group.shard(), %successor, "handed over: the disk is nearly full"),
        Err(error) => tracing::warn!(shard = %group.shard(), %successor, %error, "hand over from a full disk"),
    }
    matches!(handed_over, Err(MembersError::Unknown { .. }))
}

/// Whether most voters of a shard have room, be they heard of or not.
fn has_room_on_most(group: &Group, is_full: impl Fn(NodeId) -> bool) -> bool {
    let voters = group.watch().borrow().members.voters.clone();
    is_majority(voters.iter().filter(|voter| !is_full(voter.node_id)).count(), voters.len())
}

/// Voters other than this node that have room and were silent for less than a while, which is so much if they never answered this
/// leader; by what of the log they have.
fn roomy_voters(
    group: &Group,
    own: NodeId,
    nearly_full: &BTreeSet<NodeId>,
    never_heard: Duration,
) -> BTreeMap<NodeId, Option<u64>> {
    let (status, silent_max) = (group.status(), group.silent_max() * SILENCE_FACTOR);
    let others = status.replication.iter().filter(|(id, follower)| {
        **id != own
            && status.members.is_voter(**id)
            && !nearly_full.contains(id)
            && follower.silent.unwrap_or(never_heard) < silent_max
    });
    others.map(|(id, follower)| (*id, follower.matched)).collect()
}

/// A leader that has just begun has yet to hear of the others: until it could have, they count.
fn has_roomy_quorum(group: &Group, own: NodeId, nearly_full: &BTreeSet<NodeId>, led_for: Duration) -> bool {
    // Without a full disk anywhere nothing is refused here: whether a quorum is alive is for consensus to say.
    let roomy = || roomy_voters(group, own, nearly_full, led_for).len() + 1;
    nearly_full.is_empty() || is_majority(roomy(), group.status().members.voters.len())
}

/// What a leader must know of the other members, and whoever may come to lead.
#[derive(Default)]
struct Members {
    nearly_full: BTreeSet<NodeId>,
    /// What they said at the last look.
    greeted: BTreeMap<NodeId, Hello>,
    /// Since when this node is seen to lead a shard.
    led_since: BTreeMap<ShardId, Instant>,
}

impl Members {
    /// Remembers since when this node leads what it leads.
    fn note_led(&mut self, groups: &[Group]) {
        for group in groups {
            if group.is_leader() {
                self.led_since.entry(group.shard()).or_insert_with(Instant::now);
            } else {
                self.led_since.remove(&group.shard());
            }
        }
    }

    fn led_for(&self, shard: ShardId) -> Duration {
        self.led_since.get(&shard).map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Asks the members how they are, and gives whose disks are nearly full. One that does not answer, or does not serve, is believed to
    /// have as much room as before.
    async fn nearly_full(&mut self, peers: &Peers, groups: &[Group]) -> BTreeSet<NodeId> {
        let own = peers.identity().node_id;
        let voters = groups.iter().flat_map(|group| group.watch().borrow().members.voters.clone());
        let members: Vec<NodeInfo> = voters.filter(|node| node.node_id != own).collect();
        self.nearly_full.retain(|id| members.iter().any(|node| node.node_id == *id));
        self.greeted = peers.greet(members).await;
        for (id, hello) in &self.greeted {
            if is_believed_full(hello, &self.nearly_full) {
                self.nearly_full.insert(*id);
            } else {
                self.nearly_full.remove(id);
            }
        }
        self.nearly_full.clone()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// What a node says with which all is well.
    pub(crate) fn fit(node_id: NodeId) -> Hello {
        let birth_id = uuid::Uuid::nil();
        Hello {
            cluster_id: birth_id,
            node: NodeInfo { node_id, peer_address: String::new(), client_address: String::new(), birth_id },
            born: true,
            shards: 2,
            founders: Vec::new(),
            serves: true,
            applies_behind: false,
            unsound_shards: Vec::new(),
            disk_nearly_full: false,
            has_moved: false,
            heartbeat: None,
        }
    }

    #[test]
    fn that_a_disk_has_room_again_is_believed_only_of_a_node_that_serves() {
        let node_id = NodeId(2);
        let hello = |serves, disk_nearly_full| Hello { serves, disk_nearly_full, ..fit(node_id) };
        let believed =
            |before| [hello(true, false), hello(false, false), hello(false, true)].map(|hello| is_believed_full(&hello, before));
        let (none, it) = (BTreeSet::new(), BTreeSet::from([node_id]));
        assert_eq!((believed(&none), believed(&it)), ([false, false, true], [false, true, true]));
    }
}
