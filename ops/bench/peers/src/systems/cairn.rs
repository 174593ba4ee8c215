//! Cairn driver: three node processes with default settings, unless others are given.
//!
//! All writers share one client. A journal's own writer claims it, so stale writers are fenced. A roaming writer makes no claims,
//! like the JVM plugins. The client retries until the outcome is known.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use cairn_bench::free_ports;
use cairn_client::v1::{StatsRequest, StatusResponse};
use cairn_client::{
    Consumer, Deletion, GroupStart, JournalWriter, NewEvent, NewGroup, NewSnapshot, NodeId, Payload, PersistenceId,
    SequenceNumber, ShardId, Write,
};
use futures::{Stream, TryStreamExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;
use uuid::Uuid;

use crate::contender::{Contender, GroupMember, Recovered, Selection, Skipped, System, Writer};
use crate::plan::Point;
use crate::process::{POLL_INTERVAL, Server, check_all_running, restart_all, stop_all, until_ready, version_of};
use crate::shape;

/// Environment variables with this prefix would override the nodes' settings.
const VARIABLE_PREFIX: &str = "CAIRN_";
/// The default. It is set, so that a baseline with another default has the same.
const SHARDS: u16 = 1;
const GROUP: &str = "bench";
/// Enough journals to reach each shard, also if a setting adds a few.
const RECONNECTING_READS: usize = 16;

/// The Cairn driver.
#[derive(Debug)]
pub struct Cairn {
    binary: Option<PathBuf>,
    /// Overrides, each as `KEY=VALUE`.
    settings: Vec<String>,
    is_baseline: bool,
}

impl Cairn {
    /// Uses `binary`, or else the one next to the running program, or else [`built_binary`].
    pub fn new(binary: Option<PathBuf>) -> Self {
        Self { binary: binary.or_else(find_binary), settings: Vec::new(), is_baseline: false }
    }

    pub fn with_settings(self, settings: Vec<String>) -> Self {
        Self { settings, ..self }
    }

    pub fn into_baseline(self) -> Self {
        Self { is_baseline: true, ..self }
    }
}

fn find_binary() -> Option<PathBuf> {
    let adjacent = std::env::current_exe().map(|program| program.with_file_name("cairn"));
    adjacent.into_iter().chain([built_binary()]).find(|binary| binary.is_file())
}

/// The root of Cairn's workspace.
pub fn main_workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).expect("this crate is ops/bench/peers")
}

/// `CARGO_TARGET_DIR`, or else the target directory of Cairn's workspace.
pub fn main_target_dir() -> PathBuf {
    main_workspace().join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// Where cargo puts the cairn binary: the `dist` build if this program is optimized, otherwise the debug build.
pub fn built_binary() -> PathBuf {
    main_target_dir().join(if cfg!(debug_assertions) { "debug/cairn" } else { "dist/cairn" })
}

#[async_trait(?Send)]
impl Contender for Cairn {
    fn name(&self) -> &'static str {
        if self.is_baseline { super::BASELINE } else { super::OURS }
    }

    fn title(&self) -> &'static str {
        if self.is_baseline { "Cairn, baseline" } else { "Cairn" }
    }

    fn version(&self) -> Result<String, Skipped> {
        let binary = self
            .binary
            .as_ref()
            .ok_or_else(|| Skipped("the binary is not built; run cargo build --profile dist -p cairn".to_owned()))?;
        let version = version_of(binary, "--version").ok_or_else(|| Skipped(format!("cannot run {}", binary.display())))?;
        Ok([&[version], &self.settings[..]].concat().join(", "))
    }

    fn skip_reason(&self, _: Point) -> Option<&'static str> {
        None
    }

    async fn start(&self, dir: &Path) -> Result<Arc<dyn System>> {
        let binary = self.binary.clone().context("no binary")?;
        let launcher = Launcher { binary, settings: self.settings.clone(), dir: dir.to_owned(), cluster_id: Uuid::new_v4() };
        let nodes: Vec<_> = (1..).zip(free_ports(9)?.as_chunks::<3>().0).map(|(id, ports)| Addresses::new(id, ports)).collect();
        let mut cluster = Cluster {
            servers: nodes.iter().map(|node| launcher.start(node, &nodes)).collect::<Result<_>>()?,
            data_dirs: nodes.iter().map(|node| launcher.data_dir(node)).collect(),
            addresses: nodes.into_iter().map(|node| node.client).collect(),
            launcher,
            replacement: OnceLock::new(),
            client: None,
        };
        let servers: Vec<_> = cluster.servers.iter().collect();
        let addresses = &cluster.addresses;
        let client = until_ready("Cairn serves", &servers, async || {
            let client = cairn_client::Cairn::connect(addresses.clone()).await?.with_deadline(Duration::from_secs(60));
            for address in addresses {
                let status = ready_status(&client, address).await?;
                ensure!(status.shard_states.iter().all(|shard| shard.leader != 0), "a shard has no leader");
            }
            Ok(client)
        });
        cluster.client = Some(client.await?);
        Ok(Arc::new(cluster))
    }
}

