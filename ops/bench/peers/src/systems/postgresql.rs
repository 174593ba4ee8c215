//! PostgreSQL driver: a primary and two standbys, one of which must sync each commit.
//!
//! Each event is a row, and the primary key (persistence id, number) rejects stale writers. A batch is one statement, so it is
//! atomic. Statements are prepared. Writers share a fixed connection pool, and replays have their own so that they never wait
//! behind a commit. There is no automatic failover.

mod batcher;
mod jdbc;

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

use crate::contender::{Contender, NOT_MEASURED, Recovered, Selection, Skipped, System, Writer};
use crate::plan::Point;
use crate::process::{
    POLL_INTERVAL, Server, find_program, restart_all, run, stop_all, until_ready, until_restarted, until_within, version_of,
};
use batcher::{Batcher, Tables};

/// Installation paths, as the parts before and after the major version.
const INSTALL_DIRS: &[(&str, &str)] = &[("/usr/lib/postgresql", "bin"), ("/usr/local/pgsql", "bin")];
/// The user that runs the servers under root, which PostgreSQL refuses to run as.
const USER: &str = "postgres";
/// Pool size for writes and highest-number reads.
const CONNECTIONS: usize = 128;
/// Pool size for replays.
const REPLAY_CONNECTIONS: usize = 32;
/// Executions of a prepared statement after which the server reuses its plan.
const CUSTOM_PLANS: usize = 6;
/// The server's `max_connections`.
const CONNECTIONS_MAX: usize = 200;
/// Number of 16 MiB WAL segments to preallocate. PostgreSQL recycles them after a checkpoint, and commits wait while it
/// zero-fills a new one.
const WAL_SEGMENTS: usize = 16;
/// The most segments that are recycled: `min_wal_size`.
const WAL_SEGMENTS_MAX: usize = 64;
/// Events of the large store per segment, at about 1 KiB of WAL each.
const SEGMENT_EVENTS: usize = 16_384;
/// Timeout for the standbys to replay what the primary has written.
const REPLAY_DEADLINE: Duration = Duration::from_secs(600);

