//! `cairn restore --from-data-dir`: the plan, the consent and the progress of a recovery from surviving nodes.

use std::path::PathBuf;

use anyhow::bail;
use bytesize::ByteSize;
use cairn_node::internals::{restore::Restore, restore::Salvage, restore::SalvageStep};

use super::Target;
use crate::exit::{Exit, ExitError};
use crate::output::eprint_line;
use crate::progress;

const RISKS: &str = "\
Unless these directories are a majority of the voters, acknowledged writes may be missing, and shards may end at different times.
Writes with an unknown outcome may take effect.";
const QUARANTINED: &str = "\
is quarantined, because it lost acknowledged writes. It does not count toward a majority, and is used only for shards that no \
other directory has.";

/// Prints the plan and, if the risks are accepted, feeds the survivors into a new restore.
pub(super) async fn feed(dirs: &[PathBuf], accepts_data_loss: bool, target: &Target) -> anyhow::Result<Restore> {
    let spinner = progress::spinner("reading the WALs");
    let salvage = Salvage::open(dirs, &target.components).await;
    spinner.finish_and_clear();
    let salvage = salvage?;
    salvage.check_target(&target.dir)?;
    print_plan(&salvage, target);
    if !accepts_data_loss {
        bail!(ExitError::new(Exit::Rejected, "nothing was written; add --accept-data-loss to restore with this plan"));
    }
    let mut restore = target.begin(salvage.source()).await?;
    let (spinner, mut total) = (progress::spinner("restoring"), 0);
    let show = |step| match step {
        SalvageStep::Copying { node_id } => spinner.set_message(format!("copying the state store of node {node_id}")),
        SalvageStep::Restoring { shard, bytes } => {
            total += bytes;
            if !spinner.is_hidden() {
                spinner.set_message(format!("shard {shard}, {} in total", ByteSize(total)));
            }
        }
        _ => {}
    };
    let fed = salvage.run(&mut restore, show).await;
    spinner.finish_and_clear();
    fed?;
    Ok(restore)
}

fn print_plan(salvage: &Salvage, target: &Target) {
    eprint_line(format_args!("Plan: restore cluster {} into {}", salvage.source().cluster_id, target.dir.display()));
    for plan in salvage.plan() {
        let tail = match plan.uncommitted {
            0 => String::new(),
            count => format!(", the last {count} not known to be committed"),
        };
        let (shard, node_id, dir, index) = (plan.shard, plan.node_id, plan.dir.display(), plan.last.index);
        eprint_line(format_args!("  shard {shard}: from node {node_id} in {dir}, up to entry {index}{tail}"));
    }
    for dir in salvage.quarantined() {
        eprint_line(format_args!("Warning: {} {QUARANTINED}", dir.display()));
    }
    eprint_line(format_args!("{RISKS}"));
}
