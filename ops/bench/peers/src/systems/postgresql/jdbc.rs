//! The tables of pekko-persistence-jdbc 1.1, and the fastest statements for them.
//!
//! The plugin pages through events, and needs several round trips for a recovery or a deletion. Here each is one statement.

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::TryStreamExt;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Row, Statement};

use super::connect;
use crate::contender::{Recovered, SLICES, Selection};
use crate::shape::{SERIALIZER_ID, SNAPSHOT_MANIFEST};

/// The plugin's tables and indexes. The view keeps the statements for the plain table working.
pub(super) const SCHEMA: &str = "DROP TABLE event;
CREATE TABLE event_journal (
    ordering bigserial, persistence_id varchar(255) NOT NULL, sequence_number bigint NOT NULL, deleted boolean DEFAULT false NOT NULL,
    writer varchar(255) NOT NULL, write_timestamp bigint, adapter_manifest varchar(255),
    event_ser_id integer NOT NULL, event_ser_manifest varchar(255) NOT NULL, event_payload bytea NOT NULL,
    meta_ser_id integer, meta_ser_manifest varchar(255), meta_payload bytea,
    PRIMARY KEY (persistence_id, sequence_number)
);
CREATE UNIQUE INDEX ON event_journal (ordering);
CREATE TABLE event_tag (
    event_id bigint REFERENCES event_journal (ordering) ON DELETE CASCADE, tag varchar(256), PRIMARY KEY (event_id, tag)
);
CREATE TABLE snapshot (
    persistence_id varchar(255) NOT NULL, sequence_number bigint NOT NULL, created bigint NOT NULL,
    snapshot_ser_id integer NOT NULL, snapshot_ser_manifest varchar(255) NOT NULL, snapshot_payload bytea NOT NULL,
    meta_ser_id integer, meta_ser_manifest varchar(255), meta_payload bytea,
    PRIMARY KEY (persistence_id, sequence_number)
);
CREATE VIEW event AS SELECT persistence_id, sequence_number AS number, event_payload AS payload FROM event_journal";

/// Writes the events of many journals and their tags.
pub(super) const INSERT: &str = "WITH new AS (
    SELECT nextval('event_journal_ordering_seq') AS ordering, *
    FROM unnest($1::text[], $2::bigint[], $3::bytea[], $4::text[], $5::text[], $6::text[])
        AS given (id, number, payload, writer, tag, manifest)
), stored AS (
    INSERT INTO event_journal (
        ordering, persistence_id, sequence_number, writer, write_timestamp, adapter_manifest, event_ser_id, event_ser_manifest,
        event_payload
    )
    SELECT ordering, id, number, writer, (SELECT (extract(epoch FROM now()) * 1000)::bigint), '', $7::integer, manifest, payload
    FROM new
)
INSERT INTO event_tag SELECT ordering, tag FROM new";

/// The latest snapshot, if there is one, and the events after it.
pub(super) const RECOVER: &str = "WITH latest AS (
    SELECT sequence_number, snapshot_ser_id, snapshot_ser_manifest, snapshot_payload FROM snapshot
    WHERE persistence_id = $1 ORDER BY sequence_number DESC LIMIT 1
)
SELECT *, true FROM latest
UNION ALL (
    SELECT sequence_number, event_ser_id, event_ser_manifest, event_payload, false FROM event_journal
    WHERE persistence_id = $1 AND sequence_number > coalesce((SELECT sequence_number FROM latest), 0) AND NOT deleted
    ORDER BY sequence_number
)";

/// What a query's envelope needs.
const SCAN: &str =
    "SELECT sequence_number, event_ser_id, event_ser_manifest, event_payload, ordering, persistence_id, write_timestamp
    FROM event_journal";
/// The defaults assume a rotating disk and little memory, and compiling a plan takes longer than it saves.
const SCAN_SETTINGS: &str =
    "SET random_page_cost = 1.1; SET effective_io_concurrency = 200; SET work_mem = '256MB'; SET jit = off";

/// Removes every covered row. The plugin keeps the last one, marked as deleted, which later reads would have to skip.
const DELETE: &str = "WITH saved AS (
    INSERT INTO snapshot (persistence_id, sequence_number, created, snapshot_ser_id, snapshot_ser_manifest, snapshot_payload)
    SELECT id, $3::bigint, (extract(epoch FROM now()) * 1000)::bigint, $4::integer, $5::text, state
    FROM unnest($1::text[], $2::bytea[]) AS given (id, state)
)
DELETE FROM event_journal WHERE persistence_id = ANY ($1::text[]) AND sequence_number <= $3::bigint";

/// Decodes the columns that events and snapshots share, and returns the sequence number.
fn decode(row: &Row) -> i64 {
    let (number, _, _, _): (i64, i32, &str, &[u8]) = (row.get(0), row.get(1), row.get(2), row.get(3));
    number
}

/// `statement` is [`RECOVER`], prepared.
pub(super) async fn recover(client: &Client, statement: &Statement, journal: &str) -> Result<Recovered> {
    let mut recovered = Recovered { snapshot_at: 0, events: 0 };
    for row in client.query(statement, &[&journal]).await? {
        match (decode(&row), row.get(4)) {
            (number, true) => recovered.snapshot_at = number.try_into()?,
            (_, false) => recovered.events += 1,
        }
    }
    Ok(recovered)
}

/// Streams the selected events in order with one query, on a connection of its own, and returns their number.
pub(super) async fn scan(port: u16, selection: Selection<'_>) -> Result<u64> {
    let (filter, parameter) = match selection {
        Selection::All => ("WHERE".to_owned(), None),
        Selection::Tag(tag) => ("JOIN event_tag ON event_id = ordering WHERE tag = $1 AND".to_owned(), Some(tag.to_owned())),
        // The tables have no slices. The server's own hash is the cheapest way to split the ids evenly.
        Selection::Slices { prefix, first, last } => {
            let slice = format!("hashtext(persistence_id) & {}", SLICES - 1);
            (format!("WHERE persistence_id LIKE $1 AND ({slice}) BETWEEN {first} AND {last} AND"), Some(format!("{prefix}%")))
        }
    };
    let client = connect(port).await.context("connect")?;
    client.batch_execute(SCAN_SETTINGS).await?;
    let query = format!("{SCAN} {filter} NOT deleted ORDER BY ordering");
    let mut rows = std::pin::pin!(client.query_raw(&query, parameter.iter().map(|text| text as &(dyn ToSql + Sync))).await?);
    let mut count = 0;
    while let Some(row) = rows.try_next().await? {
        let _: (i64, i64, &str, i64) = (decode(&row), row.get(4), row.get(5), row.get(6));
        count += 1;
    }
    Ok(count)
}

pub(super) async fn delete_under_snapshots(client: &Client, snapshots: &[(String, Bytes)], to: u64) -> Result<()> {
    let (journals, states): (Vec<_>, Vec<_>) = snapshots.iter().map(|(journal, state)| (journal, &state[..])).unzip();
    client.execute(DELETE, &[&journals, &states, &i64::try_from(to)?, &SERIALIZER_ID, &SNAPSHOT_MANIFEST]).await?;
    Ok(())
}
