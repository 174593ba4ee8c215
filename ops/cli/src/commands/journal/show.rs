//! `cairn journal show`: one event as a repair needs it.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;

use anyhow::Context;
use cairn_client::v1;
use cairn_machine::{PersistenceId, StoredEvent};
use clap::Args;
use serde::Serialize;

use super::revision::EventName;
use super::view::EventView;
use crate::atomic_file;
use crate::client::cluster::connect;
use crate::global_options::GlobalOptions;
use crate::output::{line, to_standard_output};

/// Arguments of `cairn journal show`.
#[derive(Debug, Args)]
pub struct ShowArguments {
    #[command(flatten)]
    event: EventName,
    /// As it was before it was replaced.
    #[arg(long)]
    original: bool,
    /// Save the payload here (`-`: standard output).
    #[arg(long)]
    file: Option<PathBuf>,
}

/// The field names are a stable interface.
#[derive(Serialize)]
struct ShownView {
    #[serde(flatten)]
    event: EventView,
    sha256: String,
    replaced: bool,
    skipped: bool,
}

pub(super) async fn run(ShowArguments { event, original, file }: &ShowArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let (id, to) = (PersistenceId::new(&event.persistence_id)?, file.as_deref().map(atomic_file::open).transpose()?);
    let request = v1::InspectRequest { persistence_id: id.to_string(), sequence_number: event.number, original: *original };
    let v1::InspectResponse { event, sha256, replaced, skipped } = connect(options).await?.maintenance().inspect(request).await?;
    let stored = StoredEvent::try_from(event.context("the response has no event")?)?;
    let bytes = &stored.event.payload.bytes;
    match to {
        None => {}
        Some(None) if std::io::stdout().is_terminal() => return line(format_args!("{}", String::from_utf8_lossy(bytes))),
        Some(None) => return to_standard_output(|out| out.write_all(bytes)),
        Some(Some(mut to)) => {
            to.write_all(bytes).context("write the payload")?;
            to.finish()?;
        }
    }
    let states = [(replaced, if *original { "replaced; this is the original" } else { "replaced" }), (skipped, "skipped")];
    let states =
        Vec::from_iter(states.into_iter().chain([(stored.deleted, "deleted")]).filter_map(|(is, state)| is.then_some(state)));
    let state = if states.is_empty() { "as written".to_owned() } else { states.join(", ") };
    let event = EventView::of(&id, stored);
    let lines = event.details([("sha256", sha256.clone()), ("state", state)], file.is_none());
    options.output.record_or_lines(&ShownView { event, sha256, replaced, skipped }, &lines)
}
