//! Converts a number in a cluster that has no offsets of the source, by looking up the source's rows in it.
//!
//! In each shard, the number becomes the position of the last row up to it. No later row may be stored before that.

use cairn_api::Offset;
use cairn_client::Cairn;
use cairn_machine::{PersistenceId, Position, Slice};
use futures::TryStreamExt;
use sqlx::{AssertSqlSafe, PgConnection, raw_sql};

use super::numbers::is_recorded;
use super::{Subject, refused};
use crate::migrate::source::{Source, WRITER_PREFIX};
use crate::migrate::{READS_MAX, last_event, recorded_sources, rows};

/// The offset after those of `rows` that have a key up to `key`.
pub(super) async fn convert(
    cairn: &Cairn,
    source: &Source,
    reader: &mut PgConnection,
    rows: &str,
    subject: Subject,
    key: i64,
) -> anyhow::Result<Offset> {
    let shards = cairn.shards().await?;
    let shard_of = |id: &PersistenceId| usize::from(Slice::of(id).shard(shards).0);
    let descending = rows::IN_ORDER.replace(',', " DESC,") + " DESC";
    let declare =
        format!("DECLARE newest CURSOR FOR SELECT id, number, time FROM ({rows}) e WHERE key <= {key} ORDER BY {descending}");
    raw_sql(AssertSqlSafe(declare)).execute(&mut *reader).await?;
    // A journal is stored in its own order, even where its keys decrease.
    let follows_later = format!("SELECT EXISTS (SELECT FROM ({rows}) e WHERE id = $1 AND number < $2 AND key > {key})");
    let mut positions = vec![None; shards.into()];
    while positions.contains(&None) {
        let page: Vec<(String, i64, i64)> =
            sqlx::query_as("FETCH 256 FROM newest").persistent(false).fetch_all(&mut *reader).await?;
        if page.is_empty() {
            break;
        }
        for (name, number, time) in page {
            let id = PersistenceId::new(&*name)?;
            let position = &mut positions[shard_of(&id)];
            let query = sqlx::query_scalar::<_, bool>(AssertSqlSafe(&*follows_later)).bind(&name).bind(number);
            if position.is_none() && !query.fetch_one(&mut *reader).await? {
                *position = position_of(cairn, source, subject, id, rows::number(number)?.0, time).await?;
            }
        }
    }
    raw_sql("CLOSE newest").execute(&mut *reader).await?;
    let positions = Vec::from_iter(positions.into_iter().map(Option::unwrap_or_default));

    let check = async |(name, number): (String, i64)| {
        let id = PersistenceId::new(name)?;
        let next = cairn.journal_of(id.clone()).read(rows::number(number)?.0..).limit(1).start().next().await?;
        if next.is_some_and(|next| next.position <= positions[shard_of(&id)]) {
            return Err(refused(format!(
                "the source gained rows before some that were already copied, so offset {key} would skip event {number} of {id:?}; \
                 migrate into an empty cluster, or rebuild the projection"
            )));
        }
        Ok(())
    };
    let later = format!("SELECT id, min(number) FROM ({rows}) e WHERE key > {key} GROUP BY 1");
    sqlx::query_as(AssertSqlSafe(later)).fetch(reader).err_into().try_for_each_concurrent(READS_MAX, |row| check(row)).await?;
    Ok(Offset::new(cairn.cluster_id().await?, positions))
}

/// `None` is a row that the application has removed from the cluster.
async fn position_of(
    cairn: &Cairn,
    source: &Source,
    subject: Subject,
    id: PersistenceId,
    number: u64,
    time: i64,
) -> anyhow::Result<Option<Position>> {
    let journal = cairn.journal_of(id.clone());
    let head = journal.highest().await?;
    let is_taken_over = !head.writer.as_bytes().starts_with(WRITER_PREFIX.as_bytes());
    if head.highest.0 >= number && (is_taken_over || head.writer == source.writer) {
        let stored = match subject {
            Subject::Events => journal.replay(number..=number).include_deleted().start().next().await?,
            // A state that was created again has a higher revision in the cluster.
            Subject::States => last_event(cairn, &id).await?.filter(|last| last.timestamp.0 == time),
        };
        match stored {
            Some(stored) if stored.timestamp.0 == time => return Ok(Some(stored.position)),
            None if is_taken_over => return Ok(None),
            _ => {}
        }
    }
    let is_of_other = head.writer != source.writer;
    if is_of_other && recorded_sources(cairn).await?.iter().any(|info| info.source.name == head.writer && is_recorded(info)) {
        return Err(refused(format!(
            "{id:?} was migrated from another database or other tables; if this is the same journal, as after a copy of the \
             database or a dropped table, pass --source {}",
            head.writer.as_str()
        )));
    }
    Err(refused(format!(
        "the cluster does not have event {number} of {id:?} from this database; convert offsets after the last run of `cairn migrate \
         postgres`, and with the database and the tables of that run"
    )))
}
