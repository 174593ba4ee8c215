//! NATS JetStream driver: three servers, one file-backed stream with three replicas, and one subject per journal.
//!
//! An append expects the subject's last sequence, which rejects stale writers. A batch is pipelined and is not atomic; JetStream
//! has atomic batches only from 2.12. A replay uses an ordered push consumer, which a lagging replica may serve. The stream's
//! leader serves highest sequence numbers.
//!
//! A consumer group is one durable pull consumer with explicit acknowledgments, which its members share. Unlike Cairn's, it does not
//! keep a journal's events in order.
//!
//! By default JetStream syncs every two minutes, not before it acknowledges. The synced variant uses `sync_interval: always` if
//! the server supports it, and otherwise the inherited synchronous-write attribute of its directory.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::consumer::push::OrderedConfig;
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, PullConsumer, pull};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::{Config, LastRawMessageErrorKind, StorageType, Stream};
use async_nats::jetstream::{Context, ContextBuilder};
use async_nats::{Client, ConnectOptions};
use async_trait::async_trait;
use bytes::{BufMut, Bytes, BytesMut};
use cairn_bench::free_ports;
use futures::{StreamExt, TryStreamExt};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

use crate::contender::{Contender, GroupMember, IdempotentBatches, NOT_MEASURED, Skipped, System, Writer};
use crate::plan::Point;
use crate::process::{Server, find_program, restart_all, stop_all, until_ready, until_restarted, version_of};

const STREAM: &str = "events";
const GROUP: &str = "bench";
/// What one member may hold unacknowledged, as in Cairn: four batches of 500.
const MEMBER_WINDOW: usize = 2_000;
/// Connections to the stream's leader. Most users have one; a few let several socket readers work in parallel.
const CONNECTIONS: usize = 3;
/// The NATS client's own timeout. Longer than any writer's attempt timeout, so that the latter applies.
const RESPONSE_DEADLINE: Duration = Duration::from_secs(60);
/// Timeout for deleting a consumer, whose server may have been killed.
const DELETION_DEADLINE: Duration = Duration::from_secs(10);
/// The NATS client's delay before it connects to another server.
const RECONNECT_PAUSE: Duration = Duration::from_millis(5);
/// Size of the sequence number that prefixes each payload.
const NUMBER_BYTES: usize = 8;

/// When the server syncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sync {
    /// Periodically: the default.
    Periodic,
    /// Before every acknowledgement.
    BeforeAck,
}

/// How synchronous writes are forced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Forced {
    BySetting,
    ByDirectory,
}

/// The JetStream driver.
pub struct Jetstream {
    binary: Option<PathBuf>,
    sync: Sync,
}

impl Jetstream {
    /// Locates the installed binary.
    pub fn find(sync: Sync) -> Self {
        Self { binary: find_program("nats-server", &["/usr/sbin", "/usr/local/bin"]), sync }
    }

    /// Checks whether the server supports `sync_interval: always`, using its configuration test.
    fn forced(&self) -> Result<Forced> {
        let binary = self.binary.as_ref().context("not installed")?;
        let dir = tempfile::tempdir().context("create a temporary directory")?;
        let file = dir.path().join("settings");
        fs::write(&file, "jetstream { sync_interval: always }\n").context("write settings")?;
        let tested =
            Command::new(binary).arg("-t").arg("-c").arg(&file).output().context("run the server's configuration test")?;
        Ok(if tested.status.success() { Forced::BySetting } else { Forced::ByDirectory })
    }
}

