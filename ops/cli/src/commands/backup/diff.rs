//! `cairn backup diff`: the journals that have lost events, deletions or repairs in a restore, and so may differ from a read model.
//!
//! It restores both states and compares the journals' heads. The later log entries alone would also name journals whose
//! writes were rejected, and would miss those in a gap.

use std::collections::VecDeque;
use std::path::PathBuf;

use anyhow::{Context, bail};
use cairn_backup::{Archive, RestorePoint};
use cairn_machine::{Head, JournalSummary, ShardId};
use cairn_node::internals::restore::{Restore, Salvage, Source};
use clap::Args;
use serde::Serialize;

use crate::commands::backup::{Origin, feed, point_at, scratch};
use crate::exit::ExitError;
use crate::global_options::GlobalOptions;
use crate::output::{Format, Item, eprint_line};
use crate::text::times::{self, time};
use crate::text::values;

/// Arguments of `cairn backup diff`.
#[derive(Debug, Args)]
pub struct DiffArguments {
    #[command(flatten)]
    origin: Origin,
    /// The restored point, as for `restore`.
    #[arg(long, value_name = "TIME", value_parser = times::cluster_time, required_unless_present = "old_data_dir")]
    at: Option<times::Period>,
    /// Stopped old nodes [default: newest point].
    #[arg(long, num_args = 1.., value_name = "DIR", value_parser = values::path_parser())]
    old_data_dir: Vec<PathBuf>,
    /// Where both are restored [default: TMPDIR].
    #[arg(long, value_name = "DIR", value_parser = values::path_parser())]
    scratch_dir: Option<PathBuf>,
}

#[derive(Serialize)]
struct SetBack<'a> {
    persistence_id: &'a str,
    /// 0 if the restore point does not have the journal.
    restored_highest: u64,
    old_highest: u64,
    /// Whether events that the restore point has were deleted, repaired or undeleted since.
    changes_undone: bool,
}

impl<'a> SetBack<'a> {
    fn of(old: &'a JournalSummary, restored: &Head) -> Option<Self> {
        let marks = |head: &Head| (head.deleted_to.min(restored.highest), head.removed_to.min(restored.highest), head.revisions);
        let changes_undone = restored.highest.0 > 0 && marks(restored) != marks(&old.head);
        let (restored_highest, old_highest) = (restored.highest.0, old.head.highest.0);
        let persistence_id = old.persistence_id.as_str();
        (changes_undone || restored_highest < old_highest).then_some(Self {
            persistence_id,
            restored_highest,
            old_highest,
            changes_undone,
        })
    }
}

impl Item for SetBack<'_> {
    fn text(&self) -> String {
        let Self { persistence_id, restored_highest, old_highest, changes_undone } = self;
        let lost = (restored_highest < old_highest).then(|| format!("went back from {old_highest} to {restored_highest}"));
        let undone = changes_undone.then(|| "has lost a later deletion, repair or undelete".to_owned());
        format!("{persistence_id} {}", Vec::from_iter(lost.into_iter().chain(undone)).join(", and "))
    }
}

pub(super) async fn run(arguments: &DiffArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let name = || arguments.origin.name();
    let archive = arguments.origin.open(options.deadline).await.with_context(name)?;
    let point = point_at(&archive, arguments.at).await.with_context(name)?;
    let source = Source::new(archive.cluster_id(), archive.shards());
    let survivors = match &arguments.old_data_dir[..] {
        [] => None,
        dirs => Some(Salvage::open(dirs, &scratch::components()?).await?),
    };
    if let Some(survivors) = &survivors {
        check_survivors(survivors, source, &point)?;
        survivors.check_target(&arguments.scratch_dir.clone().unwrap_or_else(std::env::temp_dir))?;
    }
    let dir = scratch::create(arguments.scratch_dir.clone())?;
    let mut restored = scratch::begin_restore(dir.path().join("restored"), source).await?;
    let mut old = scratch::begin_restore(dir.path().join("old"), source).await?;
    let compared = async {
        feed::feed(&archive, &point, &mut restored).await.with_context(name)?;
        let end = feed_old(&archive, survivors.as_ref(), &mut old).await?;
        let journals = print(&restored, &old, source.shards, options.output).await?;
        eprint_line(format_args!("{journals} journals went back from {end} to the restore point at {}.", time(point.time)));
        Ok(())
    };
    let compared = compared.await;
    restored.abandon().await;
    old.abandon().await;
    compared
}

/// An empty list must not come from directories that know nothing of the lost writes.
fn check_survivors(survivors: &Salvage, source: Source, point: &RestorePoint) -> anyhow::Result<()> {
    if survivors.source() != source {
        let (found, expected) = (survivors.source().cluster_id, source.cluster_id);
        bail!(ExitError::input(format!("--old-data-dir belongs to cluster {found}, but the archive to cluster {expected}")));
    }
    if let Some((plan, _)) = survivors.plan().iter().zip(&point.shards).find(|(plan, shard)| plan.last.index < shard.index) {
        let shard = plan.shard;
        bail!(ExitError::input(format!(
            "--old-data-dir ends before the restore point in shard {shard}; name a newer node's too"
        )));
    }
    Ok(())
}

/// Returns what the old state is.
async fn feed_old(archive: &Archive, survivors: Option<&Salvage>, old: &mut Restore) -> anyhow::Result<String> {
    if let Some(survivors) = survivors {
        survivors.run(old, |_| {}).await?;
        return Ok("the old data directories".to_owned());
    }
    let newest = point_at(archive, None).await?;
    feed::feed(archive, &newest, old).await?;
    Ok(format!("the archive's end at {}", time(newest.time)))
}

/// Returns the number of journals.
async fn print(restored: &Restore, old: &Restore, shards: u16, output: Format) -> anyhow::Result<u64> {
    let mut journals = 0;
    for shard in (0..shards).map(ShardId) {
        // Both are listed in the order of the ids.
        let (mut after, mut restored_after, mut restored_page) = (None, None, VecDeque::new());
        loop {
            let page = old.journals(shard, after.as_ref()).await?;
            let Some(last) = page.last() else { break };
            after = Some(last.persistence_id.clone());
            while restored_after < after {
                let more = restored.journals(shard, restored_after.as_ref()).await?;
                let Some(last) = more.last() else { break };
                restored_after = Some(last.persistence_id.clone());
                restored_page.extend(more);
            }
            for journal in &page {
                while restored_page.pop_front_if(|next| next.persistence_id < journal.persistence_id).is_some() {}
                let same = restored_page.pop_front_if(|next| next.persistence_id == journal.persistence_id);
                if let Some(set_back) = SetBack::of(journal, &same.map(|same| same.head).unwrap_or_default()) {
                    output.item(&set_back)?;
                    journals += 1;
                }
            }
        }
    }
    Ok(journals)
}
