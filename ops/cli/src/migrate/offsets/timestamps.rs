//! The offsets of R2DBC, which are rows for single events. The cluster has those events with their times, so the rows prove which
//! journal a projection reads, and the migrated database is not needed.

use std::fmt::Write;

use anyhow::Context;
use cairn_client::Cairn;
use cairn_machine::PersistenceId;
use futures::{StreamExt, TryStreamExt, stream};
use sqlx::AssertSqlSafe;

use super::progress::{Cut, Progress, Rows, Seen, entity_type, subject_of};
use super::ranges::{self, Instance};
use super::{Converter, Projection, SELECTED, Subject, check_order, literal, refused, text};
use crate::exit::{Exit, ExitError};
use crate::migrate::schema::Table;
use crate::migrate::{READS_MAX, recorded_sources};

/// The columns of R2DBC's table for other offsets, which is optional.
const OFFSET_TABLE: &str = "projection_name VARCHAR(255) NOT NULL, projection_key VARCHAR(255) NOT NULL, \
    current_offset VARCHAR(1024) NOT NULL, manifest VARCHAR(32) NOT NULL, mergeable BOOLEAN NOT NULL, last_updated BIGINT NOT NULL, \
    PRIMARY KEY (projection_name, projection_key)";
/// The entity type of the row that `ProjectionManagement` stores for a bare time.
const PLACEHOLDER: &str = "mgmt";

fn micros(column: &str) -> String {
    format!("(extract(epoch FROM {column})::numeric * 1000000)::int8")
}

/// What the cluster has for a journal's last row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    Same,
    /// The journal has come that far, but the event is deleted or the state replaced.
    Removed,
    Missing,
    Different,
}

