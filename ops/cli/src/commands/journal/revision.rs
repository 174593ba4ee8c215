//! `cairn journal replace` and `skip`.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use bytes::Bytes;
use cairn_client::v1::repair_request::Change;
use cairn_client::v1::replacement::NewMetadata;
use cairn_client::{Error, Maintenance, Payload, StoredEvent, v1};
use cairn_machine::limits::ATOMIC_WRITE_BYTES_MAX;
use clap::{ArgGroup, Args, value_parser};
use encoding_rs::Encoding;
use serde::Serialize;
use serde::de::IgnoredAny;

use crate::client::cluster::connect_for_upload;
use crate::exit::ExitError;
use crate::global_options::GlobalOptions;
use crate::jsonl::format::PayloadText;
use crate::payload::{Content, read_file};
use crate::text::values;

pub const SKIP_HELP: &str = "The event stays stored, also after a purge, and its number stays used.\n\
                             For one consumer group only, use `cairn consumer skip`.";

/// Names one event.
#[derive(Debug, Args)]
pub struct EventName {
    /// Persistence id.
    pub persistence_id: String,
    /// Sequence number.
    #[arg(value_parser = value_parser!(i64).range(1..))]
    pub number: i64,
}

/// What both commands have.
#[derive(Debug, Args)]
struct Guards {
    /// Only if the payload has this SHA-256.
    #[arg(long, value_name = "HEX", value_parser = sha256)]
    expect_sha256: Option<String>,
    /// Only report what it would change.
    #[arg(long)]
    dry_run: bool,
}

/// Arguments of `cairn journal replace`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("payload").args(["file", "text"]))]
#[command(group = ArgGroup::new("change").required(true).multiple(true))]
pub struct ReplaceArguments {
    #[command(flatten)]
    event: EventName,
    /// The new payload (`-`: standard input).
    #[arg(long, group = "change")]
    file: Option<PathBuf>,
    /// The new payload, as text.
    #[arg(long, group = "change", allow_hyphen_values = true)]
    text: Option<String>,
    /// Decode the new payload from base64.
    #[arg(long, requires = "payload")]
    base64: bool,
    /// New serializer id.
    #[arg(long, group = "change", value_name = "ID", allow_hyphen_values = true)]
    serializer_id: Option<i32>,
    /// New serializer manifest.
    #[arg(long, group = "change", value_name = "TEXT")]
    manifest: Option<String>,
    /// New event adapter manifest.
    #[arg(long, group = "change", value_name = "TEXT")]
    adapter_manifest: Option<String>,
    /// New metadata as in an export, or `none`.
    #[arg(long, group = "change", value_name = "JSON", value_parser = metadata)]
    metadata: Option<NewMetadata>,
    /// Even if it is no longer JSON or CBOR.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    guards: Guards,
}

/// Arguments of `cairn journal skip`.
#[derive(Debug, Args)]
pub struct SkipArguments {
    #[command(flatten)]
    event: EventName,
    /// Show a skipped event again.
    #[arg(long)]
    undo: bool,
    #[command(flatten)]
    guards: Guards,
}

/// An unset shell variable must not turn the guard off.
fn sha256(text: &str) -> Result<String, &'static str> {
    let digits = text.trim().trim_start_matches("sha256:");
    let is_valid = digits.len() == 64 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_valid { Ok(digits.to_owned()) } else { Err("expected 64 hex digits, as `cairn journal show` prints them") }
}

