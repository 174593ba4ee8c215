//! Offsets that are values of `ordering` or `global_offset`. The cluster knows their positions.
//!
//! A number does not say which journal it counts. So a projection is converted only if it is named, or if its keys are tags of the
//! rows that its offsets point to.

use std::collections::BTreeMap;

use cairn_api::Offset;
use cairn_client::{Cairn, Conversion, SourceInfo, SourceKind, Unconvertible};
use cairn_machine::WriterId;
use sqlx::{AssertSqlSafe, PgConnection};

use super::{Converter, Projection, SELECTED, Subject, literal, refused, text, unrecorded};
use crate::exit::{Exit, ExitError};
use crate::migrate::recorded_sources;
use crate::migrate::schema::{Layout, Table};
use crate::migrate::source::Source;

const ARE_TIMES: &str = "the offsets of R2DBC are times; pass --time";

/// The migrated tables, if they are at hand.
struct Journal {
    source: Source,
    reader: PgConnection,
    /// The query for the subject's rows.
    rows: String,
}

/// Converts the numbers of one source.
pub struct Numbers<'a> {
    cairn: &'a Cairn,
    subject: Subject,
    name: Option<WriterId>,
    journal: Option<Journal>,
    /// Whether the cluster has the offsets of the source's events. Version 0.3 did not store them.
    is_recorded: bool,
    has_only_times: bool,
}

/// A number's offset, or why the number is not one of this source.
type Converted = Result<Offset, String>;

impl<'a> Numbers<'a> {
    /// The source is that of `source`, or else the one called `name`, or else the only one.
    ///
    /// # Errors
    /// If either side fails, or no subject is given although the source has both.
    pub async fn open(
        cairn: &'a Cairn,
        source: Option<Source>,
        name: Option<WriterId>,
        subject: Option<Subject>,
    ) -> anyhow::Result<Self> {
        let name = source.as_ref().map(|source| source.writer.clone()).or(name);
        let mut sources = recorded_sources(cairn).await?;
        sources.retain(|info| name.as_ref().is_none_or(|name| info.source.name == *name));
        let has = |kind| sources.iter().any(|info| info.source.kind == kind);
        let (mut has_states, mut journal) = (has(SourceKind::StateNumbers), None);
        let mut has_only_times = has(SourceKind::EventTimes) && !has(SourceKind::EventNumbers);
        if let Some(source) = source {
            let (mut reader, schema) = (source.reader().await?, &source.schema);
            let query = format!("SELECT EXISTS ({})", schema.states);
            has_states |= sqlx::query_scalar::<_, bool>(AssertSqlSafe(query)).fetch_one(&mut reader).await?;
            has_only_times = schema.layout == Layout::R2dbc;
            let rows = if subject == Some(Subject::States) { &schema.states } else { &schema.events }.clone();
            journal = Some(Journal { source, reader, rows });
        }
        if subject.is_none() && has_states && !has_only_times {
            let message = "the source has durable states, and an offset does not say what it counts; pass --of events or --of states, \
                           with --projection NAME if there are projections of both";
            return Err(ExitError::new(Exit::Usage, message).into());
        }
        let is_recorded = sources.iter().any(is_recorded);
        Ok(Self { cairn, subject: subject.unwrap_or(Subject::Events), name, journal, is_recorded, has_only_times })
    }

    /// The offset after all rows with a key up to `number`.
    ///
    /// # Errors
    /// If the source never had that number, or no offset is exact.
    pub async fn convert(&mut self, number: i64) -> anyhow::Result<Offset> {
        if self.has_only_times {
            return Err(ExitError::input(ARE_TIMES).into());
        }
        self.try_convert(number).await?.map_err(refused)
    }

