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

#[test]
fn a_clock_that_has_jumped_before_the_closures_begin_is_met_by_them() {
    let jump = Fault::ClockJump { who: Who::Node(1), micros: 1_000_000 };
    Simulation::new(1).fault_at(Duration::from_millis(100), Duration::ZERO, jump).run(async |_| Ok(()));
}

#[test]
#[should_panic(expected = "before 4 kinds of faults had struck, after 0")]
fn no_drawn_fault_comes_once_all_is_healed_for_good() {
    Simulation::new(1).swarm().run(|cluster| async move {
        cluster.heal_for_good().await;
        tokio::time::sleep(Duration::from_secs(10)).await;
        Ok(())
    });
}

#[test]
#[should_panic(expected = "0 of 1 closures have ended within 3s")]
fn closures_have_their_time_and_no_more_also_while_faults_are_drawn() {
    Simulation::new(1).swarm().time_max(Duration::from_secs(3)).run(async |_| {
        tokio::time::sleep(Duration::from_secs(20)).await;
        Ok(())
    });
}

#[test]
fn a_leader_that_is_cut_off_is_neither_named_nor_hit_again() {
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
#[should_panic(expected = "before 4 kinds of faults had struck, after 0")]
fn faults_of_your_own_do_not_count_for_those_of_a_swarm() {
    let jump = Fault::ClockJump { who: Who::Node(1), micros: 1_000 };
    Simulation::new(1).swarm().fault_at(Duration::from_millis(100), Duration::ZERO, jump).run(|cluster| async move {
        cluster.slow_disk(Who::Node(1), Duration::from_millis(20)).await;
        cluster.partition(Who::Node(2), Cut::Isolate).await;
        cluster.crash(Who::Node(3)).await;
        Ok(())
    });
}

#[test]
#[should_panic(expected = "had nothing to hit")]
fn a_closure_that_has_ended_cannot_be_cut_off() {
    let simulation = Simulation::new(1).client(async |_| Ok(()));
    simulation.fault_at(Duration::from_secs(4), Duration::from_secs(1), Fault::ClientCutOff { client: 1 }).run(async |_| {
        tokio::time::sleep(Duration::from_secs(6)).await;
        Ok(())
    });
}

#[test]
fn a_cluster_is_ready_for_the_next_change_of_its_members_when_it_says_so() {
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
fn who_only_tries_a_fault_is_told_that_another_one_is_in_its_way() {
    Simulation::new(1).run(|cluster| async move {
        let crash = || cluster.try_begin_for(Fault::Crash { who: Who::Node(2), power_cut: false }, Duration::from_secs(1));
        assert_eq!([crash().await, crash().await].map(|hit| hit.map(|node| node.0)), [Some(2), None]);
        Ok(())
    });
}
