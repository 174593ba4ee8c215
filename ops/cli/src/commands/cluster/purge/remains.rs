//! The part of a purge's report that is about the journals: what it covers, and what it keeps although readers do not see it.

use cairn_api::v1::PurgeResponse;
use serde::Serialize;

/// The field names are a stable interface. Each list names the first few of what the number before it counts.
#[derive(Default, Serialize)]
pub(super) struct Remains {
    journals_with_removed_events: u64,
    replaced_events: u64,
    journals_with_deleted_events: u64,
    deleted_events: Vec<Deleted>,
    skipped_events: u64,
    first_skipped_events: Vec<Skipped>,
    error_texts: u64,
    first_error_texts: Vec<ErrorText>,
}

#[derive(Serialize)]
struct Deleted {
    persistence_id: String,
    from: i64,
    to: i64,
}

#[derive(Serialize)]
struct Skipped {
    persistence_id: String,
    sequence_number: i64,
}

#[derive(Serialize)]
struct ErrorText {
    group: String,
    persistence_id: String,
}

impl From<PurgeResponse> for Remains {
    fn from(response: PurgeResponse) -> Self {
        let (deleted, skipped) = (response.deleted_events.into_iter(), response.first_skipped_events.into_iter());
        let texts = response.first_error_texts.into_iter();
        Self {
            journals_with_removed_events: response.journals_with_removed_events,
            replaced_events: response.replaced_events,
            journals_with_deleted_events: response.journals_with_deleted_events,
            deleted_events: deleted.map(|it| Deleted { persistence_id: it.persistence_id, from: it.from, to: it.to }).collect(),
            skipped_events: response.skipped_events,
            first_skipped_events: skipped
                .map(|it| Skipped { persistence_id: it.persistence_id, sequence_number: it.sequence_number })
                .collect(),
            error_texts: response.error_texts,
            first_error_texts: texts.map(|it| ErrorText { group: it.group, persistence_id: it.persistence_id }).collect(),
        }
    }
}

impl Remains {
    /// The sum of all its numbers.
    pub(super) fn count(&self) -> u64 {
        let kept = self.journals_with_deleted_events + self.skipped_events + self.error_texts;
        kept + self.journals_with_removed_events + self.replaced_events
    }

    pub(super) fn covered(&self) -> String {
        let Self { journals_with_removed_events: journals, replaced_events: replaced, .. } = self;
        format!(
            "what the nodes' files still hold of the permanently deleted events of {journals} journal(s), of the originals of \
             {replaced} replaced event(s), and of deleted snapshots"
        )
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let (journals, skipped, texts) = (self.journals_with_deleted_events, self.skipped_events, self.error_texts);
        let range = |Deleted { persistence_id, from, to }: &Deleted| format!("{persistence_id}: events {from} to {to}");
        let event = |Skipped { persistence_id, sequence_number }: &Skipped| format!("{persistence_id}: event {sequence_number}");
        let parked = |ErrorText { group, persistence_id }: &ErrorText| format!("{persistence_id}: group {group}");
        [
            section(
                format!(
                    "Logically deleted events remain in {journals} journal(s). To erase them, delete them with --permanent and \
                     purge again:"
                ),
                journals,
                self.deleted_events.iter().map(range).collect(),
                "in `cairn journal ls`, their `deleted to` is above their `removed to`",
            ),
            section(
                format!(
                    "{skipped} skipped event(s) remain. Unless you have replaced one, it holds its original data. To erase that, \
                     replace the event or delete it with --permanent, and purge again:"
                ),
                skipped,
                self.first_skipped_events.iter().map(event).collect(),
                "`cairn journal export` marks all of them",
            ),
            section(
                format!(
                    "{texts} error text(s) of parked ids are stored, which may quote their events. A purge erases one only if \
                     its event is permanently deleted or replaced:"
                ),
                texts,
                self.first_error_texts.iter().map(parked).collect(),
                "`cairn consumer show` lists those of a group",
            ),
        ]
        .concat()
    }
}

fn section(heading: String, count: u64, named: Vec<String>, where_more_are: &str) -> Vec<String> {
    if count == 0 {
        return Vec::new();
    }
    let more = (count > named.len() as u64).then(|| format!("and more: {where_more_are}"));
    [heading].into_iter().chain(named.into_iter().chain(more).map(|line| format!("  {line}"))).collect()
}
