//! `cairn journal stats`: what is stored, by entity type, tag or manifest.

use bytesize::ByteSize;
use cairn_client::v1::{self, stats_request};
use cairn_machine::Timestamp;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum, value_parser};
use serde::Serialize;

use crate::client::cluster::connect;
use crate::global_options::GlobalOptions;
use crate::output::{Format, Row, line};
use crate::progress;
use crate::text::times::time;

pub const HELP: &str = "A node reads every matching event. Sizes are of payloads, metadata, manifests\n\
                        and tags, without snapshots or indexes. Logically deleted events count too.";

/// Arguments of `cairn journal stats`.
#[derive(Debug, Args)]
pub struct StatsArguments {
    /// What to group the events by.
    #[arg(long, value_enum, default_value_t = By::Type)]
    by: By,
    /// Only persistence ids with this prefix.
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// What ends the entity type in an id.
    #[arg(long, value_name = "TEXT", default_value = "|", allow_hyphen_values = true, value_parser = NonEmptyStringValueParser::new())]
    separator: String,
    /// Print only the N largest groups.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = value_parser!(u16).range(1..=1_000))]
    limit: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum By {
    Type,
    Tag,
    Manifest,
}

/// The field names are a stable interface.
#[derive(Serialize)]
struct StatsView {
    by: By,
    total: UsageView,
    groups: Vec<UsageView>,
    has_more_groups: bool,
    is_approximate: bool,
    largest_journals: Vec<UsageView>,
}

#[derive(Serialize)]
pub(super) struct UsageView {
    /// `None` for a total, and for the events that have no entity type, tag or manifest.
    name: Option<String>,
    pub journals: u64,
    pub events: u64,
    deleted_events: u64,
    pub undated_events: u64,
    pub bytes: u64,
    pub oldest: Option<String>,
    pub newest: Option<String>,
}

impl UsageView {
    pub(super) fn of(usage: v1::Usage) -> Self {
        let v1::Usage { name, journals, events, deleted_events, undated_events, bytes, oldest_micros, newest_micros } = usage;
        let [oldest, newest] = [oldest_micros, newest_micros].map(Timestamp).map(|at| at.is_known().then(|| time(at)));
        Self {
            name: Some(name).filter(|name| !name.is_empty()),
            journals,
            events,
            deleted_events,
            undated_events,
            bytes,
            oldest,
            newest,
        }
    }
}

impl Row for UsageView {
    const COLUMNS: &'static [&'static str] = &["name", "size", "events", "logically deleted", "journals", "oldest", "newest"];

    fn cells(&self) -> Vec<String> {
        let mut cells = vec![self.name.clone().unwrap_or_else(|| "(none)".to_owned()), ByteSize(self.bytes).to_string()];
        cells.extend([self.events, self.deleted_events, self.journals].map(|count| count.to_string()));
        cells.extend([&self.oldest, &self.newest].map(|time| time.clone().unwrap_or_else(|| "unknown".to_owned())));
        cells
    }
}

pub(super) async fn run(arguments: &StatsArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let StatsArguments { by, prefix, separator, limit } = arguments;
    let (wire_by, title) = match by {
        By::Type => (stats_request::By::EntityType, "By entity type"),
        By::Tag => (stats_request::By::Tag, "By tag"),
        By::Manifest => (stats_request::By::Manifest, "By manifest"),
    };
    let request = v1::StatsRequest { persistence_id_prefix: prefix.clone(), by: wire_by.into(), separator: separator.clone() };
    let maintenance = connect(options).await?.maintenance();
    let stats = progress::of_scan("count", async |progress| maintenance.stats(request, progress).await).await?;
    let view = StatsView {
        by: *by,
        total: UsageView::of(stats.total.unwrap_or_default()),
        has_more_groups: stats.has_more_groups || stats.groups.len() > usize::from(*limit),
        groups: stats.groups.into_iter().take(usize::from(*limit)).map(UsageView::of).collect(),
        is_approximate: stats.is_approximate,
        largest_journals: stats.largest_journals.into_iter().map(UsageView::of).collect(),
    };
    let UsageView { journals, events, bytes, .. } = view.total;
    options.output.record_or_lines(&view, &[format!("{events} event(s) of {} in {journals} journal(s).", ByteSize(bytes))])?;
    if options.output == Format::Json || events == 0 {
        return Ok(());
    }
    if view.total.undated_events > 0 {
        line(format_args!("{} event(s) have no known time, and do not count as oldest or newest.", view.total.undated_events))?;
    }
    line(format_args!("\n{title}{}:", if view.has_more_groups { format!(", the largest {limit}") } else { String::new() }))?;
    Format::Table.rows(&view.groups)?;
    if view.is_approximate {
        line(format_args!("There are too many to count exactly, so these figures are lower bounds."))?;
    } else if *by == By::Type && view.groups[0].name.is_none() {
        line(format_args!("Ids without {separator:?} have no entity type. --separator sets another text."))?;
    }
    line(format_args!("\nLargest journals:"))?;
    Format::Table.rows(&view.largest_journals)
}
