//! The simulated operator: a client that performs membership changes and leadership transfers during a run.

use std::time::Duration;

use cairn_client::{Cairn, Error};
use cairn_machine::NodeId;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use turmoil::Sim;

use crate::plan::Plan;
use crate::rng::SimRng;
use crate::site::Site;

/// Deadline of one command.
const COMMAND_MAX: Duration = Duration::from_secs(20);
/// The pause before each of the two transfers of [`Command::MoveAwayAndBack`], in which clients send to the current leader.
const TRANSFER_PAUSE: Duration = Duration::from_millis(600);

/// An administrative command for the operator.
#[derive(Clone, Debug)]
pub(super) enum Command {
    /// Transfer the leadership of every shard.
    TransferLeadership,
    /// Transfer the leadership of every shard, and then transfer it to this node.
    MoveAwayAndBack(NodeId),
    /// Add the node at this peer address.
    Add(String),
    /// Remove a node.
    Remove(NodeId),
    /// Replace a node with the one at this peer address.
    Replace(NodeId, String),
}

/// The outcome of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    /// It failed, or its outcome is unknown.
    Failed,
    /// The joining node is permanently rejected, because an aborted change left cluster state on it.
    NotEmpty,
}

/// A handle to the operator.
pub(super) struct Operator {
    commands: mpsc::UnboundedSender<(Command, oneshot::Sender<Outcome>)>,
}

impl Operator {
    pub(super) fn start(sim: &mut Sim<'_>, plan: &Plan, rng: &SimRng) -> Self {
        let (commands, mut waiting) = mpsc::unbounded_channel::<(Command, oneshot::Sender<Outcome>)>();
        let mut rng = rng.stream("operator");
        let cairn = Site::Simulated.connect(plan, &mut rng);
        // Run it as a turmoil host rather than a client, so that the run does not wait for it.
        let cairn = std::sync::Mutex::new(Some((cairn, std::mem::replace(&mut waiting, mpsc::unbounded_channel().1))));
        sim.host("operator", move || {
            let taken = cairn.lock().expect("lock is not poisoned").take();
            async move {
                let Some((cairn, mut commands)) = taken else { return Ok(()) };
                while let Some((command, response)) = commands.recv().await {
                    let outcome = execute(&cairn, command).await;
                    // The receiver may have been dropped.
                    let _ = response.send(outcome);
                }
                Ok(())
            }
        });
        Self { commands }
    }

    /// Submits a command, and returns a channel for its outcome.
    pub(super) fn submit(&self, command: Command) -> oneshot::Receiver<Outcome> {
        let (response, receiver) = oneshot::channel();
        // The operator lives as long as the run.
        let _ = self.commands.send((command, response));
        receiver
    }
}

async fn execute(cairn: &Cairn, command: Command) -> Outcome {
    let cluster = cairn.cluster().with_change_deadline(COMMAND_MAX);
    let is_transfer = matches!(command, Command::TransferLeadership);
    let outcome = match command {
        Command::TransferLeadership => cluster.transfer_leader(None, None).await,
        Command::MoveAwayAndBack(node) => {
            sleep(TRANSFER_PAUSE).await;
            // Continue even if only some shards have moved.
            let _ = cluster.transfer_leader(None, None).await;
            sleep(TRANSFER_PAUSE).await;
            cluster.transfer_leader(None, Some(node)).await
        }
        Command::Add(peer_address) => cluster.add(peer_address).await,
        Command::Remove(node) => cluster.remove(node).await,
        Command::Replace(lost, peer_address) => cluster.replace(lost, peer_address).await,
    };
    tracing::info!(target: "simulator", ?outcome, "operator command finished");
    match outcome {
        Ok(_) => Outcome::Done,
        // The fault took effect if at least one shard's leadership moved.
        Err(Error::Unknown { message }) if is_transfer && message.contains("was not transferred") => Outcome::Done,
        Err(Error::Unsafe { message }) if message.contains("a joining node must be empty") => Outcome::NotEmpty,
        Err(_) => Outcome::Failed,
    }
}
