//! Stores each row's source offset with its event, so that the cluster can [convert offsets](super::offsets) by itself.
//!
//! Invariant: a source has the offsets of all its events, or of none. So a migration that began without them, in version 0.3 or
//! before an upgrade was finished, continues without them.

use cairn_client::{Cairn, Source as Named, SourceInfo, SourceKind};

use super::offsets::Subject;
use super::offsets::numbers::is_recorded;
use super::schema::Layout;
use super::source::Source;

/// The first version of the state machine that stores source offsets.
const VERSION_MIN: u32 = 3;

/// `None` until the cluster's upgrade is finished.
async fn sources(cairn: &Cairn) -> anyhow::Result<Option<Vec<SourceInfo>>> {
    let shards = cairn.cluster().status().await?.shard_states;
    let is_finished = shards.iter().all(|shard| shard.state_machine_version >= VERSION_MIN);
    Ok(if is_finished { Some(cairn.sources().await?) } else { None })
}

/// The sources of which the cluster has offsets.
///
/// # Errors
/// If the cluster fails.
pub async fn recorded_sources(cairn: &Cairn) -> anyhow::Result<Vec<SourceInfo>> {
    Ok(sources(cairn).await?.unwrap_or_default())
}

/// Whether a run can store offsets. `is_begun` tells that an earlier run has copied something.
pub(super) async fn is_possible(cairn: &Cairn, source: &Source, is_begun: bool) -> anyhow::Result<bool> {
    let is_own = |info: &SourceInfo| info.source.name == source.writer && is_recorded(info);
    Ok(sources(cairn).await?.is_some_and(|sources| !is_begun || sources.iter().any(is_own)))
}

/// The cluster's name for the offsets of `subject`.
pub(super) fn named(source: &Source, subject: Subject) -> Named {
    let kind = if source.schema.layout == Layout::R2dbc { subject.times() } else { subject.numbers() };
    Named { name: source.writer.clone(), kind }
}

/// Records that all rows up to `point` are stored. Returns whether this run or an earlier one stored a row out of order.
pub(super) async fn finish(cairn: &Cairn, named: &Named, point: i64) -> anyhow::Result<bool> {
    let info = cairn.sources().await?.into_iter().find(|info| info.source == *named);
    let to = match named.kind {
        // The point is the present, which an application's clock may be behind. Only a row before a copied one is out of order.
        SourceKind::EventTimes | SourceKind::StateTimes => info.as_ref().and_then(|info| info.highest).unwrap_or_default(),
        SourceKind::EventNumbers | SourceKind::StateNumbers => point,
    };
    cairn.record_copied(named, to).await?;
    Ok(info.is_some_and(|info| info.disorder_from.is_some()))
}
