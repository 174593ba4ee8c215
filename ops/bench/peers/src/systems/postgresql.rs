//! PostgreSQL driver: a primary and two standbys, one of which must sync each commit.
//!
//! Each event is a row, and the primary key (persistence id, number) rejects stale writers. A batch is one statement, so it is
//! atomic. Statements are prepared. Writers share a fixed connection pool, and replays have their own so that they never wait
//! behind a commit. There is no automatic failover.

mod batcher;

use std::collections::BTreeMap;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use cairn_bench::free_ports;
use futures::TryStreamExt;
use rustix::process::Signal;
use tokio::sync::OnceCell;
use tokio_postgres::{Client, Config, NoTls, Statement};

use crate::contender::{Contender, NOT_MEASURED, Skipped, System, Tail, Writer};
use crate::plan::Point;
use crate::process::{Server, find_program, restart_all, run, stop_all, until_ready, until_restarted, version_of};
use crate::shape::Shape;
use batcher::Batcher;

/// Installation paths, as the parts before and after the major version.
const INSTALL_DIRS: &[(&str, &str)] = &[("/usr/lib/postgresql", "bin"), ("/usr/local/pgsql", "bin")];
/// The user that runs the servers under root, which PostgreSQL refuses to run as.
const USER: &str = "postgres";
/// Pool size for writes and highest-number reads.
const CONNECTIONS: usize = 128;
/// Pool size for replays.
const REPLAY_CONNECTIONS: usize = 32;
/// The server's `max_connections`.
const CONNECTIONS_MAX: usize = 200;
/// Number of 16 MiB WAL segments to preallocate. PostgreSQL recycles them after a checkpoint, and commits wait while it
/// zero-fills a new one.
const WAL_SEGMENTS: usize = 16;
/// The most segments that are recycled: `min_wal_size`.
const WAL_SEGMENTS_MAX: usize = 64;
/// Small events per segment, at about 512 bytes of WAL each.
const SEGMENT_EVENTS: usize = 32_768;

const SCHEMA: &str = "CREATE TABLE event (
    persistence_id text NOT NULL, number bigint NOT NULL, payload bytea NOT NULL, PRIMARY KEY (persistence_id, number)
)";
/// The tables and indexes of pekko-persistence-jdbc 1.1. The view keeps the other statements working.
const JDBC_SCHEMA: &str = "DROP TABLE event;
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
CREATE VIEW event AS SELECT persistence_id, sequence_number AS number, event_payload AS payload FROM event_journal";
const INSERT: &str = "INSERT INTO event (persistence_id, number, payload) VALUES ($1, $2, $3)";
const INSERT_MANY: &str = "INSERT INTO event (persistence_id, number, payload)
    SELECT $1, $2 + place - 1, payload FROM unnest($3::bytea[]) WITH ORDINALITY AS new (payload, place)";
const REPLAY: &str = "SELECT number, payload FROM event WHERE persistence_id = $1 ORDER BY number";
const HIGHEST: &str = "SELECT coalesce(max(number), 0) FROM event WHERE persistence_id = $1";

/// How single-event writes map to statements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Statements {
    /// One statement per write.
    OnePerWrite,
    /// Concurrent writes are batched into one statement.
    Batched,
}

/// The PostgreSQL driver.
pub struct Postgresql {
    programs: Option<PathBuf>,
    statements: Statements,
}

impl Postgresql {
    /// Locates the newest installed version.
    pub fn find(statements: Statements) -> Self {
        let mut found = BTreeMap::new();
        for (place, programs) in INSTALL_DIRS {
            for entry in std::fs::read_dir(place).into_iter().flatten().filter_map(Result::ok) {
                let (dir, version) = (entry.path().join(programs), entry.file_name().to_string_lossy().parse::<u32>());
                if let (true, Ok(version)) = (dir.join("postgres").is_file(), version) {
                    found.insert(version, dir);
                }
            }
        }
        let newest = found.pop_last().map(|(_, dir)| dir);
        Self { programs: newest.or_else(|| Some(find_program("postgres", &[])?.parent()?.to_owned())), statements }
    }
}

