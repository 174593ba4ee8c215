//! Background tasks: leader balancing, peer hints, scrubbing, log holds, purges, and the disk and health monitors.

use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_raft::{BalanceSettings, Groups, NodeInfo};
use futures::FutureExt;
use futures::future::BoxFuture;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;

use crate::core::Core;
use crate::core::components::Components;
use crate::data_dir::{peer_hints, store_dir};
use crate::error::Failed;
use crate::health::monitor::Monitor;
use crate::limits::disk_space::{DiskState, DiskWatch, LocalDisk};
use crate::maintenance::purge;
use crate::runtime::resources::Resources;

/// Inputs of the background tasks.
pub(crate) struct Background<'a> {
    pub core: &'a Arc<Core>,
    pub purges: &'a Arc<purge::Purges>,
    pub components: &'a Components,
    pub dir: &'a Path,
    pub readiness: watch::Sender<Vec<NotReady>>,
    pub disk: LocalDisk,
    pub failed: &'a watch::Sender<Option<Failed>>,
}

impl Background<'_> {
    /// Spawns each task. They are cancelled when the node stops.
    pub(crate) fn spawn(self, resources: &Resources) {
        let log = resources.log.get().expect("the WAL is open").clone();
        let (core, fs) = (Arc::clone(self.core), Arc::clone(&self.components.fs));
        let purges = purge::Worker { core, purges: Arc::clone(self.purges), log, fs, store_dir: store_dir(self.dir) };
        self.tasks().into_iter().for_each(|task| resources.spawn(task));
        resources.spawn(purges.run().boxed());
    }

    fn tasks(self) -> Vec<BoxFuture<'static, ()>> {
        let Self { core, components, dir, failed, .. } = self;
        let (settings, groups, own, fs) = (&core.settings, &core.groups, core.identity.node_id, &components.fs);
        let disk_watch = DiskWatch { disk: self.disk, own, groups: Arc::clone(groups), peers: Arc::clone(&core.peers) };
        let mut tasks = vec![disk_watch.run().boxed()];
        tasks.extend(groups.all().into_iter().map(|group| async move { group.campaign_after_bootstrap().await }.boxed()));
        if settings.raft.spread_leaders {
            tasks.push(spread_leaders(Arc::clone(groups), core.disk.clone()).boxed());
        }
        if let Some(bytes_per_second) = NonZeroU64::new(settings.storage.scrub_bytes_per_second) {
            tasks.push(scrub(Arc::clone(core), bytes_per_second, StdRng::from_seed(components.seed)).boxed());
        }
        tasks.extend([
            shed_leadership_if_moved(Arc::clone(core)).boxed(),
            find_moved_members(Arc::clone(core)).boxed(),
            peer_hints::keep(Arc::clone(fs), dir.to_owned(), own, groups.all()).boxed(),
            repair_stores(Arc::clone(core)).boxed(),
            crate::membership::changes::remove_abandoned_learners(Arc::clone(core)).boxed(),
            crate::backup::peers::share_holds(Arc::clone(core)).boxed(),
            crate::health::peers::monitor(Arc::clone(core)).boxed(),
        ]);
        tasks.extend(Monitor::new(Arc::clone(core), self.readiness, failed.subscribe()).tasks());
        tasks
    }
}

/// Periodically verifies the file checksums of all shards. The start time and first shard are random, so that a node that
/// restarts often still covers every file, and the nodes of a cluster do not scrub at the same time.
async fn scrub(core: Arc<Core>, bytes_per_second: NonZeroU64, mut random: StdRng) {
    let interval = Duration::from_millis(core.settings.storage.scrub_interval_ms);
    // A store that is marked as corrupt is verified immediately, because its files may have been restored.
    if !core.shards.iter().any(|shard| shard.group.is_corrupt()) {
        tokio::time::sleep(interval.mul_f64(random.random())).await;
    }
    loop {
        let (next, mut bytes) = (tokio::time::sleep(interval), 0);
        for shard in core.shards.iter().cycle().skip(random.random_range(0..core.shards.len())).take(core.shards.len()) {
            bytes += shard.store().scrub(random.random_range(0..usize::MAX), bytes_per_second).await;
        }
        core.metrics.scrubs.inc();
        tracing::info!(bytes, "scrub of the state store completed");
        next.await;
    }
}

async fn repair_stores(core: Arc<Core>) {
    match cairn_raft::repair_stores(&core.groups, |shard| core.metrics.shard(shard).repairs.inc()).await {}
}

/// Transfers leadership away if this node's address changed, even with `raft.spread_leaders` off: clients cannot find such a
/// leader.
async fn shed_leadership_if_moved(core: Arc<Core>) {
    let has_moved = |reasons: &Vec<NotReady>| reasons.iter().any(|reason| matches!(reason, NotReady::WrongAddress { .. }));
    if core.readiness.clone().wait_for(has_moved).await.is_ok() {
        let NodeInfo { node_id, peer_address, .. } = &core.own;
        let list = if core.settings.discovery.is_enabled() { "--peers" } else { "addresses.overrides" };
        tracing::warn!(
            "this node's addresses differ from the membership: restore them, or run `cairn cluster set-address {node_id} \
             {peer_address}`. If a majority has moved, first give every node the new peer addresses in `{list}`"
        );
        match cairn_raft::transfer_leadership_if_moved(&core.groups, BalanceSettings::default().interval).await {}
    }
}

/// Dials members that have moved at their new addresses, until the membership records those.
async fn find_moved_members(core: Arc<Core>) {
    let overrides = &core.settings.addresses.overrides;
    if !overrides.is_empty() {
        tracing::warn!("`addresses.overrides` is set: remove it once `cairn cluster set-address` has recorded every address");
    }
    cairn_raft::find_moved_members(&core.groups, &core.peers, overrides, &core.settings.discovery.peer_addresses()).await;
}

/// Balances leaders while no disk is nearly full. Otherwise leaders move to the nodes with free space.
async fn spread_leaders(groups: Arc<Groups>, mut disk: watch::Receiver<DiskState>) {
    loop {
        if disk.wait_for(|disk| !disk.is_nearly_full_anywhere()).await.is_err() {
            return;
        }
        tokio::select! {
            biased;
            _ = disk.wait_for(DiskState::is_nearly_full_anywhere) => {}
            () = cairn_raft::balance_leaders(Arc::clone(&groups), BalanceSettings::default()) => return,
        }
    }
}
