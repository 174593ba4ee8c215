//! `cairn node`: one node, until a signal or until a part of it breaks.

use std::io::Read;

use anyhow::{Context, anyhow};
use cairn_node::{Components, Node, Settings};
use clap::Args;
use futures::FutureExt;

use crate::commands::config::SettingsArguments;
use crate::error;
use crate::exit::Exit;
use crate::process::{logging, rlimit, signals};

/// `cairn node ..`
#[derive(Debug, Args)]
pub struct NodeArguments {
    #[command(flatten)]
    settings: SettingsArguments,
    /// End in good order when standard input closes: for whoever starts nodes as child processes.
    #[arg(long, hide = true)]
    stop_with_parent: bool,
}

/// Runs a node.
///
/// # Errors
/// If it cannot start, or a part of it broke.
pub async fn run(arguments: &NodeArguments) -> anyhow::Result<()> {
    let settings = arguments.settings.load()?.settings;
    let _last_lines = logging::to_standard_error_without_waiting(&settings.telemetry)?;
    let ended = serve(settings, arguments.stop_with_parent).await;
    signals::exit_soon(ended.as_ref().map_or_else(error::exit_of, |()| Exit::Done));
    ended
}

async fn serve(settings: Settings, stop_with_parent: bool) -> anyhow::Result<()> {
    rlimit::raise_limit(settings.limits.connections_max);
    let node_id = settings.node.id;
    let parts = Components::production(&settings).context("take what the node needs from the system")?;
    let mut signalled = std::pin::pin!(signalled());
    // A start may wait long for its peers, and can be given up anywhere.
    let node = tokio::select! {
        biased;
        result = &mut signalled => return result,
        started = Node::start(settings, parts) => started.with_context(|| format!("start node {node_id}"))?,
    };
    tokio::select! {
        biased;
        result = signalled => result?,
        () = parent_gone(stop_with_parent) => tracing::info!("stopping, as the parent process is gone"),
        failure = node.failed() => {
            return Err(anyhow!(failure).context(format!("node {node_id} cannot go on")));
        }
    }
    node.shutdown().await;
    node.failed()
        .now_or_never()
        .map_or(Ok(()), |failure| Err(anyhow!(failure).context(format!("node {node_id} broke while it stopped"))))
}

async fn signalled() -> anyhow::Result<()> {
    signals::stop().await.inspect(|()| tracing::info!("stopping on a signal"))
}

/// Returns when standard input closes, if asked to look.
async fn parent_gone(look: bool) {
    if !look {
        return std::future::pending().await;
    }
    let (gone, told) = tokio::sync::oneshot::channel();
    // A read of standard input cannot be cancelled: on the runtime's own threads it would hold up the end of the process.
    let watch = std::thread::Builder::new().name("cairn-parent".to_owned()).spawn(move || {
        let mut byte = [0];
        while matches!(std::io::stdin().read(&mut byte), Ok(1..)) {}
        let _ = gone.send(());
    });
    match watch {
        Ok(_) => drop(told.await),
        Err(error) => {
            tracing::error!(%error, "watch the parent process");
            std::future::pending().await
        }
    }
}