#[async_trait(?Send)]
impl Contender for Postgresql {
    fn name(&self) -> &'static str {
        match self.statements {
            Statements::OnePerWrite => "postgresql",
            Statements::Batched => "postgresql-gathered",
        }
    }

    fn title(&self) -> &'static str {
        match self.statements {
            Statements::OnePerWrite => "PostgreSQL",
            Statements::Batched => "PostgreSQL, batched",
        }
    }

    fn version(&self) -> Result<String, Skipped> {
        let version = self.programs.as_deref().and_then(|programs| version_of(&programs.join("postgres"), "--version"));
        let version = version.ok_or_else(|| Skipped("PostgreSQL is not installed (Debian: postgresql)".to_owned()))?;
        Owner::find().map_err(|error| Skipped(format!("{error:#}")))?;
        Ok(version.trim_start_matches("postgres (PostgreSQL) ").to_owned())
    }

    fn skip_reason(&self, point: Point) -> Option<&'static str> {
        match point {
            Point::Failover => Some("no automatic failover"),
            _ if point.is_cairn_only() || point == Point::CatchUp => Some(NOT_MEASURED),
            // The rows are the same, and writing them unbatched takes minutes.
            Point::ActorsRecovery | Point::RecoveryAtScale => {
                (self.statements == Statements::OnePerWrite).then_some("as batched")
            }
            Point::ActorsReal => (self.statements == Statements::OnePerWrite).then_some(NOT_MEASURED),
            Point::Mixed | Point::Storm | Point::Actors100k | Point::Actors1m => None,
            _ if self.statements == Statements::OnePerWrite => None,
            _ => point.append().is_none_or(|append| append.batch > 1).then_some("as PostgreSQL"),
        }
    }

    async fn start(&self, dir: &Path) -> Result<Arc<dyn System>> {
        let programs = self.programs.as_ref().context("not installed")?;
        let owner = Owner::find()?;
        owner.assign(dir)?;
        let ports = free_ports(3)?;
        let data_dirs: Vec<_> = (0..3).map(|index| dir.join(format!("data-{index}"))).collect();
        let mut initdb = owner.command(&programs.join("initdb"));
        initdb
            .args(["--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync", "--username", USER, "--pgdata"])
            .arg(&data_dirs[0]);
        run(initdb).await?;
        let server = |index: usize, settings: &[String]| {
            let mut command = owner.command(&programs.join("postgres"));
            command.arg("-D").arg(&data_dirs[index]);
            let common = [
                format!("port={}", ports[index]),
                format!("max_connections={CONNECTIONS_MAX}"),
                // Holds the table and index of a million events. The default is 128 MB.
                "shared_buffers=512MB".to_owned(),
                "min_wal_size=1GB".to_owned(),
                "max_wal_size=4GB".to_owned(),
                "listen_addresses=127.0.0.1".to_owned(),
                "unix_socket_directories=".to_owned(),
            ];
            for setting in common.iter().chain(settings) {
                command.args(["-c", setting]);
            }
            let log = dir.join(format!("log-{index}"));
            // Fast shutdown: connections are not waited for.
            Ok::<_, anyhow::Error>(Server::start(format!("PostgreSQL {index}"), command, log)?.with_stop_signal(Signal::INT))
        };
        let mut servers = vec![server(0, &["synchronous_standby_names=ANY 1 (standby1, standby2)".to_owned()])?];
        let client = until_ready("the primary serves", &[&servers[0]], async || Ok(connect(ports[0]).await?)).await?;
        for (index, data_dir) in data_dirs.iter().enumerate().skip(1) {
            let mut backup = owner.command(&programs.join("pg_basebackup"));
            backup.args([
                "--host=127.0.0.1",
                "--checkpoint=fast",
                "--no-sync",
                "--username",
                USER,
                "--port",
                &ports[0].to_string(),
            ]);
            backup.arg("--pgdata").arg(data_dir);
            run(backup).await?;
            let mark = data_dir.join("standby.signal");
            std::fs::write(&mark, "").with_context(|| format!("write {}", mark.display()))?;
            owner.assign(&mark)?;
            let primary =
                format!("primary_conninfo=host=127.0.0.1 port={} user={USER} application_name=standby{index}", ports[0]);
            servers.push(server(index, &[primary])?);
        }
        let all: Vec<_> = servers.iter().collect();
        until_ready("two standbys are streaming", &all, async || check_standbys(&client).await).await?;
        client.batch_execute(SCHEMA).await.context("create the table")?;
        preallocate(&client, WAL_SEGMENTS).await?;
        let (sessions, replays) =
            (Arc::new(Pool::new(ports[0], CONNECTIONS)), Mutex::new(Arc::new(Pool::new(ports[0], REPLAY_CONNECTIONS))));
        let batcher = match self.statements {
            Statements::OnePerWrite => None,
            Statements::Batched => Some(Batcher::start(ports[0], Shape::Bare).await?),
        };
        Ok(Arc::new(Cluster { servers, data_dirs, ports, sessions, replays, batcher, jdbc_batcher: OnceCell::new() }))
    }
}

async fn check_standbys(primary: &Client) -> Result<()> {
    let count = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'";
    let count: i64 = primary.query_one(count, &[]).await?.get(0);
    ensure!(count == 2, "{count} standbys are streaming");
    Ok(())
}

