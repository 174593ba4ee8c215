//! Converts the offsets of the source's projections. In each shard, an offset becomes the position of the last row up to it.

use anyhow::Context;
use base64::prelude::{BASE64_STANDARD, Engine};
use cairn_api::Offset;
use cairn_client::Cairn;
use cairn_machine::{PersistenceId, Position, Slice};
use sqlx::{AssertSqlSafe, PgConnection, raw_sql};

use super::schema::Table;
use super::source::Source;
use super::{last_event, rows};
use crate::exit::{Exit, ExitError};

/// What a projection reads. The source counts the two separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Subject {
    /// Events.
    Events,
    /// Changes of durable states.
    States,
}

/// Converts the offsets of one subject.
pub struct Converter<'a> {
    source: &'a Source,
    cairn: &'a Cairn,
    subject: Subject,
    reader: PgConnection,
}

impl<'a> Converter<'a> {
    /// Opens a connection of its own.
    ///
    /// # Errors
    /// If that fails, or no subject is given although the source has both.
    pub async fn open(source: &'a Source, cairn: &'a Cairn, subject: Option<Subject>) -> anyhow::Result<Self> {
        let mut reader = source.reader().await?;
        let has_states = format!("SELECT EXISTS ({})", source.schema.states);
        if subject.is_none() && sqlx::query_scalar(AssertSqlSafe(has_states)).fetch_one(&mut reader).await? {
            let message = "the source has durable states, and an offset does not say what it counts; pass --of events or --of states, \
                           with --projection NAME if there are projections of both";
            return Err(ExitError::new(Exit::Usage, message).into());
        }
        Ok(Self { source, cairn, subject: subject.unwrap_or(Subject::Events), reader })
    }

