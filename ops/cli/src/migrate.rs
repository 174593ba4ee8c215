//! Migration from PostgreSQL. A run reads the [source] as of one moment, copies what the cluster lacks, and [compares](verify).
//!
//! Invariants
//! - A run keeps no state of its own. It finds where to continue from both sides, so it can be interrupted at any time.
//! - Events are stored in the source's order, and only up to a point below which no transaction can still commit.
//! - Whatever resembles persistence data is copied and compared, or [named](tables). A doubt is an [obstacle](obstacles).
//! - Each event is stored with its offset in the source, by which the cluster notices and remembers a disorder.
//! - Only journals whose writer is this source's are changed.
//! - One run at a time holds the source's lock. It reads the cluster, [confirms](Source::confirm) the lock, and only then changes
//!   what it has read. So a run that has lost the lock never takes the work of a later one for outdated.

pub mod connection;
mod journals;
mod obstacles;
pub mod offsets;
mod recording;
mod rows;
pub mod schema;
pub mod source;
pub mod survey;
pub mod tables;
mod tunnel;
mod verify;

use std::cell::Cell;

use anyhow::Context;
use cairn_client::internals::with_saves_read;
use cairn_client::{Cairn, Deletion, Error, Journal, NewSnapshot, SourceKind};
use cairn_machine::{Criteria, Event, Origin, PersistenceId, SequenceNumber, StoredEvent};
use futures::{Stream, TryStreamExt, stream};
use indicatif::ProgressBar;
use serde::Serialize;

use crate::import::snapshots::{self, Found};
use crate::import::{self, ImportSettings, Imported, Input, InputDeletion, InputWrite, difference};
use crate::progress;
use journals::{Journals, Pair};
use obstacles::Obstacles;
use offsets::Subject;
pub use recording::recorded_sources;
use schema::{STATE, STATE_DELETED};
use source::Source;
use survey::{Account, Survey, removed_snapshots, survey};

/// Journals that are read concurrently. Each may buffer a page of events.
const READS_MAX: usize = 128;

/// The result of a run. The names are a stable interface.
#[derive(Debug, Serialize)]
pub struct Migrated {
    /// What the survey found.
    #[serde(flatten)]
    pub account: Account,
    events_stored: u64,
    durable_states_stored: u64,
    snapshots_stored: u64,
    journals_with_new_deletions: u64,
    journals_compared: u64,
    events_compared: u64,
    /// Journals in which the two sides differ.
    pub different_journals: u64,
    /// Places where a shard's order departs from the source's. It is at least 1 if an earlier run found one.
    pub out_of_order: u64,
    /// The cluster's name for the source. `None` if the cluster does not have its offsets.
    source: Option<String>,
}

struct Run<'a> {
    source: &'a Source,
    cairn: &'a Cairn,
    /// The query for events, with keys that never decrease within a journal.
    events: String,
    survey: Survey,
    stores_offsets: bool,
}

/// Brings the cluster up to the source's point. Differences that remain are printed and counted. Journals that the source lacks
/// entirely need `deletes_missing`, because a clone of the database has the same identity.
///
/// # Errors
/// If either side fails, the cluster has other writers, or Cairn cannot store a row. The run is safe to repeat.
pub async fn migrate(source: &Source, cairn: &Cairn, deletes_missing: bool) -> anyhow::Result<Migrated> {
    let obstacles = Obstacles::default();
    let mut journals = Journals::open(source, &obstacles).await?;
    let surveying = async |bar: &ProgressBar| survey(source, cairn, &mut journals, deletes_missing, &obstacles, bar).await;
    let survey = shown(progress::spinner("survey"), surveying).await?;
    let events = &source.schema.events;
    let events = if survey.swapped.is_some() { rows::with_due_keys(events) } else { events.clone() };
    let stores_offsets = recording::is_possible(cairn, source, survey.is_begun).await?;
    let run = Run { source, cairn, events, survey, stores_offsets };
    let Survey { missing_events, states, snapshots, journals: count, .. } = run.survey;
    let events = shown(progress::bar("events", missing_events), async |bar| run.copy_events(bar).await).await?;
    let states = shown(progress::bar("states", states), async |bar| run.copy_states(bar).await).await?;
    let deleted = shown(progress::bar("deletions", count), async |bar| run.delete(&mut journals, bar).await).await?;
    let snapshots_stored = shown(progress::bar("snapshots", snapshots), async |bar| run.copy_snapshots(bar).await).await?;
    let verified = shown(progress::bar("compare", count), async |bar| verify::verify(&run, &mut journals, bar).await).await?;
    source.confirm().await?;
    Ok(Migrated {
        account: run.survey.account,
        events_stored: events.stored,
        durable_states_stored: states.stored,
        snapshots_stored,
        journals_with_new_deletions: run.survey.journals_lacking_marks + deleted,
        journals_compared: verified.journals,
        events_compared: verified.events,
        different_journals: verified.different_journals,
        out_of_order: events.out_of_order,
        source: stores_offsets.then(|| source.writer.as_str().to_owned()),
    })
}

