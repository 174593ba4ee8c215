//! Opens the archive of `cairn backup create` and `run`, and begins one only where the cluster has had none.
//!
//! An unmounted volume looks like a new location, and the agent keeps no local state. So the cluster remembers each location.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use cairn_api::v1::LocationResponse;
use cairn_backup::{Agent, AgentSettings, Error, Target};
use cairn_client::Cairn;
use cairn_node::internals::{Clock, SystemClock};
use uuid::Uuid;

use crate::client::cluster::connect_with_log_filter;
use crate::commands::backup::{Destination, target, target_options};
use crate::exit::{Exit, ExitError};
use crate::global_options::GlobalOptions;
use crate::output::eprint_line;

/// How long a backup waits for the cluster to record its location, and the pause before an agent tries again.
const RECORD_WAIT_MAX: Duration = Duration::from_secs(5);
const RECORD_INTERVAL: Duration = Duration::from_secs(10);

const VANISHED: &str = "\
there is no archive here, but the cluster has had one at this URL; mount its volume, or check the AWS_* variables. If it is gone for \
good, begin it again with `cairn backup create --new-archive`";

const UNRECORDED: &str = "\
there is no archive here, and release 0.3.0 did not record where this cluster was backed up; mount the archive's volume, or begin a new \
archive with `cairn backup create`";

/// Where a command may begin an archive.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Begins {
    Anywhere,
    UnlessUsed,
    /// For an agent, which restarts unattended: also not in a directory that release 0.3.0 may have used.
    IfCertainlyUnused,
}

/// The cluster's record of a location.
pub(super) struct Location {
    cairn: Cairn,
    /// The digests that the cluster has yet to record.
    unrecorded: Vec<u128>,
}

/// Returns an agent whose archive exists and is checked.
pub(super) async fn open(
    destination: &Destination,
    begins: Begins,
    mut settings: AgentSettings,
    log_level: &str,
    options: &GlobalOptions,
) -> anyhow::Result<(Agent, Location)> {
    let (target, mut target_options) =
        (target(&destination.to)?, target_options(destination.instance_credentials, options.deadline));
    // Before connecting, so that a mistake is reported at once. This creates no directory.
    let may_exist = match target.open(&target_options) {
        Err(Error::NoArchive) => false,
        opened => opened.map(|_| true)?,
    };
    let cairn = connect_with_log_filter(&format!("cairn_backup={log_level}"), options).await?;
    (target_options.create, settings.deadline) = (true, options.deadline);
    let checked_agent = async |begins_archive| {
        let mut settings = settings.clone();
        settings.begins_archive = begins_archive;
        // The variant bits make this half nonzero.
        let (_, id) = Uuid::new_v4().as_u64_pair();
        let agent = Agent::new(target.open(&target_options)?, cairn.clone(), Arc::new(|| SystemClock.now()), id, settings);
        agent.check().await.map(|()| agent)
    };
    let digests = target.digests()?;
    let agent = match if may_exist { checked_agent(false).await } else { Err(Error::NoArchive) } {
        Err(Error::NoArchive) => {
            if begins != Begins::Anywhere {
                let needs_record = begins == Begins::IfCertainlyUnused && matches!(target, Target::Directory(_));
                check_unused(&cairn, &digests, needs_record).await?;
            }
            checked_agent(true).await?;
            eprint_line(format_args!("cairn: began a new archive at {target}"));
            checked_agent(false).await?
        }
        checked => checked?,
    };
    let mut location = Location { cairn, unrecorded: digests };
    if !location.record().await {
        eprint_line(format_args!(
            "cairn: warning: the cluster has not recorded this URL yet; until it has, an unmounted volume would get a new archive"
        ));
    }
    Ok((agent, location))
}

async fn check_unused(cairn: &Cairn, digests: &[u128], needs_record: bool) -> anyhow::Result<()> {
    for digest in digests {
        let found = match cairn.backup(0).location(*digest, false).await {
            // Nodes of 0.3.0 lack the call.
            Err(cairn_client::Error::Invalid { .. }) => LocationResponse { known: false, unrecorded: true },
            found => found?,
        };
        if found.known || (found.unrecorded && needs_record) {
            bail!(ExitError::new(Exit::Rejected, if found.known { VANISHED } else { UNRECORDED }));
        }
    }
    Ok(())
}

impl Location {
    /// A failure is no reason to omit a backup.
    async fn record(&mut self) -> bool {
        while let Some(&digest) = self.unrecorded.last()
            && self.cairn.with_deadline(RECORD_WAIT_MAX).backup(0).location(digest, true).await.is_ok_and(|found| found.known)
        {
            self.unrecorded.pop();
        }
        self.unrecorded.is_empty()
    }

    /// Retries until the cluster has recorded the location.
    pub(super) async fn keep_recording(mut self) -> std::convert::Infallible {
        while !self.unrecorded.is_empty() {
            tokio::time::sleep(RECORD_INTERVAL).await;
            self.record().await;
        }
        std::future::pending().await
    }
}
