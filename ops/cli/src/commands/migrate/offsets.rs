//! `cairn migrate offsets`.

use std::time::Duration;

use cairn_api::Offset;
use cairn_client::{Cairn, SourceKind, SubscriptionOffset};
use cairn_machine::{Position, TimeRange, WriterId};
use clap::{ArgGroup, Args};
use serde::Serialize;

use crate::client::cluster::connect;
use crate::exit::{Exit, ExitError};
use crate::global_options::GlobalOptions;
use crate::migrate::connection::parse_url;
use crate::migrate::offsets::numbers::{self, Numbers};
use crate::migrate::offsets::ranges::{Instance, parse_instance};
use crate::migrate::offsets::{self, Converter, Projection, Selection, Subject};
use crate::migrate::recorded_sources;
use crate::migrate::schema::Table;
use crate::migrate::source::{Purpose, Source};
use crate::migrate::tables::TableNames;
use crate::output::eprint_line;
use crate::text::times;

const HELP: &str = "It also takes the table flags of `cairn migrate postgres`.";
/// The source of recorded offsets, unless it has a name already.
const RECORDED_SOURCE: &str = "cairn-migrate-0.3";

/// Arguments of `cairn migrate offsets`.
#[derive(Debug, Args)]
#[command(help_template = "{about}\n{usage-heading} {usage}\n{positionals}\n{options}{after-help}", after_help = HELP)]
#[command(mut_args = |flag| if flag.get_help_heading().is_some() { flag.hide(true) } else { flag })]
#[command(group = ArgGroup::new("one").args(["offset", "time"]).conflicts_with_all(["projection", "offset_table", "allow_repeats", "time_window"]))]
#[command(group = ArgGroup::new("recording").args(["record", "record_position"]).requires("offset"))]
pub struct OffsetsArguments {
    /// The database that has the offsets.
    #[arg(required_unless_present = "one")]
    url: Option<String>,
    /// Convert this number.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(0..))]
    offset: Option<i64>,
    /// Convert this time.
    #[arg(long, value_parser = times::event_time, conflicts_with = "of")]
    time: Option<TimeRange>,
    /// Only this projection. May be repeated.
    #[arg(long, value_name = "NAME")]
    projection: Vec<String>,
    /// Only the offsets in this table.
    #[arg(long, value_name = "NAME")]
    offset_table: Option<String>,
    /// What numbers count: events or states.
    #[arg(long, value_name = "WHAT", value_enum, hide_possible_values = true)]
    of: Option<Subject>,
    /// The migrated source that numbers count.
    #[arg(long, value_name = "NAME")]
    source: Option<String>,
    /// cairn.offset.serializer-id.
    #[arg(long, value_name = "ID", default_value_t = 77)]
    serializer_id: i32,
    /// R2DBC: a present key and its slices. Repeatable.
    #[arg(long, value_name = "KEY=A-B", value_parser = parse_instance, requires = "projection")]
    key: Vec<Instance>,
    /// R2DBC: the projections' time-window.
    #[arg(long, value_name = "TIME", value_parser = cairn_node::internals::times::duration)]
    time_window: Option<Duration>,
    /// R2DBC: go back to an event that was missed.
    #[arg(long)]
    allow_repeats: bool,
    /// Let the cluster keep the result for --offset.
    #[arg(long, requires = "url")]
    record: bool,
    /// Let it keep this position for --offset.
    #[arg(long, value_name = "P", conflicts_with = "url")]
    record_position: Option<u64>,
    /// Replace what it has kept.
    #[arg(long, requires = "recording")]
    replace: bool,
    #[command(flatten)]
    tables: TableNames,
}

#[derive(Serialize)]
struct OffsetView {
    offset: String,
    /// These two need a cluster of one shard.
    position: Option<u64>,
    /// Text, because JSON readers round numbers of this size.
    akka_net_sequence: Option<String>,
}