/// Shows `bar` during a stage.
async fn shown<T>(bar: ProgressBar, stage: impl AsyncFnOnce(&ProgressBar) -> anyhow::Result<T>) -> anyhow::Result<T> {
    let result = stage(&bar).await;
    bar.finish_and_clear();
    result.map_err(|error| error.downcast().map_or_else(|other| other, |rows::BadRow(row)| obstacles::with_hint(&row).into()))
}

impl Run<'_> {
    /// `rows` tells that the inputs are all missing rows of that subject, up to the point.
    async fn import(
        &self,
        inputs: impl Stream<Item = anyhow::Result<Input>>,
        rows: Option<Subject>,
        bar: &ProgressBar,
    ) -> anyhow::Result<Imported> {
        let source = rows.filter(|_| self.stores_offsets).map(|subject| recording::named(self.source, subject));
        let writer = self.source.writer.clone();
        let settings = ImportSettings { writer, appends: true, stores_origins: true, source, ..ImportSettings::new() };
        let confirm = async || self.source.confirm().await;
        let mut imported = import::import_confirmed(inputs, self.cairn, &settings, bar, confirm).await?;
        if let Some(named) = settings.source.as_ref().filter(|_| imported.incomplete_journals == 0) {
            if let Some(range) = self.survey.swapped.filter(|_| named.kind == SourceKind::EventNumbers) {
                self.cairn.record_swapped(named, range).await?;
            }
            let point = if rows == Some(Subject::Events) { self.source.point.events } else { self.source.point.states };
            imported.out_of_order = imported.out_of_order.max(recording::finish(self.cairn, named, point).await?.into());
        }
        Ok(imported)
    }

    async fn copy_events(&self, bar: &ProgressBar) -> anyhow::Result<Imported> {
        // A cluster without the offsets does not remember a disorder, so the order of all events is compared again.
        let compares_all = self.survey.is_begun && !self.stores_offsets;
        let Some(first_key) = compares_all.then_some(i64::MIN + 1).or(self.survey.first_key) else {
            return self.import(stream::empty(), Some(Subject::Events), bar).await;
        };
        let mut reader = self.source.reader().await?;
        let writes = rows::writes(&mut reader, &self.events, first_key..=self.source.point.events, rows::IN_ORDER);
        self.import(writes.inspect_ok(|_| bar.inc(1)).map_ok(Input::Write), Some(Subject::Events), bar)
            .await
            .context("copy the events")
    }

    async fn copy_states(&self, bar: &ProgressBar) -> anyhow::Result<Imported> {
        let mut reader = self.source.reader().await?;
        let rows = (self.survey.states > 0).then_some(Subject::States);
        self.import(self.changed_states(&mut reader, bar).map_ok(Input::Write), rows, bar)
            .await
            .context("copy the durable states")
    }

    /// The durable states that the cluster lacks. One that was deleted and created again gets the cluster's next revision.
    fn changed_states(
        &self,
        reader: &mut sqlx::PgConnection,
        bar: &ProgressBar,
    ) -> impl Stream<Item = anyhow::Result<InputWrite>> {
        let states = rows::writes(reader, &self.source.schema.states, i64::MIN + 1..=self.source.point.states, rows::IN_ORDER);
        let compare = move |mut state: InputWrite| async move {
            bar.inc(1);
            if let Some(last) = last_event(self.cairn, &state.persistence_id).await?
                && last.event.sequence_number >= state.first()
            {
                state.events[0].sequence_number = last.event.sequence_number;
                if difference(&last, &state.events[0], &state.origins[0]).is_none() {
                    return Ok(None);
                }
                state.events[0].sequence_number.0 += 1;
            }
            Ok(Some(state))
        };
        states.map_ok(compare).try_buffered(READS_MAX).try_filter_map(|changed| std::future::ready(Ok(changed)))
    }

    /// Deletes the snapshots and the events of earlier runs that the source has deleted, and sets the remaining marks.
    /// Returns the number of such journals without marks in the source: durable states, and those whose rows are all gone.
    async fn delete(&self, journals: &mut Journals<'_>, bar: &ProgressBar) -> anyhow::Result<u64> {
        let unmarked = &Cell::new(0);
        let prepare = |pair: Pair| async move {
            bar.inc(1);
            let journal = self.cairn.journal_of(pair.id.clone());
            // A snapshot alone would not make the journal this source's.
            if pair.target.is_none() && !pair.source.snapshots.is_empty() {
                self.source.confirm().await?;
                journal.claim_as(self.source.writer.clone()).await?;
            }
            let mut inputs = missing_deletion(self.cairn, &pair).await?;
            unmarked.update(|count| count + u64::from(!inputs.is_empty() && pair.source.deleted_to.0 == 0));
            if pair.source.exists {
                let removed = removed_snapshots(self.cairn, &pair).await?;
                if !removed.is_empty() {
                    let journal = self.confirmed(&journal).await?;
                    for number in removed {
                        journal.delete_snapshot(number, None).await?;
                    }
                }
            } else {
                // A durable state gets its last revision here, and `delete_missing` does the rest.
                inputs.retain(|input| matches!(input, Input::Write(_)));
            }
            anyhow::Ok(stream::iter(inputs.into_iter().map(Ok)))
        };
        let inputs = journals.pairs(self.cairn).await?.map_ok(prepare).try_buffered(READS_MAX).try_flatten();
        self.import(inputs, None, bar).await.context("apply the deletions")?;
        if self.survey.account.missing_journals_deleted > 0 {
            let all = journals.pairs(self.cairn).await?;
            all.try_for_each_concurrent(READS_MAX, |pair| self.delete_missing(pair))
                .await
                .context("delete the missing journals")?;
        }
        Ok(unmarked.get())
    }

    /// Empties a journal that the source lacks. The operator decided that, so it goes into the audit trail.
    async fn delete_missing(&self, pair: Pair) -> anyhow::Result<()> {
        if pair.source.exists {
            return Ok(());
        }
        let newest = removed_snapshots(self.cairn, &pair).await?.into_iter().max();
        let deletion = missing_deletion(self.cairn, &pair).await?.pop();
        self.source.confirm().await?;
        let maintenance = self.cairn.maintenance();
        if let Some(sequence_number_max) = newest {
            maintenance.delete_snapshots(&pair.id, Criteria { sequence_number_max, ..Criteria::LATEST }, false).await?;
        }
        if let Some(Input::Deletion(marks)) = deletion {
            maintenance.delete_events(&pair.id, marks.removed_to, Deletion::Permanent, false).await?;
        }
        Ok(())
    }

    /// Returns how many were new or changed.
    async fn copy_snapshots(&self, bar: &ProgressBar) -> anyhow::Result<u64> {
        let (mut reader, mut stored) = (self.source.reader().await?, 0);
        let copy = async |id: PersistenceId, snapshot: NewSnapshot| {
            let (journal, number) = (self.cairn.journal_of(id.clone()), snapshot.sequence_number);
            let is_new = snapshots::compare(&journal, &snapshot).await? != Found::Same;
            if is_new {
                self.save(&journal, snapshot).await.with_context(|| format!("copy snapshot {number} of {id:?}"))?;
            }
            bar.inc(1);
            Ok(is_new)
        };
        let all = rows::snapshots(&mut reader, &self.source.schema.snapshots);
        snapshots::for_each(all, copy, |is_new| stored += u64::from(is_new)).await?;
        Ok(stored)
    }

    async fn save(&self, journal: &Journal, snapshot: NewSnapshot) -> anyhow::Result<()> {
        loop {
            match self.confirmed(journal).await?.save_snapshot(snapshot.clone()).await {
                // Other saves came first. They are not those of a later run if the lock is confirmed again.
                Err(Error::Forgotten | Error::Overtaken { .. }) => {}
                saved => return Ok(saved.map(drop)?),
            }
        }
    }

    /// A handle that changes only snapshots from before a moment at which this run held the lock, however late its commands
    /// arrive. It is fenced once an application has taken over the journal.
    async fn confirmed(&self, journal: &Journal) -> anyhow::Result<Journal> {
        let saves = journal.highest().await?.saves;
        self.source.confirm().await?;
        Ok(with_saves_read(&journal.on_behalf_of(&self.source.writer, None), saves))
    }
}