/// Starts the nodes of one cluster.
struct Launcher {
    binary: PathBuf,
    settings: Vec<String>,
    dir: PathBuf,
    cluster_id: Uuid,
}

impl Launcher {
    fn data_dir(&self, node: &Addresses) -> PathBuf {
        self.dir.join(format!("node-{}", node.id))
    }

    /// With no `founders`, the node waits to be added to a cluster.
    fn start(&self, node: &Addresses, founders: &[Addresses]) -> Result<Server> {
        let data_dir = self.data_dir(node);
        let settings = data_dir.with_extension("toml");
        fs::write(&settings, node.settings(self.cluster_id, founders, &data_dir)?).context("write a node's settings")?;
        let mut command = Command::new(&self.binary);
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with(VARIABLE_PREFIX)) {
            command.env_remove(name);
        }
        command.args(["node", "--config"]).arg(&settings);
        command.args(self.settings.iter().flat_map(|setting| ["--set", setting]));
        Server::start(format!("Cairn node {}", node.id), command, data_dir.with_extension("log"))
    }
}

struct Addresses {
    id: u64,
    client: String,
    peer: String,
    http: String,
}

impl Addresses {
    fn new(id: u64, ports: &[u16]) -> Self {
        let [client, peer, http] = [0, 1, 2].map(|index| format!("127.0.0.1:{}", ports[index]));
        Self { id, client, peer, http }
    }

    /// The node's TOML configuration.
    fn settings(&self, cluster_id: Uuid, founders: &[Self], data_dir: &Path) -> Result<String> {
        let data_dir = data_dir.to_str().context("the data directory's path is not UTF-8")?;
        let Self { id, client, peer, http } = self;
        let mut text = format!(
            "data_dir = {data_dir:?}\n[node]\nid = {id}\n[listen]\nclient = \"{client}\"\npeer = \"{peer}\"\nhttp = \"{http}\"\n[cluster]\n\
             id = \"{cluster_id}\"\nshards = {SHARDS}\njoin = {}\n",
            founders.is_empty()
        );
        for Self { id, client, peer, .. } in founders {
            let founder = format!("node_id = {id}\npeer_address = \"{peer}\"\nclient_address = \"{client}\"\n");
            write!(text, "[[cluster.founders]]\n{founder}")?;
        }
        Ok(text)
    }
}

struct Cluster {
    launcher: Launcher,
    servers: Vec<Server>,
    /// The replacement node, if any.
    replacement: OnceLock<Server>,
    data_dirs: Vec<PathBuf>,
    addresses: Vec<String>,
    client: Option<cairn_client::Cairn>,
}

impl Cluster {
    fn client(&self) -> Result<&cairn_client::Cairn> {
        self.client.as_ref().context("the cluster is not ready yet")
    }

    /// Waits until the server at this index is ready.
    async fn until_serving(&self, index: usize) -> Result<()> {
        let (client, server, address) = (self.client()?, &self.servers[index], self.addresses[index].as_str());
        let ask = move || async move {
            // Check the port first: the client would retry a closed port with growing backoff.
            TcpStream::connect(address).await?;
            ready_status(client, address).await
        };
        server.until_responding(ask).await
    }

    /// Server indexes, sorted by the number of shards led, ascending.
    async fn by_shards_led(&self) -> Result<Vec<usize>> {
        let status = self.client()?.cluster().at(&self.addresses[0]).status().await?;
        let mut indexes: Vec<_> = (0..self.servers.len()).collect();
        indexes.sort_by_key(|index| status.shard_states.iter().filter(|shard| shard.leader == *index as u64 + 1).count());
        Ok(indexes)
    }
}

