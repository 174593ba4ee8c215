//! Runs the example in `ops/docs/simulation.md` and checks that the page matches this file.

use cairn_simulation::{Cut, Simulation, Who};

#[test]
fn acknowledged_writes_survive_leader_loss() {
    Simulation::new(7).nodes(3).run(|cluster| async move {
        let mut account = cluster.client().journal("account-1")?.claim().await?;
        account.append("deposited 100").await?; // acknowledged
        let withdrawal = account.submit("withdrew 30").await?; // in flight
        cluster.partition(Who::Leader(0), Cut::Isolate).await; // isolate the leader of shard 0
        withdrawal.await?; // acknowledged by the next leader
        cluster.heal().await;
        let events = account.journal().replay(..).start().collect_all().await?;
        assert_eq!(events.len(), 2);
        Ok(())
    });
}

#[test]
fn the_manual_shows_the_example_above() {
    let (page, here) = (include_str!("../../../ops/docs/simulation.md"), include_str!("readme.rs"));
    let (_, code) = here.split_once("\n\n").expect("code follows the module header");
    let (shown, _) = code.split_once("\n#[test]\nfn the_manual").expect("this test follows the example");
    assert!(page.contains(&format!("```rust\n{shown}```")), "ops/docs/simulation.md does not contain:\n{shown}");
}
