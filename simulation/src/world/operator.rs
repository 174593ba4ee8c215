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

/// Deadline of one order.
const ORDER_MAX: Duration = Duration::from_secs(20);
/// The pause before each of the two transfers of [`Order::MoveAwayAndBack`], in which clients send to the current leader.
const TRANSFER_PAUSE: Duration = Duration::from_millis(600);

/// An administrative command for the operator.
#[derive(Clone, Debug)]
pub(super) enum Order {
    /// Transfer the leadership of every shard.
    HandOver,
    /// Transfer the leadership of every shard, and then transfer it to this node.
    MoveAwayAndBack(NodeId),
    /// Add the node at this peer address.
    Add(String),
    /// Remove a node.
    Remove(NodeId),
    /// Replace a node with the one at this peer address.
    Replace(NodeId, String),
}

/// The outcome of an order.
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
    orders: mpsc::UnboundedSender<(Order, oneshot::Sender<Outcome>)>,
}

impl Operator {
    pub(super) fn start(sim: &mut Sim<'_>, plan: &Plan, rng: &SimRng) -> Self {
        let (orders, mut waiting) = mpsc::unbounded_channel::<(Order, oneshot::Sender<Outcome>)>();
        let mut rng = rng.stream("operator");
        let cairn = Site::World.connect(plan, &mut rng);
        // Run it as a turmoil host rather than a client, so that the run does not wait for it.
        let cairn = std::sync::Mutex::new(Some((cairn, std::mem::replace(&mut waiting, mpsc::unbounded_channel().1))));
        sim.host("operator", move || {
            let taken = cairn.lock().expect("lock is not poisoned").take();
            async move {
                let Some((cairn, mut orders)) = taken else { return Ok(()) };
                while let Some((order, answer)) = orders.recv().await {
                    let outcome = execute(&cairn, order).await;
                    // The receiver may have been dropped.
                    let _ = answer.send(outcome);
                }
                Ok(())
            }
        });
        Self { orders }
    }

    /// Submits an order, and returns a channel for its outcome.
    pub(super) fn ask(&self, order: Order) -> oneshot::Receiver<Outcome> {
        let (answer, answered) = oneshot::channel();
        // The operator lives as long as the run.
        let _ = self.orders.send((order, answer));
        answered
    }
}

async fn execute(cairn: &Cairn, order: Order) -> Outcome {
    let cluster = cairn.cluster().with_change_deadline(ORDER_MAX);
    let is_hand_over = matches!(order, Order::HandOver);
    let outcome = match order {
        Order::HandOver => cluster.transfer_leader(None, None).await,
        Order::MoveAwayAndBack(node) => {
            sleep(TRANSFER_PAUSE).await;
            // Continue even if only some shards have moved.
            let _ = cluster.transfer_leader(None, None).await;
            sleep(TRANSFER_PAUSE).await;
            cluster.transfer_leader(None, Some(node)).await
        }
        Order::Add(peer_address) => cluster.add(peer_address).await,
        Order::Remove(node) => cluster.remove(node).await,
        Order::Replace(lost, peer_address) => cluster.replace(lost, peer_address).await,
    };
    tracing::info!(target: "world", ?outcome, "operator command finished");
    match outcome {
        Ok(_) => Outcome::Done,
        // The fault took effect if at least one shard's leadership moved.
        Err(Error::Unknown { message }) if is_hand_over && message.contains("was not transferred") => Outcome::Done,
        Err(Error::Unsafe { message }) if message.contains("a joining node must be empty") => Outcome::NotEmpty,
        Err(_) => Outcome::Failed,
    }
}
