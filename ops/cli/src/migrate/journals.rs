//! Lists the journals of both sides together. The database keeps the list, so memory does not grow with it.

use std::cmp::Ordering;

use cairn_client::{Cairn, HighestReply, Listing};
use cairn_machine::{OffsetRange, PersistenceId, SequenceNumber, WriterId};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, PgConnection, Row, raw_sql};

use super::obstacles::Obstacles;
use super::rows::{DUE, SNAPSHOTS_COPIED_MAX, number};
use super::source::{Source, WRITER_PREFIX};
use crate::exit::{Exit, ExitError};

/// What the source has of a journal. Absent numbers are 0.
#[derive(Debug, Default)]
pub struct Summary {
    /// Whether any table has a row of it.
    pub exists: bool,
    /// Its first event, which may be deleted.
    pub first: SequenceNumber,
    /// The key of that event.
    pub first_key: i64,
    /// Its last event up to the point.
    pub last: SequenceNumber,
    /// The marks that it must have, unless it is a durable state or has later rows.
    pub deleted_to: SequenceNumber,
    /// See `deleted_to`.
    pub removed_to: SequenceNumber,
    /// Its events or durable states after the point.
    pub later_rows: u64,
    /// Covers the keys that are after one of its events and before an earlier one. `None` if its keys never decrease.
    pub swapped: Option<OffsetRange>,
    /// Whether it is a durable state.
    pub is_state: bool,
    /// The snapshots to copy, in increasing order.
    pub snapshots: Vec<SequenceNumber>,
    /// The older snapshots.
    pub snapshots_left_out: u64,
}

/// A journal that the source has, or had in an earlier run.
#[derive(Debug)]
pub struct Pair {
    /// Its id.
    pub id: PersistenceId,
    /// The source's side.
    pub source: Summary,
    /// The cluster's side.
    pub target: Option<Listing>,
}

impl Pair {
    /// The cluster's numbers, which are 0 if it lacks the journal.
    pub fn head(&self) -> HighestReply {
        self.target.as_ref().map(|listing| listing.known.clone()).unwrap_or_default()
    }
}

/// A cursor over the source's journals.
pub struct Journals<'o> {
    connection: PgConnection,
    writer: WriterId,
    obstacles: &'o Obstacles,
}

impl<'o> Journals<'o> {
    /// Declares the cursor.
    ///
    /// # Errors
    /// If the database fails.
    pub async fn open(source: &Source, obstacles: &'o Obstacles) -> anyhow::Result<Self> {
        let (schema, point) = (&source.schema, source.point);
        let declare = format!(
            "DECLARE journals SCROLL CURSOR FOR
             SELECT convert_from(id, 'UTF8') AS name, * FROM (
                SELECT id, min(number) AS first, min(key) AS first_key, max(number) FILTER (WHERE due <= {last}) AS last,
                    max(number) AS highest, count(*) FILTER (WHERE due > {last}) AS later,
                    min(key) FILTER (WHERE due > key) AS first_swapped, max(due - 1) FILTER (WHERE due > key) AS last_swapped,
                    min(number) FILTER (WHERE NOT deleted) AS first_live, max(number) FILTER (WHERE deleted) AS last_deleted,
                    bool_or(key IS NULL OR number IS NULL OR number = 0) AS is_incomplete, min(number) FILTER (WHERE number = previous) AS repeated
                FROM (SELECT convert_to(id, 'UTF8') AS id, number, key, coalesce(deleted, false) AS deleted, {DUE} AS due,
                    lag(number) OVER (PARTITION BY convert_to(id, 'UTF8') ORDER BY number) AS previous FROM ({events}) e) e GROUP BY 1) e
             FULL JOIN (SELECT convert_to(id, 'UTF8') AS id, max(number) AS marker FROM ({markers}) m GROUP BY 1) m USING (id)
             FULL JOIN (SELECT convert_to(id, 'UTF8') AS id, count(*) AS states, count(*) FILTER (WHERE key > {last_state}) AS later_states,
                bool_or(key IS NULL) AS is_incomplete_state
                FROM ({states}) d GROUP BY 1) d USING (id)
             FULL JOIN (SELECT convert_to(id, 'UTF8') AS id, count(*) AS all_snapshots,
                (array_agg(number ORDER BY number DESC))[1:{SNAPSHOTS_COPIED_MAX}] AS snapshots FROM ({snapshots}) s GROUP BY 1) s USING (id)
             ORDER BY id",
            last = point.events,
            last_state = point.states,
            events = schema.events,
            markers = schema.markers,
            states = schema.states,
            snapshots = schema.snapshots,
        );
        let mut connection = source.reader().await?;
        raw_sql(AssertSqlSafe(format!("SET LOCAL cursor_tuple_fraction = 1; {declare}"))).execute(&mut connection).await?;
        Ok(Self { connection, writer: source.writer.clone(), obstacles })
    }