impl Converter<'_> {
    pub(super) async fn convert_timestamps(&mut self) -> anyhow::Result<()> {
        for table in self.offset_tables("timestamp_offset") {
            let query = format!("SELECT DISTINCT projection_name::text FROM {} WHERE {SELECTED} ORDER BY 1", table.name);
            let query = sqlx::query_scalar::<_, String>(AssertSqlSafe(query)).bind(self.selection.projections);
            for name in query.fetch_all(&mut self.connection).await? {
                self.convert_projection(table, &name).await.with_context(|| format!("convert projection {name:?}"))?;
            }
        }
        Ok(())
    }

    async fn convert_projection(&mut self, table: &Table, name: &str) -> anyhow::Result<()> {
        let (time, times) = (micros("timestamp_offset"), &table.name);
        let query = format!(
            "SELECT projection_key::text AS key, persistence_id::text AS id, max(seq_nr)::int8 AS number, max({time}) AS latest,
                (array_agg({time} ORDER BY seq_nr DESC, timestamp_offset DESC))[1] AS time, count(*),
                (array_agg(DISTINCT {time} ORDER BY {time}))[1:2] AS earliest, coalesce(max({}), max({time})) AS consumed
             FROM {times} WHERE projection_name = $1 GROUP BY 1, 2 ORDER BY 1, 2",
            micros("timestamp_consumed")
        );
        let rows = |(key, id, number, latest, time, count, earliest, consumed)| Rows {
            key,
            id,
            number,
            time,
            latest,
            earliest,
            consumed,
            count,
        };
        let all: Vec<_> = sqlx::query_as(AssertSqlSafe(query)).bind(name).fetch_all(&mut self.connection).await?;
        let all = Vec::from_iter(all.into_iter().map(rows));
        let count: i64 = all.iter().map(|rows| rows.count).sum();
        let latest = all.iter().map(|rows| rows.latest).max().unwrap_or_default();
        let of_events = all.into_iter().filter(|rows| entity_type(&rows.id) != PLACEHOLDER);
        let all = Vec::from_iter(of_events.filter_map(|rows| Some((PersistenceId::new(&*rows.id).ok()?, rows))));
        let mut progress = Progress::new(&all);
        if let Some(why) = self.find_events(&mut progress).await? {
            self.script.left_alone.push(Projection::new(name, table, why));
            return Ok(());
        }
        if let Some((other, _)) = all.iter().find(|(id, _)| entity_type(id.as_str()) != progress.entity_type) {
            return Err(refused(format!(
                "it has offsets of several entity types, such as {:?} and {other:?}; delete the rows of those that it does not read \
                 from {times}",
                all[0].0
            )));
        }
        check_order(&recorded_sources(self.cairn).await?, progress.subject.times(), latest)?;

        let (target, mut detail) = self.target(table)?;
        let (name_literal, manifest) = (literal(name), self.manifest());
        let unchanged =
            format!("(SELECT count(*) = {count} AND max({time}) = {latest} FROM {times} WHERE projection_name = {name_literal})");
        let (instances, mut repeats) = (self.instances(&progress)?, 0);
        for Instance { key, slices } in &instances {
            let cut = progress.cut(self.cairn, slices, self.selection.time_window).await?;
            self.check_repeats(key, &cut, &progress)?;
            repeats += cut.repeats;
            self.script.statements.push(format!(
                "INSERT INTO {target} AS stored (projection_name, projection_key, current_offset, manifest, mergeable, last_updated) \
                 SELECT {name_literal}, {}, '{}', {manifest}, false, 0 WHERE {unchanged} \
                 ON CONFLICT (projection_name, projection_key) DO UPDATE \
                 SET current_offset = excluded.current_offset, manifest = excluded.manifest, mergeable = false \
                 WHERE stored.manifest <> {manifest};",
                literal(key),
                text(&cut.offset)
            ));
        }
        // The projection would prefer these.
        self.script.statements.push(format!("DELETE FROM {times} WHERE projection_name = {name_literal} AND {unchanged};"));
        if repeats > 0 {
            write!(detail, "it gets {repeats} event(s) again; ")?;
        }
        write!(detail, "keys {}", Vec::from_iter(instances.iter().map(|instance| &*instance.key)).join(", "))?;
        self.script.converted.push(Projection::new(name, table, detail));
        Ok(())
    }

    fn instances(&self, progress: &Progress) -> Result<Vec<Instance>, ExitError> {
        if !self.selection.instances.is_empty() {
            ranges::check_complete(self.selection.instances).map_err(|why| ExitError::new(Exit::Usage, why))?;
            return Ok(self.selection.instances.to_vec());
        }
        let message = "its slice ranges were changed, and its keys do not name them; pass --projection NAME, and \
                       --key KEY=FIRST-LAST for each range with which it runs now";
        ranges::instances(&progress.keys).ok_or_else(|| ExitError::new(Exit::Usage, message))
    }

    fn check_repeats(&self, key: &str, cut: &Cut, progress: &Progress) -> anyhow::Result<()> {
        let Some((id, number)) = cut.missed.as_ref().filter(|_| !self.selection.allows_repeats) else { return Ok(()) };
        let mut message = format!(
            "key {key:?} has not handled event {number} of {id:?}, but {} later one(s); let it catch up with the old plugin, or pass \
             --allow-repeats to go back to that event",
            cut.repeats
        );
        if !progress.journals.contains_key(id) {
            message += ". If R2DBC has only deleted the event's offset row, pass its `time-window` setting as --time-window";
        }
        Err(refused(message))
    }

    /// Looks up the last event of each journal. Returns why the projection is taken for one of another source, if it is.
    async fn find_events(&self, progress: &mut Progress) -> anyhow::Result<Option<&'static str>> {
        let lookups = stream::iter(&mut progress.journals).map(async |(id, seen)| {
            let (found, subject) = find_event(self.cairn, id, seen).await?;
            anyhow::Ok((found, subject, id, *seen))
        });
        let all: Vec<_> = lookups.buffer_unordered(READS_MAX).try_collect().await?;
        let has = |wanted| all.iter().any(|(found, ..)| *found == wanted);
        if !has(Found::Same) && (has(Found::Different) || !has(Found::Removed)) {
            return Ok(Some("the cluster has none of the events that it has handled, so it reads another journal"));
        } else if !has(Found::Same) && self.selection.projections.is_empty() {
            return Ok(Some(
                "the events that it has handled are deleted; if it reads the migrated journal, pass --projection NAME",
            ));
        }
        // The application may have deleted a journal before the migration. But if the last one of a key is missing, it may not be copied.
        let is_last = |seen: &Seen| progress.keys.iter().any(|key| key.latest == seen.time);
        let is_wrong = |found, seen: &Seen| found == Found::Different || (found == Found::Missing && is_last(seen));
        if let Some((.., id, seen)) = all.iter().find(|(found, .., seen)| is_wrong(*found, seen)) {
            return Err(refused(format!(
                "the cluster does not have event {} of {id:?}, which it has handled; convert offsets after the last run of `cairn \
                 migrate postgres`, or, if that event was deleted, delete the offset rows of its journal",
                seen.number
            )));
        }
        progress.subject = all.iter().find_map(|(_, subject, ..)| *subject).unwrap_or(Subject::Events);
        Ok(None)
    }

    /// The table in which the projections of `times` look for other offsets, and a remark if it has to be created.
    fn target(&mut self, times: &Table) -> Result<(String, String), ExitError> {
        let usual = times.name.rsplit_once("timestamp_offset").map(|(start, end)| format!("{start}offset{end}"));
        // The tables of the JDBC and Slick projections have the same columns.
        let fits = |table: &&Table| {
            let is_of_jdbc = table.is_named("pekko_projection_offset_store") || table.is_named("akka_projection_offset_store");
            table.has("projection_name") && table.has("current_offset") && table.is_beside(times) && !is_of_jdbc
        };
        let beside = Vec::from_iter(self.tables.iter().filter(fits).map(|table| table.name.clone()));
        let name = match (&*beside, usual) {
            (_, Some(usual)) if self.tables.iter().any(|table| table.name == usual) => return Ok((usual, String::new())),
            ([only], _) => return Ok((only.clone(), String::new())),
            ([], Some(usual)) => usual,
            _ => {
                return Err(ExitError::input(format!(
                    "it is unclear which table is the `offset-table` beside {}; it must be the only one of its kind in that schema, \
                     with the columns ({OFFSET_TABLE})",
                    times.name
                )));
            }
        };
        let create = format!("CREATE TABLE IF NOT EXISTS {name} ({OFFSET_TABLE});");
        if !self.script.statements.contains(&create) {
            self.script.statements.push(create);
        }
        let remark = format!("the SQL creates {name}, which R2DBC's `offset-store.offset-table` must name; ");
        Ok((name, remark))
    }
}

/// Also finds from when the journal's remaining events must be searched, and whether it is a durable state.
async fn find_event(cairn: &Cairn, id: &PersistenceId, seen: &mut Seen) -> anyhow::Result<(Found, Option<Subject>)> {
    let journal = cairn.journal_of(id.clone());
    let events = journal.read(seen.number..).include_deleted().limit(2).start().collect_all().await?;
    let subject = events.first().map(subject_of);
    let next = events.iter().find(|stored| stored.event.sequence_number.0 > seen.number).map(|next| next.timestamp.0);
    let found = match events.first().filter(|stored| stored.event.sequence_number.0 == seen.number) {
        Some(stored) if stored.timestamp.0 == seen.time => Found::Same,
        Some(_) if subject == Some(Subject::Events) => Found::Different,
        _ if !events.is_empty() || journal.highest().await?.highest.0 >= seen.number => Found::Removed,
        _ => Found::Missing,
    };
    seen.rest_since = if found == Found::Same { next.unwrap_or(i64::MAX) } else { seen.time.min(next.unwrap_or(i64::MAX)) };
    Ok((found, subject))
}