async fn last_event(cairn: &Cairn, id: &PersistenceId) -> Result<Option<StoredEvent>, Error> {
    cairn.journal_of(id.clone()).read(..).last(1).start().next().await
}

/// What gives a journal the source's deletion marks and highest number. It is empty if the journal has them.
async fn missing_deletion(cairn: &Cairn, pair: &Pair) -> anyhow::Result<Vec<Input>> {
    let (source, head, mut inputs) = (&pair.source, pair.head(), Vec::new());
    let (mut deleted_to, mut removed_to) = (source.deleted_to, source.removed_to);
    let earlier_revisions = SequenceNumber(head.highest.0.saturating_sub(1));
    if source.later_rows > 0 {
        // The marks may cover events that are not copied yet.
        return Ok(inputs);
    } else if source.is_state {
        (deleted_to, removed_to) = (earlier_revisions, earlier_revisions);
    } else if source.last.max(deleted_to).0 == 0 && head.removed_to < head.highest {
        // The source has removed all rows.
        removed_to = match last_event(cairn, &pair.id).await?.map(|last| last.event) {
            Some(last) if last.adapter_manifest == STATE_DELETED => earlier_revisions,
            Some(Event { adapter_manifest, tags, .. }) if adapter_manifest == STATE => {
                let (sequence_number, adapter_manifest) = (SequenceNumber(head.highest.0 + 1), STATE_DELETED.to_owned());
                let deletion = Event { sequence_number, adapter_manifest, tags, ..Event::default() };
                inputs.push(Input::Write(InputWrite::new(pair.id.clone(), vec![deletion], vec![Origin::default()])?));
                head.highest
            }
            _ => head.highest,
        };
        deleted_to = removed_to;
    }
    if head.deleted_to < deleted_to || head.removed_to < removed_to {
        inputs.push(Input::Deletion(InputDeletion::new(pair.id.clone(), deleted_to, removed_to)));
    }
    Ok(inputs)
}
