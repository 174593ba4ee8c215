//! Discovery: how a node gets its identity, and with `discovery.peers` a new one if it loses its data.
//!
//! A node without a usable identity is a `candidate`. It `survey`s the listed peers or initial members until it can bootstrap a
//! cluster with all of them, a member's `service` admits it, or an operator adds it. It then starts like any other node, and
//! `joining` has an admitted one made a voter. A node that has an identity seeks its `confirmation` from the listed peers. See
//! `ops/docs/design/bootstrap.md`.
//!
//! Invariants
//! - No cluster forms while a listed peer is silent or has been a member. Every cluster that forms has a new id.
//! - A node id belongs to one data directory. No node votes under an identity whose log lost anything, or on
//!   another's log.
//! - Old files are renamed only if they are provably the node's own and every shard has shown a quorum without them. They are
//!   deleted only after their replacement.

mod candidate;
mod candidate_service;
mod client;
pub(crate) mod confirmation;
pub(crate) mod joining;
pub(crate) mod service;
mod survey;
mod wire;

use std::path::Path;
use std::sync::Arc;

use cairn_raft::Identity;
use cairn_storage::fs::{DirLock, Fs};
use cairn_storage::log::LogError;
use futures::future::BoxFuture;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::SetOnce;
use tokio_util::sync::CancellationToken;

use crate::core::components::{Components, DiscoveryRules};
use crate::data_dir::identity::{self, Record};
use crate::data_dir::owner::{self, Marks};
use crate::data_dir::{self, cluster_name, founders, old_files, quarantine};
use crate::error::{IdentityError, StartError};
use crate::settings::{Addresses, Problem, Settings};
use candidate::{Candidacy, Corruption, Origin};

/// Starts a node whose identity the settings and the locked directory agree on.
pub(crate) type StartMember<T> =
    Box<dyn Fn(Settings, Identity, Arc<dyn DirLock>) -> BoxFuture<'static, Result<T, StartError>> + Send + Sync>;

/// What a start shares with its caller while the node is a candidate.
#[derive(Default)]
pub(crate) struct Waiting {
    /// The node's listeners, and its identity without a cluster id. Set once it has to wait for other nodes or an operator.
    pub node: SetOnce<(Addresses, Identity)>,
    /// Ends the wait.
    pub cancel: CancellationToken,
}

/// Starts a node, first waiting as long as it takes to get it an identity. Returns `None` if that wait is cancelled.
pub(crate) async fn start<T>(
    mut settings: Settings,
    components: Components,
    waiting: Arc<Waiting>,
    start_member: StartMember<T>,
) -> Result<Option<T>, StartError> {
    let (fs, dir, rules) = (&*components.fs, &components.data_dir(&settings), &*components.discovery);
    let unusable = StartError::of_dir(dir);
    let lock = data_dir::lock(fs, dir).await?;
    // A sequence of its own, apart from those that the node draws.
    let mut random = StdRng::from_seed(components.seed.map(|byte| byte ^ 0x5a));
    loop {
        let origin = match identity::read_record(fs, dir).await {
            Ok(Some(record)) => {
                let started = async {
                    let settings = prepare_member(fs, dir, &settings, &record, rules).await?;
                    start_member(settings, record.identity, Arc::clone(&lock)).await
                };
                match started.await {
                    Ok(node) => return Ok(Some(node)),
                    Err(StartError::UnfinishedBootstrap) => Origin::Unfinished(record),
                    Err(error) => repairable(fs, dir, &settings, rules, Some(record.identity), error).await?,
                }
            }
            Ok(None) if old_files::has_remains(fs, dir).await.map_err(&unusable)? => {
                repairable(fs, dir, &settings, rules, None, identity::lost(dir).into()).await?
            }
            Ok(None) => {
                is_own(fs, dir, rules, None).await?;
                if settings.discovery.is_enabled() || !settings.cluster.join {
                    identity::check_not_nested(fs, dir).await?;
                }
                old_files::check_store_is_empty(fs, dir).await.map_err(&unusable)?;
                Origin::Empty
            }
            Err(error) => repairable(fs, dir, &settings, rules, None, error.into()).await?,
        };
        old_files::check_links(fs, dir).await.map_err(&unusable)?;
        let random = StdRng::from_seed(random.random());
        let candidacy =
            Candidacy { settings: &mut settings, components: &components, dir, rules, waiting: &waiting, origin, random };
        if !candidacy.run().await? {
            return Ok(None);
        }
    }
}

