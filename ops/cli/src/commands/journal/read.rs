//! `cairn journal read` and `tail`.

use anyhow::anyhow;
use cairn_api::Freshness;
use cairn_api::readiness::NotReady;
use cairn_machine::{PersistenceId, Position, SequenceNumber, ShardId};
use clap::Args;
use futures::{StreamExt, TryStreamExt};

use super::FromNode;
use super::view::EventView;
use crate::client::cluster::connect;
use crate::client::direct::NodeClient;
use crate::client::source::{Range, Source};
use crate::exit::{Exit, Stop};
use crate::global_options::Shared;
use crate::output::remark;

/// `cairn journal read ..`
#[derive(Debug, Args)]
pub struct ReadArguments {
    /// The persistence id.
    persistence_id: String,
    /// The first number.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// The last number [default: the last there is].
    #[arg(long)]
    to: Option<u64>,
    /// How many events at most.
    #[arg(long)]
    max: Option<usize>,
    /// Logically deleted events too, marked as such.
    #[arg(long)]
    deleted: bool,
    #[command(flatten)]
    node: FromNode,
}

/// `cairn journal tail ..`
#[derive(Debug, Args)]
pub struct TailArguments {
    /// The persistence id.
    #[arg(required_unless_present = "shard", conflicts_with = "shard")]
    persistence_id: Option<String>,
    /// The first number.
    #[arg(long, default_value_t = 1, conflicts_with = "shard")]
    from: u64,
    /// Follow all journals of this shard instead, in commit order.
    #[arg(long)]
    shard: Option<u16>,
    /// Of a shard: resume after this position.
    #[arg(long, default_value_t = 0, conflicts_with = "persistence_id")]
    after: u64,
}

impl FromNode {
    /// Where to read.
    pub async fn source(&self, shared: &Shared) -> anyhow::Result<Source> {
        let Some(address) = &self.from_node else { return Ok(Source::cluster(connect(shared).await?)) };
        let node = NodeClient::new(address, shared.deadline)?;
        // If it is none, this says so best.
        let status = node.status().await?;
        if status.nodes.is_empty() {
            let reason = format!("{address} is part of no cluster yet, and holds no journals");
            return Err(anyhow!(Stop::new(Exit::Unavailable, reason)));
        }
        // One that was removed while it was away has not applied that, and knows it from the others.
        let says = |reason: NotReady| status.not_ready.contains(&reason.to_string());
        let has_left =
            |shard| says(NotReady::Removed) || u16::try_from(shard).is_ok_and(|shard| says(NotReady::Leaving(ShardId(shard))));
        let without_vote =
            status.shard_states.iter().filter(|shard| !shard.voters.contains(&status.node_id) || has_left(shard.shard));
        let without_vote: Vec<_> = without_vote.map(|shard| shard.shard.to_string()).collect();
        if self.local && !without_vote.is_empty() {
            remark(format_args!(
                "{address} has no vote in shard {}: it may hold little of that, or nothing",
                without_vote.join(", ")
            ));
        }
        Ok(node.source(if self.local { Freshness::Local } else { Freshness::Strong }))
    }
}

/// Runs `cairn journal read`.
///
/// # Errors
/// Why the journal cannot be read.
pub async fn read(arguments: &ReadArguments, shared: &Shared) -> anyhow::Result<()> {
    let persistence_id = PersistenceId::new(&arguments.persistence_id)?;
    let source = arguments.node.source(shared).await?;
    let range = Range {
        from: number("--from", arguments.from)?,
        to: arguments.to.map_or(Ok(SequenceNumber::MAX), |to| number("--to", to))?,
        include_deleted: arguments.deleted,
    };
    let mut events = source.replay(&persistence_id, range).take(arguments.max.unwrap_or(usize::MAX));
    while let Some(event) = events.try_next().await? {
        shared.output.item(&EventView::of(&persistence_id, event))?;
    }
    Ok(())
}

/// Runs `cairn journal tail`.
///
/// # Errors
/// Why the journal cannot be followed.
pub async fn tail(arguments: &TailArguments, shared: &Shared) -> anyhow::Result<()> {
    let cairn = connect(shared).await?;
    match (&arguments.persistence_id, arguments.shard) {
        (Some(persistence_id), _) => {
            let journal = cairn.journal(persistence_id.as_str())?;
            let mut events = journal.follow(arguments.from);
            while let Some(event) = events.next().await? {
                shared.output.item(&EventView::of(journal.persistence_id(), event))?;
            }
        }
        (None, Some(shard)) => {
            let mut events = cairn.follow_shard(ShardId(shard), Position(arguments.after)).start();
            while let Some(event) = events.next().await? {
                shared.output.item(&EventView::of(&event.persistence_id, event.stored))?;
            }
        }
        (None, None) => {}
    }
    Ok(())
}

fn number(name: &str, number: u64) -> anyhow::Result<SequenceNumber> {
    if number > SequenceNumber::MAX.0 {
        return Err(anyhow!(Stop::input(format!("{name}: {number} is above {}", SequenceNumber::MAX))));
    }
    Ok(SequenceNumber(number))
}
