//! `cairn restore --from URL`.

use std::time::Duration;

use anyhow::Context;
use cairn_node::internals::{restore::Restore, restore::Source};

use crate::commands::backup::{self, Origin};
use crate::commands::restore::Target;
use crate::output::eprint_line;
use crate::text::times::Period;
use crate::text::times::time;

/// Restores the last point at or before `at`, or else the newest. Also returns the `cairn backup diff` for that point.
pub(super) async fn feed(
    origin: &Origin,
    at: Option<Period>,
    deadline: Duration,
    target: &Target,
) -> anyhow::Result<(Restore, Vec<String>)> {
    let archive = origin.open(deadline).await.with_context(|| origin.name())?;
    let point = backup::point_at(&archive, at).await.with_context(|| origin.name())?;
    archive.check_complete(&point).await.with_context(|| origin.name())?;
    let mut source = Source::new(archive.cluster_id(), archive.shards());
    // A folder of another user's restores must not prevent this one.
    let passed = archive.latest_time().await;
    source.passed = *passed.as_ref().unwrap_or(&point.time);
    let mut restore = target.begin(source).await?;
    eprint_line(format_args!("Restoring point {} at {} of cluster {}.", point.number, time(point.time), archive.cluster_id()));
    if let Err(error) = backup::feed::feed(&archive, &point, &mut restore).await {
        restore.abandon().await;
        return Err(error.context(origin.name()));
    }
    if let Err(error) = archive.record_restore(restore.time()).await.and(passed) {
        eprint_line(format_args!(
            "cairn: note: the archive cannot keep track of restores ({error}). The keys of consumer groups rise if this one, at {}, is \
             dated after every earlier one",
            time(restore.time())
        ));
    }
    let diff = ["cairn", "backup", "diff", "--from", &origin.from, "--at", &time(point.time)].map(str::to_owned);
    Ok((restore, diff.into_iter().chain(origin.instance_credentials.then(|| "--instance-credentials".to_owned())).collect()))
}
