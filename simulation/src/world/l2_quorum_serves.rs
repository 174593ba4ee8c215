//! L2: a connected quorum follows one leader and serves, whatever becomes of the rest.
//!
//! Raft, section 2: a cluster is available as long as a majority of its servers run and reach each other and clients. When faults end,
//! a majority is healed, and what takes others out of action goes on: they are down, still or cut off, or their disks hang. Where nobody is
//! in such trouble, or the cluster is being changed, all are healed first, and then some get trouble as the plan has it, perhaps behind
//! links of which only one machine has all. Every shard must then take writes and answer reads within a bound, beside clients that go on
//! with their work, and a majority must come to what was committed, under one leader. That they decide the same on the way is R14.
//!
//! Two things are not promised. That everybody is served while a node is full: where it takes one command at a time the other clients go on
//! for ten seconds only. And that a client is served which alone cannot reach a leader that its peers do reach: no follower forwards, and
//! no leader is replaced for that (decision 26), so what a leader answers is not lost any more when faults have ended.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_machine::ShardId;
use cairn_node::GroupStatus;
use tokio::sync::oneshot;

use crate::check::final_reads;
use crate::fault::{Fault, Scheduled, Who};
use crate::site::Site;

use super::{Violation, World};

/// The client that must be served. It is one more that whoever is cut off or stands still does not answer.
const WITNESS: &str = "witness";
/// Longer than a quorum is looked at.
const UNTIL_HEALED: Duration = Duration::from_secs(600);
/// How long a quorum may take until every shard has served.
const SERVES_MAX: Duration = Duration::from_secs(20);
/// Where a node takes one command at a time, the other clients go on for so long before that.
const CROWDED_MAX: Duration = Duration::from_secs(10);
/// How long a majority may take until it has applied what was committed when it had served: some of it may need a checkpoint.
const FOLLOWS_MAX: Duration = Duration::from_secs(20);
/// How long nodes may take until they know of each other that there is room again.
const KNOWN_MAX: Duration = Duration::from_secs(15);
/// So long after the last disk is known to have room a leader may still hear, and say, that there is none: it had asked just before.
const HEARD_MAX: Duration = Duration::from_millis(500);

impl World {
    /// Heals a quorum, and waits until it has served.
    pub(super) fn serve_with_a_quorum(&mut self) -> Result<(), Violation> {
        let out = self.out_of_action();
        self.heal_all_but(&out);
        // Until then the quorum lacks a machine already: one that lost its files, is not taken in yet, or only starts.
        self.settle()?;
        self.start_all_but(&out)?;
        let (begin, served) = self.invite_witness();
        let began = self.now();
        if out.is_empty() {
            self.break_minority();
        } else {
            self.note(format!("out of action as before: {out:?}"));
        }
        self.wait_for_room()?;
        begin.send(()).expect("it waits for that");
        if self.plan.places.is_some() {
            self.clear_the_way(&served)?;
        }
        self.step_until("L2", "a connected quorum serves", SERVES_MAX, |_| served.get())?;
        self.note(format!("a quorum served: {:?}", self.now() - began));
        let committed: Vec<_> = (0..self.plan.shards).map(|shard| self.committed(ShardId(shard))).collect();
        self.step_until("L2", "a connected quorum follows one leader to what was committed", FOLLOWS_MAX, |world| {
            (0..).map(ShardId).zip(&committed).all(|(shard, committed)| world.majority_has(shard, *committed))
        })
    }

    /// Ends the work of the other clients if the witness is not served beside them soon. A node that is full keeps no line (decision 15): who
    /// gets its only place is luck, and no time is so long that nobody is ever unlucky for all of it.
    fn clear_the_way(&mut self, served: &Cell<bool>) -> Result<(), Violation> {
        let end = self.now() + CROWDED_MAX;
        while !served.get() {
            if self.now() >= end {
                self.note("the other clients make way");
                self.until.stop();
                break;
            }
            self.step()?;
        }
        Ok(())
    }

    /// Machines that are of no use to the others, no more than a quorum can do without. None where it is not certain who has a vote.
    fn out_of_action(&self) -> BTreeSet<u64> {
        if !self.is_settled() {
            return BTreeSet::new();
        }
        let is_out = |id: &u64| self.up_at.contains_key(id) || self.active.iter().any(|active| active.takes_out(*id));
        self.present().into_iter().filter(is_out).take(self.minority()).collect()
    }

    /// Begins what the plan leaves to fewer machines than a quorum can do without.
    fn break_minority(&mut self) {
        let minority = self.minority();
        let (mut hit, began) = (BTreeSet::new(), self.now());
        for fault in self.plan.remainder.clone() {
            if hit.len() < minority {
                hit.extend(self.begin(Scheduled { at: began, lasts: UNTIL_HEALED, fault }));
            }
        }
        if hit.is_empty() {
            // Whom the plan meant has left. A cluster that is whole proves nothing here.
            let fault = Fault::Crash { who: Who::Leader(0), power_cut: true };
            self.begin(Scheduled { at: began, lasts: UNTIL_HEALED, fault });
        }
    }

    /// A client that begins when it is told to, and says when it was served.
    fn invite_witness(&mut self) -> (oneshot::Sender<()>, Rc<Cell<bool>>) {
        let served = Rc::new(Cell::new(false));
        let (begin, begun) = oneshot::channel();
        let (plan, history, done) = (self.plan.clone(), self.history.clone(), served.clone());
        self.sim.client(WITNESS, async move {
            begun.await?;
            final_reads::serve(&plan, &Site::World, history).await;
            done.set(true);
            Ok(())
        });
        self.witness = Some(WITNESS);
        // Whoever is cut off is so from this client, too.
        self.set_links();
        (begin, served)
    }