#[async_trait(?Send)]
impl Contender for Jetstream {
    fn name(&self) -> &'static str {
        match self.sync {
            Sync::Periodic => "jetstream",
            Sync::BeforeAck => "jetstream-synced",
        }
    }

    fn title(&self) -> &'static str {
        match self.sync {
            Sync::Periodic => "JetStream, unsynced",
            Sync::BeforeAck => "JetStream, synced",
        }
    }

    fn version(&self) -> Result<String, Skipped> {
        let version = self.binary.as_deref().and_then(|binary| version_of(binary, "--version"));
        let version = version.ok_or_else(|| Skipped("NATS is not installed (Debian: nats-server)".to_owned()))?;
        let version = version.trim_start_matches("nats-server: v");
        if self.sync == Sync::Periodic {
            return Ok(version.to_owned());
        }
        Ok(match self.forced().map_err(|error| Skipped(format!("{error:#}")))? {
            Forced::BySetting => format!("{version}, sync_interval: always"),
            Forced::ByDirectory => format!("{version}, directory with synchronous writes"),
        })
    }

    fn skip_reason(&self, point: Point) -> Option<&'static str> {
        match point {
            _ if point.is_cairn_only() || point.is_for_closest_peer() => Some(NOT_MEASURED),
            _ if self.sync == Sync::Periodic || point.append().is_some() => None,
            Point::Mixed | Point::Storm | Point::Failover => None,
            _ => Some("as unsynced"),
        }
    }

    async fn start(&self, dir: &Path) -> Result<Arc<dyn System>> {
        let binary = self.binary.as_ref().context("not installed")?;
        let ports = free_ports(6)?;
        let (client_ports, route_ports) = ports.split_at(3);
        let routes: Vec<_> = route_ports.iter().map(|port| format!("\"nats://127.0.0.1:{port}\"")).collect();
        let forced = match self.sync {
            Sync::Periodic => None,
            Sync::BeforeAck => Some(self.forced()?),
        };
        let (mut servers, mut data_dirs) = (Vec::new(), Vec::new());
        for index in 0..3 {
            let data_dir = dir.join(format!("n{index}"));
            fs::create_dir(&data_dir).context("create a data directory")?;
            if forced == Some(Forced::ByDirectory) {
                sync_every_write(&data_dir)?;
            }
            let sync = if forced == Some(Forced::BySetting) { "sync_interval: always" } else { "" };
            let settings = format!(
                "server_name: n{index}\nlisten: 127.0.0.1:{}\njetstream {{\n store_dir: {data_dir:?}\n {sync}\n}}\n\
                 cluster {{\n name: peers\n listen: 127.0.0.1:{}\n routes: [{}]\n}}\n",
                client_ports[index],
                route_ports[index],
                routes.join(", "),
            );
            let file = dir.join(format!("n{index}.conf"));
            fs::write(&file, settings).context("write settings")?;
            let mut command = Command::new(binary);
            command.arg("-c").arg(&file);
            servers.push(Server::start(format!("nats-server {index}"), command, dir.join(format!("n{index}.log")))?);
            data_dirs.push(data_dir);
        }
        let mut addresses: Vec<_> = client_ports.iter().map(|port| format!("nats://127.0.0.1:{port}")).collect();
        let all: Vec<_> = servers.iter().collect();
        let context_of = async |addresses: &[String]| {
            let client = until_ready("NATS serves", &all, async || connect(addresses).await).await?;
            anyhow::Ok(ContextBuilder::new().timeout(RESPONSE_DEADLINE).ack_timeout(RESPONSE_DEADLINE).build(client))
        };
        let first = context_of(&addresses).await?;
        let config = || Config {
            name: STREAM.to_owned(),
            subjects: vec![format!("{STREAM}.>")],
            num_replicas: 3,
            storage: StorageType::File,
            ..Config::default()
        };
        let stream = until_ready("JetStream serves", &all, async || {
            // Requests get no response until there is a leader.
            let attempt = tokio::time::timeout(Duration::from_secs(2), first.get_or_create_stream(config()));
            let stream = attempt.await.context("timed out")??;
            check_replicas(&stream).await?;
            Ok(stream)
        });
        // Connect to the leader first. Clients fail over to the other servers.
        addresses.rotate_left(leader(&stream.await?).await?);
        disconnect(first.client()).await;
        let contexts = futures::future::try_join_all((0..CONNECTIONS).map(|_| context_of(&addresses))).await?;
        let stream = contexts[0].get_stream(STREAM).await?;
        Ok(Arc::new(Cluster { servers, data_dirs, contexts, stream, next: AtomicUsize::new(0) }))
    }
}

/// Fails unless both followers are up to date.
async fn check_replicas(stream: &Stream) -> Result<()> {
    let cluster = stream.get_info().await?.cluster.context("no cluster")?;
    ensure!(cluster.replicas.len() == 2 && cluster.replicas.iter().all(|replica| replica.current), "replicas lag");
    Ok(())
}