const SCHEMA: &str = "CREATE TABLE event (
    persistence_id text NOT NULL, number bigint NOT NULL, payload bytea NOT NULL, PRIMARY KEY (persistence_id, number)
)";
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
            // The rows are the same, and writing them unbatched takes many minutes.
            _ if point.is_for_closest_peer() => (self.statements == Statements::OnePerWrite).then_some(NOT_MEASURED),
            Point::Mixed | Point::Storm => None,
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
        let connections = Mutex::new(Arc::new(Connections::new(ports[0])));
        Ok(Arc::new(Cluster {
            servers,
            data_dirs,
            ports,
            statements: self.statements,
            connections,
            jdbc_tables: OnceCell::new(),
        }))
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
    /// Prepared on first use, because its tables may not exist yet.
    recover: OnceCell<Statement>,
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
        Ok(Self { client, insert, insert_many, replay, highest, recover: OnceCell::new() })
    }

    async fn recover(&self) -> Result<&Statement> {
        Ok(self.recover.get_or_try_init(|| self.client.prepare(jdbc::RECOVER)).await?)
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

/// The connections to the primary, which end when it restarts.
struct Connections {
    sessions: Arc<Pool>,
    replays: Pool,
    /// A cluster has either the plain table or the plugin's, so one batcher is enough.
    batcher: OnceCell<Batcher>,
}

impl Connections {
    fn new(port: u16) -> Self {
        Self {
            sessions: Arc::new(Pool::new(port, CONNECTIONS)),
            replays: Pool::new(port, REPLAY_CONNECTIONS),
            batcher: OnceCell::new(),
        }
    }

    async fn batched(&self, tables: Tables) -> Result<Route> {
        let batcher = self.batcher.get_or_try_init(|| Batcher::start(self.sessions.port, tables)).await?;
        Ok(Route::Batched(batcher.clone(), self.sessions.clone()))
    }
}

struct Cluster {
    servers: Vec<Server>,
    data_dirs: Vec<PathBuf>,
    ports: Vec<u16>,
    statements: Statements,
    /// Replaced at each restart.
    connections: Mutex<Arc<Connections>>,
    /// Set once the plugin's tables have replaced the plain one.
    jdbc_tables: OnceCell<()>,
}

impl Cluster {
    fn connections(&self) -> Arc<Connections> {
        self.connections.lock().expect("not poisoned").clone()
    }

    /// Waits until both standbys have replayed the primary's WAL. One that lags would take CPU time from the next measurement.
    async fn until_replayed(&self) -> Result<()> {
        let (primary, servers) = (&connect(self.ports[0]).await?, Vec::from_iter(&self.servers));
        let end: &String = &primary.query_one("SELECT pg_current_wal_flush_lsn()::text", &[]).await?.get(0);
        let probe = move || async move {
            let count = "SELECT count(*) FROM pg_stat_replication WHERE replay_lsn >= $1::text::pg_lsn";
            let count: i64 = primary.query_one(count, &[end]).await?.get(0);
            ensure!(count == 2, "{count} standbys have replayed up to {end}");
            anyhow::Ok(())
        };
        until_within(REPLAY_DEADLINE, POLL_INTERVAL, "the standbys have caught up", &servers, probe).await
    }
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
        let route = match self.statements {
            Statements::Batched => self.connections().batched(Tables::Plain).await?,
            Statements::OnePerWrite => Route::Own(self.connections().sessions.session().await?),
        };
        Ok(Box::new(Appender { journal: journal.to_owned(), route, highest: 0, attempt_timeout }))
    }

    async fn roaming_writer(&self, attempt_timeout: Duration) -> Result<Box<dyn Writer>> {
        let create = || async { connect(self.ports[0]).await?.batch_execute(jdbc::SCHEMA).await };
        self.jdbc_tables.get_or_try_init(create).await.context("create the JDBC tables")?;
        let route = self.connections().batched(Tables::Jdbc).await?;
        Ok(Box::new(Appender { journal: String::new(), route, highest: 0, attempt_timeout }))
    }

    async fn replay(&self, journal: &str) -> Result<u64> {
        let session = self.connections().replays.session().await?;
        let rows = session.client.query_raw(&session.replay, [journal]).await?;
        let mut rows = std::pin::pin!(rows);
        let mut count = 0;
        while let Some(row) = rows.try_next().await? {
            let (_, _): (i64, &[u8]) = (row.get(0), row.get(1));
            count += 1;
        }
        Ok(count)
    }

    async fn recover_from_snapshot(&self, journal: &str) -> Result<Recovered> {
        let session = self.connections().replays.session().await?;
        jdbc::recover(&session.client, session.recover().await?, journal).await
    }

    async fn scan(&self, selection: Selection<'_>) -> Result<u64> {
        jdbc::scan(self.ports[0], selection).await
    }

    async fn delete_under_snapshots(&self, snapshots: &[(String, Bytes)], to: u64) -> Result<()> {
        jdbc::delete_under_snapshots(&self.connections().replays.session().await?.client, snapshots, to).await
    }

    async fn highest(&self, journal: &str) -> Result<u64> {
        self.connections().sessions.session().await?.highest(journal).await
    }

    async fn run_maintenance(&self) -> Result<()> {
        connect(self.ports[0]).await?.batch_execute("VACUUM ANALYZE").await?;
        self.until_replayed().await?;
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
        let connections = Connections::new(self.ports[0]);
        for _ in 0..REPLAY_CONNECTIONS {
            let session = connections.replays.session().await?;
            if self.jdbc_tables.initialized() {
                // A new backend loads the catalog and plans its first executions. That is no part of a recovery.
                for _ in 0..CUSTOM_PLANS {
                    jdbc::recover(&session.client, session.recover().await?, "unused").await?;
                }
            }
        }
        *self.connections.lock().expect("not poisoned") = Arc::new(connections);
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
    async fn insert(&self, payloads: &[Bytes]) -> Result<u64> {
        let first = i64::try_from(self.highest + 1)?;
        if let ([payload], Route::Batched(batcher, _)) = (payloads, &self.route) {
            return batcher.store(&self.journal, first, payload).await.map(|()| 1);
        }
        let Session { client, insert, insert_many, .. } = &*self.route.session().await?;
        Ok(match payloads {
            [payload] => client.execute(insert, &[&self.journal, &first, &&payload[..]]).await?,
            _ => {
                client
                    .execute(
                        insert_many,
                        &[&self.journal, &first, &payloads.iter().map(|payload| &payload[..]).collect::<Vec<_>>()],
                    )
                    .await?
            }
        })
    }
}

#[async_trait]
impl Writer for Appender {
    async fn append(&mut self, payloads: &[Bytes]) -> Result<()> {
        let rows = tokio::time::timeout(self.attempt_timeout, self.insert(payloads)).await.context("timed out")??;
        ensure!(rows == payloads.len() as u64, "{rows} of {} events were stored", payloads.len());
        self.highest += rows;
        Ok(())
    }

    async fn resume(&mut self) -> Result<u64> {
        let session = self.route.session().await?;
        self.highest =
            tokio::time::timeout(self.attempt_timeout, session.highest(&self.journal)).await.context("timed out")??;
        Ok(self.highest)
    }

    fn switch_to(&mut self, journal: String, highest: u64) -> Result<()> {
        (self.journal, self.highest) = (journal, highest);
        Ok(())
    }
}
