//! Persistent actors whose journals and snapshots are moved to another cluster by export and import.

#[expect(dead_code, reason = "the book's account does more than is needed here")]
#[path = "../../../../client/actor/src/book/account.rs"]
mod account;

use std::time::Duration;

use account::Command;
use cairn_actor::ActorSystem;
use cairn_actor::retention::Retention;
use cairn_client::Cairn;

use crate::support::Cluster;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts an account with snapshot retention, deposits `cents` one at a time and stops it. Returns the final balance.
async fn deposit(cluster: &Cluster, name: &str, cents: u64) -> u64 {
    let system = ActorSystem::new(Cairn::connect(cluster.endpoints.split(',')).await.expect("connects"));
    let kind = account::kind().retention(Retention::snapshot_every(4, 1).deleting_events());
    let (actor, mut balance) = (system.spawn(&kind, name).expect("a valid name"), 0);
    for _ in 0..cents {
        let response = actor.ask(TIMEOUT, |reply_to| Command::Deposit { cents: 1, reply_to }).await;
        balance = response.expect("it responds").expect("it is open");
    }
    actor.stop();
    actor.stopped().await;
    balance
}

#[tokio::test]
async fn actor_with_deleted_events_recovers_its_state_in_another_cluster() {
    let (old, new) = (Cluster::start(), Cluster::start());
    for name in ["trimmed", "emptied"] {
        // Stopping waits for the retention cycle.
        deposit(&old, name, 4).await;
        deposit(&old, name, 4).await;
    }
    deposit(&old, "trimmed", 2).await;
    old.run(&["journal", "delete-to", "emptied", "all", "--permanent"]).ok();
    let events = old.run(&["journal", "export"]).ok();
    assert_eq!(events.matches("sequence_number").count(), 6, "`trimmed` lost its first four events and `emptied` lost all");
    new.run_with_input(&["journal", "import", "-"], events.as_bytes()).ok();
    new.run_with_input(&["snapshot", "import", "-"], old.run(&["snapshot", "export"]).ok().as_bytes()).ok();
    // The second incarnation recovers what the first one stored in the new cluster.
    for more in 1..=2 {
        assert_eq!((deposit(&new, "trimmed", 1).await, deposit(&new, "emptied", 1).await), (10 + more, 8 + more));
    }
}
