//! Streams the source's events, durable states and snapshots, as Cairn stores them.

use anyhow::Context;
use cairn_client::NewSnapshot;
use cairn_machine::limits::{MANIFEST_BYTES_MAX, METADATA_BYTES_MAX, SNAPSHOT_BYTES_MAX, SNAPSHOTS_MAX};
use cairn_machine::{Event, Origin, Payload, PersistenceId, SequenceNumber, TimeRange, Timestamp, WriterId, check_size};
use cairn_node::internals::{Clock, SystemClock};
use futures::{Stream, StreamExt};
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, PgConnection, Row};

use super::schema::STATE_DELETED;
use crate::exit::ExitError;
use crate::import::InputWrite;

/// The newest snapshots of a journal that are copied. The rest of the limit is left for its actor.
pub const SNAPSHOTS_COPIED_MAX: usize = SNAPSHOTS_MAX / 2;
/// The source's order, with ties broken.
pub const IN_ORDER: &str = r#"key, number, id COLLATE "C""#;
/// The order of Cairn's listing.
pub const BY_JOURNAL: &str = "convert_to(id, 'UTF8'), number";
/// An event's key, or that of an earlier event of its journal if it is greater, as after a clock was set back.
pub const DUE: &str = "max(key) OVER (PARTITION BY convert_to(id, 'UTF8') ORDER BY number ROWS UNBOUNDED PRECEDING)";
const COMMON: &str = "id, number, time, serializer, manifest, payload, meta_serializer, meta_manifest, meta_payload";

/// The query `events` with keys that never decrease within a journal. It sorts the whole table.
pub fn with_due_keys(events: &str) -> String {
    format!("SELECT {COMMON}, writer, adapter, tags, deleted, {DUE} AS key FROM ({events}) e")
}

/// The events or durable states of `query` with keys in the range, each as an atomic write.
pub fn writes<'a>(
    connection: &'a mut PgConnection,
    query: &str,
    keys: std::ops::RangeInclusive<i64>,
    order: &str,
) -> impl Stream<Item = anyhow::Result<InputWrite>> + Unpin + use<'a> {
    let (first, last, now) = (keys.start(), keys.end(), SystemClock.now());
    let query = format!(
        "SELECT {COMMON}, writer, adapter, tags, deleted, key FROM ({query}) e WHERE key BETWEEN {first} AND {last} ORDER BY {order}"
    );
    sqlx::query(AssertSqlSafe(query)).fetch(connection).map(move |row| convert(&row?, "event", |row| write(row, now)))
}

/// The newest snapshots of each journal.
pub fn snapshots<'a>(
    connection: &'a mut PgConnection,
    query: &str,
) -> impl Stream<Item = anyhow::Result<(PersistenceId, NewSnapshot)>> + use<'a> {
    let query = format!(
        "SELECT {COMMON} FROM (SELECT *, row_number() OVER (PARTITION BY id ORDER BY number DESC) AS age FROM ({query}) s) s
         WHERE age <= {SNAPSHOTS_COPIED_MAX}"
    );
    let snapshot = |row: &PgRow| {
        let (payload, metadata) = payloads(row)?;
        check_size("bytes of a snapshot", payload.bytes.len(), SNAPSHOT_BYTES_MAX as usize)?;
        check_size("bytes of metadata", metadata.as_ref().map_or(0, |metadata| metadata.bytes.len()), METADATA_BYTES_MAX)?;
        let snapshot =
            NewSnapshot { sequence_number: number(row.try_get(1)?)?, timestamp: Some(row.try_get(2)?), payload, metadata };
        Ok((PersistenceId::new(row.try_get::<&str, _>(0)?)?, snapshot))
    };
    sqlx::query(AssertSqlSafe(query)).fetch(connection).map(move |row| convert(&row?, "snapshot", snapshot))
}

/// Converts a sequence number.
///
/// # Errors
/// If it is negative.
pub fn number(number: i64) -> anyhow::Result<SequenceNumber> {
    Ok(SequenceNumber(number.try_into().context("a sequence number is negative")?))
}

/// A row that Cairn cannot store. The stream continues after it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BadRow(#[source] pub ExitError);

/// Names the row if it cannot be converted.
fn convert<T>(row: &PgRow, what: &str, convert: impl Fn(&PgRow) -> anyhow::Result<T>) -> anyhow::Result<T> {
    convert(row).map_err(|error| {
        let (id, number) = (row.try_get::<&str, _>(0).unwrap_or_default(), row.try_get::<i64, _>(1).unwrap_or_default());
        BadRow(ExitError::input(format!("{what} {number} of {id:?}: {error}; correct the row, and run again"))).into()
    })
}

fn payloads(row: &PgRow) -> anyhow::Result<(Payload, Option<Payload>)> {
    let read = |first: usize| -> anyhow::Result<Option<Payload>> {
        let Some(bytes) = row.try_get::<Option<Vec<u8>>, _>(first + 2)? else { return Ok(None) };
        let serializer_id = row.try_get::<Option<i32>, _>(first)?.context("it has no serializer id")?;
        let manifest = row.try_get::<Option<String>, _>(first + 1)?.unwrap_or_default();
        check_size("bytes of a serializer manifest", manifest.len(), MANIFEST_BYTES_MAX)?;
        Ok(Some(Payload { serializer_id, manifest, bytes: bytes.into() }))
    };
    Ok((read(3)?.context("it has no payload")?, read(6)?))
}

fn write(row: &PgRow, now: Timestamp) -> anyhow::Result<InputWrite> {
    let (payload, metadata) = payloads(row)?;
    let time = Timestamp(row.try_get(2)?);
    TimeRange::at(time).check_is_past(now)?;
    let writer = WriterId::new(row.try_get::<Option<&str>, _>(9)?.unwrap_or_default())?;
    let adapter_manifest = row.try_get::<Option<String>, _>(10)?.unwrap_or_default();
    let tags = row.try_get::<Option<Vec<Option<String>>>, _>(11)?.into_iter().flatten().flatten();
    let event = Event {
        sequence_number: number(row.try_get(1)?)?,
        payload: if adapter_manifest == STATE_DELETED { Payload::default() } else { payload },
        adapter_manifest,
        metadata,
        tags: tags.filter(|tag| !tag.is_empty()).collect(),
    };
    let origin = Origin { timestamp: Some(time), writer: Some(writer) };
    let mut write = InputWrite::new(PersistenceId::new(row.try_get::<&str, _>(0)?)?, vec![event], vec![origin])?;
    write.source_offset = Some(row.try_get("key")?);
    if row.try_get::<Option<bool>, _>(12)? == Some(true) {
        write.deleted_to = write.last();
    }
    Ok(write)
}