    async fn try_convert(&mut self, number: i64) -> anyhow::Result<Converted> {
        let mut last = None;
        if let Some(Journal { source, reader, rows }) = &mut self.journal {
            let point = if self.subject == Subject::Events { source.point.events } else { source.point.states };
            last = Some(point);
            if self.subject == Subject::Events {
                check_divides_journals(reader, rows, number).await?;
            }
            if !self.is_recorded && number > point {
                return Ok(Err(format!(
                    "offset {number} is past the source's last row, {point}, so it counts another journal; if the later rows were \
                     deleted, use {point} instead"
                )));
            } else if !self.is_recorded {
                return unrecorded::convert(self.cairn, source, reader, rows, self.subject, number).await.map(Ok);
            }
        } else if recorded_sources(self.cairn).await?.is_empty() {
            return Err(refused(format!(
                "the cluster has no offsets of a source, as after a migration by version 0.3; convert {number} with the migrated \
                 database: `cairn migrate offsets DATABASE_URL --offset {number}`, with --record to let the cluster keep it"
            )));
        }
        let mut conversion = self.convert_in_cluster(number).await?;
        if matches!(conversion, Conversion::Refused { reason: Unconvertible::BeyondLast, .. })
            && let Some(end) = self.copied_end(last).await?
        {
            if !self.was_issued(number).await? {
                return Ok(Err(format!(
                    "the source has rows only up to {end}, so offset {number} counts another journal; if the later rows were \
                     deleted, use {end} instead"
                )));
            }
            conversion = self.convert_in_cluster(end).await?;
        }
        match conversion {
            Conversion::Exact { offset, .. } => Ok(Ok(Offset::from_bytes(offset.as_bytes())?)),
            Conversion::Refused { reason: Unconvertible::BeyondLast, .. } if last >= Some(number) => Err(refused(format!(
                "the cluster does not have the rows up to {number} yet; convert offsets after the last run of `cairn migrate postgres`"
            ))),
            Conversion::Refused { reason: Unconvertible::BeyondLast, message } => Ok(Err(message)),
            Conversion::Refused { reason: Unconvertible::Ambiguous, message } => Err(refused(message + " (--source NAME)")),
            Conversion::Refused { message, .. } => Err(refused(message)),
        }
    }

    /// With the journal at hand, `number` has passed [`check_divides_journals`].
    async fn convert_in_cluster(&self, number: i64) -> Result<Conversion, cairn_client::Error> {
        let (name, kind) = (self.name.as_ref(), self.subject.numbers());
        match self.journal {
            Some(_) => self.cairn.convert_checked_offset(name, kind, number).await,
            None => self.cairn.convert_offset(name, kind, number).await,
        }
    }

    /// Up to where the source is copied, if that includes its `last` row.
    async fn copied_end(&self, last: Option<i64>) -> anyhow::Result<Option<i64>> {
        let is_own =
            |info: &SourceInfo| Some(&info.source.name) == self.name.as_ref() && info.source.kind == self.subject.numbers();
        let copied_to = recorded_sources(self.cairn).await?.into_iter().find(is_own).and_then(|info| info.copied_to);
        Ok(copied_to.filter(|end| last.is_some_and(|last| last <= *end)))
    }

    /// Whether the source's sequence has come as far as `number`, which it remembers when the last rows are deleted.
    async fn was_issued(&mut self, number: i64) -> anyhow::Result<bool> {
        let Some(Journal { source, reader, .. }) = &mut self.journal else { return Ok(false) };
        let column = if self.subject == Subject::Events { "ordering" } else { "global_offset" };
        let Some(table) = source.schema.tables.iter().find(|table| table.has(column)) else { return Ok(false) };
        let query = "SELECT EXISTS (SELECT FROM pg_sequences
            WHERE format('%I.%I', schemaname, sequencename) = pg_get_serial_sequence($1, $2) AND last_value >= $3)";
        Ok(sqlx::query_scalar(query).bind(&table.name).bind(column).bind(number).fetch_one(reader).await?)
    }

    /// Whether the row at `number` is at hand, and has `key` as a tag.
    async fn is_tagged(&mut self, number: i64, key: &str) -> anyhow::Result<bool> {
        let Some(Journal { reader, rows, .. }) = &mut self.journal else { return Ok(false) };
        let query = format!("SELECT EXISTS (SELECT FROM ({rows}) e WHERE key = $1 AND $2 = ANY(tags))");
        Ok(sqlx::query_scalar(AssertSqlSafe(query)).bind(number).bind(key).fetch_one(reader).await?)
    }

    fn own_tables(&self) -> &[Table] {
        self.journal.as_ref().map_or(&[], |journal| &journal.source.schema.tables)
    }
}

/// Refuses a number that is after an event and before an earlier one of its journal. Cairn stores a journal in its own order.
async fn check_divides_journals(reader: &mut PgConnection, rows: &str, key: i64) -> anyhow::Result<()> {
    let query = format!(
        "SELECT id, number::int8, next::int8, last FROM ({rows}) e
         JOIN (SELECT id, min(number) AS next, max(key) AS last FROM ({rows}) e WHERE key > {key} GROUP BY 1) later USING (id)
         WHERE key <= {key} AND number > next AND deleted IS NOT TRUE ORDER BY last DESC LIMIT 1"
    );
    let found = sqlx::query_as::<_, (String, i64, i64, i64)>(AssertSqlSafe(query)).fetch_optional(reader).await?;
    let Some((id, number, next, last)) = found else { return Ok(()) };
    Err(refused(format!(
        "offset {key} is after event {number} of {id:?} but before its event {next}, so event {number} would come again; let the \
         projection catch up to {last} with the old plugin, or rebuild it"
    )))
}