    /// Streams the journals from the start, with the cluster's current state. It reports those that Cairn cannot store, and those
    /// that another writer has used.
    ///
    /// # Errors
    /// If the database fails.
    pub async fn pairs<'a>(
        &'a mut self,
        cairn: &Cairn,
    ) -> anyhow::Result<impl Stream<Item = anyhow::Result<Pair>> + Unpin + use<'a, 'o>> {
        raw_sql("MOVE ABSOLUTE 0 IN journals").execute(&mut self.connection).await?;
        let obstacles = self.obstacles;
        let rows = sqlx::query("FETCH ALL FROM journals").fetch(&mut self.connection);
        let mut sources = rows.map(move |row| summary(&row?, obstacles)).try_filter_map(|found| std::future::ready(Ok(found)));
        let next_source = sources.try_next().await?;
        let mut targets = cairn.journals("").into_stream();
        let next_target = targets.try_next().await?;
        let writer = &self.writer;
        let pairs = stream::try_unfold(
            (sources, targets, next_source, next_target),
            move |(mut sources, mut targets, mut source, mut target)| async move {
                loop {
                    let order = match (&source, &target) {
                        (None, None) => return Ok(None),
                        (Some((id, _)), Some(listing)) => id.as_bytes().cmp(listing.persistence_id.as_bytes()),
                        (Some(_), None) => Ordering::Less,
                        (None, Some(_)) => Ordering::Greater,
                    };
                    let summary = if order.is_le() { std::mem::replace(&mut source, sources.try_next().await?) } else { None };
                    let listing = if order.is_ge() { std::mem::replace(&mut target, targets.try_next().await?) } else { None };
                    if let Some(pair) = pair(summary, listing, writer).or_else(|used| obstacles.report(used).map(|()| None))? {
                        return Ok(Some((pair, (sources, targets, source, target))));
                    }
                }
            },
        );
        Ok(Box::pin(pairs))
    }
}

/// `None` is a journal of another source.
fn pair(source: Option<(PersistenceId, Summary)>, target: Option<Listing>, writer: &WriterId) -> Result<Option<Pair>, ExitError> {
    if let Some(Listing { persistence_id: id, known, .. }) = &target
        && known.writer != *writer
    {
        let why = match (known.writer.as_bytes().starts_with(WRITER_PREFIX.as_bytes()), &source) {
            (true, None) => return Ok(None),
            (true, Some(_)) => {
                "was migrated from another database or other tables; use those of the first run, or an empty cluster"
            }
            (false, _) => "was used by an application or an import, or restored from a backup; migrate into an empty cluster",
        };
        return Err(ExitError::new(Exit::Rejected, format!("the cluster's journal {id:?} {why}")));
    }
    let source = source.or_else(|| Some((target.as_ref()?.persistence_id.clone(), Summary::default())));
    Ok(source.map(|(id, source)| Pair { id, source, target }))
}

/// `None` is a journal whose id Cairn cannot store.
fn summary(row: &PgRow, obstacles: &Obstacles) -> anyhow::Result<Option<(PersistenceId, Summary)>> {
    let name = row.try_get::<Option<&str>, _>("name")?.unwrap_or_default();
    let refuse = |why: &str| obstacles.report(ExitError::input(format!("persistence id {name:?}: {why}")));
    let id = match PersistenceId::new(name) {
        Ok(id) => id,
        Err(error) => return Ok(refuse(&error.to_string()).map(|()| None)?),
    };
    let integer = |column: &str| row.try_get::<Option<i64>, _>(column).map(Option::unwrap_or_default);
    let is_true = |column: &str| row.try_get::<Option<bool>, _>(column).map(Option::unwrap_or_default);
    let read = |column: &str| integer(column).map(|found| number(found).unwrap_or_default());
    let (first, highest, first_live, marker) = (read("first")?, read("highest")?, read("first_live")?, read("marker")?);
    let (states, repeated) = (integer("states")?, integer("repeated")?);
    let newest = row.try_get::<Option<Vec<Option<i64>>>, _>("snapshots")?.unwrap_or_default();
    if is_true("is_incomplete")? || is_true("is_incomplete_state")? || integer("first")?.min(integer("marker")?) < 0 {
        refuse("a row has a sequence number below 1, or no place in the source's order; correct the row")?;
    }
    if repeated > 0 {
        refuse(&format!("several rows have sequence number {repeated}; remove all but one"))?;
    }
    if newest.windows(2).any(|pair| pair[0] == pair[1]) {
        refuse("several snapshots have the same sequence number; remove all but one")?;
    }
    if states > 1 || (states == 1 && highest.max(marker).0 > 0) {
        // Cairn keeps a durable state in the journal of its id.
        refuse("it has both events and a durable state, or several states; rename one of them")?;
    }
    if (first_live.0 > 0 && read("last_deleted")? > first_live) || (highest.0 > 0 && marker > highest) {
        refuse("an event is deleted after one that is not; Cairn deletes only from the start, so remove or restore it")?;
    }
    let before = |first: SequenceNumber, otherwise| first.0.checked_sub(1).map_or(otherwise, SequenceNumber);
    let first_swapped = row.try_get::<Option<i64>, _>("first_swapped")?;
    let summary = Summary {
        exists: true,
        first,
        first_key: integer("first_key")?,
        last: read("last")?,
        deleted_to: before(first_live, highest.max(marker)),
        removed_to: before(first, marker),
        later_rows: (integer("later")? + integer("later_states")?).unsigned_abs(),
        swapped: first_swapped.zip(row.try_get("last_swapped")?).map(|(first, last)| OffsetRange { first, last }),
        is_state: states == 1,
        snapshots_left_out: integer("all_snapshots")?.unsigned_abs() - newest.len() as u64,
        // One without a valid number is refused when its row is read.
        snapshots: newest.into_iter().rev().filter_map(|found| number(found?).ok()).collect(),
    };
    Ok(Some((id, summary)))
}
