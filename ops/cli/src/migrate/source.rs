//! The source database, as of one moment, with a point in its order below which no transaction can still commit.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use cairn_machine::WriterId;
use sqlx::{AssertSqlSafe, Connection, PgConnection, raw_sql};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::connection::Database;
use super::schema::{Layout, Schema, Table};
use super::tables::TableNames;
use crate::exit::{Exit, ExitError};

/// The start of every migration's writer id.
pub const WRITER_PREFIX: &str = "cairn-migrate-";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Without `row_security`, a policy would hide rows silently.
const SETTINGS: &str =
    "SET LOCAL statement_timeout = 0; SET LOCAL idle_in_transaction_session_timeout = 0; SET LOCAL row_security = off";
const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";

/// The last key of events and of durable states that a run copies.
#[derive(Clone, Copy, Debug)]
pub struct Point {
    /// For events.
    pub events: i64,
    /// For durable states.
    pub states: i64,
}

/// An open source.
pub struct Source {
    /// Its plugin's tables.
    pub schema: Schema,
    /// The id with which its journals are written. It tells this source from all others.
    pub writer: WriterId,
    /// Up to where its order is final.
    pub point: Point,
    database: Database,
    deadline: Duration,
    snapshot: String,
    exporter: Arc<Mutex<Exporter>>,
}

/// The connection whose transaction keeps the snapshot valid, and whose session holds the lock.
struct Exporter {
    connection: PgConnection,
    /// When the last check that it passed began.
    alive_at: Instant,
}

/// What the source is opened for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Nothing is copied or deleted.
    Inspect,
    /// Other runs are locked out, because the one with the older snapshot would undo the other.
    Copy,
}

impl Source {
    /// Connects, finds the tables, and waits up to `deadline` for the transactions that could still commit below the point.
    ///
    /// # Errors
    /// If any of these fails.
    pub async fn open(database: Database, names: &TableNames, purpose: Purpose, deadline: Duration) -> anyhow::Result<Self> {
        let mut connection = database.connect_first(deadline).await?;
        let identity = "SELECT system_identifier || '/' || current_database(), pg_is_in_recovery() FROM pg_control_system()";
        let (mut identity, is_standby): (String, bool) = sqlx::query_as(identity).fetch_one(&mut connection).await?;
        if is_standby {
            Err(ExitError::input("the database is a standby, which cannot tell what may still commit; connect to the primary"))?;
        }
        let tables = Table::all(&mut connection).await?;
        let schema = Schema::find(&tables, names)?;
        identity.extend(schema.tables.iter().flat_map(|table| ["/", &table.name]));
        let hash = xxhash_rust::xxh3::xxh3_64(identity.as_bytes());
        let writer = WriterId::new(format!("{WRITER_PREFIX}{hash:016x}"))?;
        if purpose == Purpose::Copy {
            lock(&mut connection, hash.cast_signed(), deadline).await?;
        }
        let point = find_point(&mut connection, &schema, deadline).await?;
        raw_sql(AssertSqlSafe(format!("{BEGIN}; {SETTINGS}"))).execute(&mut connection).await?;
        let snapshot = sqlx::query_scalar("SELECT quote_literal(pg_export_snapshot())").fetch_one(&mut connection).await?;
        let exporter = Arc::new(Mutex::new(Exporter { connection, alive_at: Instant::now() }));
        Ok(Self { schema, writer, point, database, deadline, snapshot, exporter })
    }

    /// Confirms that the lock is still held, so that nothing which was read from the cluster before is the work of a later run.
    ///
    /// # Errors
    /// If the connection that holds it is lost.
    pub async fn confirm(&self) -> anyhow::Result<()> {
        let (exporter, deadline, asked_at) = (Arc::clone(&self.exporter), self.deadline, Instant::now());
        // A task, because a caller in a stream that is not polled would keep the mutex. Concurrent callers share a check.
        let check = tokio::spawn(async move {
            let (mut exporter, now) = (exporter.lock().await, Instant::now());
            if exporter.alive_at <= asked_at {
                timeout(deadline, exporter.connection.ping()).await.ok()?.ok()?;
                exporter.alive_at = now;
            }
            Some(())
        });
        let message = "this run has lost its connection to PostgreSQL, so its view of the source may be outdated; run it again";
        Ok(check.await?.ok_or_else(|| ExitError::new(Exit::Unavailable, message))?)
    }

