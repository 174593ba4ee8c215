//! Several processes append to one durable-state list under random faults.

use std::time::Duration;

use cairn_actor::ActorSystem;
use cairn_actor::durable_state::{DurableStates, Revised, Revision, StateError, StateFormat};
use cairn_client::PersistenceId;
use cairn_simulation::{Cluster, Simulation};
use futures::future::join_all;

const PROCESSES: u64 = 3;
const ROUNDS: u64 = 60;
const ROUND_TIME: Duration = Duration::from_millis(500);

/// An attempted update, whose revision is the list's length, and its result. The list's last item is unique.
type Offer = (Vec<u64>, Result<(), StateError>);

fn lists(cluster: &Cluster, process: u64) -> DurableStates<Vec<u64>> {
    DurableStates::new(ActorSystem::builder(cluster.client()).seed(process).build(), StateFormat::cbor())
}

async fn add_items(cluster: &Cluster, id: &PersistenceId, process: u64) -> Vec<Offer> {
    let (lists, mut offers) = (lists(cluster, process), Vec::new());
    // Run the rounds simultaneously, so that the processes conflict.
    let mut rounds = tokio::time::interval(ROUND_TIME);
    for round in 0..ROUNDS {
        rounds.tick().await;
        let Ok(Revised { value, revision }) = lists.get(id).await else { continue };
        let mut list = value.unwrap_or_default();
        assert_eq!(revision, Revision(list.len() as u64));
        list.push(process * ROUNDS + round);
        let response = lists.upsert(id, revision.next(), &list).await;
        offers.push((list, response));
    }
    offers
}

#[test]
fn durable_state_keeps_acknowledged_updates_and_never_applies_rejected_ones() {
    for seed in 1..=3 {
        let report = Simulation::new(seed).swarm().run(|cluster| async move {
            let id = PersistenceId::new("list")?;
            let offers = join_all((0..PROCESSES).map(|process| add_items(&cluster, &id, process))).await.concat();
            cluster.heal_for_good().await;
            let last = lists(&cluster, PROCESSES).get(&id).await?.value.unwrap_or_default();
            for (list, response) in offers.iter().filter(|(_, response)| !matches!(response, Err(StateError::Unknown(_)))) {
                assert_eq!(last.starts_with(list), response.is_ok(), "{response:?} to {list:?}, and in the end {last:?}");
            }
            assert!(offers.iter().filter(|(_, response)| response.is_ok()).count() as u64 >= ROUNDS / 2);
            assert!(offers.iter().any(|(_, response)| matches!(response, Err(StateError::Conflict { .. }))));
            Ok(())
        });
        assert!(!report.faults.is_empty(), "seed {seed} injected no fault");
    }
}
