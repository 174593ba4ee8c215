//! The last phase of a run: disks that are absent, or mounted on the wrong machine.
//!
//! All nodes start once without their volumes, and form a second cluster from the same settings. Single nodes of that cluster then
//! start with volumes of the first cluster or of a neighbor. In the end the first cluster gets its volumes back.
//!
//! - I1: one cluster id names one history. The second cluster has another id, and the first keeps its own.
//! - I2: a node neither runs on nor changes volumes that are not all its own. It exits, and names their owner.
//!
//! The invariant checker knows one cluster, so its findings are ignored from here on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_storage::MemoryDisk;
use uuid::Uuid;

use crate::faults::corruption::{self, DiskImage, Volume};
use crate::machine::{Backend, ExitReason, Machine};
use crate::rng::SimRng;

use super::{Simulator, Violation, why_not_ready};

/// Time limit for a healed cluster to become ready, and for a node to exit.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The number of wrong starts.
const ROUNDS: usize = 4;
/// With all three volumes of another node, a machine is that node at a new address.
const MIXES: [&[Volume]; 5] =
    [&[Volume::Log], &[Volume::StateStore], &[Volume::Log, Volume::StateStore], &[Volume::Root], &[Volume::Root, Volume::Log]];

impl Simulator {
    pub(super) fn misplace_volumes(&mut self) -> Result<(), Violation> {
        // The simulator cannot move fjall's files.
        if self.plan.fjall {
            return Ok(());
        }
        let mut rng = SimRng::new(self.plan.seed).stream("volumes");
        let members: Vec<_> = self.present().into_iter().map(|id| self.machine(id)).collect();
        let first_id = self.await_cluster(&members)?;
        self.power_off_all();
        let first: BTreeMap<_, _> = members.iter().map(|machine| (machine.id(), copy_of(machine))).collect();

        self.note("all nodes start without their volumes");
        let initial_members: Vec<_> = (1..=self.plan.nodes).map(|id| self.machine(id)).collect();
        initial_members.iter().for_each(|machine| self.start_on(machine, &DiskImage::default()));
        if self.await_cluster(&initial_members)? == first_id {
            return Err(self.violation("I1", format!("an empty cluster formed under the id {first_id} of an existing one")));
        }

        for _ in 0..ROUNDS {
            let victim = rng.pick(&initial_members).clone();
            let neighbors = initial_members.iter().filter(|other| other.id() != victim.id());
            let (origin, donor) = match (rng.count(0, 3), neighbors.collect::<Vec<_>>()) {
                (0, _) => ("nothing", DiskImage::default()),
                (1, neighbors) if !neighbors.is_empty() => ("a neighbor", copy_of(rng.pick::<&Machine>(&neighbors))),
                _ => ("the other cluster", first[&rng.pick(&members).id()].clone()),
            };
            self.start_with_volumes_of(&victim, origin, &donor, &mut rng)?;
            self.await_cluster(&initial_members)?;
        }

        self.note("the first cluster's volumes return");
        self.power_off_all();
        members.iter().for_each(|machine| self.start_on(machine, &first[&machine.id()]));
        match self.await_cluster(&members)? {
            id if id == first_id => Ok(()),
            id => Err(self.violation("I1", format!("cluster {first_id} came back as {id}"))),
        }
    }

    /// Checks I2 for one wrong start, while the other nodes have the quorum that a repair needs. Then starts the node properly.
    fn start_with_volumes_of(
        &mut self,
        victim: &Machine,
        origin: &str,
        donor: &DiskImage,
        rng: &mut SimRng,
    ) -> Result<(), Violation> {
        self.take_down(victim, true, Duration::ZERO);
        let (own, files) = (copy_of(victim), victim.disk().files());
        // A node rebuilds a lost state store.
        let mixes: Vec<_> = MIXES.iter().filter(|mix| !donor.is_empty() || **mix != [Volume::StateStore]).collect();
        let mix = **rng.pick(&mixes);
        mix.iter().for_each(|volume| donor.mount(*volume, files, state_store_of(victim)));
        if !mix.contains(&Volume::Root) && rng.chance(0.3) {
            corruption::flip_at(files, &(corruption::identity_path(), 0));
        }
        let (mounted, what) = (copy_of(victim), format!("{} with {mix:?} of {origin}", victim.host()));
        self.note(format!("{what} starts"));
        self.checker.mark(if donor.is_empty() { "volume absent" } else { "volume swapped" });
        self.sim.bounce(victim.host().as_str());

        let (end, mut ended) = (self.now() + WAIT_MAX, None);
        while ended.is_none() && victim.node().is_none() && self.now() < end {
            self.step_unchecked()?;
            ended = victim.take_ended();
        }
        let names_cause = |why: &str| why.contains("belongs to") || donor.is_empty() && why.contains("is mounted");
        if !matches!(&ended, Some(ExitReason::NotStarted(why)) if names_cause(why)) {
            return Err(self.violation("I2", format!("{what} did not exit and name the owner: {ended:?}")));
        }
        if !mounted.has_same_files(files) {
            return Err(self.violation("I2", format!("{what} changed their files")));
        }
        self.take_down(victim, true, Duration::ZERO);
        self.start_on(victim, &own);
        Ok(())
    }

    /// Waits until these machines are ready as one cluster, and returns its id.
    fn await_cluster(&mut self, machines: &[Machine]) -> Result<Uuid, Violation> {
        let end = self.now() + WAIT_MAX;
        loop {
            let id_if_ready =
                |machine: &Machine| Some(machine.node().filter(|node| node.not_ready().is_empty())?.identity().cluster_id);
            let ids: BTreeSet<_> = machines.iter().map(id_if_ready).collect();
            if let (Some(Some(id)), 1) = (ids.first(), ids.len()) {
                return Ok(*id);
            }
            if let Some((machine, ended)) = machines.iter().find_map(|machine| Some((machine, machine.take_ended()?))) {
                return Err(self.violation("giving up", format!("{} exited on its own volumes: {ended:?}", machine.host())));
            }
            if self.now() > end {
                let why: Vec<_> = machines.iter().map(why_not_ready).collect();
                return Err(
                    self.violation("L1", format!("nodes on their own volumes do not form one cluster: {}", why.join("; ")))
                );
            }
            self.step_unchecked()?;
        }
    }

    fn power_off_all(&mut self) {
        self.machines.clone().iter().for_each(|machine| self.take_down(machine, true, Duration::ZERO));
    }

    fn start_on(&mut self, machine: &Machine, copy: &DiskImage) {
        let _ = machine.disk().forget();
        copy.restore(machine.disk().files(), state_store_of(machine));
        self.sim.bounce(machine.host().as_str());
    }

    /// Advances by one tick, without faults, restarts or checks.
    fn step_unchecked(&mut self) -> Result<(), Violation> {
        self.interception.set_elapsed(self.sim.elapsed());
        let stepped = self.sim.step();
        self.heartbeat.tick();
        stepped.map(drop).map_err(|error| self.violation("panic", error.to_string()))
    }
}

fn state_store_of(machine: &Machine) -> &MemoryDisk {
    let Backend::Memory(state_store) = machine.state_store() else { unreachable!("a run on fjall skips this phase") };
    state_store
}

fn copy_of(machine: &Machine) -> DiskImage {
    DiskImage::take(machine.disk().files(), state_store_of(machine))
}
