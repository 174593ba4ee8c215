//! `Cluster.FinishUpgrade`: raises every shard to this release's state machine version.

use cairn_api::v1::{self, Failure, Reason};
use cairn_machine::{Command, FinishUpgrade, PersistenceId, STATE_MACHINE_VERSION};
use tokio::time::Instant;

use super::catch_up;
use crate::audit::Author;
use crate::core::{Core, Shard};
use crate::network::proto::RecordResponse;
use crate::write::forwarding::Routing;

/// The action of its audit entry. Persisted.
pub(crate) const UPGRADE_ACTION: &str = "cluster finish-upgrade";

pub(crate) async fn finish(
    core: &Core,
    revokes_groups: bool,
    author: &Author,
    deadline: Instant,
) -> Result<v1::ChangeResponse, Failure> {
    catch_up(core, deadline).await?;
    let unfinished = core.shards.iter().filter(|shard| !shard.is_upgraded());
    let commands = Vec::from_iter(unfinished.map(|shard| (shard, command(core, shard))));
    // One finished shard ends the rollback, so none is finished unless all can be.
    commands.iter().try_for_each(|(shard, command)| shard.admit_version(command, false))?;
    if !revokes_groups {
        check_no_group_is_lost(core)?;
    }
    let mut steps = Vec::new();
    for (shard, command) in commands {
        core.execute::<RecordResponse>(command, Routing::Forward, deadline).await.map_err(|failure| {
            if steps.is_empty() {
                failure
            } else {
                Failure::unknown(format!("only some shards are finished: {}", failure.message))
            }
        })?;
        steps.push(format!("shard {} now uses state machine version {STATE_MACHINE_VERSION}", shard.id));
    }
    if steps.is_empty() {
        steps.push("the upgrade is already finished".to_owned());
    } else {
        author.record(core, UPGRADE_ACTION, "", &format!("state machine version {STATE_MACHINE_VERSION}")).await;
    }
    Ok(v1::ChangeResponse { steps })
}

/// In a finished shard, a member of a consumer group needs the grant `consume`.
fn check_no_group_is_lost(core: &Core) -> Result<(), Failure> {
    /// A status must fit in a header.
    const NAMED_BYTES_MAX: usize = 2_048;
    let records = crate::consume::records(core)?;
    let unfinished = records.iter().filter(|(name, _)| !core.shard_of(name).is_upgraded());
    let groups = Vec::from_iter(
        unfinished.filter_map(|(name, group)| Some((name.as_str(), &*group.settings.as_ref()?.persistence_id_prefix))),
    );
    let remedies = core.gate.as_ref().map(|gate| gate.missing_consume_grants(&groups)).unwrap_or_default();
    if remedies.is_empty() {
        return Ok(());
    }
    let all = remedies.join("; ");
    let named = &all[..all.floor_char_boundary(NAMED_BYTES_MAX)];
    let message = format!(
        "`read` will no longer let a principal join a consumer group, and {} would lose one. For each that must keep it, change \
         auth.file on every node: {named}{}. Pass --revoke-groups to finish without the others",
        remedies.len(),
        if named.len() < all.len() { " ..." } else { "" }
    );
    Err(Failure::new(Reason::Unsafe, message))
}

fn command(core: &Core, shard: &Shard) -> Command {
    let mut keys = (0_u32..).map(|number| PersistenceId::new(number.to_string()).expect("a number is a valid id"));
    let key = keys.find(|key| core.shard_of(key).id == shard.id).expect("every shard has a slice");
    Command::FinishUpgrade(FinishUpgrade { key, version: STATE_MACHINE_VERSION })
}
