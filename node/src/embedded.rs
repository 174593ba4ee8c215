//! A cluster of one inside a program: the same code, no port. The client cannot tell the difference.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use uuid::Uuid;

use crate::components::Components;
use crate::error::{Failed, StartError};
use crate::lifecycle::shutdown::Undo;
use crate::network::Io;
use crate::node::Node;
use crate::settings::{FounderSettings, Settings};

/// The cluster id of every embedded node: nobody else can reach it, so that it need not differ.
const EMBEDDED_CLUSTER: Uuid = Uuid::from_u128(0x6361_6972_6e00_4000_8000_656d_6265_6464);
/// Where an embedded node listens in its own network, which nobody else reaches.
const CLIENT_ADDRESS: &str = "localhost:1";
const PEER_ADDRESS: &str = "localhost:2";

/// Why an embedded node did not start.
#[derive(Debug, thiserror::Error)]
pub enum EmbeddedError {
    /// The system gives no randomness or no threads.
    #[error("gather the parts of a node: {0}")]
    Parts(#[from] io::Error),
    /// The node did not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// Something broke before it could serve.
    #[error(transparent)]
    Failed(#[from] Failed),
}

impl Settings {
    /// Settings of a cluster of one inside a program. With a directory it keeps its data there, without one in memory.
    #[must_use]
    pub fn embedded(data_dir: Option<PathBuf>) -> Self {
        let mut settings = Self { data_dir, ..Self::default() };
        settings.cluster.id = EMBEDDED_CLUSTER;
        settings.cluster.shards = 1;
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
        settings
    }
}

impl Node {
    /// Starts a cluster of one inside this program and waits until it can serve. On a disk that is nearly full it serves reads and
    /// deletions, which make room; [`Self::not_ready`] says so.
    ///
    /// **Wait for [`Self::failed`] beside your own work**, and end the program when it comes: a node whose disk has failed serves nobody any more,
    /// and to its clients that looks like an outage that will pass.
    ///
    /// The node ends with the runtime that starts it. That one's clock may be paused only without a directory: else it runs on, past every
    /// deadline, while other threads wait for the disk.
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
    /// See [`EmbeddedError`]. No node is left behind then; if this is dropped before it returns, one ends soon after that.
    pub async fn embedded(data_dir: Option<PathBuf>) -> Result<Self, EmbeddedError> {
        let parts = if data_dir.is_some() { Components::files()? } else { Components::memory()? };
        Self::embedded_with(Settings::embedded(data_dir), parts).await
    }

    /// How a client within this program connects to the node, and to all others on its network: for the client's builder.
    pub fn connector(&self) -> impl Fn(String) -> BoxFuture<'static, io::Result<Io>> + Clone + Send + Sync + use<> {
        let network = self.network();
        move |address| {
            let network = Arc::clone(&network);
            async move { network.connect(&address).await }.boxed()
        }
    }

    async fn embedded_with(settings: Settings, parts: Components) -> Result<Self, EmbeddedError> {
        let node = Self::start(settings, parts).await?;
        let unfinished = node.clone();
        let undo = Undo::new(async move { unfinished.shutdown().await });
        tokio::select! {
            biased;
            failed = node.failed() => {
                undo.run().await;
                Err(failed.into())
            }
            () = node.serves() => {
                undo.forget();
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
        let parts = Components { fs: Arc::new(fs.clone()), log_fs: Arc::new(fs), ..Components::memory().expect("randomness") };
        let started = tokio::time::timeout(Duration::from_secs(20), Node::embedded_with(Settings::embedded(None), parts));
        started.await.expect("it is told how it went")
    }

    #[tokio::test]
    async fn a_program_on_a_nearly_full_disk_gets_its_node_and_hears_that_it_takes_no_writes() {
        let fs = MemoryFs::new();
        fs.limit_growth(Some(100 << 20));
        let node = embedded_on(fs).await.expect("it serves reads");
        assert_eq!(node.not_ready(), ["read_only (a disk is nearly full)"]);
    }

    #[test]
    fn a_node_whose_runtime_has_ended_is_not_ready() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let node = runtime.block_on(Node::embedded(None)).expect("starts");
        assert!(node.not_ready().is_empty());
        drop(runtime);
        assert_eq!(node.not_ready(), ["ended (as it does with the runtime that started it)"]);
        assert_eq!(node.ready().now_or_never(), None);
    }

    #[test]
    fn a_relative_directory_is_that_of_the_start() {
        let dir = Components::files().expect("are made").data_dir(&Settings::embedded(Some("data".into())));
        assert_eq!(dir, std::env::current_dir().expect("there is one").join("data"));
    }

    #[tokio::test]
    async fn parts_that_keep_the_data_elsewhere_than_the_settings_say_are_refused() {
        for (data_dir, parts, advice) in
            [(Some("data".into()), Components::memory(), "Parts::files"), (None, Components::files(), "Parts::memory")]
        {
            let refused = Node::embedded_with(Settings::embedded(data_dir), parts.expect("are made")).await.err();
            assert!(refused.as_ref().is_some_and(|refused| refused.to_string().contains(advice)), "{refused:?}");
        }
    }

    #[tokio::test]
    async fn a_program_whose_disk_fails_at_once_hears_why() {
        let fs = MemoryFs::new();
        fs.fail_sync_after(3);
        assert!(embedded_on(fs).await.is_err());
    }
}
