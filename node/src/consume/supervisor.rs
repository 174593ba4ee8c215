//! Runs a coordinator for each group in the shards that this node leads, and routes requests to them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_machine::PersistenceId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;

use super::{coordinator, record};
use crate::core::Core;
use crate::core::coordinators::Request;

/// How often groups without a coordinator get one. A request starts it at once.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is cancelled.
pub(crate) async fn supervise(core: Arc<Core>, mut requests: mpsc::UnboundedReceiver<(PersistenceId, Request)>) {
    let mut mailboxes = BTreeMap::<PersistenceId, mpsc::UnboundedSender<Request>>::new();
    let mut running = FuturesUnordered::new();
    let mut sweeps = tokio::time::interval(SWEEP_INTERVAL);
    sweeps.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let (names, mut request) = tokio::select! {
            biased;
            Some((name, request)) = requests.recv() => (vec![name], Some(request)),
            _ = sweeps.tick() => {
                mailboxes.retain(|_, mailbox| !mailbox.is_closed());
                let led = core.shards.iter().filter(|shard| shard.group.is_leader());
                (led.flat_map(|shard| record::names(&core, shard)).collect(), None)
            }
            Some(()) = running.next() => continue,
        };
        for name in names {
            if mailboxes.get(&name).is_none_or(mpsc::UnboundedSender::is_closed) {
                let (mailbox, requests) = mpsc::unbounded_channel();
                running.push(coordinator::run(&core, name.clone(), requests));
                mailboxes.insert(name.clone(), mailbox);
            }
            if let Some(request) = request.take() {
                assert!(mailboxes[&name].send(request).is_ok(), "a mailbox closes only while this task polls its coordinator");
            }
        }
    }
}
