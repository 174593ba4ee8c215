//! Opens the archive of `cairn backup create` and `run`, and begins one only where the cluster has had none.
//!
//! An unmounted volume looks like a new location, and the agent keeps no local state. So the cluster remembers each location.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use cairn_backup::{Agent, AgentSettings, Error};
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

/// The cluster's record of a location.
pub(super) struct Location {
    cairn: Cairn,
    /// The digests that the cluster has yet to record.
    unrecorded: Vec<u128>,
}

/// Returns an agent whose archive exists and is checked. `is_new` allows an archive to begin where the cluster has had one.
pub(super) async fn open(
    destination: &Destination,
    is_new: bool,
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
            if !is_new && was_used(&cairn, &digests).await? {
                bail!(ExitError::new(Exit::Rejected, VANISHED));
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

async fn was_used(cairn: &Cairn, digests: &[u128]) -> Result<bool, cairn_client::Error> {
    for digest in digests {
        match cairn.backup(0).location(*digest, false).await {
            // Nodes of 0.3.0 remember nothing, and must still be backed up.
            Ok(false) | Err(cairn_client::Error::Invalid { .. }) => {}
            known => return known,
        }
    }
    Ok(false)
}

impl Location {
    /// A failure is no reason to omit a backup.
    async fn record(&mut self) -> bool {
        while let Some(&digest) = self.unrecorded.last()
            && self.cairn.with_deadline(RECORD_WAIT_MAX).backup(0).location(digest, true).await.unwrap_or(false)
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
