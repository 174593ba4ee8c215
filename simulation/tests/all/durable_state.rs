//! Several processes add to one durable list while everything fails that can.

use std::time::Duration;

use cairn_actor::ActorSystem;
use cairn_actor::durable_state::{DurableStates, Revised, Revision, StateError, StateFormat};
use cairn_client::PersistenceId;
use cairn_simulation::{Cluster, Simulation};
use futures::future::join_all;

const PROCESSES: u64 = 3;
const ROUNDS: u64 = 60;
const ROUND_TIME: Duration = Duration::from_millis(500);

/// A list that was offered as the revision of its length, and what was answered. Its last item is in no other's place.
type Offer = (Vec<u64>, Result<(), StateError>);

fn lists(cluster: &Cluster, process: u64) -> DurableStates<Vec<u64>> {
    DurableStates::new(ActorSystem::builder(cluster.client()).seed(process).build(), StateFormat::cbor())
}

async fn add_items(cluster: &Cluster, id: &PersistenceId, process: u64) -> Vec<Offer> {
    let (lists, mut offers) = (lists(cluster, process), Vec::new());
    // All at the same moments, so that they get in each other's way.
    let mut rounds = tokio::time::interval(ROUND_TIME);
    for round in 0..ROUNDS {
        rounds.tick().await;
        let Ok(Revised { value, revision }) = lists.get(id).await else { continue };
        let mut list = value.unwrap_or_default();
        assert_eq!(revision, Revision(list.len() as u64));
        list.push(process * ROUNDS + round);
        let answer = lists.upsert(id, revision.next(), &list).await;
        offers.push((list, answer));
    }
    offers
}

#[test]
fn no_change_of_a_durable_state_is_lost_and_none_that_was_refused_is_made_whatever_fails() {
    for seed in 1..=3 {
        let report = Simulation::new(seed).swarm().run(|cluster| async move {
            let id = PersistenceId::new("list")?;
            let offers = join_all((0..PROCESSES).map(|process| add_items(&cluster, &id, process))).await.concat();
            cluster.heal_for_good().await;
            let last = lists(&cluster, PROCESSES).get(&id).await?.value.unwrap_or_default();
            for (list, answer) in offers.iter().filter(|(_, answer)| !matches!(answer, Err(StateError::Unknown(_)))) {
                assert_eq!(last.starts_with(list), answer.is_ok(), "{answer:?} to {list:?}, and in the end {last:?}");
            }
            assert!(offers.iter().filter(|(_, answer)| answer.is_ok()).count() as u64 >= ROUNDS / 2);
            assert!(offers.iter().any(|(_, answer)| matches!(answer, Err(StateError::Conflict { .. }))));
            Ok(())
        });
        assert!(!report.faults.is_empty(), "seed {seed} broke nothing");
    }
}