/// Uses up WAL segments, which the next checkpoint recycles.
async fn preallocate(primary: &Client, segments: usize) -> Result<()> {
    for _ in 0..segments {
        let fill = "SELECT pg_logical_emit_message(true, 'fill', ''), pg_switch_wal()";
        primary.batch_execute(fill).await.context("preallocate WAL segments")?;
    }
    Ok(())
}

/// The uid and gid that own the servers and their files, if not the current user.
struct Owner(Option<(u32, u32)>);

impl Owner {
    /// The `postgres` user under root, otherwise the current user.
    fn find() -> Result<Self> {
        if !rustix::process::geteuid().is_root() {
            return Ok(Self(None));
        }
        let users = std::fs::read_to_string("/etc/passwd").context("read /etc/passwd")?;
        let fields = users.lines().map(|line| line.split(':').collect::<Vec<_>>()).find(|fields| fields[0] == USER);
        let fields = fields.with_context(|| format!("PostgreSQL does not run as root, and there is no user {USER}"))?;
        let [_, _, user, group, ..] = fields[..] else { bail!("/etc/passwd: the entry for {USER} has too few fields") };
        Ok(Self(Some((user.parse()?, group.parse()?))))
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        if let Self(Some((user, group))) = *self {
            command.uid(user).gid(group);
        }
        // The owner may not have access to the current directory.
        command.current_dir("/").env("TZ", "UTC");
        command
    }

    /// Changes the owner of `path`, and checks that the owner can traverse its parent.
    fn assign(&self, path: &Path) -> Result<()> {
        if let Self(Some((user, group))) = *self {
            chown(path, Some(user), Some(group)).with_context(|| format!("chown {} to {USER}", path.display()))?;
            if path.is_dir()
                && let Some(parent) = path.parent()
            {
                let mode = std::fs::metadata(parent)?.permissions().mode();
                ensure!(mode & 0o001 != 0, "{USER} cannot traverse {}", parent.display());
            }
        }
        Ok(())
    }
}

async fn connect(port: u16) -> Result<Client, tokio_postgres::Error> {
    let (client, connection) = Config::new().host("127.0.0.1").port(port).user(USER).dbname(USER).connect(NoTls).await?;
    tokio::spawn(async move {
        // Callers see the same error.
        let _ = connection.await;
    });
    Ok(client)
}

/// A connection and its prepared statements.
struct Session {
    client: Client,
    insert: Statement,
    insert_many: Statement,
    replay: Statement,
    highest: Statement,
}

impl Session {
    async fn open(port: u16) -> Result<Self> {
        let client = connect(port).await.context("connect")?;
        let [insert, insert_many, replay, highest] = [
            client.prepare(INSERT).await?,
            client.prepare(INSERT_MANY).await?,
            client.prepare(REPLAY).await?,
            client.prepare(HIGHEST).await?,
        ];
        Ok(Self { client, insert, insert_many, replay, highest })
    }

    async fn highest(&self, journal: &str) -> Result<u64> {
        let highest: i64 = self.client.query_one(&self.highest, &[&journal]).await?.get(0);
        Ok(u64::try_from(highest)?)
    }
}

/// A round-robin pool of lazily opened connections.
struct Pool {
    port: u16,
    sessions: Vec<OnceCell<Arc<Session>>>,
    next: AtomicUsize,
}

impl Pool {
    fn new(port: u16, connections: usize) -> Self {
        Self { port, sessions: vec![OnceCell::new(); connections], next: AtomicUsize::new(0) }
    }

    async fn session(&self) -> Result<Arc<Session>> {
        let next = self.next.fetch_add(1, Ordering::Relaxed) % self.sessions.len();
        self.sessions[next].get_or_try_init(async || Session::open(self.port).await.map(Arc::new)).await.cloned()
    }
}

struct Cluster {
    servers: Vec<Server>,
    data_dirs: Vec<PathBuf>,
    ports: Vec<u16>,
    sessions: Arc<Pool>,
    /// Replaced at each restart.
    replays: Mutex<Arc<Pool>>,
    batcher: Option<Batcher>,
    jdbc_batcher: OnceCell<Batcher>,
}

#[async_trait]
impl System for Cluster {
    fn servers(&self) -> &[Server] {
        &self.servers
    }

    fn data_dirs(&self) -> Vec<PathBuf> {
        self.data_dirs.clone()
    }

