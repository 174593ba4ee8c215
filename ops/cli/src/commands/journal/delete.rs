//! `cairn journal delete-to` and `undelete`.

use cairn_client::{Deletion, v1};
use cairn_machine::SequenceNumber;
use clap::{Args, value_parser};
use serde::Serialize;

use crate::client::cluster::connect;
use crate::global_options::GlobalOptions;
use crate::output::{Format, line, one_line};

pub const UNDELETE_HELP: &str = "Recoveries and new queries see the events again. A subscriber that passed them\n\
                                 meanwhile does not. For a consumer group, it prints the command.";

/// Arguments of `cairn journal undelete`.
#[derive(Debug, Args)]
pub struct UndeleteArguments {
    /// Persistence id.
    persistence_id: String,
    /// Keep the events before this one deleted.
    #[arg(long, value_name = "N", value_parser = value_parser!(i64).range(1..))]
    from: Option<i64>,
    /// Only report what it would restore.
    #[arg(long)]
    dry_run: bool,
}

/// The field names are a stable interface.
#[derive(Serialize)]
struct UndeletedView<'a> {
    persistence_id: &'a str,
    changed: bool,
    from: Option<i64>,
    to: Option<i64>,
    removed_to: i64,
    /// The consumer groups that may have passed the events.
    groups: Vec<String>,
    dry_run: bool,
}

#[derive(Serialize)]
struct DeletedView {
    persistence_id: String,
    /// The first number that this command deleted, if it deleted any.
    deleted_from: Option<i64>,
    deleted_to: i64,
    highest: i64,
    permanent: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    dry_run: bool,
}

/// Parses a sequence number, or `all`.
pub(super) fn bound(text: &str) -> Result<SequenceNumber, String> {
    match text {
        "all" => Ok(SequenceNumber::MAX),
        number => number.parse().map(SequenceNumber).map_err(|error| format!("expected `all` or a sequence number: {error}")),
    }
}

pub(super) async fn run(
    id: &str,
    to: SequenceNumber,
    permanent: bool,
    dry_run: bool,
    options: &GlobalOptions,
) -> anyhow::Result<()> {
    let cairn = connect(options).await?;
    let deletion = if permanent { Deletion::Permanent } else { Deletion::Logical };
    let deleted = cairn.maintenance().delete_events(cairn.journal(id)?.persistence_id(), to, deletion, dry_run).await?;
    // Events above `to` that an earlier request deleted may be only logically deleted.
    let deleted_to = if permanent { deleted.deleted_to.min(to.min(SequenceNumber::MAX).to_wire()) } else { deleted.deleted_to };
    let (v1::DeleteResponse { from, to, highest, .. }, purge) = (deleted, options.suggest("cluster purge", &[]));
    let advice = match (to > 0, dry_run) {
        (false, true) => "Would delete nothing.".to_owned(),
        (true, true) => format!("Would delete events {from} to {to}."),
        (false, false) => "Nothing was deleted.".to_owned(),
        (true, false) if permanent => {
            format!("Deleted events {from} to {to}. To erase them from the nodes' files, run `{purge}`.")
        }
        (true, false) => {
            let undelete = one_line(&options.suggest(&format!("journal undelete --from {from}"), &[id]));
            // With the number, since `all` would also cover the events that are written meanwhile.
            let erase = one_line(&options.suggest("journal delete-to --permanent", &[id, &to.to_string()]));
            format!(
                "Events {from} to {to} are hidden. To undo that, run `{undelete}`.\n\
                 To erase all events up to {to}, run `{erase}` and then `{purge}`."
            )
        }
    };
    let (persistence_id, deleted_from) = (id.to_owned(), (to > 0).then_some(from));
    options.output.record(&DeletedView { persistence_id, deleted_from, deleted_to, highest, permanent, dry_run })?;
    if options.output == Format::Json { Ok(()) } else { line(format_args!("\n{advice}")) }
}

pub(super) async fn undelete(arguments: &UndeleteArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let &UndeleteArguments { ref persistence_id, from, dry_run } = arguments;
    let first = from.unwrap_or(1);
    let request = v1::UndeleteRequest { persistence_id: persistence_id.clone(), from: first, dry_run, revisions: None };
    let v1::UndeleteResponse { from, to, removed_to, groups, .. } =
        connect(options).await?.maintenance().undelete(request).await?;
    let changed = to > 0;
    let mut lines = vec![match (changed, dry_run) {
        (false, _) => format!("{persistence_id} has no logically deleted events from {first} on. Nothing was changed."),
        (true, true) => format!("Would restore events {from} to {to} of {persistence_id}."),
        (true, false) => format!("Restored events {from} to {to} of {persistence_id}."),
    }];
    if removed_to >= first {
        lines.push(format!("Events up to {removed_to} are permanently deleted; only a backup may have them."));
    }
    if changed {
        lines.push(
            "An actor that has recovered since the deletion must restart, and its later snapshots lack the events.".to_owned(),
        );
        lines.push("A subscriber that passed them meanwhile does not get them.".to_owned());
    }
    lines.extend(redelivery(&groups, persistence_id, from, options));
    let (from, to) = (changed.then_some(from), changed.then_some(to));
    options.output.record_or_lines(&UndeletedView { persistence_id, changed, from, to, removed_to, groups, dry_run }, &lines)
}

/// How each group that may have passed the events from `from` on gets them.
pub(super) fn redelivery(groups: &[String], id: &str, from: impl std::fmt::Display, options: &GlobalOptions) -> Vec<String> {
    let lines = |group: &String| {
        [
            format!("Consumer group {group} may have passed what is back. To deliver it, and the id's later events again:"),
            format!("  {}", options.suggest(&format!("consumer redeliver --from {from}"), &[group, id])),
        ]
    };
    groups.iter().flat_map(lines).collect()
}