    fn rows(&self) -> &'a str {
        if self.subject == Subject::Events { &self.source.schema.events } else { &self.source.schema.states }
    }

    /// The offset after all rows with a key up to `key`.
    ///
    /// # Errors
    /// If the cluster lacks such a row.
    pub async fn convert(&mut self, key: i64) -> anyhow::Result<Offset> {
        let (rows, shards) = (self.rows(), self.cairn.shards().await?);
        let descending = rows::IN_ORDER.replace(',', " DESC,") + " DESC";
        let declare =
            format!("DECLARE newest CURSOR FOR SELECT id, number FROM ({rows}) e WHERE key <= {key} ORDER BY {descending}");
        raw_sql(AssertSqlSafe(declare)).execute(&mut self.reader).await?;
        // A journal is stored in its own order, even where its keys decrease.
        let last_due = format!(
            "WITH e AS (SELECT number, key FROM ({rows}) e WHERE id = $1)
             SELECT max(number) FROM e WHERE number < ALL (SELECT min(number) FROM e WHERE key > $2 HAVING count(*) > 0)"
        );
        let mut positions = vec![None; shards.into()];
        while positions.contains(&None) {
            let page: Vec<(String, i64)> =
                sqlx::query_as("FETCH 256 FROM newest").persistent(false).fetch_all(&mut self.reader).await?;
            if page.is_empty() {
                break;
            }
            for (name, number) in page {
                let id = PersistenceId::new(&*name)?;
                let position = &mut positions[usize::from(Slice::of(&id).shard(shards).0)];
                if position.is_none() {
                    let query = sqlx::query_scalar::<_, Option<i64>>(AssertSqlSafe(&*last_due)).bind(&name).bind(key);
                    if let Some(last) = query.fetch_one(&mut self.reader).await?.filter(|last| *last >= number) {
                        *position = Some(self.position_of(id, rows::number(last)?.0).await?);
                    }
                }
            }
        }
        raw_sql("CLOSE newest").execute(&mut self.reader).await?;
        Ok(Offset::new(self.cairn.cluster_id().await?, positions.into_iter().map(Option::unwrap_or_default).collect()))
    }

    async fn position_of(&self, id: PersistenceId, number: u64) -> anyhow::Result<Position> {
        let journal = self.cairn.journal_of(id.clone());
        if journal.highest().await?.writer == self.source.writer {
            let stored = match self.subject {
                Subject::Events => journal.replay(number..=number).include_deleted().start().next().await?,
                Subject::States => last_event(self.cairn, &id).await?.filter(|last| last.event.sequence_number.0 >= number),
            };
            if let Some(stored) = stored {
                return Ok(stored.position);
            }
        }
        let message = format!(
            "the cluster does not have event {number} of {id:?} as it was migrated; convert offsets after the last run of `cairn migrate \
             postgres`, and before the application starts"
        );
        Err(ExitError::new(Exit::Rejected, message).into())
    }

    /// The statements that replace the stored offsets of Pekko or Akka Projections. They change nothing if they run again.
    ///
    /// # Errors
    /// If there is no such offset, or one cannot be converted.
    pub async fn statements(&mut self, projections: &[String], serializer_id: i32) -> anyhow::Result<Vec<String>> {
        let (mut statements, manifest) = (Vec::new(), format!("'{serializer_id}:C'"));
        let tables = self.offset_tables("current_offset");
        let selected = "(cardinality($1::text[]) = 0 OR projection_name = ANY($1))";
        let names = "quote_literal(projection_name), quote_literal(projection_key)";
        for Table { name: table, .. } in &tables {
            let query =
                format!("SELECT {names}, current_offset::int8 FROM {table} WHERE manifest = 'SEQ' AND {selected} ORDER BY 1, 2");
            let stored: Vec<(String, String, i64)> =
                sqlx::query_as(AssertSqlSafe(query)).bind(projections).fetch_all(&mut self.reader).await?;
            for (name, key, number) in stored {
                statements.push(format!(
                    "UPDATE {table} SET manifest = {manifest}, current_offset = '{}' \
                     WHERE projection_name = {name} AND projection_key = {key} AND manifest = 'SEQ' AND current_offset = '{number}';",
                    text(&self.convert(number).await?)
                ));
            }
        }
        for times in self.offset_tables("timestamp_offset") {
            // The offset is the projection's latest time, or just before the first event that it has missed in a journal that it knows.
            let query = format!(
                "SELECT {names}, least(max(time), min(missed) - 1) FROM (
                    SELECT projection_name, projection_key, (extract(epoch FROM max(timestamp_offset))::numeric * 1000000)::int8 AS time,
                        persistence_id, max(seq_nr) AS seen FROM {} WHERE {selected} GROUP BY 1, 2, 4) o,
                 LATERAL (SELECT min(key) AS missed FROM ({}) e WHERE id = persistence_id AND number > seen) m
                 GROUP BY projection_name, projection_key ORDER BY 1, 2",
                times.name,
                self.rows()
            );
            let stored: Vec<(String, String, i64)> =
                sqlx::query_as(AssertSqlSafe(query)).bind(projections).fetch_all(&mut self.reader).await?;
            for (name, key, time) in stored {
                let table = tables.iter().find(|table| table.is_beside(times));
                let missing =
                    || ExitError::input(format!("create the projections' table for other offsets beside {}", times.name));
                statements.push(format!(
                    "INSERT INTO {} (projection_name, projection_key, current_offset, manifest, mergeable, last_updated) \
                     VALUES ({name}, {key}, '{}', {manifest}, false, 0) ON CONFLICT DO NOTHING;",
                    table.ok_or_else(missing)?.name,
                    text(&self.convert(time).await?)
                ));
                // The projection would prefer these.
                statements.push(format!("DELETE FROM {} WHERE projection_name = {name} AND projection_key = {key};", times.name));
            }
        }
        let none = "this database has no such offset of a projection to convert; for offsets that are stored elsewhere, pass --offset or --time";
        (!statements.is_empty()).then_some(statements).ok_or(ExitError::new(Exit::NotFound, none)).context("convert the offsets")
    }

    /// Those beside the journal, or else all: another schema may have the projections of another journal.
    fn offset_tables(&self, column: &str) -> Vec<&'a Table> {
        let all = self.source.tables.iter().filter(|table| table.has("projection_name") && table.has(column));
        let (beside, others): (Vec<_>, _) = all.partition(|table| table.is_beside(&self.source.schema.tables[0]));
        if beside.is_empty() { others } else { beside }
    }
}

/// An offset as applications store it.
pub fn text(offset: &Offset) -> String {
    BASE64_STANDARD.encode(offset.to_bytes())
}

/// The `Sequence` of the Akka.NET plugin, which needs one shard: a generation, a hash of the cluster id, and the position.
pub fn akka_net_sequence(offset: &Offset, ancestors: usize) -> Option<u64> {
    let [Position(position)] = offset.positions() else { return None };
    let hash = crc32fast::hash(offset.cluster_id().to_string().as_bytes()) & 0x7ff;
    Some((ancestors as u64 + 1).min(15) << 59 | u64::from(hash) << 48 | position)
}