/// Checks that a directory is the node's own and may be used. Returns the settings to start it with.
async fn prepare_member(
    fs: &dyn Fs,
    dir: &Path,
    settings: &Settings,
    record: &Record,
    rules: &dyn DiscoveryRules,
) -> Result<Settings, StartError> {
    let member_settings = settings_of(settings, record);
    identity::check(record, &member_settings)?;
    cluster_name::check(fs, dir, &settings.discovery).await?;
    check_shards(settings, record.shards)?;
    if rules.checks_owners() {
        Marks::read(fs, dir).await?.check(record.identity).await?;
    }
    // Only a warning: the volume may be the only space available for a backup.
    if let Err(IdentityError::Nested { path }) = identity::check_not_nested(fs, dir).await {
        tracing::warn!(
            path,
            "the data directory contains another one, which is ignored; was a backup restored one level too deep?"
        );
    }
    quarantine::check(fs, dir).await?;
    let is_founder = !founders::read(fs, dir, record.identity).await.map_err(StartError::of_dir(dir))?.is_empty();
    data_dir::candidate::end(fs, dir, settings.discovery.is_enabled() && !is_founder).await.map_err(StartError::of_dir(dir))?;
    Ok(member_settings)
}

/// The settings with the shard count of the directory, unless they set one. With peers they always take it, and also its ids. A
/// configured cluster id stays, so that it is checked.
fn settings_of(settings: &Settings, record: &Record) -> Settings {
    let mut settings = settings.clone();
    settings.cluster.shards.get_or_insert(record.shards);
    if settings.discovery.is_enabled() {
        if settings.cluster.id.is_nil() {
            settings.cluster.id = record.identity.cluster_id;
        }
        settings.node.id = record.identity.node_id.0;
        settings.cluster.shards = Some(record.shards);
    }
    settings
}

/// Checks the settings against the stored shard count, which overrides theirs.
fn check_shards(settings: &Settings, shards: u16) -> Result<(), StartError> {
    if shards == settings.cluster.shard_count() {
        return Ok(());
    }
    if let Some(configured) = settings.cluster.shards {
        tracing::warn!(
            configured,
            shards,
            "ignoring cluster.shards, because the count is fixed at bootstrap; set it to {shards}"
        );
    }
    let problems = problems_with_shards(settings, shards);
    if problems.is_empty() { Ok(()) } else { Err(StartError::Settings { problems }) }
}

/// The problems that valid settings have with the cluster's shard count in place of their own.
fn problems_with_shards(settings: &Settings, shards: u16) -> Vec<Problem> {
    let mut actual = settings.clone();
    actual.cluster.shards = Some(shards);
    let mut problems = actual.validate();
    // A program that embeds the node may have chosen to skip this check.
    if settings.data_dir.is_some() && settings.validate_reserve().is_empty() {
        problems.extend(actual.validate_reserve());
    }
    problems
}

/// Describes damage that the node may repair with a new identity, and returns any other error.
async fn repairable(
    fs: &dyn Fs,
    dir: &Path,
    settings: &Settings,
    rules: &dyn DiscoveryRules,
    former: Option<Identity>,
    error: StartError,
) -> Result<Origin, StartError> {
    let reason = match &error {
        StartError::Quarantined { path, .. } => format!("the data directory is quarantined (see {})", path.display()),
        StartError::Log(damage @ LogError::Corrupt { .. }) => damage.to_string(),
        StartError::Identity(damage @ IdentityError::Corrupt { .. }) => damage.to_string(),
        _ => return Err(error),
    };
    // First, so that no error advises emptying another node's directory.
    cluster_name::check(fs, dir, &settings.discovery).await?;
    let is_own = is_own(fs, dir, rules, former).await?;
    // Its disk may only be unmounted. A repair would put the new WAL on the wrong one.
    owner::check_wal_present(fs, dir).await?;
    if !is_own {
        tracing::warn!("`log` or `tables` does not name its owner: check that the right disks are mounted before you empty them");
    }
    if is_own && settings.discovery.is_enabled() { Ok(Origin::Corrupt(Corruption { former, reason })) } else { Err(error) }
}

/// See [`Marks::prove_ownership`].
async fn is_own(fs: &dyn Fs, dir: &Path, rules: &dyn DiscoveryRules, former: Option<Identity>) -> Result<bool, StartError> {
    Ok(!rules.checks_owners() || Marks::read(fs, dir).await?.prove_ownership(former).await?)
}