async fn count<T>(events: impl Stream<Item = Result<T, cairn_client::Error>>) -> Result<u64> {
    let (mut events, mut count) = (std::pin::pin!(events), 0);
    while events.try_next().await?.is_some() {
        count += 1;
    }
    Ok(count)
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
        Some("log")
    }

    async fn writer(&self, journal: &str, _: Duration) -> Result<Box<dyn Writer>> {
        Ok(Box::new(Claimed(self.client()?.journal(journal)?.claim().await?)))
    }

    async fn roaming_writer(&self, _: Duration) -> Result<Box<dyn Writer>> {
        Ok(Box::new(Unclaimed { client: self.client()?.clone(), journal: String::new(), highest: 0 }))
    }

    async fn replay(&self, journal: &str) -> Result<u64> {
        count(self.client()?.journal(journal)?.replay(..).start()).await
    }

    /// Skips the snapshot lookup, as the other systems do.
    async fn recover(&self, journal: &str) -> Result<u64> {
        count(self.client()?.journal(journal)?.recover().without_snapshot().start().await?.events).await
    }

    async fn recover_from_snapshot(&self, journal: &str) -> Result<Recovered> {
        let recovered = self.client()?.journal(journal)?.recover().without_claim().start().await?;
        let snapshot_at = recovered.snapshot.map_or(0, |snapshot| snapshot.info.sequence_number.0);
        Ok(Recovered { snapshot_at, events: count(recovered.events).await? })
    }

    async fn scan(&self, selection: Selection<'_>) -> Result<u64> {
        // Each node has its own files, so a scan of another node would be cold again. The first node leads after a restart.
        let request = self.client()?.subscribe().at(&self.addresses[0]).current();
        let request = match selection {
            Selection::All => request,
            Selection::Tag(tag) => request.tag(tag),
            Selection::Slices { prefix, first, last } => request.prefix(prefix).slices(first, last),
        };
        count(request.start()).await
    }

    async fn stats(&self) -> Result<u64> {
        let stats = self.client()?.maintenance().stats(StatsRequest::default(), drop).await?;
        Ok(stats.total.context("the statistics have no total")?.events)
    }

    async fn delete_under_snapshots(&self, snapshots: &[(String, Bytes)], to: u64) -> Result<()> {
        let mut deletions = JoinSet::new();
        for (journal, state) in snapshots {
            let (journal, sequence_number) = (self.client()?.journal(journal)?, SequenceNumber(to));
            let payload = serialized(shape::SNAPSHOT_MANIFEST, state);
            deletions.spawn(async move {
                journal.save_snapshot(NewSnapshot { sequence_number, payload, ..NewSnapshot::default() }).await?;
                journal.delete_to(sequence_number, Deletion::Permanent).await?;
                Ok(())
            });
        }
        cairn_bench::finish(deletions).await
    }

    async fn highest(&self, journal: &str) -> Result<u64> {
        Ok(self.client()?.journal(journal)?.highest().await?.highest.0)
    }

    async fn create_group(&self, from_start: bool) -> Result<()> {
        let start = if from_start { GroupStart::Beginning } else { GroupStart::Now };
        self.client()?.group(GROUP).create(NewGroup { start, ..NewGroup::default() }).await?;
        Ok(())
    }

    async fn delete_group(&self) -> Result<()> {
        Ok(self.client()?.group(GROUP).delete().await?)
    }

    async fn group_member(&self) -> Result<Box<dyn GroupMember>> {
        Ok(Box::new(self.client()?.consume(GROUP).start().await?))
    }

    /// Spreads the subscribers over the nodes, and returns once they are all open.
    async fn subscribe_idly(&self, subscribers: usize) -> Result<JoinSet<()>> {
        let open = async |(ordinal, address): (usize, &String)| {
            let (request, name) = (self.client()?.subscribe().at(address), format!("idle-{ordinal}"));
            let mut subscription = if ordinal % 2 == 0 { request.tag(name) } else { request.prefix(name) }.start();
            // The first progress message sets the offset.
            while subscription.offset().as_bytes().is_empty() {
                if let Ok(outcome) = tokio::time::timeout(POLL_INTERVAL, subscription.next()).await {
                    bail!("an idle subscription returned {outcome:?}");
                }
            }
            Ok(async move { drop(subscription.next().await) })
        };
        let mut opening = Vec::new();
        for subscriber in self.addresses.iter().cycle().take(subscribers).enumerate() {
            opening.push(open(subscriber));
        }
        Ok(futures::future::try_join_all(opening).await?.into_iter().collect())
    }

    /// Restarts the nodes, because a node flushes its state store on shutdown.
    async fn flush_and_reclaim(&self) -> Result<()> {
        restart_all(&self.servers).await?;
        for index in 0..self.servers.len() {
            self.until_serving(index).await?;
        }
        Ok(())
    }

    async fn restart_all(&self) -> Result<()> {
        self.flush_and_reclaim().await?;
        // The leader serves the recoveries, so another one would find nothing in the page cache.
        let cluster = self.client()?.cluster();
        self.servers[0]
            .until_responding(|| async { anyhow::Ok(cluster.transfer_leader(Some(ShardId(0)), Some(NodeId(1))).await?) })
            .await?;
        // Reconnect, and find the new leaders.
        for ordinal in 0..RECONNECTING_READS {
            self.recover(&cairn_bench::journal_name("unused", ordinal)).await?;
        }
        Ok(())
    }

    async fn kill_leader(&self) -> Result<()> {
        let leader = *self.by_shards_led().await?.last().context("no nodes")?;
        self.servers[leader].kill().await
    }

    async fn restart_node(&self) -> Result<Duration> {
        check_all_running(&self.servers)?;
        self.servers[0].kill().await?;
        let started = Instant::now();
        self.servers[0].respawn()?;
        self.until_serving(0).await?;
        Ok(started.elapsed())
    }

    async fn replace_node(&self) -> Result<Duration> {
        let lost = *self.by_shards_led().await?.first().context("no nodes")?;
        self.servers[lost].kill().await?;
        let (started, node) = (Instant::now(), Addresses::new(self.servers.len() as u64 + 1, &free_ports(3)?));
        let server = self.launcher.start(&node, &[])?;
        self.client()?.cluster().replace(NodeId(lost as u64 + 1), node.peer).await.context("replace the node")?;
        let took = started.elapsed();
        // Keep it running: stopping it would affect the writes in flight.
        self.replacement.get_or_init(|| server).check_running()?;
        Ok(took)
    }

    async fn stop(&self) {
        if let Some(replacement) = self.replacement.get() {
            // It may already have exited.
            let _ = replacement.kill().await;
        }
        stop_all(&self.servers).await;
    }
}

