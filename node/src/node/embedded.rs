//! Embedded mode: a single-node cluster inside a program. It runs the same code without opening a port, and clients use it like
//! any other cluster.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use uuid::Uuid;

use super::Node;
use crate::core::components::Components;
use crate::error::{Failed, StartError};
use crate::network::Io;
use crate::runtime::resources::StartupGuard;
use crate::settings::{FounderSettings, Settings};

/// The `cluster.id` of every embedded node. Each draws its own id at bootstrap.
const EMBEDDED_CLUSTER: Uuid = Uuid::from_u128(0x6361_6972_6e00_4000_8000_656d_6265_6464);
/// Addresses on the node's private in-process network.
const CLIENT_ADDRESS: &str = "localhost:1";
const PEER_ADDRESS: &str = "localhost:2";

/// Why an embedded node did not start.
#[derive(Debug, thiserror::Error)]
pub enum EmbeddedError {
    /// The components could not be created: the OS random source failed, or a thread could not be spawned.
    #[error("cannot create the node's components: {0}")]
    Parts(#[from] io::Error),
    /// The node did not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The node failed before it could serve.
    #[error(transparent)]
    Failed(#[from] Failed),
}

impl Settings {
    /// Settings for an embedded single-node cluster. Data is kept in `data_dir`, or in memory if that is `None`. They are
    /// for an in-process network, so they set `insecure` and `auth.allow_anonymous`.
    #[must_use]
    pub fn embedded(data_dir: Option<PathBuf>) -> Self {
        let mut settings = Self { data_dir, ..Self::default() };
        settings.cluster.id = EMBEDDED_CLUSTER;
        settings.cluster.founders = vec![FounderSettings {
            node_id: settings.node.id,
            peer_address: PEER_ADDRESS.to_owned(),
            client_address: CLIENT_ADDRESS.to_owned(),
        }];
        settings.listen.client = CLIENT_ADDRESS.to_owned();
        settings.listen.peer = PEER_ADDRESS.to_owned();
        settings.listen.http = String::new();
        // The network is inside the process.
        settings.insecure = true;
        settings.auth.allow_anonymous = true;
        settings
    }
}

impl Node {
    /// Starts a single-node cluster inside this program and waits until it can serve. If the disk is nearly full, it serves only
    /// reads and deletions, which free space, and [`Self::not_ready`] reports that.
    ///
    /// **Await [`Self::failed`] alongside your own work**, and exit when it completes. A node whose disk has failed never serves
    /// again, but to its clients that looks like a temporary outage.
    ///
    /// The node stops with the runtime that started it. Pause that runtime's clock only for an in-memory node. Otherwise the
    /// clock auto-advances past every deadline while other threads wait for the disk.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use cairn_client::Cairn;
    /// use cairn_node::Node;
    ///
    /// let node = Node::embedded(None).await?;
    /// let address = node.addresses().client.clone();
    /// let cairn = Cairn::builder().endpoints([address]).connector(node.connector()).connect().await?;
    /// let work = async { cairn.journal("account-1")?.claim().await?.append("opened").await };
    /// tokio::select! {
    ///     failed = node.failed() => return Err(failed.into()),
    ///     stored = work => stored?,
    /// };
    /// node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`EmbeddedError`]. No node is left running after an error. If this future is dropped, the node shuts down shortly
    /// afterwards.
    pub async fn embedded(data_dir: Option<PathBuf>) -> Result<Self, EmbeddedError> {
        let components = if data_dir.is_some() { Components::files()? } else { Components::memory()? };
        Self::embedded_with(Settings::embedded(data_dir), components).await
    }

    /// A connector for the client builder. It reaches this node, and all others on its network, from within this program.
    pub fn connector(&self) -> impl Fn(String) -> BoxFuture<'static, io::Result<Io>> + Clone + Send + Sync + use<> {
        let network = self.network();
        move |address| {
            let network = Arc::clone(&network);
            async move { network.connect(&address).await }.boxed()
        }
    }

    async fn embedded_with(settings: Settings, components: Components) -> Result<Self, EmbeddedError> {
        let node = Self::start(settings, components).await?;
        let unfinished = node.clone();
        let startup_guard = StartupGuard::new(async move { unfinished.shutdown().await });
        tokio::select! {
            biased;
            failed = node.failed() => {
                startup_guard.run().await;
                Err(failed.into())
            }
            () = node.serves() => {
                startup_guard.forget();
                Ok(node)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use cairn_storage::fs::MemoryFs;

    use super::*;

    async fn embedded_on(fs: MemoryFs) -> Result<Node, EmbeddedError> {
        let components =
            Components { fs: Arc::new(fs.clone()), log_fs: Arc::new(fs), ..Components::memory().expect("randomness") };
        let started = tokio::time::timeout(Duration::from_secs(20), Node::embedded_with(Settings::embedded(None), components));
        started.await.expect("start succeeds or fails in time")
    }

    #[tokio::test]
    async fn embedded_node_starts_read_only_on_a_nearly_full_disk() {
        let fs = MemoryFs::new();
        fs.limit_growth(Some(100 << 20));
        let node = embedded_on(fs).await.expect("it serves reads");
        assert_eq!(node.not_ready(), ["read_only (a disk is nearly full)"]);
    }

    #[test]
    fn node_is_not_ready_after_its_runtime_is_dropped() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let node = runtime.block_on(Node::embedded(None)).expect("starts");
        assert!(node.not_ready().is_empty());
        drop(runtime);
        assert_eq!(node.not_ready(), ["ended (the runtime that started the node may have shut down)"]);
        assert_eq!(node.ready().now_or_never(), None);
    }

    #[test]
    fn relative_data_dir_is_resolved_at_start() {
        let dir = Components::files().expect("are made").data_dir(&Settings::embedded(Some("data".into())));
        assert_eq!(dir, std::env::current_dir().expect("there is one").join("data"));
    }

    #[tokio::test]
    async fn components_that_contradict_data_dir_are_rejected() {
        for (data_dir, components, advice) in
            [(Some("data".into()), Components::memory(), "Components::files"), (None, Components::files(), "Components::memory")]
        {
            let refused = Node::embedded_with(Settings::embedded(data_dir), components.expect("are made")).await.err();
            assert!(refused.as_ref().is_some_and(|refused| refused.to_string().contains(advice)), "{refused:?}");
        }
    }

    #[tokio::test]
    async fn disk_failure_during_start_is_returned_as_an_error() {
        let fs = MemoryFs::new();
        fs.fail_sync_after(3);
        assert!(embedded_on(fs).await.is_err());
    }
}
