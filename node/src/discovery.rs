//! Discovery: a node with `discovery.peers` gets its identity from its peers, and gets a new one if it loses its data.
//!
//! A node without a usable identity is a `candidate`. It `survey`s the listed peers until it can bootstrap a cluster with all of
//! them, or a member's `service` admits it. It then starts like any other node, and `joining` has it made a voter.
//! See `ops/docs/design/bootstrap.md`.
//!
//! Invariants
//! - No cluster forms while a listed peer is silent or has been a member.
//! - A node id belongs to one data directory. No node votes under an identity whose log lost anything, or on
//!   another's log.
//! - Old files are renamed only after every shard has shown a quorum without them, and deleted only after their replacement.

mod candidate;
mod client;
pub(crate) mod joining;
pub(crate) mod service;
mod survey;
mod wire;

use std::sync::Arc;

use cairn_raft::Identity;
use cairn_storage::fs::DirLock;
use cairn_storage::log::LogError;
use futures::future::BoxFuture;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::components::Components;
use crate::data_dir::identity::{self, IdentityError, Record};
use crate::data_dir::{self, founders, old_files, wal_owner};
use crate::error::StartError;
use crate::node::Node;
use crate::settings::{Problem, Settings};
use candidate::{Candidacy, Damage};

/// The two decisions on which the safety of discovery rests. The simulation overrides them to inject bugs.
pub trait DiscoveryRules: Send + Sync + 'static {
    /// The peers that must all be empty for a bootstrap. They become the initial members.
    fn founders(&self, listed: &[String], _silent: &[String]) -> Vec<String> {
        listed.to_vec()
    }

    /// The identity of a directory that the cluster has admitted.
    fn successor(&self, _former: Option<Identity>, admitted: Identity) -> Identity {
        admitted
    }
}

/// The rules of every real node.
pub(crate) struct CairnRules;

impl DiscoveryRules for CairnRules {}

/// Starts a node whose identity the settings and the locked directory agree on.
pub(crate) type StartMember =
    Box<dyn Fn(Settings, Arc<dyn DirLock>) -> BoxFuture<'static, Result<Node, StartError>> + Send + Sync>;

/// Starts a node, first waiting as long as it takes to get it an identity.
pub(crate) async fn start(
    settings: Settings,
    components: Components,
    rules: Arc<dyn DiscoveryRules>,
    start_member: StartMember,
) -> Result<Node, StartError> {
    let (fs, dir) = (&*components.fs, &components.data_dir(&settings));
    let unusable = |error| StartError::Directory { dir: dir.clone(), error };
    let lock = data_dir::lock(fs, dir).await?;
    // A sequence of its own, apart from those that the node draws.
    let mut random = StdRng::from_seed(components.seed.map(|byte| byte ^ 0x5a));
    loop {
        let damage = match identity::read_record(fs, dir).await {
            Ok(Some(record)) => {
                let member_settings = settings_of(&settings, &record);
                identity::check(&record, &member_settings)?;
                check_shards(&settings, record.shards)?;
                let is_founder = !founders::read(fs, dir, record.identity).await.map_err(unusable)?.is_empty();
                data_dir::candidate::end(fs, dir, is_founder).await.map_err(unusable)?;
                let error = match start_member(member_settings, Arc::clone(&lock)).await {
                    Ok(node) => return Ok(node),
                    Err(error) => error,
                };
                Some(Damage { former: Some(record.identity), reason: repairable(error)? })
            }
            Ok(None) if old_files::has_remains(fs, dir).await.map_err(unusable)? => {
                Some(Damage { former: None, reason: "the data directory has been used, but has no identity file".to_owned() })
            }
            Ok(None) => {
                identity::check_not_nested(fs, dir).await?;
                old_files::check_store_is_empty(fs, dir).await.map_err(unusable)?;
                None
            }
            Err(error @ IdentityError::Damaged { .. }) => Some(Damage { former: None, reason: error.to_string() }),
            Err(error) => return Err(error.into()),
        };
        if damage.is_some() {
            // Its disk may only be unmounted. A repair would put the new WAL on the wrong one.
            wal_owner::check_present(fs, dir).await?;
        }
        old_files::check_links(fs, dir).await.map_err(unusable)?;
        let random = StdRng::from_seed(random.random());
        Candidacy { settings: &settings, components: &components, dir, rules: &*rules, damage, random }.run().await?;
    }
}

/// The settings with the ids and the shard count of the directory. A configured cluster id stays, so that it is checked.
fn settings_of(settings: &Settings, record: &Record) -> Settings {
    let mut settings = settings.clone();
    if settings.cluster.id.is_nil() {
        settings.cluster.id = record.identity.cluster_id;
    }
    settings.node.id = record.identity.node_id.0;
    settings.set_shards(record.shards);
    settings
}

/// Checks the settings against the stored shard count, which overrides theirs.
fn check_shards(settings: &Settings, shards: u16) -> Result<(), StartError> {
    if shards == settings.cluster.shards {
        return Ok(());
    }
    let configured = settings.cluster.shards;
    tracing::warn!(configured, shards, "ignoring cluster.shards, because the count is fixed at bootstrap; set it to {shards}");
    let problems = problems_with_shards(settings, shards);
    if problems.is_empty() { Ok(()) } else { Err(StartError::Settings { problems }) }
}

/// The problems that valid settings have with the cluster's shard count in place of their own.
fn problems_with_shards(settings: &Settings, shards: u16) -> Vec<Problem> {
    let mut actual = settings.clone();
    actual.set_shards(shards);
    let mut problems = actual.validate();
    // A program that embeds the node may have chosen to skip this check.
    if settings.data_dir.is_some() && settings.validate_reserve().is_empty() {
        problems.extend(actual.validate_reserve());
    }
    problems
}

/// Describes damage that a new identity repairs, and returns any other error.
fn repairable(error: StartError) -> Result<String, StartError> {
    match &error {
        StartError::Condemned { path, .. } => Ok(format!("the data directory is quarantined (see {})", path.display())),
        StartError::Log(damage @ LogError::Damaged { .. }) => Ok(damage.to_string()),
        _ => Err(error),
    }
}
