//! `cairn journal delete-to`: deletes a journal's events up to a sequence number.

use cairn_client::Deletion;
use cairn_machine::SequenceNumber;
use serde::Serialize;

use crate::client::cluster::connect;
use crate::global_options::GlobalOptions;
use crate::output::{Format, line};

#[derive(Serialize)]
struct DeletedView {
    persistence_id: String,
    deleted_to: u64,
    highest: u64,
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
    let journal = connect(options).await?.journal(id)?;
    let (deleted_to, highest, advice) = if dry_run {
        let known = journal.highest().await?;
        let (from, to) = (if permanent { known.removed_to } else { known.deleted_to }.0 + 1, to.min(known.highest));
        let advice =
            if from <= to.0 { format!("Would delete events {from} to {to}.") } else { "Would delete nothing.".to_owned() };
        (known.deleted_to.max(to), known.highest, advice)
    } else {
        let deleted = journal.delete_to(to, if permanent { Deletion::Permanent } else { Deletion::Logical }).await?;
        let advice = match (deleted.deleted_to.0, permanent) {
            (0, _) => "Nothing was deleted.",
            (_, true) => "To erase the events from the nodes' files, run `cairn cluster purge`.",
            (_, false) => {
                "The events are hidden, and `cairn journal read --deleted` still prints them. To erase them, repeat this \
                           command with --permanent, and run `cairn cluster purge`."
            }
        };
        (deleted.deleted_to, deleted.highest, advice.to_owned())
    };
    // Events above `to` that an earlier request deleted may be only logically deleted.
    let deleted_to = if permanent { deleted_to.min(to) } else { deleted_to }.0;
    options.output.record(&DeletedView { persistence_id: id.to_owned(), deleted_to, highest: highest.0, permanent, dry_run })?;
    if options.output == Format::Json { Ok(()) } else { line(format_args!("\n{advice}")) }
}