    fn log_folder(&self) -> Option<&'static str> {
        Some("pg_wal")
    }

    async fn writer(&self, journal: &str, attempt_timeout: Duration) -> Result<Box<dyn Writer>> {
        let route = match &self.batcher {
            Some(batcher) => Route::Batched(batcher.clone(), self.sessions.clone()),
            None => Route::Own(self.sessions.session().await?),
        };
        Ok(Box::new(Appender { journal: journal.to_owned(), route, highest: 0, attempt_timeout }))
    }

    async fn real_event_writer(&self, attempt_timeout: Duration) -> Result<Box<dyn Writer>> {
        let batcher = self.jdbc_batcher.get_or_try_init(|| async {
            connect(self.ports[0]).await?.batch_execute(JDBC_SCHEMA).await.context("create the JDBC tables")?;
            Batcher::start(self.ports[0], Shape::Real).await
        });
        let route = Route::Batched(batcher.await?.clone(), self.sessions.clone());
        Ok(Box::new(Appender { journal: String::new(), route, highest: 0, attempt_timeout }))
    }

    async fn replay(&self, journal: &str) -> Result<u64> {
        let replays = self.replays.lock().expect("not poisoned").clone();
        let session = replays.session().await?;
        let rows = session.client.query_raw(&session.replay, [journal]).await?;
        let mut rows = std::pin::pin!(rows);
        let mut count = 0;
        while let Some(row) = rows.try_next().await? {
            let (_, _): (i64, &[u8]) = (row.get(0), row.get(1));
            count += 1;
        }
        Ok(count)
    }

    async fn highest(&self, journal: &str) -> Result<u64> {
        self.sessions.session().await?.highest(journal).await
    }

    async fn run_maintenance(&self) -> Result<()> {
        connect(self.ports[0]).await?.batch_execute("VACUUM ANALYZE event").await?;
        self.flush_and_reclaim().await
    }

    async fn flush_and_reclaim(&self) -> Result<()> {
        for port in &self.ports {
            connect(*port).await?.batch_execute("CHECKPOINT").await?;
        }
        Ok(())
    }

    async fn reserve(&self, events: usize) -> Result<()> {
        let segments = events.div_ceil(SEGMENT_EVENTS).min(WAL_SEGMENTS_MAX);
        if segments <= WAL_SEGMENTS {
            return Ok(());
        }
        preallocate(&connect(self.ports[0]).await?, segments).await?;
        // A standby recycles segments only once it has replayed the primary's checkpoint.
        self.flush_and_reclaim().await?;
        self.flush_and_reclaim().await
    }

    async fn restart_all(&self) -> Result<()> {
        restart_all(&self.servers).await?;
        until_restarted(&self.servers, || async { check_standbys(&connect(self.ports[0]).await?).await }).await?;
        let replays = Pool::new(self.ports[0], REPLAY_CONNECTIONS);
        for _ in 0..REPLAY_CONNECTIONS {
            replays.session().await?;
        }
        *self.replays.lock().expect("not poisoned") = Arc::new(replays);
        Ok(())
    }

    async fn kill_leader(&self) -> Result<()> {
        bail!("there is no automatic failover")
    }

    async fn stop(&self) {
        stop_all(&self.servers).await;
    }
}

/// How a writer reaches the server.
enum Route {
    Own(Arc<Session>),
    /// The pool serves requests that are not batched. Its connections are opened only when needed.
    Batched(Batcher, Arc<Pool>),
}

impl Route {
    async fn session(&self) -> Result<Arc<Session>> {
        match self {
            Self::Own(session) => Ok(session.clone()),
            Self::Batched(_, pool) => pool.session().await,
        }
    }
}

struct Appender {
    journal: String,
    route: Route,
    highest: u64,
    attempt_timeout: Duration,
}

impl Appender {
    /// Returns the number of rows inserted.
    async fn insert(&self, payload: &Bytes, events: usize) -> Result<u64> {
        let first = i64::try_from(self.highest + 1)?;
        if let (1, Route::Batched(batcher, _)) = (events, &self.route) {
            return batcher.store(&self.journal, first, payload).await.map(|()| 1);
        }
        let Session { client, insert, insert_many, .. } = &*self.route.session().await?;
        Ok(match events {
            1 => client.execute(insert, &[&self.journal, &first, &&payload[..]]).await?,
            _ => client.execute(insert_many, &[&self.journal, &first, &vec![&payload[..]; events]]).await?,
        })
    }
}

#[async_trait]
impl Writer for Appender {
    async fn append(&mut self, payload: &Bytes, events: usize) -> Result<()> {
        let rows = tokio::time::timeout(self.attempt_timeout, self.insert(payload, events)).await.context("timed out")??;
        ensure!(rows == events as u64, "{rows} of {events} events were stored");
        self.highest += events as u64;
        Ok(())
    }

    async fn resume(&mut self) -> Result<u64> {
        let session = self.route.session().await?;
        self.highest =
            tokio::time::timeout(self.attempt_timeout, session.highest(&self.journal)).await.context("timed out")??;
        Ok(self.highest)
    }

    fn switch_to(&mut self, journal: String, tail: Tail) -> Result<()> {
        (self.journal, self.highest) = (journal, tail.highest);
        Ok(())
    }
}
