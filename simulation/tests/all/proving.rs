//! A user's test either experiences the faults that it requests, or fails.

use std::time::Duration;

use cairn_simulation::{Cut, Fault, Simulation, Who};

#[test]
fn targeting_a_follower_twice_hits_two_nodes() {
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
#[should_panic(expected = "ended before the closures started")]
fn partition_that_only_delays_bootstrap_fails_the_test() {
    let partition = Fault::Partition { who: Who::Node(1), cut: Cut::Isolate };
    Simulation::new(1).fault_at(Duration::ZERO, Duration::from_secs(1), partition).run(async |_| Ok(()));
}

#[test]
fn clock_jump_before_the_closures_start_still_counts() {
    let jump = Fault::ClockJump { who: Who::Node(1), micros: 1_000_000 };
    Simulation::new(1).fault_at(Duration::from_millis(100), Duration::ZERO, jump).run(async |_| Ok(()));
}

#[test]
#[should_panic(expected = "only 0 of the required 4 kinds of faults took effect")]
fn heal_for_good_cancels_all_random_faults() {
    Simulation::new(1).swarm().run(|cluster| async move {
        cluster.heal_for_good().await;
        tokio::time::sleep(Duration::from_secs(10)).await;
        Ok(())
    });
}

#[test]
#[should_panic(expected = "only 0 of 1 closures returned within 3s")]
fn time_limit_applies_during_a_swarm() {
    Simulation::new(1).swarm().time_max(Duration::from_secs(3)).run(async |_| {
        tokio::time::sleep(Duration::from_secs(20)).await;
        Ok(())
    });
}

#[test]
fn isolated_leader_is_neither_returned_nor_targeted_again() {
    Simulation::new(1).nodes(5).run(|cluster| async move {
        let first = cluster.partition(Who::Leader(0), Cut::Isolate).await;
        let second = cluster.leader(0).await;
        assert_ne!(second, first);
        assert_eq!(cluster.pause(Who::Leader(0)).await, second);
        assert!(![first, second].contains(&cluster.crash(Who::Leader(0)).await));
        Ok(())
    });
}

#[test]
#[should_panic(expected = "only 0 of the required 4 kinds of faults took effect")]
fn scripted_faults_do_not_count_toward_the_swarm_minimum() {
    let jump = Fault::ClockJump { who: Who::Node(1), micros: 1_000 };
    Simulation::new(1).swarm().fault_at(Duration::from_millis(100), Duration::ZERO, jump).run(|cluster| async move {
        cluster.slow_disk(Who::Node(1), Duration::from_millis(20)).await;
        cluster.partition(Who::Node(2), Cut::Isolate).await;
        cluster.crash(Who::Node(3)).await;
        Ok(())
    });
}

#[test]
#[should_panic(expected = "had no target")]
fn finished_closure_cannot_be_cut_off() {
    let simulation = Simulation::new(1).client(async |_| Ok(()));
    simulation.fault_at(Duration::from_secs(4), Duration::from_secs(1), Fault::ClientCutOff { client: 1 }).run(async |_| {
        tokio::time::sleep(Duration::from_secs(6)).await;
        Ok(())
    });
}

#[test]
fn ready_waits_for_a_membership_change() {
    Simulation::new(1).nodes(5).run(|cluster| async move {
        for node in [5, 4] {
            cluster.begin(Fault::Remove { who: Who::Node(node) }).await;
            cluster.ready().await;
        }
        assert_eq!(cluster.client().cluster().status().await?.nodes.len(), 3);
        Ok(())
    });
}

#[test]
fn try_begin_for_returns_none_if_another_fault_prevents_it() {
    Simulation::new(1).run(|cluster| async move {
        let crash = || cluster.try_begin_for(Fault::Crash { who: Who::Node(2), power_cut: false }, Duration::from_secs(1));
        assert_eq!([crash().await, crash().await].map(|hit| hit.map(|node| node.0)), [Some(2), None]);
        Ok(())
    });
}