fn metadata(text: &str) -> Result<NewMetadata, String> {
    let expected = |error| format!(r#"expected `none`, or {{"serializer_id":1,"manifest":"...","base64":"..."}}: {error}"#);
    if text == "none" {
        return Ok(NewMetadata::RemoveMetadata(true));
    }
    let payload: PayloadText = serde_json::from_str(text).map_err(|error| expected(error.to_string()))?;
    Ok(NewMetadata::Metadata(payload.decode("metadata").map_err(|error| expected(error.to_string()))?.into()))
}

impl ReplaceArguments {
    fn payload(&self) -> anyhow::Result<Option<Bytes>> {
        let refused = |message: &str| ExitError::input(format!("{message}; nothing was changed"));
        let bytes = match (&self.file, &self.text) {
            (Some(file), _) => {
                let bytes = read_file(file, ATOMIC_WRITE_BYTES_MAX as u64 * if self.base64 { 2 } else { 1 }, "event")?;
                // As when the command that should have written it has failed.
                ensure!(!bytes.is_empty(), refused("the new payload is empty; if that is intended, pass --text ''"));
                bytes
            }
            (None, Some(text)) => text.clone().into_bytes(),
            (None, None) => return Ok(None),
        };
        if self.base64 {
            let decoded = values::base64(&encoding_rs::UTF_8.decode(&bytes).0);
            return Ok(Some(decoded.map_err(|error| refused(&format!("the new payload is not base64: {error}")))?.into()));
        }
        let has_mark = "the new payload starts with a byte order mark, which would become part of the event; save it as UTF-8 \
                        without one, or pass it with --base64";
        ensure!(Encoding::for_bom(&bytes).is_none(), refused(has_mark));
        Ok(Some(bytes.into()))
    }
}

/// The field names are a stable interface.
#[derive(Serialize)]
struct RevisedView<'a> {
    persistence_id: &'a str,
    sequence_number: i64,
    changed: bool,
    old_sha256: String,
    sha256: String,
    skipped: bool,
    deleted: bool,
    snapshots: Vec<i64>,
    recovers_without_snapshots: bool,
    /// After `skip --undo`, the consumer groups that may have passed the event.
    groups: Vec<String>,
    dry_run: bool,
}

pub(super) async fn replace(arguments: &ReplaceArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let ReplaceArguments { event, serializer_id, manifest, adapter_manifest, metadata, guards, .. } = arguments;
    let replacement = v1::Replacement {
        data: arguments.payload()?,
        serializer_id: *serializer_id,
        manifest: manifest.clone(),
        adapter_manifest: adapter_manifest.clone(),
        new_metadata: metadata.clone(),
    };
    let maintenance = connect_for_upload(options).await?.maintenance();
    if let Some(data) = &replacement.data {
        check_payload(&maintenance, arguments, data, options).await?;
    }
    let view = revise(&maintenance, event, Change::Replace(replacement), guards).await?;
    let mut lines = view.lines(["Replaced", "Would replace", "already has this content"], options);
    if view.old_sha256 != view.sha256 {
        lines.insert(1, format!("The payload's SHA-256 changes from {} to {}.", view.old_sha256, view.sha256));
    }
    if view.skipped {
        lines.push(format!("The event is skipped. To show it, run `{}`.", view.command("journal skip --undo", options)));
    }
    if view.changed && !view.dry_run {
        let (show, purge) = (view.command("journal show --original", options), options.suggest("cluster purge", &[]));
        lines.push(format!(
            "`{show}` prints the event as it was first written. The first `{purge}` after a replacement erases that."
        ));
    }
    options.output.record_or_lines(&view, &lines)
}

/// Refuses a payload that the event's serializer could not read, or that would overwrite the only copy of a replacement.
async fn check_payload(
    maintenance: &Maintenance,
    ReplaceArguments { event, serializer_id, force, guards, .. }: &ReplaceArguments,
    data: &Bytes,
    options: &GlobalOptions,
) -> anyhow::Result<()> {
    let EventName { persistence_id, number } = event;
    let request = v1::InspectRequest { persistence_id: persistence_id.clone(), sequence_number: *number, original: false };
    let v1::InspectResponse { event, sha256, replaced, .. } = maintenance.inspect(request).await?;
    let present = StoredEvent::try_from(event.context("the response has no event")?)?.event.payload;
    if present.bytes == data {
        return Ok(());
    }
    if !force && serializer_id.is_none_or(|id| id == present.serializer_id) {
        check_format(&present, data)?;
    }
    // Only the original and the newest replacement are stored.
    if replaced && guards.expect_sha256.is_none() {
        let show = options.suggest("journal show --file FILE", &[persistence_id, &number.to_string()]);
        let message = format!(
            "event {number} was replaced before, and its present payload would not be kept; save it with `{show}`, then pass \
             --expect-sha256 {sha256}"
        );
        return Err(Error::Unsafe { message }.into());
    }
    Ok(())
}

