//! `cairn journal read` and `tail`.

use anyhow::{Context, anyhow};
use cairn_api::Freshness;
use cairn_api::v1::NotReadyKind;
use cairn_client::{Error, Journal};
use cairn_machine::{PersistenceId, SequenceNumber, ShardId, StoredEvent, TimeRange, Timestamp};
use clap::Args;
use futures::{Stream, StreamExt, TryStreamExt};

use super::FromNode;
use super::tail_shard::{self, After};
use super::view::EventView;
use crate::client::cluster::connect;
use crate::client::direct::NodeClient;
use crate::client::source::{Range, Source};
use crate::exit::{Exit, ExitError};
use crate::global_options::GlobalOptions;
use crate::output::{Format, eprint_line};
use crate::text::times::{EventTimes, note_undated};

/// Arguments of `cairn journal read`.
#[derive(Debug, Args)]
pub struct ReadArguments {
    /// Persistence id.
    persistence_id: String,
    /// First sequence number.
    #[arg(long, value_name = "N", default_value_t = 1)]
    from: u64,
    /// Last sequence number [default: the highest].
    #[arg(long, value_name = "N")]
    to: Option<u64>,
    #[command(flatten)]
    times: EventTimes,
    /// Maximum number of events.
    #[arg(long, value_name = "N")]
    max: Option<usize>,
    /// Only the newest N events of the range.
    #[arg(long, value_name = "N", conflicts_with = "max")]
    last: Option<u64>,
    /// Print the newest event first.
    #[arg(long)]
    backward: bool,
    /// Include logically deleted events.
    #[arg(long)]
    deleted: bool,
    #[command(flatten)]
    node: FromNode,
}

/// Arguments of `cairn journal tail`.
#[derive(Debug, Args)]
pub struct TailArguments {
    /// Persistence id.
    #[arg(required_unless_present = "shard", conflicts_with = "shard")]
    persistence_id: Option<String>,
    /// First sequence number.
    #[arg(long, value_name = "N", default_value_t = 1, conflicts_with = "shard")]
    from: u64,
    /// Start with the newest N events.
    #[arg(long, value_name = "N", conflicts_with_all = ["from", "shard"])]
    last: Option<u64>,
    /// Tail a whole shard instead, in commit order.
    #[arg(long, value_name = "N")]
    shard: Option<u16>,
    /// With --shard: start after this.
    #[arg(long, value_name = "POSITION[@CLUSTER]", default_value = "0", conflicts_with = "persistence_id")]
    after: After,
}

impl FromNode {
    /// Connects to the read source that the flags select.
    pub async fn source(&self, options: &GlobalOptions) -> anyhow::Result<Source> {
        let Some(address) = &self.from_node else { return Ok(Source::cluster(connect(options).await?)) };
        let node = NodeClient::at_given_address(address, options).await?;
        // A status request gives the clearest error if the address is not a Cairn node.
        let status = node.status().await?;
        if status.nodes.is_empty() {
            let reason = format!("{address} is not a cluster member yet and has no journals");
            return Err(anyhow!(ExitError::new(Exit::Unavailable, reason)));
        }
        // A node that was removed while it was down has not applied the removal. It learns of it from its peers.
        let reports = |wanted| status.not_ready_reasons().any(|(kind, _)| kind == wanted);
        let is_removed = reports(NotReadyKind::Removed);
        let without_vote = status.shard_states.iter().filter(|shard| is_removed || !shard.voters.contains(&status.node_id));
        let without_vote: Vec<_> = without_vote.map(|shard| shard.shard.to_string()).collect();
        if self.local && !without_vote.is_empty() {
            eprint_line(format_args!(
                "{address} is not a voter in shard {}: its data for that shard may be incomplete or missing",
                without_vote.join(", ")
            ));
        } else if self.local && reports(NotReadyKind::Leaving) {
            eprint_line(format_args!("{address} is leaving the cluster: its data may be incomplete or missing"));
        }
        Ok(node.source(if self.local { Freshness::Local } else { Freshness::Strong }))
    }
}

/// Runs `cairn journal read`.
///
/// # Errors
/// If reading the journal fails.
pub async fn read(arguments: &ReadArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let (persistence_id, times) = (PersistenceId::new(&arguments.persistence_id)?, arguments.times.range()?);
    let source = arguments.node.source(options).await?;
    let range = Range {
        from: number("--from", arguments.from)?,
        to: arguments.to.map_or(Ok(SequenceNumber::MAX), |to| number("--to", to))?,
        include_deleted: arguments.deleted,
        include_skipped: false,
    };
    if arguments.last.is_none() && !arguments.backward && times == TimeRange::ALL {
        // A replay is faster.
        let events = source.replay(&persistence_id, range).take(arguments.max.unwrap_or(usize::MAX));
        return print(&persistence_id, events, options.output).await;
    }
    let mut read = source.journal(&persistence_id).read(range.from.0..=range.to.0).since(times.since).until(times.until);
    if let Some(events) = arguments.last {
        read = read.last(events);
    } else if let Some(events) = arguments.max {
        read = read.limit(events as u64);
    }
    if arguments.backward {
        read = read.backward();
    }
    if range.include_deleted {
        read = read.include_deleted();
    }
    if !times.contains(Timestamp::UNKNOWN) {
        let mut undated = read.clone().since(Timestamp::UNKNOWN).until(Timestamp::UNKNOWN).limit(1).start();
        if undated.next().await?.is_some() {
            note_undated();
        }
    }
    print(&persistence_id, read.start(), options.output).await
}

async fn print(
    persistence_id: &PersistenceId,
    mut events: impl Stream<Item = Result<StoredEvent, Error>> + Unpin,
    output: Format,
) -> anyhow::Result<()> {
    while let Some(event) = events.try_next().await? {
        output.item(&EventView::of(persistence_id, event))?;
    }
    Ok(())
}

/// Prints the newest events, and returns the sequence number that follows them. Both come from one state of the journal, so a
/// subscription from there neither skips nor repeats an event.
async fn print_last(journal: &Journal, events: u64, output: Format) -> anyhow::Result<u64> {
    let mut past = journal.read(..).last(events).start();
    print(journal.persistence_id(), &mut past, output).await?;
    Ok(past.end().context("the read ended without the journal's highest sequence number")?.highest.0 + 1)
}

/// Runs `cairn journal tail`.
///
/// # Errors
/// If the subscription fails.
pub async fn tail(arguments: &TailArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let cairn = connect(options).await?;
    match (&arguments.persistence_id, arguments.shard) {
        (Some(persistence_id), _) => {
            let journal = cairn.journal(persistence_id.as_str())?;
            let from = match arguments.last {
                Some(events) => print_last(&journal, events, options.output).await?,
                None => arguments.from,
            };
            print(journal.persistence_id(), journal.follow(from), options.output).await?;
        }
        (None, Some(shard)) => tail_shard::run(&cairn, ShardId(shard), arguments.after, options.output).await?,
        (None, None) => {}
    }
    Ok(())
}

fn number(name: &str, number: u64) -> anyhow::Result<SequenceNumber> {
    if number > SequenceNumber::MAX.0 {
        return Err(anyhow!(ExitError::input(format!("{name}: {number} exceeds the maximum of {}", SequenceNumber::MAX))));
    }
    Ok(SequenceNumber(number))
}
