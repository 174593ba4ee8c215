//! `cairn cluster`: status, membership changes, leadership transfer and purges. All safety checks run on the server.

mod join_progress;
mod purge;
mod status;

pub use status::members;

use cairn_client::Cluster;
use cairn_machine::{NodeId, ShardId};
use clap::Subcommand;

use crate::client::cluster::connect;
use crate::commands::audit;
use crate::global_options::GlobalOptions;
use crate::output::Format;
use crate::text::values;
use serde::Serialize;

/// Footer of the help of `add` and `replace`.
const JOIN_HELP: &str = "\
The node joins as a learner, catches up and is promoted to voter. --deadline
limits the time until the change starts; it may then take up to 15 minutes.
Ctrl-C cancels the change unless it has started to change the set of voters.";

/// Subcommands of `cairn cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the status of every node and shard.
    #[command(after_help = "--check requires that every node is a ready voter, every leader responds and\n\
                            all endpoints belong to one cluster. Run it before stopping a node.")]
    Status {
        /// Exit with code 5 unless the cluster is healthy.
        #[arg(long)]
        check: bool,
    },
    /// Add a node that was started with --join.
    #[command(after_help = JOIN_HELP, arg = audit::reason())]
    Add {
        /// Peer address of the joining node (HOST:PORT).
        #[arg(value_name = "PEER", value_parser = values::address)]
        peer_address: String,
    },
    /// Remove a node, unless the cluster would lose its quorum.
    #[command(arg = audit::reason())]
    Remove {
        /// Id of the node to remove.
        node_id: u64,
    },
    /// Replace a lost or wiped node with one started with --join.
    #[command(after_help = JOIN_HELP, arg = audit::reason())]
    Replace {
        /// Id of the node to replace.
        node_id: u64,
        /// Peer address of the joining node (HOST:PORT), which needs a new id.
        #[arg(value_name = "PEER", value_parser = values::address)]
        peer_address: String,
    },
    /// Record the new addresses of a node that has moved.
    #[command(after_help = "Restart the node at its new addresses first. If a majority has moved, start\n\
                            every node with addresses.overrides set to the new peer addresses.")]
    #[command(arg = audit::reason())]
    SetAddress {
        /// Id of the node that moved.
        node_id: u64,
        /// Its new peer address (HOST:PORT).
        #[arg(value_name = "PEER", value_parser = values::address)]
        peer_address: String,
    },
    /// Transfer shard leadership to another node.
    #[command(after_help = "Leaders are rebalanced, one shard every 2 s, unless raft.spread_leaders = false.")]
    TransferLeader {
        /// New leader [default: any other voter].
        #[arg(long, value_name = "NODE_ID")]
        to: Option<u64>,
        /// Shard [default: all not led by the target].
        #[arg(long, value_name = "N")]
        shard: Option<u16>,
    },
    /// Erase deleted and replaced data from every node's files.
    #[command(after_help = "Returns when it is gone, and fails if any may remain. Backups still hold it.\n\
                            --deadline limits only the wait for a node that does not respond.")]
    #[command(arg = audit::reason())]
    Purge {
        /// Only report what it would erase, and what would remain.
        #[arg(long)]
        dry_run: bool,
    },
    /// Turn on what this release adds, and end the rollback.
    #[command(after_help = "Run it once every node has the new release, and you mean to keep it. Until\n\
                            then, the nodes store only what the previous release reads.")]
    #[command(arg = audit::reason())]
    FinishUpgrade {
        /// Go on even if principals lose consumer groups.
        #[arg(long)]
        revoke_groups: bool,
    },
}

/// The steps that a cluster change performed.
#[derive(Serialize)]
struct Changed {
    steps: Vec<String>,
}

/// Runs `cairn cluster`.
///
/// # Errors
/// If the server rejects the change or no node is reachable.
pub async fn run(command: &ClusterCommand, options: &GlobalOptions) -> anyhow::Result<()> {
    let steps = match command {
        ClusterCommand::Status { check } => return status::run(*check, options).await,
        ClusterCommand::Purge { dry_run: true } => return purge::dry_run(options).await,
        ClusterCommand::Purge { dry_run: false } => return purge::run(options).await,
        ClusterCommand::FinishUpgrade { revoke_groups } => connected(options).await?.finish_upgrade(*revoke_groups).await?,
        ClusterCommand::Add { peer_address } => {
            let cluster = connected(options).await?;
            join_progress::show_during("add", cluster.add(peer_address.as_str()), options).await?
        }
        ClusterCommand::Remove { node_id } => connected(options).await?.remove(NodeId(*node_id)).await?,
        ClusterCommand::Replace { node_id, peer_address } => {
            let cluster = connected(options).await?;
            let change = cluster.replace(NodeId(*node_id), peer_address.as_str());
            join_progress::show_during("replace", change, options).await?
        }
        ClusterCommand::SetAddress { node_id, peer_address } => {
            // Skips discovery, which rejects a node that has moved.
            let client = options.credentials.builder()?.endpoints(options.endpoints.iter().cloned()).deadline(options.deadline);
            client.build()?.cluster().set_address(NodeId(*node_id), peer_address.as_str()).await?
        }
        ClusterCommand::TransferLeader { to, shard } => {
            connected(options).await?.transfer_leader(shard.map(ShardId), to.map(NodeId)).await?
        }
    };
    show(options.output, steps)
}

async fn connected(options: &GlobalOptions) -> anyhow::Result<Cluster> {
    Ok(connect(options).await?.cluster())
}

fn show(output: Format, steps: Vec<String>) -> anyhow::Result<()> {
    output.record_or_lines(&Changed { steps: steps.clone() }, &steps)
}