fn check_format(present: &Payload, data: &[u8]) -> Result<(), ExitError> {
    let format_of = |bytes: &[u8]| Content::of(present.serializer_id, bytes).format;
    let old = match format_of(&present.bytes) {
        // The event that needs a repair is often JSON that was cut off.
        "text" if matches!(present.bytes.trim_ascii_start(), [b'{', ..] | [b'[', b'{' | b'"', ..]) => "json",
        format @ ("json" | "cbor") => format,
        _ => return Ok(()),
    };
    if format_of(data) == old {
        return Ok(());
    }
    let cause = serde_json::from_slice::<IgnoredAny>(data).err().filter(|_| old == "json").map(|error| format!(" ({error})"));
    Err(ExitError::input(format!(
        "the event is {}, but the new payload is not{}; correct it, or pass --force if its readers accept it; nothing was changed",
        old.to_uppercase(),
        cause.unwrap_or_default()
    )))
}

pub(super) async fn skip(SkipArguments { event, undo, guards }: &SkipArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let view = revise(&connect_for_upload(options).await?.maintenance(), event, Change::Skip(!undo), guards).await?;
    let words =
        if *undo { ["Restored", "Would restore", "is not skipped"] } else { ["Skipped", "Would skip", "is already skipped"] };
    let mut lines = view.lines(words, options);
    if view.changed && !view.dry_run && !undo {
        lines.push(format!("To show it again, run `{}`.", view.command("journal skip --undo", options)));
    }
    options.output.record_or_lines(&view, &lines)
}

async fn revise<'a>(
    maintenance: &Maintenance,
    event: &'a EventName,
    change: Change,
    guards: &Guards,
) -> anyhow::Result<RevisedView<'a>> {
    let (&EventName { ref persistence_id, number: sequence_number }, dry_run) = (event, guards.dry_run);
    let request = v1::RepairRequest {
        persistence_id: persistence_id.clone(),
        sequence_number,
        change: Some(change),
        expected_sha256: guards.expect_sha256.clone().unwrap_or_default(),
        dry_run,
        revisions: None,
    };
    let v1::RepairResponse {
        changed,
        old_sha256,
        new_sha256: sha256,
        skipped,
        deleted,
        snapshots,
        recovers_without_snapshots,
        groups,
        ..
    } = maintenance.repair(request).await?;
    Ok(RevisedView {
        persistence_id,
        sequence_number,
        changed,
        old_sha256,
        sha256,
        skipped,
        deleted,
        snapshots,
        recovers_without_snapshots,
        groups,
        dry_run,
    })
}

impl RevisedView<'_> {
    fn command(&self, command: &str, options: &GlobalOptions) -> String {
        options.suggest(command, &[self.persistence_id, &self.sequence_number.to_string()])
    }

    /// What happened, and what still has the old event.
    fn lines(&self, [did, would, already]: [&str; 3], options: &GlobalOptions) -> Vec<String> {
        let (id, number) = (self.persistence_id, self.sequence_number);
        if !self.changed {
            return vec![format!("Event {number} of {id} {already}. Nothing was changed.")];
        }
        let mut lines = vec![format!("{} event {number} of {id}.", if self.dry_run { would } else { did })];
        lines.extend(self.deleted.then(|| "The event is logically deleted, so recoveries and queries do not see it.".to_owned()));
        if !self.snapshots.is_empty() {
            let numbers = Vec::from_iter(self.snapshots.iter().map(ToString::to_string)).join(", ");
            let delete = options.suggest(&format!("snapshot delete --all --from {number}"), &[id]);
            lines.push(format!(
                "The snapshots at {numbers} were built from the old event, so a recovery from them does not see the change. \
                 A purge keeps them."
            ));
            lines.push(if self.recovers_without_snapshots {
                format!("To have the actor replay the event, run `{delete}`.")
            } else {
                "Keep them: some of the events that they cover are deleted, so the actor cannot recover without them.".to_owned()
            });
        }
        lines.push(
            "A running actor must restart to see the change. Subscribers that have passed the event do not get it again."
                .to_owned(),
        );
        lines.extend(super::delete::redelivery(&self.groups, id, number, options));
        lines
    }
}
