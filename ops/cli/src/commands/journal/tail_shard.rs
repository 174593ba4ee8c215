//! `cairn journal tail --shard`. A restored cluster assigns positions again, so a position to resume after names its cluster.

use std::str::FromStr;

use anyhow::bail;
use cairn_client::{Cairn, Error};
use cairn_machine::{Position, ShardId};
use serde::Serialize;
use uuid::Uuid;

use super::view::EventView;
use crate::exit::ExitError;
use crate::output::{Format, Item};

/// `POSITION` or `POSITION@CLUSTER_ID`.
#[derive(Clone, Copy, Debug)]
pub struct After {
    position: Position,
    cluster_id: Option<Uuid>,
}

impl FromStr for After {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected POSITION or POSITION@CLUSTER_ID, such as the `offset` that `-o json` prints";
        let (position, cluster_id) = text.split_once('@').map_or((text, None), |(position, id)| (position, Some(id)));
        let position = position.parse::<i64>().ok().and_then(|number| u64::try_from(number).ok()).ok_or(EXPECTED)?;
        Ok(Self { position: Position(position), cluster_id: cluster_id.map(str::parse).transpose().map_err(|_| EXPECTED)? })
    }
}

#[derive(Serialize)]
struct TailedEvent {
    #[serde(flatten)]
    event: EventView,
    /// The value of `--after` that resumes after this event.
    offset: String,
}

impl Item for TailedEvent {
    fn text(&self) -> String {
        self.event.text()
    }
}

/// Prints a shard's events until the subscription fails.
pub async fn run(cairn: &Cairn, shard: ShardId, after: After, output: Format) -> anyhow::Result<()> {
    let id = cairn.cluster_id().await?;
    check(cairn, id, shard, after).await?;
    let mut events = cairn.follow_shard(shard, after.position).start();
    while let Some(event) = events.next().await? {
        let offset = format!("{}@{id}", event.stored.position.0);
        output.item(&TailedEvent { event: EventView::of(&event.persistence_id, event.stored), offset })?;
    }
    Ok(())
}

/// Refuses a position that may name another event in this cluster, whose id is `id`.
async fn check(cairn: &Cairn, id: Uuid, shard: ShardId, After { position, cluster_id }: After) -> anyhow::Result<()> {
    let (fork, or_else) = match cluster_id {
        Some(assigned_by) => match cairn.check_positions(assigned_by, [(shard, position)]).await {
            Err(Error::Rewind { offset, .. }) => {
                (offset.positions().and_then(|(_, positions)| Some(positions.get(usize::from(shard.0))?.0)), String::new())
            }
            checked => return Ok(checked?),
        },
        None if position.0 == 0 => return Ok(()),
        None => {
            let status = cairn.cluster().status().await?;
            let fork = status.shard_states.get(usize::from(shard.0)).and_then(|state| state.restored_at_position);
            let Some(fork) = fork.map(i64::unsigned_abs).filter(|fork| position.0 > *fork) else { return Ok(()) };
            (Some(fork), format!(". If this cluster printed the position, pass `--after {}@{id}`", position.0))
        }
    };
    let fork = fork.unwrap_or(0);
    bail!(ExitError::input(format!(
        "--after: position {} is past position {fork}, at which this cluster was restored. Undo the effects of the later events \
         and pass `--after {fork}@{id}`{or_else}",
        position.0
    )))
}
