//! `cairn journal prune`: permanently deletes the old events of many journals.

use std::time::Duration;

use bytesize::ByteSize;
use cairn_client::v1;
use cairn_machine::Timestamp;
use cairn_node::internals::times;
use clap::{ArgGroup, Args};
use serde::Serialize;

use super::stats::UsageView;
use crate::client::cluster::connect;
use crate::global_options::GlobalOptions;
use crate::progress;
use crate::text::times::time;

pub const HELP: &str = "This cannot be undone; try --dry-run first. It is safe to repeat.\n\
                        By default it keeps the events that no snapshot covers, and those that a\n\
                        consumer group has not acknowledged. It does not know other readers.\n\
                        It never deletes the present revision of a durable state.";

/// Arguments of `cairn journal prune`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("journals").required(true))]
pub struct PruneArguments {
    /// Persistence ids with this prefix.
    #[arg(long, group = "journals", value_parser = prefix)]
    prefix: Option<String>,
    /// All journals.
    #[arg(long, group = "journals")]
    all: bool,
    /// The least age of an event, such as 90d.
    #[arg(long, value_name = "AGE", value_parser = times::age)]
    older_than: Duration,
    /// Also events that no snapshot covers.
    #[arg(long)]
    ignore_snapshots: bool,
    /// Also events that a group has not acknowledged.
    #[arg(long)]
    ignore_consumers: bool,
    /// Also events whose time is unknown.
    #[arg(long)]
    include_undated: bool,
    /// Only report what it would delete.
    #[arg(long)]
    dry_run: bool,
}

/// An unset shell variable must not select every journal.
fn prefix(text: &str) -> Result<String, &'static str> {
    if text.is_empty() { Err("it is empty; for every journal, use --all") } else { Ok(text.to_owned()) }
}

/// The field names are a stable interface.
#[derive(Serialize)]
struct PrunedView {
    dry_run: bool,
    before: String,
    matching_journals: u64,
    deleted: UsageView,
    journals_kept_for_snapshots: u64,
    journals_kept_for_consumers: u64,
    journals_kept_for_states: u64,
    journals_kept_as_undated: u64,
}

pub(super) async fn run(arguments: &PruneArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let &PruneArguments { ref prefix, all, older_than, ignore_snapshots, ignore_consumers, include_undated, dry_run } = arguments;
    let request = v1::PruneRequest {
        persistence_id_prefix: prefix.clone().unwrap_or_default(),
        all_journals: all,
        older_than_millis: Some(older_than.as_micros().div_ceil(1_000).try_into().unwrap_or(u64::MAX)),
        ignore_snapshots,
        ignore_consumers,
        include_undated,
        dry_run,
    };
    let maintenance = connect(options).await?.maintenance();
    let pruned = progress::of_scan("prune", async |progress| maintenance.prune(request, progress).await).await?;
    let view = PrunedView {
        dry_run,
        before: time(Timestamp(pruned.before_micros)),
        matching_journals: pruned.journals,
        deleted: UsageView::of(pruned.deleted.unwrap_or_default()),
        journals_kept_for_snapshots: pruned.journals_kept_for_snapshots,
        journals_kept_for_consumers: pruned.journals_kept_for_consumers,
        journals_kept_for_states: pruned.journals_kept_for_states,
        journals_kept_as_undated: pruned.journals_kept_as_undated,
    };
    options.output.record_or_lines(&view, &view.lines())
}

impl PrunedView {
    fn lines(&self) -> Vec<String> {
        if self.matching_journals == 0 {
            return vec!["No journal matches. A prefix is not a pattern; `cairn journal ls` lists the ids.".to_owned()];
        }
        let (verb, UsageView { journals, events, bytes, .. }) =
            (if self.dry_run { "Would delete" } else { "Deleted" }, &self.deleted);
        let (size, matching, before) = (ByteSize(*bytes), self.matching_journals, &self.before);
        let mut lines =
            vec![format!("{verb} {events} event(s) of {size} from {journals} of {matching} journal(s), all before {before}.")];
        for (journals, which) in [
            (self.journals_kept_for_snapshots, "no snapshot covers"),
            (self.journals_kept_for_consumers, "a consumer group has not acknowledged; see `cairn consumer ls`"),
            (self.journals_kept_for_states, "are the present revisions of durable states"),
        ] {
            lines.extend((journals > 0).then(|| format!("{journals} journal(s) keep old events that {which}.")));
        }
        let (deleted, kept) = (self.deleted.undated_events, self.journals_kept_as_undated);
        lines.extend((deleted > 0).then(|| format!("That includes {deleted} event(s) whose time is unknown.")));
        lines.extend((kept > 0).then(|| {
            format!("{kept} journal(s) keep events whose time is unknown. If those are old enough, pass --include-undated.")
        }));
        lines
    }
}
