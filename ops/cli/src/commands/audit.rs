//! `cairn audit`: lists the audit trail. Also what other commands need to add to it.

use cairn_api::REASON_BYTES_MAX;
use cairn_client::v1;
use cairn_machine::Timestamp;
use clap::{Arg, ArgMatches, Subcommand};
use serde::Serialize;

use crate::client::cluster::connect;
use crate::global_options::GlobalOptions;
use crate::output::Row;
use crate::text::times::{EventTimes, time};

const REASON: &str = "why";

/// Subcommands of `cairn audit`.
#[derive(Debug, Subcommand)]
pub enum AuditCommand {
    /// List the audit trail, newest first.
    #[command(after_help = "It has repairs, undeletes, prunes, purges, membership changes, consumer seeks\n\
                            and skips, and the deletions made with `cairn`, but not those of actors.")]
    Ls {
        /// Only the entries of this persistence id.
        persistence_id: Option<String>,
        #[command(flatten)]
        times: EventTimes,
        /// Maximum number of entries.
        #[arg(long, value_name = "N")]
        limit: Option<usize>,
    },
}

/// The `--reason` of a command that the audit trail records.
pub fn reason() -> Arg {
    let checked = |text: &str| {
        let too_long = || format!("it is longer than {REASON_BYTES_MAX} bytes");
        if text.len() > REASON_BYTES_MAX { Err(too_long()) } else { Ok(text.to_owned()) }
    };
    Arg::new(REASON).long("reason").value_name("TEXT").value_parser(checked).help("Why, for the audit trail")
}

/// The value of [`reason`], on whichever subcommand has it.
pub fn given_reason(matches: &ArgMatches) -> Option<String> {
    let innermost = std::iter::successors(Some(matches), |matches| Some(matches.subcommand()?.1)).last()?;
    innermost.try_get_one::<String>(REASON).ok()?.cloned()
}

/// The field names are a stable interface.
#[derive(Serialize)]
struct EntryView {
    time: String,
    principal: String,
    action: String,
    persistence_id: String,
    detail: String,
    reason: String,
    node_id: u64,
}

impl Row for EntryView {
    const COLUMNS: &'static [&'static str] = &["time", "principal", "action", "persistence id", "detail", "reason"];

    fn cells(&self) -> Vec<String> {
        let cells = [&self.time, &self.principal, &self.action, &self.persistence_id, &self.detail, &self.reason];
        cells.map(|cell| if cell.is_empty() { "-".to_owned() } else { cell.clone() }).into()
    }
}

/// Runs `cairn audit`.
///
/// # Errors
/// If the caller is no admin, or the cluster is unavailable.
pub async fn run(
    AuditCommand::Ls { persistence_id, times, limit }: &AuditCommand,
    options: &GlobalOptions,
) -> anyhow::Result<()> {
    let (times, limit, maintenance) = (times.range()?, limit.unwrap_or(usize::MAX), connect(options).await?.maintenance());
    let (mut request, mut shown) = (v1::ListAuditRequest::default(), 0);
    loop {
        let v1::ListAuditResponse { entries, next_page_token } = maintenance.audit_trail(request).await?;
        let is_last = next_page_token.is_empty() || entries.last().is_some_and(|oldest| oldest.time_micros < times.since.0);
        let is_wanted = |entry: &v1::AuditEntry| {
            times.contains(Timestamp(entry.time_micros)) && persistence_id.as_ref().is_none_or(|id| *id == entry.persistence_id)
        };
        let view = |v1::AuditEntry { time_micros, principal, action, persistence_id, detail, reason, node_id }| EntryView {
            time: time(Timestamp(time_micros)),
            principal,
            action,
            persistence_id,
            detail,
            reason,
            node_id,
        };
        let page = Vec::from_iter(entries.into_iter().filter(is_wanted).take(limit - shown).map(view));
        shown += page.len();
        let is_last = is_last || shown == limit;
        // An empty result still prints the header.
        if !page.is_empty() || (is_last && shown == 0) {
            options.output.page(&page)?;
        }
        if is_last {
            return Ok(());
        }
        request = v1::ListAuditRequest { page_token: next_page_token, limit: 0 };
    }
}
