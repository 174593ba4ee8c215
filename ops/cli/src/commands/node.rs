//! `cairn node`: runs one node until a stop signal or a fatal error.

use std::io::Read;
use std::sync::Arc;

use anyhow::{Context, anyhow};
use cairn_node::internals::DualStackNetwork;
use cairn_node::{Components, Node, Settings};
use clap::Args;
use futures::FutureExt;

use crate::commands::config::{SettingsArguments, dual_stack};
use crate::error;
use crate::exit::Exit;
use crate::process::{logging, rlimit, signals};
use crate::settings::Loaded;

/// Arguments of `cairn node`.
#[derive(Debug, Args)]
pub struct NodeArguments {
    #[command(flatten)]
    settings: SettingsArguments,
    /// Shut down gracefully when standard input closes. Used when the node is a child process.
    #[arg(long, hide = true)]
    stop_with_parent: bool,
}

/// Runs a node.
///
/// # Errors
/// If the node fails to start or hits a fatal error.
pub async fn run(arguments: &NodeArguments) -> anyhow::Result<()> {
    let loaded = arguments.settings.load()?;
    let network = dual_stack(&loaded);
    let Loaded { mut settings, warnings, .. } = loaded;
    settings
        .limits
        .client_threads
        .get_or_insert_with(|| client_threads(std::thread::available_parallelism().map_or(1, Into::into)));
    let _flush_guard = logging::to_standard_error_non_blocking(&settings.telemetry)?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    if let Some(dir) = &settings.data_dir {
        tracing::info!(data_dir = %dir.display(), "starting");
    }
    let ended = serve(settings, network, arguments.stop_with_parent).await;
    signals::exit_soon(ended.as_ref().map_or_else(error::exit_of, |()| Exit::Success));
    ended
}

/// Raft, the WAL and the state store keep three cores busy, so clients get threads only from the fourth. Beyond four threads, Raft's
/// one is the limit.
fn client_threads(cores: usize) -> usize {
    (cores / 2).saturating_sub(1).min(4)
}

async fn serve(settings: Settings, network: Option<DualStackNetwork>, stop_with_parent: bool) -> anyhow::Result<()> {
    rlimit::raise_limit();
    // With peers, the id is not known yet.
    let name = if settings.discovery.is_enabled() { "the node".to_owned() } else { format!("node {}", settings.node.id) };
    let mut components = Components::production(&settings).context("initialize the node's components")?;
    if let Some(network) = network {
        components.network = Arc::new(network);
    }
    let mut signaled = std::pin::pin!(signaled());
    // Startup may wait a long time for peers, and is safe to cancel at any point.
    let node = tokio::select! {
        biased;
        result = &mut signaled => return result,
        started = Node::start(settings, components) => started.with_context(|| format!("start {name}"))?,
    };
    let node_id = node.identity().node_id;
    tokio::select! {
        biased;
        result = signaled => result?,
        () = parent_gone(stop_with_parent) => tracing::info!("stopping because the parent process exited"),
        failure = node.failed() => {
            return Err(anyhow!(failure).context(format!("node {node_id} failed")));
        }
    }
    logging::note_stopping();
    node.shutdown().await;
    node.failed()
        .now_or_never()
        .map_or(Ok(()), |failure| Err(anyhow!(failure).context(format!("node {node_id} failed during shutdown"))))
}

async fn signaled() -> anyhow::Result<()> {
    signals::stop().await.inspect(|()| tracing::info!("stopping on a signal"))
}

/// Returns when standard input closes. Never returns if `enabled` is false.
async fn parent_gone(enabled: bool) {
    if !enabled {
        return std::future::pending().await;
    }
    let (gone, closed) = tokio::sync::oneshot::channel();
    // A read of standard input cannot be canceled. On a runtime thread it would block the process from exiting.
    let watch = std::thread::Builder::new().name("cairn-parent".to_owned()).spawn(move || {
        let mut byte = [0];
        while matches!(std::io::stdin().read(&mut byte), Ok(1..)) {}
        let _ = gone.send(());
    });
    match watch {
        Ok(_) => drop(closed.await),
        Err(error) => {
            tracing::error!(%error, "cannot watch the parent process");
            std::future::pending().await
        }
    }
}
