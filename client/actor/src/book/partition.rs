use std::time::Duration;

use cairn_actor::{ActorSystem, AskError};
use cairn_simulation::{Cut, Simulation, Who};

use crate::account::{Command, kind};

#[test]
fn acknowledged_deposits_survive_a_partition_and_a_takeover() {
    Simulation::new(7).nodes(3).run(|cluster| async move {
        let patience = Duration::from_secs(30);
        let deposit = |reply_to| Command::Deposit { cents: 100, reply_to };
        let look = |reply_to| Command::Look { reply_to };
        let here = ActorSystem::builder(cluster.client()).seed(1).build().entities(kind());
        let account = here.get("account|1")?;
        assert_eq!(account.ask(patience, deposit).await?, Ok(100));

        // Isolate the leader. The other nodes elect a new one, and the caller only sees a delay.
        cluster.partition(Who::Leader(0), Cut::Isolate).await;
        assert_eq!(account.ask(patience, deposit).await?, Ok(200));

        // A second process starts the account while the first still runs it. It recovers every acknowledged deposit.
        let there = ActorSystem::builder(cluster.client()).seed(2).build().entities(kind());
        let moved = there.get("account|1")?;
        assert_eq!(moved.ask(patience, look).await?.cents, 200);

        // The first incarnation is now fenced: its write is refused and nothing is stored.
        assert_eq!(account.ask(patience, deposit).await, Err(AskError::NoAnswer));
        cluster.heal().await;
        assert_eq!(moved.ask(patience, deposit).await?, Ok(300));
        Ok(())
    });
}