/// The index of the server that leads the stream.
async fn leader(stream: &Stream) -> Result<usize> {
    let leader = stream.get_info().await?.cluster.and_then(|cluster| cluster.leader).context("no leader")?;
    leader.trim_start_matches('n').parse().with_context(|| format!("unknown server {leader}"))
}

async fn connect(addresses: &[String]) -> Result<Client> {
    let options = ConnectOptions::new().retain_servers_order().reconnect_delay_callback(|_| RECONNECT_PAUSE);
    // Connection errors are reported to the pending requests.
    Ok(options
        .event_callback(|_| async {})
        .connect(addresses.iter().map(|address| address.parse()).collect::<Result<Vec<async_nats::ServerAddr>, _>>()?)
        .await?)
}

/// Closes a connection while its server is still up. A client that has lost its servers reconnects indefinitely, even after it is
/// dropped.
async fn disconnect(client: Client) {
    if client.drain().await.is_ok() {
        while client.flush().await.is_ok() {}
    }
}

/// Sets the directory attribute that makes every write to its files synchronous, including future files.
fn sync_every_write(dir: &Path) -> Result<()> {
    let folder = File::open(dir).with_context(|| format!("open {}", dir.display()))?;
    let set = ioctl_getflags(&folder).and_then(|flags| ioctl_setflags(&folder, flags | IFlags::SYNC));
    set.context("the file system has no attribute for synchronous writes")
}

struct Cluster {
    servers: Vec<Server>,
    data_dirs: Vec<PathBuf>,
    contexts: Vec<Context>,
    stream: Stream,
    next: AtomicUsize,
}

impl Cluster {
    fn context(&self) -> Context {
        self.contexts[self.next.fetch_add(1, Ordering::Relaxed) % self.contexts.len()].clone()
    }
}

/// The stream sequence and sequence number of a journal's last event, or zeros if it has none.
async fn last(stream: &Stream<()>, subject: &str) -> Result<(u64, u64)> {
    match stream.get_last_raw_message_by_subject(subject).await {
        Ok(message) => {
            let number = message.payload.first_chunk::<NUMBER_BYTES>().context("a message without a number")?;
            Ok((message.sequence, u64::from_le_bytes(*number)))
        }
        Err(error) if matches!(error.kind(), LastRawMessageErrorKind::NoMessageFound) => Ok((0, 0)),
        Err(error) => Err(error.into()),
    }
}

