//! What a node does beside its services while it runs: it forms the cluster, spreads leaders, gives the log's segments back, remembers
//! its peers, and watches its disk, its files and itself.

use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_raft::{BalanceSettings, Groups};
use cairn_storage::log::Log;
use futures::FutureExt;
use futures::future::BoxFuture;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::watch;

use crate::components::Components;
use crate::data_dir::peer_hints;
use crate::error::Failed;
use crate::health::disk_space::{DiskState, DiskWatch, OwnDisk};
use crate::health::monitor::Monitor;
use crate::lifecycle::shutdown::Begun;
use crate::settings::{Settings, is_loopback};
use crate::shards::Core;

/// A shard that holds more segments of the log than this behind the current one, beside twice those that all shards keep for their
/// followers, is made to let go. Twice: what shards at rest keep is copied then, and until the next time at least as much is written as
/// that.
const PINNED_SEGMENTS_SPARE: u32 = 4;
/// Between two looks at the segments.
const PINS_INTERVAL: Duration = Duration::from_secs(2);

/// What all this works on, and whom it tells.
pub(crate) struct Background<'a> {
    pub core: &'a Arc<Core>,
    pub parts: &'a Components,
    pub dir: &'a Path,
    pub readiness: watch::Sender<Vec<NotReady>>,
    pub disk: OwnDisk,
    pub failed: &'a watch::Sender<Option<Failed>>,
}

impl Background<'_> {
    /// Starts everything, each part as a task of its own; it ends with the node.
    pub(crate) fn spawn(self, begun: &Begun) {
        self.tasks().into_iter().for_each(|task| begun.spawn(task));
    }

    fn tasks(self) -> Vec<BoxFuture<'static, ()>> {
        let Self { core, parts, dir, failed, .. } = self;
        let (settings, groups, own, fs) = (&core.settings, &core.groups, core.identity.node_id, &parts.fs);
        let disk_watch = DiskWatch { disk: self.disk, own, groups: Arc::clone(groups), peers: Arc::clone(&core.peers) };
        let mut tasks = vec![disk_watch.run().boxed()];
        if settings.raft.spread_leaders {
            tasks.push(spread_leaders(Arc::clone(groups), core.disk.clone()).boxed());
        }
        if let Some(bytes_per_second) = NonZeroU64::new(settings.storage.scrub_bytes_per_second) {
            tasks.push(scrub(Arc::clone(core), bytes_per_second, StdRng::from_seed(parts.seed)).boxed());
        }
        tasks.extend([
            form(Arc::clone(core), failed.clone()).boxed(),
            make_way_if_moved(Arc::clone(core)).boxed(),
            peer_hints::keep(Arc::clone(fs), dir.to_owned(), own, groups.all()).boxed(),
        ]);
        tasks.extend(Monitor::new(Arc::clone(core), self.readiness, failed.subscribe()).tasks());
        tasks
    }
}

/// Gives the log's segments back from now on. That begins before all else: shards that are open take entries while others open.
pub(crate) fn release_log_pins(settings: &Settings, log: &Log, groups: &Arc<Groups>, begun: &Begun) {
    begun.spawn(cairn_raft::release_log_pins(log.clone(), Arc::clone(groups), segments_max(settings), PINS_INTERVAL).boxed());
}

/// How many segments of the log a shard may hold: see [`PINNED_SEGMENTS_SPARE`].
fn segments_max(settings: &Settings) -> u32 {
    let bytes_kept = settings.raft.log_keep_bytes.saturating_mul(settings.cluster.shards.into());
    let kept = u32::try_from(bytes_kept.div_ceil(settings.storage.segment_bytes.into())).unwrap_or(u32::MAX);
    kept.saturating_mul(2).saturating_add(PINNED_SEGMENTS_SPARE)
}

/// Forms the cluster, if that is this node's to do.
async fn form(core: Arc<Core>, failed: watch::Sender<Option<Failed>>) {
    let formed = cairn_raft::form(&core.groups, &core.peers, may_be_known(&core.settings)).await;
    // A stop closes the shards before it ends the tasks: that is no failure of the birth.
    if let Err(error) = formed
        && !core.stopping.is_cancelled()
    {
        Failed::Birth(error).tell(&failed);
    }
}

/// Whether the members of a cluster may be calling. Where a node is only tried out it need not wait for them: it keeps nothing, or is reached
/// from its own machine alone, and not through a proxy there.
fn may_be_known(settings: &Settings) -> bool {
    settings.data_dir.is_some() && !(is_loopback(&settings.listen.peer) && is_loopback(settings.peer_address()))
}

/// Compares the files of all shards with their checksums, again and again. When and where it begins is drawn: a node that is often restarted
/// comes to all of them too, and the nodes of a cluster do not read at the same time.
async fn scrub(core: Arc<Core>, bytes_per_second: NonZeroU64, mut random: StdRng) {
    let interval = Duration::from_millis(core.settings.storage.scrub_interval_ms);
    tokio::time::sleep(interval.mul_f64(random.random())).await;
    loop {
        let (next, mut bytes) = (tokio::time::sleep(interval), 0);
        for shard in core.shards.iter().cycle().skip(random.random_range(0..core.shards.len())).take(core.shards.len()) {
            bytes += shard.tables().scrub(random.random_range(0..usize::MAX), bytes_per_second).await;
        }
        core.metrics.scrubs.inc();
        tracing::info!(bytes, "the files of the tables were compared with their checksums");
        next.await;
    }
}

/// Whatever the settings say of spreading leaders: a shard whose leader no client finds is not served.
async fn make_way_if_moved(core: Arc<Core>) {
    let has_moved = |reasons: &Vec<NotReady>| reasons.iter().any(|reason| matches!(reason, NotReady::WrongAddress { .. }));
    if core.readiness.clone().wait_for(has_moved).await.is_ok() {
        match cairn_raft::make_way_where_moved(&core.groups, BalanceSettings::default().interval).await {}
    }
}

/// Spreads leaders while no disk is nearly full: then they go where there is room.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_founder_behind_a_proxy_may_be_known_and_one_that_is_only_on_loopback_is_not() {
        let mut settings = Settings { data_dir: Some("data".into()), ..Settings::default() };
        settings.listen.peer = "127.0.0.1:7201".to_owned();
        assert!(!may_be_known(&settings));
        settings.advertise.peer = Some("cairn-1.example:7201".to_owned());
        assert!(may_be_known(&settings));
    }
}
