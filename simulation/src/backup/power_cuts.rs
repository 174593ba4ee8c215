//! B6: cuts the power during and after restores, and starts a node on what is left.
//!
//! The first restore completes, and counts the steps from which the others draw theirs. The tasks of an interrupted restore stay
//! blocked on their disk, and the node gets a copy of it.

use std::sync::Arc;
use std::time::Duration;

use cairn_backup::{Archive, RestorePoint};
use cairn_node::{Components, Node, Settings, StartError};
use cairn_storage::MemoryDisk;

use super::Backup;
use super::audit::{self, Final, violates};
use crate::blocking::SimulatedBlocking;
use crate::check::Finding;
use crate::check::invariants::InvariantChecker;
use crate::faults::corruption::DiskImage;
use crate::faults::disk::{Access, CrashPoint, DiskSpeed, Moment, SimulatedDisk};
use crate::injected_bugs;
use crate::rng::SimRng;

/// Restores that are interrupted in each run.
const INTERRUPTED: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Where the power fails.
#[derive(Clone, Copy, Debug)]
enum Step {
    Sync(CrashPoint),
    /// After this many writes of the state store.
    Ingestion(u64),
}

/// The machine of one restore.
struct Target {
    disk: SimulatedDisk,
    state_store: MemoryDisk,
    components: Components,
}

pub(super) async fn run(backup: &Backup, archive: &Archive, point: &RestorePoint, last: &Final) -> Result<(), Finding> {
    let mut rng = backup.rng.stream("power cuts");
    let complete = Target::new(backup, &mut rng);
    let settings = complete.restore(backup, archive, point).await?;
    let (syncs, ingestions) = (complete.disk.syncs(), complete.state_store.ingestions());
    let node = start(backup, complete.cut_power(), &settings, &mut rng).await;
    let node = node.map_err(violates("B6", "a finished restore does not start after a power failure"))?;
    audit::check_node(backup, &node, last, "B6", &mut rng).await?;

    for _ in 0..INTERRUPTED {
        let moment = *rng.pick(&[Moment::Before, Moment::After]);
        let sync = Step::Sync(CrashPoint { access: Access::Sync, moment, calls_before: rng.number(0, syncs - 1) });
        let ingestion = Step::Ingestion(rng.number(0, ingestions - 1));
        let step = *rng.weighted(&[(4, sync), (1, ingestion)]);
        let target = Target::new(backup, &mut rng);
        target.restore_until(step, backup, archive, point).await?;
        let left = target.cut_power();
        if left.is_empty() {
            backup.checker.mark("interrupted restore left nothing");
        } else if let Ok(node) = start(backup, left, &settings, &mut rng).await {
            let checked = audit::check_node(backup, &node, last, "B6", &mut rng).await;
            checked.map_err(|(_, what)| ("B6", format!("a node starts on a restore that lost power at {step:?}: {what}")))?;
            backup.checker.mark("interrupted restore was complete");
        } else {
            backup.checker.mark("interrupted restore refused");
        }
    }
    Ok(())
}

async fn start(backup: &Backup, left: DiskImage, settings: &Settings, rng: &mut SimRng) -> Result<Node, StartError> {
    let (files, state_store) = left.into_parts();
    let (files, engine) = (Arc::new(files), Arc::new(state_store));
    Node::start(settings.clone(), Components { fs: files.clone(), log_fs: files, engine, ..audit::components(backup, rng) }).await
}

impl Target {
    fn new(backup: &Backup, rng: &mut SimRng) -> Self {
        // This WAL is not part of the cluster, so its tap reports to a checker that nothing reads.
        let disk = SimulatedDisk::new(SimRng::new(rng.any()), DiskSpeed::INSTANT, InvariantChecker::default().tap(1));
        let state_store = MemoryDisk::new();
        let components = Components {
            fs: injected_bugs::restore_files(backup.plan.bug, Arc::new(disk.clone())),
            log_fs: Arc::new(disk.clone()),
            engine: Arc::new(state_store.clone()),
            blocking: Arc::new(SimulatedBlocking::new(rng.stream("blocking"), Duration::ZERO, 0.0, disk.clone(), true)),
            // Every restore draws the same cluster id, so that no node refuses a directory for having another.
            ..audit::components(backup, &mut backup.rng.stream("restored cluster"))
        };
        Self { disk, state_store, components }
    }

    /// Returns the settings of the restored node.
    async fn restore(&self, backup: &Backup, archive: &Archive, point: &RestorePoint) -> Result<Settings, Finding> {
        let restored = audit::restore(backup, archive, point, &self.components).await?.finish().await;
        Ok(restored.map_err(violates("B3", "the restore cannot be finished"))?.settings)
    }

    async fn restore_until(&self, step: Step, backup: &Backup, archive: &Archive, point: &RestorePoint) -> Result<(), Finding> {
        match step {
            Step::Sync(crash_point) => self.disk.set_crash_point(Some(crash_point)),
            Step::Ingestion(count) => self.state_store.crash_after(count),
        }
        let crashed = async {
            while !self.disk.has_crashed() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = crashed => Ok(()),
            restored = self.restore(backup, archive, point) => match step {
                Step::Ingestion(count) if self.state_store.ingestions() > count => Ok(()),
                _ => restored.map(drop),
            },
        }
    }

    /// Returns what survives.
    fn cut_power(self) -> DiskImage {
        self.disk.cut_power();
        DiskImage::take(self.disk.files(), &self.state_store)
    }
}