#[async_trait]
impl GroupMember for Consumer {
    async fn consume(&mut self) -> Result<u64> {
        let batch = self.next().await?.context("the membership has ended")?;
        let events = batch.events().count();
        batch.ack();
        Ok(events as u64)
    }
}

/// Returns a node's status, or an error if it is not ready.
async fn ready_status(client: &cairn_client::Cairn, address: &str) -> Result<StatusResponse> {
    let status = client.cluster().at(address).status().await?;
    ensure!(status.not_ready.is_empty(), "node {}: {}", status.node_id, status.not_ready.join(", "));
    Ok(status)
}

fn serialized(manifest: &str, bytes: &Bytes) -> Payload {
    Payload { serializer_id: shape::SERIALIZER_ID, manifest: manifest.to_owned(), bytes: bytes.clone() }
}

/// Sends each write with its own sequence number and a writer id per journal.
struct Unclaimed {
    client: cairn_client::Cairn,
    journal: String,
    highest: u64,
}

impl Unclaimed {
    fn event(&self, payload: &Bytes) -> NewEvent {
        let mut event = NewEvent::from(payload.clone());
        event.payload = serialized(shape::manifest_of(&self.journal), payload);
        event.tags.push(shape::tag_of(&self.journal));
        event
    }
}

#[async_trait]
impl Writer for Unclaimed {
    async fn append(&mut self, payloads: &[Bytes]) -> Result<()> {
        let numbers = (self.highest + 1..).map(SequenceNumber);
        let write = Write {
            persistence_id: PersistenceId::new(&self.journal)?,
            writer: shape::uuid_of(&self.journal).into(),
            epoch: None,
            after: None,
            atomic_writes: vec![numbers.zip(payloads).map(|(number, payload)| self.event(payload).numbered(number)).collect()],
        };
        self.client.write(&write).await?.all_stored().map_err(|refusal| anyhow!("the write was rejected: {refusal:?}"))?;
        self.highest += payloads.len() as u64;
        Ok(())
    }

    async fn resume(&mut self) -> Result<u64> {
        self.highest = self.client.journal(self.journal.as_str())?.highest().await?.highest.0;
        Ok(self.highest)
    }

    fn switch_to(&mut self, journal: String, highest: u64) -> Result<()> {
        (self.journal, self.highest) = (journal, highest);
        Ok(())
    }
}

struct Claimed(JournalWriter);

#[async_trait]
impl Writer for Claimed {
    async fn append(&mut self, payloads: &[Bytes]) -> Result<()> {
        if let [payload] = payloads {
            self.0.append(payload.clone()).await?;
        } else {
            self.0.append_all(payloads.iter().cloned().map(NewEvent::from)).await?;
        }
        Ok(())
    }

    async fn resume(&mut self) -> Result<u64> {
        Ok(self.0.resume().await?.0)
    }
}
