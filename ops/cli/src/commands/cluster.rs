//! `cairn cluster`: who is in the cluster, who leads, and changing that. Every safety check is in the server.

mod join_progress;
mod status;

pub use status::members;

use cairn_client::Cluster;
use cairn_machine::{NodeId, ShardId};
use clap::Subcommand;

use crate::client::cluster::connect;
use crate::global_options::Shared;
use crate::output::Format;
use serde::Serialize;

/// `cairn cluster ..`
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show every node and every shard, each node asked itself, for a second and a half at most, or a twentieth of a longer `--deadline`.
    Status {
        /// Exit with code 5 unless every node is a ready voter, every shard's leader answers, and no endpoint is of another cluster: for a script that is about to stop a node.
        #[arg(long)]
        check: bool,
    },
    /// Take a waiting node in (started with `--join`): it comes as a learner, catches up, and is promoted.
    Add {
        /// The waiting node's peer address.
        #[arg(value_name = "PEER HOST:PORT")]
        peer_address: String,
    },
    /// Take a node out. Refused if the rest could not go on.
    Remove {
        /// Its node id.
        node_id: u64,
    },
    /// Put a waiting node with a new identity in the place of a lost or wiped one.
    Replace {
        /// The node id of the lost one.
        node_id: u64,
        /// The waiting node's peer address.
        #[arg(value_name = "PEER HOST:PORT")]
        peer_address: String,
    },
    /// Hand leadership over. Leaders spread over the nodes again, a shard every two seconds, unless `raft.spread_leaders` is false.
    TransferLeader {
        /// To whom [default: any other voter].
        #[arg(long, value_name = "NODE ID")]
        to: Option<u64>,
        /// Of which shard [default: every shard that the target does not lead].
        #[arg(long)]
        shard: Option<u16>,
    },
}

/// What a change of the cluster did.
#[derive(Serialize)]
struct Changed {
    steps: Vec<String>,
}

/// Runs `cairn cluster ..`
///
/// # Errors
/// The server's refusal, or that no node can be reached.
pub async fn run(command: &ClusterCommand, shared: &Shared) -> anyhow::Result<()> {
    let steps = match command {
        ClusterCommand::Status { check } => return status::run(*check, shared).await,
        ClusterCommand::Add { peer_address } => {
            let cluster = connected(shared).await?;
            join_progress::shown_during("add", cluster.add(peer_address.as_str()), shared).await?
        }
        ClusterCommand::Remove { node_id } => connected(shared).await?.remove(NodeId(*node_id)).await?,
        ClusterCommand::Replace { node_id, peer_address } => {
            let cluster = connected(shared).await?;
            let change = cluster.replace(NodeId(*node_id), peer_address.as_str());
            join_progress::shown_during("replace", change, shared).await?
        }
        ClusterCommand::TransferLeader { to, shard } => {
            connected(shared).await?.transfer_leader(shard.map(ShardId), to.map(NodeId)).await?
        }
    };
    show(shared.output, steps)
}

async fn connected(shared: &Shared) -> anyhow::Result<Cluster> {
    Ok(connect(shared).await?.cluster())
}

fn show(output: Format, steps: Vec<String>) -> anyhow::Result<()> {
    output.record_or_lines(&Changed { steps: steps.clone() }, &steps)
}
