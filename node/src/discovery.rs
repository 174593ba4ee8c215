//! Discovery: a node with `discovery.peers` gets its identity from its peers, and gets a new one if it loses its data.
//!
//! A node without a usable identity is a `candidate`. It `survey`s the listed peers until it can bootstrap a cluster with all of
//! them, or a member's `service` admits it. It then starts like any other node, and `joining` has it made a voter.
//! See `ops/docs/design/bootstrap.md`.
//!
//! Invariants
//! - No cluster forms while a listed peer is silent or has been a member.
//! - A node id belongs to one data directory. No node votes under an identity whose log lost anything.
//! - Old files are renamed only after every shard has shown a quorum without them, and deleted only after their replacement.

mod candidate;
mod client;
pub(crate) mod joining;
pub(crate) mod service;
mod survey;
mod wire;

use std::path::Path;
use std::sync::Arc;

use cairn_raft::Identity;
use cairn_storage::fs::DirLock;
use cairn_storage::log::LogError;
use futures::future::BoxFuture;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::components::Components;
use crate::data_dir::identity::{self, IdentityError, Record};
use crate::data_dir::{self, founders, old_files};
use crate::error::StartError;
use crate::node::Node;
use crate::settings::Settings;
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
                let is_founder = !founders::read(fs, dir, record.identity).await.map_err(unusable)?.is_empty();
                data_dir::candidate::end(fs, dir, is_founder).await.map_err(unusable)?;
                let error = match start_member(member_settings, Arc::clone(&lock)).await {
                    Ok(node) => return Ok(node),
                    Err(error) => error,
                };
                Some(Damage { former: Some(record.identity), reason: repairable(error, &components, dir).await? })
            }
            Ok(None) if old_files::has_remains(fs, dir).await.map_err(unusable)? => {
                Some(Damage { former: None, reason: "the data directory has been used, but has no identity file".to_owned() })
            }
            Ok(None) => {
                identity::check_not_nested(fs, dir).await?;
                None
            }
            Err(error @ IdentityError::Damaged { .. }) => Some(Damage { former: None, reason: error.to_string() }),
            Err(error) => return Err(error.into()),
        };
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
    (settings.node.id, settings.cluster.shards) = (record.identity.node_id.0, record.shards);
    settings
}

/// Describes damage that a new identity repairs, and returns any other error.
async fn repairable(error: StartError, components: &Components, dir: &Path) -> Result<String, StartError> {
    match &error {
        StartError::Condemned { path, .. } => Ok(format!("the data directory is quarantined (see {})", path.display())),
        // A missing WAL may be on a disk that is not mounted. If it came back later, the new node would run on the old log.
        StartError::Log(damage @ LogError::Damaged { .. }) => match old_files::has_log(&*components.fs, dir).await {
            Ok(true) => Ok(damage.to_string()),
            Ok(false) | Err(_) => Err(error),
        },
        _ => Err(error),
    }
}
