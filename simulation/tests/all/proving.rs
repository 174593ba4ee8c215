//! A test of a user meets the faults that it asks for, or is told that it has not.

use cairn_simulation::{Cut, Simulation, Who};

#[test]
fn who_cuts_off_two_followers_hits_two() {
    Simulation::new(1).run(|cluster| async move {
        let first = cluster.partition(Who::Follower(0), Cut::Isolate).await;
        assert_ne!(cluster.pause(Who::Follower(0)).await, first);
        cluster.heal().await;
        cluster.ready().await;
        let stop = || cluster.begin(Fault::Stop { who: Who::Follower(0) });
        let (first, second) = tokio::join!(stop(), stop());
        assert_ne!(first, second);
        Ok(())
    });
}