/// Whether a migration stored the source's offsets, as opposed to single ones that an operator recorded.
pub fn is_recorded(info: &SourceInfo) -> bool {
    info.highest.or(info.copied_to).is_some()
}

/// Whether it may be a journal whose offsets are numbers.
pub fn counts_events(table: &Table) -> bool {
    table.has("persistence_id") && table.has("ordering")
}

/// The keys and numbers of one projection in one table.
pub(super) struct Stored<'a> {
    table: &'a Table,
    name: String,
    offsets: Vec<(String, i64)>,
}

impl<'a> Converter<'a> {
    pub(super) async fn stored_numbers(&mut self) -> anyhow::Result<Vec<Stored<'a>>> {
        let mut stored = Vec::new();
        for table in self.offset_tables("current_offset") {
            let query = format!(
                "SELECT projection_name::text, projection_key::text, current_offset::int8 FROM {}
                 WHERE manifest = 'SEQ' AND {SELECTED} ORDER BY 1, 2",
                table.name
            );
            let query = sqlx::query_as::<_, (String, String, i64)>(AssertSqlSafe(query)).bind(self.selection.projections);
            let mut by_name = BTreeMap::<_, Vec<_>>::new();
            for (name, key, number) in query.fetch_all(&mut self.connection).await? {
                by_name.entry(name).or_default().push((key, number));
            }
            // R2DBC ignores the numbers of a projection that has timestamps.
            by_name.retain(|name, _| self.script.converted.iter().all(|converted| converted.name != *name));
            stored.extend(by_name.into_iter().map(|(name, offsets)| Stored { table, name, offsets }));
        }
        Ok(stored)
    }

    pub(super) async fn convert_numbers(&mut self, stored: Vec<Stored<'a>>, mut numbers: Numbers<'_>) -> anyhow::Result<()> {
        let own = numbers.own_tables().to_vec();
        let is_near = |table: &Table| own.first().is_some_and(|journal| table.is_beside(journal));
        let has_near = self.offset_tables("current_offset").into_iter().any(is_near);
        let mut candidates = Vec::new();
        'projections: for each in stored {
            let mut leave = |why: String| self.script.left_alone.push(Projection::new(&each.name, each.table, why));
            if numbers.has_only_times {
                leave("its offsets are numbers, and those of the migrated journal are times".to_owned());
                continue;
            } else if has_near && !is_near(each.table) {
                let table = &each.table.name;
                leave(format!("{table} is not in the journal's schema; if it reads that journal, pass --offset-table {table}"));
                continue;
            }
            let (mut offsets, mut is_tagged) = (Vec::new(), true);
            for (key, number) in &each.offsets {
                let converted = numbers.try_convert(*number).await;
                match converted.map_err(|error| error.context(format!("convert projection {:?}", each.name)))? {
                    Ok(offset) => offsets.push(offset),
                    Err(why) => {
                        leave(why);
                        continue 'projections;
                    }
                }
                if self.selection.projections.is_empty() {
                    is_tagged &= numbers.is_tagged(*number, key).await?;
                }
            }
            candidates.push((each, offsets, is_tagged));
        }
        let is_doubtful = |table: &Table, is_tagged: bool| {
            let mut others =
                self.tables.iter().filter(|other| counts_events(other) && own.iter().all(|own| own.oid != other.oid));
            !is_tagged || others.any(|other| other.is_beside(table) || !is_near(table))
        };
        if self.selection.projections.is_empty()
            && candidates.iter().any(|(each, _, is_tagged)| is_doubtful(each.table, *is_tagged))
        {
            let names = Vec::from_iter(candidates.iter().map(|(each, ..)| format!("{:?}", each.name))).join(", ");
            let message = format!(
                "an offset does not say which journal it counts; pass --projection NAME for each of these that reads the migrated \
                 one: {names}"
            );
            return Err(ExitError::new(Exit::Usage, message).into());
        }
        let manifest = self.manifest();
        for (Stored { table, name, offsets: old }, offsets, _) in candidates {
            for ((key, number), offset) in old.iter().zip(&offsets) {
                self.script.statements.push(format!(
                    "UPDATE {} SET manifest = {manifest}, current_offset = '{}' \
                     WHERE projection_name = {} AND projection_key = {} AND manifest = 'SEQ' AND current_offset = '{number}';",
                    table.name,
                    text(offset),
                    literal(&name),
                    literal(key)
                ));
            }
            let keys = Vec::from_iter(old.iter().map(|(key, _)| &**key)).join(", ");
            self.script.converted.push(Projection::new(&name, table, format!("keys {keys}")));
        }
        Ok(())
    }
}
