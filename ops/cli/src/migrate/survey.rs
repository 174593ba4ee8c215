//! The first look at both sides, which finds what a run will copy and delete. It changes nothing, so a dry run is a survey that
//! also reads every row.

use cairn_client::Cairn;
use cairn_machine::{Criteria, OffsetRange, SequenceNumber};
use futures::TryStreamExt;
use indicatif::ProgressBar;
use serde::Serialize;
use sqlx::AssertSqlSafe;

use super::journals::{Journals, Pair};
use super::obstacles::Obstacles;
use super::schema::Layout;
use super::source::Source;
use super::{READS_MAX, missing_deletion, recorded_sources, rows};
use crate::exit::{Exit, ExitError};
use crate::import::{Input, Observer};

/// Journals for which one query finds the first missing event.
const JOURNALS_PER_QUERY: usize = 10_000;
/// Journals without a snapshot that a run names. A dry run names all.
const NAMED_MAX: u64 = 10;

/// What a run and a dry run both print. The names are a stable interface.
#[derive(Debug, Serialize)]
pub struct Account {
    layout: Layout,
    tables: String,
    /// Those with rows that resemble persistence data.
    tables_left_out: Option<String>,
    old_snapshots_left_out: u64,
    /// Journals whose first events are deleted, and that have no snapshot to cover them.
    journals_without_snapshot: u64,
    /// Journals of earlier runs whose rows are all gone.
    pub(super) missing_journals_deleted: u64,
    /// Events of earlier runs that readers no longer see.
    events_deleted: u64,
    /// Events of earlier runs that are removed, whether or not they were deleted before.
    events_deleted_permanently: u64,
    snapshots_deleted: u64,
    /// Events and durable states that were written after the point.
    pub left_for_next_run: u64,
}

/// What a survey finds.
pub(super) struct Survey {
    pub account: Account,
    /// No missing event has a lower key.
    pub first_key: Option<i64>,
    /// Covers [`Summary::swapped`](super::journals::Summary::swapped) of all journals.
    pub swapped: Option<OffsetRange>,
    /// Whether an earlier run has copied events.
    pub is_begun: bool,
    /// An upper bound, because numbers may have gaps.
    pub missing_events: u64,
    pub journals: u64,
    /// Journals whose marks in the source are ahead of the cluster's. Copying their events may already raise them.
    pub journals_lacking_marks: u64,
    pub states: u64,
    pub snapshots: u64,
}

/// The result of a dry run. The names are a stable interface.
#[derive(Debug, Serialize)]
pub struct DryRun {
    dry_run: bool,
    #[serde(flatten)]
    account: Account,
    journals: u64,
    events: u64,
    durable_states: u64,
    snapshots: u64,
    /// How many were printed.
    pub obstacles: u64,
    /// The exit code with which a run would stop.
    #[serde(skip)]
    pub exit: Option<Exit>,
}

/// Prints every obstacle, and counts what the source has and what a run would delete.
///
/// # Errors
/// If either side fails.
pub async fn dry_run(source: &Source, cairn: &Cairn, deletes_missing: bool) -> anyhow::Result<DryRun> {
    let (obstacles, schema) = (Obstacles { is_dry_run: true, ..Obstacles::default() }, &source.schema);
    let mut journals = Journals::open(source, &obstacles).await?;
    let Survey { account, journals, .. } =
        survey(source, cairn, &mut journals, deletes_missing, &obstacles, &ProgressBar::hidden()).await?;
    if recorded_sources(cairn).await?.iter().any(|info| info.source.name == source.writer && info.disorder_from.is_some()) {
        obstacles.report(disorder())?;
    }
    let mut reader = source.reader().await?;
    // Any order will do, and a sort would write the payloads to the database's disk.
    let (all, unsorted) = (|| i64::MIN + 1..=i64::MAX, "NULL::int4");
    Ok(DryRun {
        dry_run: true,
        account,
        journals,
        events: obstacles.check_rows(rows::writes(&mut reader, &schema.events, all(), unsorted)).await?,
        durable_states: obstacles.check_rows(rows::writes(&mut reader, &schema.states, all(), unsorted)).await?,
        snapshots: obstacles.check_rows(rows::snapshots(&mut reader, &schema.snapshots)).await?,
        obstacles: obstacles.count.get(),
        exit: obstacles.exit.get(),
    })
}

