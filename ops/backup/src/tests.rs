//! Tests against a model of a cluster and a store with faults, on Tokio's paused clock.

mod agent;
mod corruption;
mod loss;
mod model;
mod retention;
mod space;
mod store;
mod target;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_machine::Timestamp;
use futures::TryStreamExt;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use self::model::{Model, SHARDS, hash_of};
use self::store::FaultyStore;
use crate::{Agent, AgentSettings, Archive, Content, Error, RestorePoint};

const SECOND: Duration = Duration::from_secs(1);

/// The payloads of each shard's log.
type Logs = Vec<Vec<Bytes>>;

struct Fixture {
    cluster: Arc<Model>,
    store: Arc<FaultyStore>,
    settings: AgentSettings,
    started: Instant,
    agents: u64,
}

impl Fixture {
    fn new() -> Self {
        let started = Instant::now();
        // Small objects, so that bases have several parts and rounds have several increments.
        let settings = AgentSettings { object_bytes: 100, store_timeout: 10 * SECOND, ..AgentSettings::default() };
        let fixture = Self { cluster: Arc::new(Model::new(started)), store: Arc::default(), settings, started, agents: 0 };
        fixture.cluster.write(20);
        fixture
    }

    fn now(&self) -> Timestamp {
        Timestamp(self.started.elapsed().as_micros() as i64)
    }

    fn agent(&mut self) -> Agent {
        self.agents += 1;
        let (started, cluster) = (self.started, self.cluster.clone());
        let clock = Arc::new(move || Timestamp(started.elapsed().as_micros() as i64 + cluster.state().agent_skew * 1_000_000));
        Agent::with_source(self.store.clone(), self.cluster.clone(), clock, self.agents, self.settings.clone())
    }

    fn spawn(&mut self) -> (Agent, JoinHandle<Error>) {
        let agent = self.agent();
        (agent.clone(), tokio::spawn(async move { agent.run().await.unwrap_err() }))
    }

    /// Writes to every shard once a second.
    async fn write_for(&self, seconds: u32) {
        for _ in 0..seconds {
            self.cluster.write(2);
            sleep(SECOND).await;
        }
    }

    async fn archive(&self) -> Result<Archive, Error> {
        Archive::open(self.store.inner.clone()).await
    }

    async fn restore_latest(&self) -> Result<Logs, Error> {
        let archive = self.archive().await?;
        restore(&archive, &archive.point_at(None).await?).await
    }

    /// Checks that the archive verifies, and that every restore point gives a prefix of the cluster's logs.
    async fn check_all_points(&self) -> Vec<RestorePoint> {
        let archive = self.archive().await.unwrap();
        let points = archive.points(usize::MAX).await.unwrap();
        assert_eq!(archive.verify(|_| {}).await.unwrap().points, points.len() as u64);
        for point in &points {
            let logs = restore(&archive, point).await.unwrap();
            for ((restored, original), shard) in logs.iter().zip(self.cluster.logs()).zip(&point.shards) {
                assert_eq!(restored[..], original[..shard.index as usize], "point {}", point.number);
            }
        }
        points
    }

    /// Waits for a restore point with everything that the cluster has, and checks all points.
    async fn check_caught_up(&self) -> Vec<RestorePoint> {
        sleep(30 * SECOND).await;
        assert_eq!(self.restore_latest().await.unwrap(), self.cluster.logs());
        self.check_all_points().await
    }
}

async fn restore(archive: &Archive, point: &RestorePoint) -> Result<Logs, Error> {
    let (mut logs, mut checked): (Logs, _) = (vec![Vec::new(); SHARDS], [0; SHARDS]);
    let mut pieces = archive.read(point);
    while let Some(piece) = pieces.try_next().await? {
        for (shard, content) in piece.contents {
            let log = &mut logs[usize::from(shard.0)];
            match content {
                Content::BaseBegins { .. } => assert!(log.is_empty()),
                Content::Frame(frame) => log.push(frame),
                Content::BaseEnds => assert_eq!(log.len() as u64, point.shards[usize::from(shard.0)].base_index),
                Content::Entry(entry) => log.push(entry.payload),
                Content::State { index, state_hash } => {
                    assert_eq!((log.len() as u64, hash_of(log)), (index, state_hash));
                    checked[usize::from(shard.0)] = index;
                }
            }
        }
    }
    assert!(point.shards.iter().map(|shard| shard.index).eq(checked), "every shard's last state is checked");
    Ok(logs)
}