/// Runs `cairn migrate offsets`.
pub(super) async fn run(arguments: &OffsetsArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    if !arguments.key.is_empty() && arguments.projection.len() > 1 {
        return Err(ExitError::new(Exit::Usage, "--key describes one projection; pass --projection once").into());
    }
    let url = arguments.url.as_deref().map(parse_url).transpose()?;
    let name = arguments.source.as_deref().map(WriterId::new).transpose()?;
    let cairn = &connect(options).await?;
    if let Some(time) = arguments.time {
        offsets::check_order(&recorded_sources(cairn).await?, SourceKind::EventTimes, time.since.0.saturating_sub(1))?;
        return print_offset(cairn, &Offset::from_bytes(cairn.offset_at(time.since).await?.as_bytes())?, options).await;
    }
    let (mut connection, mut tables) = (None, Vec::new());
    if let Some(url) = &url {
        tables = Table::all(connection.insert(url.connect_first(options.deadline).await?)).await?;
    }
    let has_journal = tables.iter().any(|table| numbers::counts_events(table) || table.has("event_payload"));
    let open_numbers = async || {
        let source = match url.filter(|_| has_journal && (name.is_none() || arguments.record)) {
            Some(url) => Some(Source::open(url, &arguments.tables, Purpose::Inspect, options.deadline).await?),
            None => None,
        };
        Numbers::open(cairn, source, name.clone(), arguments.of).await
    };
    if let Some(number) = arguments.offset {
        drop(connection);
        let offset = match arguments.record_position {
            Some(position) => offset_of_position(cairn, position).await?,
            None => open_numbers().await?.convert(number).await?,
        };
        if arguments.record || arguments.record_position.is_some() {
            record(cairn, name, number, &offset, arguments).await?;
        }
        return print_offset(cairn, &offset, options).await;
    }
    let selection = Selection {
        projections: &arguments.projection,
        table: arguments.offset_table.as_deref(),
        instances: &arguments.key,
        time_window: arguments.time_window,
        allows_repeats: arguments.allow_repeats,
        serializer_id: arguments.serializer_id,
    };
    for table in tables.iter().filter(|table| table.has("projection_name") && !table.is_readable) {
        eprint_line(format_args!("cairn: {} is left alone: this user may not read all its rows", table.name));
    }
    let converter = Converter::new(cairn, &selection, &tables, connection.expect("the URL is required here"));
    let script = converter.script(open_numbers).await?;
    for Projection { name, detail, .. } in &script.converted {
        eprint_line(format_args!("cairn: the SQL converts projection {name:?}: {detail}"));
    }
    for Projection { name, detail, .. } in &script.left_alone {
        eprint_line(format_args!("cairn: projection {name:?} is left alone: {detail}"));
    }
    options.output.record_or_lines(&script, &script.statements)
}

async fn offset_of_position(cairn: &Cairn, position: u64) -> anyhow::Result<Offset> {
    if cairn.shards().await? > 1 {
        let message = "a position needs a cluster of one shard; pass the migrated database and --record instead";
        return Err(ExitError::input(message).into());
    }
    Ok(Offset::new(cairn.cluster_id().await?, vec![Position(position)]))
}

/// Offsets that are recorded one by one share a source, so that a plugin finds them without its name.
async fn record(
    cairn: &Cairn,
    name: Option<WriterId>,
    number: i64,
    to: &Offset,
    arguments: &OffsetsArguments,
) -> anyhow::Result<()> {
    let kind = arguments.of.unwrap_or(Subject::Events).numbers();
    let known = Vec::from_iter(recorded_sources(cairn).await?.into_iter().filter(|info| info.source.kind == kind));
    let name = match (name, &*known) {
        (Some(name), _) => name,
        (None, []) => WriterId::new(RECORDED_SOURCE)?,
        (None, [only]) => only.source.name.clone(),
        (None, _) => return Err(ExitError::new(Exit::Usage, "the cluster has several sources; pass --source NAME").into()),
    };
    let to = SubscriptionOffset::from_bytes(&to.to_bytes())?;
    Ok(cairn.pin_offset(&cairn_client::Source { name, kind }, number, &to, arguments.replace).await?)
}

async fn print_offset(cairn: &Cairn, offset: &Offset, options: &GlobalOptions) -> anyhow::Result<()> {
    let status = cairn.cluster().status().await?;
    let sequence = offsets::akka_net_sequence(offset, status.shard_states.first().map_or(0, |shard| shard.ancestors.len()));
    options.output.record(&OffsetView {
        offset: offsets::text(offset),
        position: sequence.map(|_| offset.positions()[0].0),
        akka_net_sequence: sequence.map(|sequence| sequence.to_string()),
    })
}