/// The error of every run since one stored a row out of order.
pub fn disorder() -> ExitError {
    let message = "the source has gained events before some that were already copied, so a projection could miss them; \
                   stop the application, and migrate into an empty cluster";
    ExitError::new(Exit::Rejected, message)
}

/// Changes nothing, so a refusal comes before the first write.
pub(super) async fn survey(
    source: &Source,
    cairn: &Cairn,
    journals: &mut Journals<'_>,
    deletes_missing: bool,
    obstacles: &Obstacles,
    bar: &ProgressBar,
) -> anyhow::Result<Survey> {
    let mut survey = Survey::new(source, &obstacles.check_tables(source).await?);
    let mut reader = source.reader().await?;
    let query = format!(
        "SELECT min(key) FROM ({}) e JOIN unnest($1::text[], $2::int8[]) AS copied (id, highest) USING (id) WHERE number > highest",
        source.schema.events
    );
    let with_deletions = |pair: Pair| async move { anyhow::Ok((Deletions::of(cairn, &pair).await?, pair)) };
    let mut groups = journals.pairs(cairn).await?.map_ok(with_deletions).try_buffered(READS_MAX).try_chunks(JOURNALS_PER_QUERY);
    while let Some(pairs) = groups.try_next().await.map_err(|error| error.1)? {
        let (mut ids, mut numbers, mut keys) = (Vec::new(), Vec::new(), Vec::from_iter(survey.first_key));
        for (deletions, pair) in &pairs {
            let (summary, highest) = (&pair.source, pair.head().highest);
            survey.count(pair, deletions);
            if deletions.is_of_missing_journal && !deletes_missing {
                let message = format!(
                    "the source has no row of {:?}, which an earlier run copied; if this is the same database and the application \
                     has removed it, pass --delete-missing",
                    pair.id
                );
                obstacles.report(ExitError::new(Exit::Rejected, message))?;
            } else if deletions.is_of_missing_journal && obstacles.is_dry_run {
                let Deletions { removed, snapshots, .. } = deletions;
                bar.incomplete(
                    &pair.id,
                    &format!("--delete-missing would delete {removed} event(s) and {snapshots} snapshot(s)"),
                );
            }
            if obstacles.is_dry_run {
                check_nothing_is_lost(pair).or_else(|lost| obstacles.report(lost))?;
            }
            if summary.snapshots.last().copied().unwrap_or_default() < summary.deleted_to {
                survey.account.journals_without_snapshot += 1;
                if obstacles.is_dry_run || survey.account.journals_without_snapshot <= NAMED_MAX {
                    let deleted_to = summary.deleted_to;
                    bar.incomplete(
                        &pair.id,
                        &format!("the source has deleted events 1 to {deleted_to}, and no snapshot covers them"),
                    );
                }
            }
            if highest < summary.last {
                survey.missing_events += summary.last.0 - highest.max(summary.removed_to).0;
                if highest < summary.first {
                    keys.push(summary.first_key);
                } else {
                    ids.push(pair.id.as_str());
                    numbers.push(highest.to_wire());
                }
            }
        }
        if !ids.is_empty() {
            keys.push(sqlx::query_scalar(AssertSqlSafe(&*query)).bind(ids).bind(numbers).fetch_one(&mut reader).await?);
        }
        survey.first_key = keys.into_iter().min();
    }
    Ok(survey)
}

/// Refuses a journal of which the cluster has deleted more than the source. A run finds that when it compares both sides.
fn check_nothing_is_lost(pair: &Pair) -> Result<(), ExitError> {
    let (source, head) = (&pair.source, pair.head());
    if source.first.0 == 0 || (head.deleted_to <= source.deleted_to && head.removed_to <= source.removed_to) {
        return Ok(());
    }
    let (id, to) = (&pair.id, head.deleted_to);
    let message =
        format!("the cluster has deleted events of {id:?} up to {to} that the source has; migrate into an empty cluster");
    Err(ExitError::new(Exit::Rejected, message))
}