    /// How far a shard is known to be committed by anybody.
    fn committed(&self, shard: ShardId) -> Option<u64> {
        self.said_of(shard).filter_map(|status| status.committed).max()
    }

    /// Whether a majority of all nodes follows one leader in one term, and has applied a shard so far.
    fn majority_has(&self, shard: ShardId, committed: Option<u64>) -> bool {
        let mut followers = BTreeMap::<_, usize>::new();
        for status in self.said_of(shard).filter(|status| status.applied >= committed) {
            if let Some(leader) = status.leader {
                *followers.entry((status.term, leader.node_id)).or_default() += 1;
            }
        }
        followers.into_values().any(|followers| followers * 2 > self.present().len())
    }

    /// What every node that runs and is not cut off says of a shard.
    fn said_of(&self, shard: ShardId) -> impl Iterator<Item = GroupStatus> {
        let statuses = self.reached().filter_map(|id| Some(self.machine(id).node()?.status()));
        statuses.flatten().filter(move |status| status.shard == shard)
    }

    /// Waits until nobody says that it takes no writes. No longer: who is ready and refuses them all the same breaks L2.
    fn wait_for_room(&mut self) -> Result<(), Violation> {
        let said = Cell::new(self.now());
        self.step_until("L2", "whoever has room again takes writes", KNOWN_MAX, |world| {
            if world.is_read_only() {
                said.set(world.now());
            }
            world.now() >= said.get() + HEARD_MAX
        })
    }

    /// Whether a node says that it takes no writes, of those that have room and can learn that the others do.
    fn is_read_only(&self) -> bool {
        let says_so =
            |id: u64| self.machine(id).node().is_some_and(|node| node.not_ready().contains(&NotReady::ReadOnly.to_string()));
        self.reached().filter(|id| !self.active.iter().any(|active| active.limits_disk_of(*id))).any(says_so)
    }

    /// The machines that are not cut off from a quorum.
    fn reached(&self) -> impl Iterator<Item = u64> {
        self.present().into_iter().filter(|id| !self.active.iter().any(|active| active.cuts_off(*id)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::Cut;
    use crate::faults::disk::DiskSpeed;
    use crate::plan::{Load, Plan};

    #[test]
    fn whoever_is_out_of_action_when_faults_end_stays_so_until_the_others_have_served() {
        let (second, fault) = (Duration::from_secs, Fault::Crash { who: Who::Node(3), power_cut: true });
        let faults = vec![Scheduled { at: second(4), lasts: second(60), fault }];
        let plan = Plan { fjall: false, faults, faults_end: second(12), ..Plan::draw_of(1, 3) };
        let report = crate::run(plan, crate::Detail::Lines).expect("worlds repeat here");
        assert_eq!(report.violation, None);
        let when = |text: &str| report.chronicle.lines.iter().find(|line| line.text.starts_with(text)).map(|line| line.at);
        let (served, started) = (when("a quorum served").expect("said"), when("node-3 starts").expect("said"));
        assert!(served <= started, "{served:?}, {started:?}");
    }

    #[test]
    fn a_minority_stays_apart_only_where_a_quorum_can_do_without_all_of_it() {
        let second = Duration::from_secs;
        let apart = Fault::Partition { who: Who::Node(2), cut: Cut::Minority };
        let down = Fault::Crash { who: Who::Node(1), power_cut: false };
        for (faults, is_healed) in [(&[apart][..], false), (&[apart, down], true)] {
            let faults = faults.iter().map(|fault| Scheduled { at: second(4), lasts: second(60), fault: *fault }).collect();
            let plan = Plan { fjall: false, faults, faults_end: second(8), ..Plan::draw_of(1, 5) };
            let report = crate::run(plan, crate::Detail::Lines).expect("worlds repeat here");
            assert_eq!(report.violation, None);
            let out = if is_healed { "out of action as before: {1, 2}" } else { "out of action as before: {2, 3}" };
            assert!(report.chronicle.lines.iter().any(|line| line.text == out), "{out}");
        }
    }

    #[test]
    fn a_node_whose_only_place_is_never_free_for_long_serves_once_the_crowd_has_made_way() {
        let (drawn, faults_end) = (Plan::draw_of(1, 3), Duration::from_secs(4));
        let load = Load { clients: 4, sessions: 4, pause_max: Duration::ZERO, padding_max: 16, ..drawn.load };
        // A command keeps the place until a quorum has synced it.
        let disk_speed =
            DiskSpeed { sync_min: Duration::from_millis(100), sync_max: Duration::from_millis(100), ..drawn.disk_speed };
        let plan = Plan {
            shards: 1,
            places: Some(1),
            timing_factor: 4,
            fjall: false,
            faults: Vec::new(),
            faults_end,
            load,
            disk_speed,
            ..drawn
        };
        // Who gets the place is chance: with some seeds the witness does at once, with others so few do that the world is void.
        let report = crate::run(Plan { seed: 2, ..plan }, crate::Detail::Lines).expect("worlds repeat here");
        assert_eq!(report.violation, None);
        assert_eq!(report.chronicle.marks.get("clients made way for the witness"), Some(&1));
    }

    #[test]
    fn a_cluster_that_serves_nobody_breaks_it() {
        // More stays down than may.
        let remainder = vec![Fault::CrashQuorum { power_cut: false }];
        let faults_end = Duration::from_secs(5);
        let plan = Plan { fjall: false, faults: Vec::new(), faults_end, remainder, ..Plan::draw_of(1, 3) };
        let report = crate::run(plan, crate::Detail::Lines).expect("worlds repeat here");
        assert_eq!(report.violation.map(|violation| violation.property), Some("L2"));
    }
}
