//! The cluster that the drill calls: the run's own, or a node in memory that is restored from it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_api::v1::consumers_client::ConsumersClient;
use cairn_client::{Cairn, Connector};
use cairn_machine::ShardId;
use cairn_node::internals::restore::{Restore, Source};
use cairn_node::{Components, Node, Settings};
use futures::TryFutureExt;
use hyper_util::rt::TokioIo;
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Response, Status};
use uuid::Uuid;

use crate::check::final_reads::DEADLINE;
use crate::clock::SimulatedClock;
use crate::groups::MESSAGE_BYTES_MAX;
use crate::machine::NoProcess;
use crate::rng::SimRng;

const CALL_MAX: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(super) type Consumers = ConsumersClient<Channel>;

pub(super) struct Target {
    pub cairn: Cairn,
    /// One for each node.
    pub consumers: Vec<Consumers>,
}

/// The checkpoint frames of each shard.
pub(super) struct Archive {
    source: Source,
    shards: Vec<Vec<Bytes>>,
}

impl Target {
    pub(super) fn new(addresses: Vec<String>, connector: impl Connector + Clone, rng: &mut SimRng) -> Self {
        let client = |address: &String| {
            let (connector, address) = (connector.clone(), address.clone());
            let connect = tower::service_fn(move |_: Uri| connector.connect(address.clone()).map_ok(TokioIo::new));
            let channel = Endpoint::from_static("http://node").connect_with_connector_lazy(connect);
            ConsumersClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
        };
        let consumers = addresses.iter().map(client).collect();
        let cairn = Cairn::builder().endpoints(addresses).connector(connector).seed(rng.any()).deadline(DEADLINE);
        Self { cairn: cairn.build().expect("the addresses are well formed"), consumers }
    }

    /// Tries each node in turn until the call succeeds.
    pub(super) async fn call<T>(&self, call: impl AsyncFn(Consumers) -> Result<Response<T>, Status>) -> T {
        for client in self.consumers.iter().cycle() {
            match timeout(CALL_MAX, call(client.clone())).await {
                Ok(Ok(response)) => return response.into_inner(),
                failed => tracing::info!(target: "simulator", "a call of the drill failed: {:?}", failed.map(Result::err)),
            }
            sleep(RETRY_PAUSE).await;
        }
        unreachable!("a cluster has a node")
    }

    /// The cluster must be idle, because the shards are copied one after the other.
    pub(super) async fn archive(&self) -> anyhow::Result<Archive> {
        let (id, count) = (self.cairn.cluster().status().await?.cluster_id.parse::<Uuid>()?, self.cairn.shards().await?);
        let mut shards = vec![Vec::new(); usize::from(count)];
        for (shard, frames) in (0..).map(ShardId).zip(&mut shards) {
            let mut base = self.cairn.backup(0).base(shard).await?;
            while let Some(frame) = base.next_frame().await? {
                frames.push(frame);
            }
        }
        Ok(Archive { source: Source::new(id, count), shards })
    }
}

impl Archive {
    pub(super) async fn restore(&self, rng: &mut SimRng) -> anyhow::Result<(Node, Target)> {
        let (clock, process) = (Arc::new(SimulatedClock::default()), Arc::new(NoProcess));
        let components = Components { seed: rng.seed(), clock, process, ..Components::memory()? };
        let mut settings = Settings::default();
        settings.listen.http = String::new();
        let mut restore = Restore::begin(&settings, &components, self.source).await?;
        for (shard, frames) in (0..).map(ShardId).zip(&self.shards) {
            restore.begin_checkpoint(shard, 0).await?;
            for frame in frames {
                restore.write_frame(shard, frame.clone()).await?;
            }
            restore.finish_checkpoint(shard).await?;
        }
        let node = Node::start(restore.finish().await?.settings, components).await?;
        let target = Target::new(vec![node.addresses().client.clone()], node.connector(), rng);
        Ok((node, target))
    }
}