impl Survey {
    fn new(source: &Source, left_out: &[String]) -> Self {
        let account = Account {
            layout: source.schema.layout,
            tables: super::tables::list(&Vec::from_iter(&source.schema.tables)),
            tables_left_out: (!left_out.is_empty()).then(|| left_out.join(", ")),
            old_snapshots_left_out: 0,
            journals_without_snapshot: 0,
            missing_journals_deleted: 0,
            events_deleted: 0,
            events_deleted_permanently: 0,
            snapshots_deleted: 0,
            left_for_next_run: 0,
        };
        Self {
            account,
            first_key: None,
            swapped: None,
            is_begun: false,
            missing_events: 0,
            journals: 0,
            journals_lacking_marks: 0,
            states: 0,
            snapshots: 0,
        }
    }

    fn count(&mut self, pair: &Pair, deletions: &Deletions) {
        let (summary, head, account) = (&pair.source, pair.head(), &mut self.account);
        let lacks_marks = head.deleted_to < summary.deleted_to || head.removed_to < summary.removed_to;
        self.journals_lacking_marks += u64::from(lacks_marks && summary.later_rows == 0);
        self.is_begun |= pair.head().highest.0 > 0;
        self.swapped = self.swapped.into_iter().chain(summary.swapped).reduce(OffsetRange::join);
        self.journals += 1;
        self.states += u64::from(summary.is_state);
        self.snapshots += summary.snapshots.len() as u64;
        account.old_snapshots_left_out += summary.snapshots_left_out;
        account.left_for_next_run += summary.later_rows;
        account.missing_journals_deleted += u64::from(deletions.is_of_missing_journal);
        account.events_deleted += deletions.deleted;
        account.events_deleted_permanently += deletions.removed;
        account.snapshots_deleted += deletions.snapshots;
    }
}

/// What a run deletes of that which earlier runs copied into a journal.
#[derive(Default)]
struct Deletions {
    deleted: u64,
    removed: u64,
    snapshots: u64,
    is_of_missing_journal: bool,
}

impl Deletions {
    async fn of(cairn: &Cairn, pair: &Pair) -> anyhow::Result<Self> {
        let (mut counts, head) = (Self::default(), pair.head());
        if pair.target.is_none() {
            return Ok(counts);
        }
        counts.snapshots = removed_snapshots(cairn, pair).await?.len() as u64;
        let mut inputs = missing_deletion(cairn, pair).await?;
        counts.is_of_missing_journal = !pair.source.exists && (counts.snapshots > 0 || !inputs.is_empty());
        let Some(Input::Deletion(marks)) = inputs.pop() else { return Ok(counts) };
        // Numbers may have gaps, so only reading tells how many there are.
        let after = if marks.removed_to > head.removed_to { head.removed_to } else { head.deleted_to };
        let numbers = after.0 + 1..=marks.deleted_to.min(head.highest).0;
        if !numbers.is_empty() {
            let mut replay = cairn.journal_of(pair.id.clone()).replay(numbers).include_deleted().start();
            while let Some(stored) = replay.next().await? {
                counts.deleted += u64::from(!stored.deleted);
                counts.removed += u64::from(stored.event.sequence_number <= marks.removed_to);
            }
        }
        Ok(counts)
    }
}

/// The cluster's snapshots of a journal that the source no longer has.
pub(super) async fn removed_snapshots(cairn: &Cairn, pair: &Pair) -> anyhow::Result<Vec<SequenceNumber>> {
    if pair.target.as_ref().is_none_or(|listing| listing.snapshots == 0) {
        return Ok(Vec::new());
    }
    let stored = cairn.journal_of(pair.id.clone()).snapshots(Criteria::LATEST).await?;
    let numbers = stored.into_iter().map(|snapshot| snapshot.sequence_number);
    Ok(numbers.filter(|number| pair.source.snapshots.binary_search(number).is_err()).collect())
}
