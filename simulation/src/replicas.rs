//! Final check of a user's test, after its closures have ended and all faults are healed: the cluster is available, and every
//! node has the same journals.

use std::cell::Cell;
use std::time::Duration;

use cairn_client::{Cairn, Error};
use futures::future::try_join_all;

use crate::check::Finding;
use crate::plan::Plan;
use crate::rng::SimRng;
use crate::site::Site;

/// A healed cluster must respond within this time.
const DEADLINE: Duration = Duration::from_secs(20);
/// Number of journals to write, so that the writes spread over the shards.
const JOURNALS: usize = 10;

/// Writes to its own journals, then compares every journal across all nodes. Counts the journals in `compared`.
pub(crate) async fn check(plan: &Plan, members: &[u64], compared: &Cell<usize>) -> Result<(), Finding> {
    let mut rng = SimRng::new(plan.seed).stream("replicas");
    let cairn = Site::Simulated.connect(plan, &mut rng).with_deadline(DEADLINE);
    let not_served = |error: Error| ("L1", format!("a healed cluster failed to serve a request: {error}"));
    for number in 0..JOURNALS {
        write(&cairn, &format!("(auditor) {number}")).await.map_err(not_served)?;
    }
    let listed = cairn.journals("").collect_all().await.map_err(not_served)?;
    for listing in listed {
        let journal = cairn.journal_of(listing.persistence_id);
        let read = |node: &u64| {
            journal.clone().read_at(Site::Simulated.address(*node)).replay(..).include_deleted().start().collect_all()
        };
        let shown = try_join_all(members.iter().map(read)).await.map_err(not_served)?;
        if let Some((node, events)) = members.iter().zip(&shown).find(|(_, events)| **events != shown[0]) {
            let (name, first) = (journal.persistence_id().as_str(), members[0]);
            return Err(("R14", format!("{name:?} differs: node {first} has {:?}, node {node} has {events:?}", shown[0])));
        }
        compared.set(compared.get() + 1);
    }
    Ok(())
}

async fn write(cairn: &Cairn, persistence_id: &str) -> Result<(), Error> {
    cairn.journal(persistence_id)?.claim().await?.append("served").await?;
    Ok(())
}
