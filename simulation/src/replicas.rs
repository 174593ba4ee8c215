//! After a user's closures have ended and everything is healed: the cluster serves, and every node shows the same journals.

use std::cell::Cell;
use std::time::Duration;

use cairn_client::{Cairn, Error};
use futures::future::try_join_all;

use crate::plan::Plan;
use crate::rng::SimRng;
use crate::site::Site;

/// A healed cluster answers within this.
const DEADLINE: Duration = Duration::from_secs(20);
/// Journals that are written to, so that every shard has its part.
const JOURNALS: usize = 10;

/// Why a cluster is not whole: the property, and what was seen.
pub(crate) type NotWhole = (&'static str, String);

/// Writes to journals of its own, then compares every journal on every node; counts those that it has compared.
pub(crate) async fn check(plan: &Plan, members: &[u64], compared: &Cell<usize>) -> Result<(), NotWhole> {
    let mut dice = SimRng::new(plan.seed).stream("replicas");
    let cairn = Site::World.connect(plan, &mut dice).with_deadline(DEADLINE);
    let not_served = |error: Error| ("L1", format!("a healed cluster does not serve: {error}"));
    for number in 0..JOURNALS {
        write(&cairn, &format!("(auditor) {number}")).await.map_err(not_served)?;
    }
    let listed = cairn.journals("").collect_all().await.map_err(not_served)?;
    for listing in listed {
        let journal = cairn.journal_of(listing.persistence_id);
        let read =
            |node: &u64| journal.clone().read_at(Site::World.address(*node)).replay(..).include_deleted().start().collect_all();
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