    /// Opens a connection that sees the same moment as all others. Each can stream one query at a time.
    ///
    /// # Errors
    /// If connecting fails.
    pub async fn reader(&self) -> anyhow::Result<PgConnection> {
        self.confirm().await?;
        let mut connection = self.database.connect(self.deadline).await?;
        let begin = format!("{BEGIN}; SET TRANSACTION SNAPSHOT {}; {SETTINGS}", self.snapshot);
        raw_sql(AssertSqlSafe(begin)).execute(&mut connection).await?;
        Ok(connection)
    }
}

/// Takes the advisory lock `key` for the session. It waits, because the session of a run outlives its process for a moment.
async fn lock(connection: &mut PgConnection, key: i64, deadline: Duration) -> anyhow::Result<()> {
    let query = "SELECT pg_try_advisory_lock($1), (SELECT min(pid) FROM pg_locks
        WHERE locktype = 'advisory' AND objsubid = 1 AND ((classid::int8 << 32) | objid::int8) = $1)";
    let start = Instant::now();
    loop {
        match sqlx::query_as::<_, (bool, Option<i32>)>(query).bind(key).fetch_one(&mut *connection).await? {
            (true, _) => return Ok(()),
            (false, Some(pid)) if start.elapsed() >= deadline => {
                let message = format!(
                    "another run is copying this source; wait for it or stop it, or, if its machine is gone, end its session with \
                     `SELECT pg_terminate_backend({pid})`"
                );
                return Err(ExitError::new(Exit::Unavailable, message).into());
            }
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

/// A row takes its number from a sequence while its table is locked, but its time from the start of its transaction.
async fn find_point(connection: &mut PgConnection, schema: &Schema, deadline: Duration) -> anyhow::Result<Point> {
    let is_by_time = schema.layout == Layout::R2dbc;
    let last_key = |rows: &str| match is_by_time {
        true => "(extract(epoch FROM now())::numeric * 1000000)::int8".to_owned(),
        false => format!("(SELECT coalesce(max(key), 0) FROM ({rows}) r)"),
    };
    let query = format!("SELECT {}, {}", last_key(&schema.events), last_key(&schema.states));
    let (events, states) = sqlx::query_as(AssertSqlSafe(query)).fetch_one(&mut *connection).await.context("read the journal")?;
    // A prepared transaction has no process, and changes its virtual id.
    let open = "SELECT DISTINCT virtualtransaction, pid FROM pg_locks LEFT JOIN pg_stat_activity USING (pid),
            (SELECT oid AS this FROM pg_database WHERE datname = current_database()) d
        WHERE pid IS DISTINCT FROM pg_backend_pid() AND (
            (database = this AND relation = ANY($1) AND mode = 'RowExclusiveLock' AND (pid IS NULL OR usesysid IS NOT NULL))
            OR ($2 AND locktype = 'virtualxid' AND datid = this AND usesysid IS NOT NULL))";
    let oids = Vec::from_iter(schema.tables.iter().map(|table| table.oid));
    let mut list =
        async || sqlx::query_as::<_, (String, Option<i32>)>(open).bind(&oids).bind(is_by_time).fetch_all(&mut *connection).await;
    let mut awaited = list().await?;
    let waiting = async {
        while !awaited.is_empty() {
            sleep(POLL_INTERVAL).await;
            awaited = list().await?.into_iter().filter(|open| open.1.is_none() || awaited.contains(open)).collect();
        }
        anyhow::Ok(Point { events, states })
    };
    if let Ok(point) = timeout(deadline, waiting).await {
        return point;
    }
    let holder =
        awaited[0].1.map_or("a prepared transaction".to_owned(), |pid| format!("the transaction of PostgreSQL process {pid}"));
    Err(ExitError::new(Exit::Unavailable, format!("{holder} is still open and may add events; end it, or raise --deadline"))
        .into())
}
