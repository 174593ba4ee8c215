//! Text and JSON output of a consumer group.

use std::time::Duration;

use cairn_api::group::Advice;
use cairn_client::v1::{self, PauseReason};
use serde::Serialize;

use crate::global_options::GlobalOptions;
use crate::output::{Format, Row, line, one_line};

/// One group. The field names are a stable interface.
#[derive(Serialize)]
pub(super) struct GroupView {
    name: String,
    state: &'static str,
    paused_by: Option<&'static str>,
    tag: Option<String>,
    prefix: String,
    ack_timeout_ms: u64,
    attempts_max: u32,
    parked_max: u32,
    coordinator: u64,
    epoch: u64,
    lag_events: u64,
    lag_is_partial: bool,
    lag_seconds: f64,
    deleted_events: u64,
    last_error: Option<String>,
    members: Vec<MemberView>,
    parked: Vec<BlockedView>,
    failing: Vec<BlockedView>,
    #[serde(skip)]
    advice: Vec<Advice>,
}

#[derive(Serialize)]
struct MemberView {
    name: String,
    slices: u32,
    unanswered_batches: u32,
    acknowledged_events: u64,
    failed_batches: u64,
}

#[derive(Serialize)]
struct BlockedView {
    persistence_id: String,
    sequence_number: u64,
    last_sequence_number: u64,
    error: String,
    #[serde(skip)]
    state: &'static str,
}

impl GroupView {
    pub(super) fn of(group: v1::ConsumerGroup) -> Self {
        let paused_by = match group.pause_reason() {
            PauseReason::None => None,
            PauseReason::Operator => Some("operator"),
            PauseReason::Restore => Some("restore"),
        };
        let (state, advice, settings) = (group.state().text(), group.advice(), group.settings.unwrap_or_default());
        let member = |v1::GroupMember { name, slices, unanswered_batches, acknowledged_events, failed_batches }| MemberView {
            name,
            slices,
            unanswered_batches,
            acknowledged_events,
            failed_batches,
        };
        let blocked = |state, ids: Vec<v1::BlockedJournal>| {
            Vec::from_iter(ids.into_iter().map(|id| BlockedView {
                persistence_id: id.persistence_id,
                sequence_number: id.sequence_number.unsigned_abs(),
                last_sequence_number: id.last_sequence_number.unsigned_abs(),
                error: id.error,
                state,
            }))
        };
        Self {
            name: group.name,
            state,
            paused_by,
            tag: Some(settings.tag).filter(|tag| !tag.is_empty()),
            prefix: settings.persistence_id_prefix,
            ack_timeout_ms: settings.ack_timeout_millis,
            attempts_max: settings.attempts_max,
            parked_max: settings.parked_max,
            coordinator: group.coordinator,
            epoch: group.epoch,
            lag_events: group.lag_events,
            lag_is_partial: group.lag_is_partial,
            lag_seconds: group.lag_millis as f64 / 1_000.0,
            deleted_events: group.deleted_events,
            last_error: Some(group.last_error).filter(|error| !error.is_empty()),
            members: group.members.into_iter().map(member).collect(),
            parked: blocked("parked", group.parked),
            failing: blocked("failing", group.failing),
            advice,
        }
    }

    /// The event at which an id is parked or failing.
    pub(super) fn waits_at(&self, persistence_id: &str) -> Option<u64> {
        self.blocked().find(|blocked| blocked.persistence_id == persistence_id).map(|blocked| blocked.sequence_number)
    }

    fn blocked(&self) -> impl Iterator<Item = &BlockedView> {
        self.parked.iter().chain(&self.failing)
    }

    fn lag_events(&self) -> String {
        format!("{}{}", if self.lag_is_partial { "at least " } else { "" }, self.lag_events)
    }

    pub(super) fn show(&self, options: &GlobalOptions) -> anyhow::Result<()> {
        let ack_timeout = humantime::format_duration(Duration::from_millis(self.ack_timeout_ms));
        let mut fields = vec![
            ("group", self.name.clone()),
            ("events", filter(self.tag.as_deref(), &self.prefix)),
            ("state", self.state.to_owned()),
            ("lag", format!("{} event(s), {:.1} s", self.lag_events(), self.lag_seconds)),
            ("deleted", format!("{} event(s) before delivery", self.deleted_events)),
            ("ack timeout", ack_timeout.to_string()),
            ("attempts", self.attempts_max.to_string()),
            ("parked ids", format!("{} of at most {}", self.parked.len(), self.parked_max)),
            ("coordinator", format!("node {}", self.coordinator)),
        ];
        fields.extend(self.last_error.clone().map(|error| ("last error", error)));
        options.output.record_or_lines(self, &Vec::from_iter(fields.iter().map(|(name, value)| format!(" {name:13}{value}"))))?;
        if options.output == Format::Json {
            return Ok(());
        }
        section(&self.members)?;
        section(&Vec::from_iter(self.blocked()))?;
        self.advice.iter().try_for_each(|Advice { why, command }| {
            line(format_args!(
                "
{}
  {}",
                one_line(why),
                one_line(&options.suggest(command, &[]))
            ))
        })
    }
}

fn section(rows: &[impl Row]) -> anyhow::Result<()> {
    if rows.is_empty() { Ok(()) } else { line(format_args!("")).and_then(|()| Format::Table.rows(rows)) }
}

/// Describes the events of a group.
pub(super) fn filter(tag: Option<&str>, prefix: &str) -> String {
    match (tag, prefix) {
        (None, "") => "all events".to_owned(),
        (None, prefix) => format!("prefix {prefix:?}"),
        (Some(tag), "") => format!("tag {tag:?}"),
        (Some(tag), prefix) => format!("tag {tag:?} and prefix {prefix:?}"),
    }
}

impl Row for GroupView {
    const COLUMNS: &'static [&'static str] = &["group", "state", "members", "lag events", "lag seconds", "parked", "events"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.state.to_owned(),
            self.members.len().to_string(),
            self.lag_events(),
            format!("{:.1}", self.lag_seconds),
            self.parked.len().to_string(),
            filter(self.tag.as_deref(), &self.prefix),
        ]
    }
}

impl Row for MemberView {
    const COLUMNS: &'static [&'static str] = &["member", "slices", "unanswered batches", "acknowledged events", "failed batches"];

    fn cells(&self) -> Vec<String> {
        let name = if self.name.is_empty() { "-" } else { &self.name };
        let counts = [self.slices.into(), self.unanswered_batches.into(), self.acknowledged_events, self.failed_batches];
        std::iter::once(name.to_owned()).chain(counts.map(|count| count.to_string())).collect()
    }
}

impl Row for &BlockedView {
    const COLUMNS: &'static [&'static str] = &["persistence id", "event", "state", "error"];

    fn cells(&self) -> Vec<String> {
        let (first, last) = (self.sequence_number, self.last_sequence_number);
        let events = if last > first { format!("{first} to {last}") } else { first.to_string() };
        vec![self.persistence_id.clone(), events, self.state.to_owned(), self.error.clone()]
    }
}