fn subject(journal: &str) -> String {
    format!("{STREAM}.{journal}")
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
        Some("jetstream/$SYS")
    }

    async fn writer(&self, journal: &str, attempt_timeout: Duration) -> Result<Box<dyn Writer>> {
        let context = self.context();
        let stream = context.get_stream_no_info(STREAM).await?;
        let writer = Publisher { subject: subject(journal), context, stream, sequence: 0, highest: 0, attempt_timeout };
        Ok(Box::new(IdempotentBatches::new(writer)))
    }

    async fn replay(&self, journal: &str) -> Result<u64> {
        let context = self.context();
        let stream = context.get_stream_no_info(STREAM).await?;
        let config = OrderedConfig {
            deliver_subject: context.client().new_inbox(),
            filter_subject: subject(journal),
            ..OrderedConfig::default()
        };
        let consumer = stream.create_consumer(config).await?;
        let name = consumer.cached_info().name.clone();
        let mut messages = consumer.messages().await?;
        let mut count = 0;
        while let Some(message) = messages.try_next().await? {
            count += 1;
            if message.info().map_err(|error| anyhow::anyhow!(error))?.pending == 0 {
                break;
            }
        }
        // Delete the consumer in the background. It would otherwise linger for 30 s, and thousands would skew later points.
        tokio::spawn(tokio::time::timeout(DELETION_DEADLINE, async move { stream.delete_consumer(&name).await.is_ok() }));
        Ok(count)
    }

    async fn highest(&self, journal: &str) -> Result<u64> {
        let stream = self.context().get_stream_no_info(STREAM).await?;
        Ok(last(&stream, &subject(journal)).await?.1)
    }

    async fn create_group(&self, from_start: bool) -> Result<()> {
        let config = pull::Config {
            durable_name: Some(GROUP.to_owned()),
            deliver_policy: if from_start { DeliverPolicy::All } else { DeliverPolicy::New },
            ack_policy: AckPolicy::Explicit,
            // The default of 1,000 for the whole group would be smaller than the members' windows.
            max_ack_pending: -1,
            ..pull::Config::default()
        };
        self.stream.create_consumer(config).await?;
        Ok(())
    }

    async fn delete_group(&self) -> Result<()> {
        self.stream.delete_consumer(GROUP).await?;
        Ok(())
    }

    async fn group_member(&self) -> Result<Box<dyn GroupMember>> {
        let consumer: PullConsumer = self.context().get_consumer_from_stream(GROUP, STREAM).await?;
        Ok(Box::new(consumer.stream().max_messages_per_batch(MEMBER_WINDOW).messages().await?))
    }

    async fn restart_all(&self) -> Result<()> {
        restart_all(&self.servers).await?;
        for _ in 0..CONNECTIONS {
            let serves = || async {
                let context = self.context();
                let probe = async {
                    let stream = context.get_stream(STREAM).await?;
                    check_replicas(&stream).await?;
                    // A replay creates a consumer, which also needs the cluster's metadata leader.
                    let config = OrderedConfig {
                        deliver_subject: context.client().new_inbox(),
                        filter_subject: subject("unused"),
                        ..OrderedConfig::default()
                    };
                    stream.create_consumer(config).await?;
                    anyhow::Ok(())
                };
                // Requests get no response until there is a leader.
                tokio::time::timeout(Duration::from_secs(2), probe).await.context("timed out")?
            };
            until_restarted(&self.servers, serves).await?;
        }
        Ok(())
    }

    async fn kill_leader(&self) -> Result<()> {
        self.servers.get(leader(&self.stream).await?).context("no such server")?.kill().await
    }

    async fn stop(&self) {
        for context in &self.contexts {
            // The runner reports any leftover tasks.
            let _ = tokio::time::timeout(RESPONSE_DEADLINE, disconnect(context.client())).await;
        }
        stop_all(&self.servers).await;
    }
}

#[async_trait]
impl GroupMember for pull::Stream {
    /// The acknowledgment is sent without waiting for its confirmation.
    async fn consume(&mut self) -> Result<u64> {
        let message = self.try_next().await?.context("the consumer has ended")?;
        message.ack().await.map_err(|error| anyhow::anyhow!(error))?;
        Ok(1)
    }
}

struct Publisher {
    subject: String,
    context: Context,
    stream: Stream<()>,
    /// Stream sequence of the last event, which the next append expects.
    sequence: u64,
    highest: u64,
    attempt_timeout: Duration,
}

#[async_trait]
impl Writer for Publisher {
    async fn append(&mut self, payloads: &[Bytes]) -> Result<()> {
        let (first, rest) = payloads.split_first().context("no events")?;
        let message = |number: u64, payload: &Bytes| {
            let mut numbered = BytesMut::with_capacity(NUMBER_BYTES + payload.len());
            numbered.put_u64_le(number);
            numbered.extend_from_slice(payload);
            PublishMessage::build().payload(numbered.freeze())
        };
        let expecting = message(self.highest + 1, first).expected_last_subject_sequence(self.sequence);
        let published = async {
            let mut stored = vec![self.context.send_publish(self.subject.clone(), expecting).await?];
            for (number, payload) in (self.highest + 2..).zip(rest) {
                stored.push(self.context.send_publish(self.subject.clone(), message(number, payload)).await?);
            }
            let stored = futures::stream::iter(stored).then(IntoFuture::into_future).try_collect::<Vec<_>>().await?;
            Ok::<_, anyhow::Error>(stored.last().context("no events")?.sequence)
        };
        self.sequence = tokio::time::timeout(self.attempt_timeout, published).await.context("timed out")??;
        self.highest += payloads.len() as u64;
        Ok(())
    }

    async fn resume(&mut self) -> Result<u64> {
        let found = tokio::time::timeout(self.attempt_timeout, last(&self.stream, &self.subject)).await.context("timed out")?;
        (self.sequence, self.highest) = found?;
        Ok(self.highest)
    }
}
