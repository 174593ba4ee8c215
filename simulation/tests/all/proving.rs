//! A test of a user meets the faults that it asks for, or is told that it has not.

use std::time::Duration;

use cairn_simulation::{Cut, Fault, Simulation, Who};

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

#[test]
#[should_panic(expected = "was over when the closures began")]
fn a_partition_that_has_only_held_up_the_birth_of_the_cluster_fails_the_test() {
    let partition = Fault::Partition { who: Who::Node(1), cut: Cut::Isolate };
    Simulation::new(1).fault_at(Duration::ZERO, Duration::from_secs(1), partition).run(async |_| Ok(()));
}
