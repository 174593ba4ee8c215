//! Views, and what else is in their system.

use super::*;

#[test]
fn a_view_whose_runtime_has_ended_says_so() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let (_world, view) = runtime().block_on(async {
        let world = World::new(&["a"]).await;
        let view = world.view(None);
        (world, view)
    });
    runtime().block_on(async {
        let reason = timeout(seconds(60), view.stopped()).await;
        assert!(matches!(reason, Ok(StopReason::Failed(_))), "{reason:?}");
    });
}

#[tokio::test(start_paused = true)]
async fn views_whose_first_update_is_long_leave_places_to_actors() {
    let world = World::new(&["a"]).await;
    let system = ActorSystem::builder(world.store.clone()).seed(1).recoveries_max(2).build();
    world.store.next(vec![Trouble::HangAfter(0); 3]);
    let kind = world.kind().update_idle(seconds(100)).auto_update(AutoUpdate::Off);
    let _views = ["one", "two", "three"].map(|name| system.spawn_view(&kind, JOURNAL, name).unwrap());
    sleep(seconds(1)).await;
    assert!(timeout(seconds(1), system.recovery_permit()).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_view_does_not_start_under_the_id_of_an_actor() {
    let world = World::new(&["a"]).await;
    let swapped = world.system.spawn_view(&world.kind(), VIEW, JOURNAL).unwrap();
    let reason = timeout(seconds(60), swapped.stopped()).await;
    assert!(matches!(&reason, Ok(StopReason::Failed(why)) if why.contains("a journal with events")), "{reason:?}");
}

#[tokio::test(start_paused = true)]
async fn a_view_that_waits_for_its_turn_stops_without_it() {
    let world = World::new(&["a"]).await;
    let _taken = world.system.recovery_permit().await;
    let view = world.view(None);
    view.stop();
    assert_eq!(timeout(seconds(1), view.stopped()).await, Ok(StopReason::Done));
}

#[tokio::test(start_paused = true)]
async fn a_stop_comes_behind_an_update_that_was_asked_for_before() {
    let mut world = World::new(&["a"]).await;
    let view = world.view(AutoUpdate::Off);
    world.expect(&["a-1 at start"]).await;
    world.persist(&["b"]).await;
    world.store.next([Trouble::Delay(seconds(5))]);
    let stopping = async {
        sleep(seconds(1)).await;
        view.stop();
    };
    let (updated, ()) = tokio::join!(update(&view, Update { awaits: false, ..Update::default() }), stopping);
    assert_eq!((updated, view.stopped().await), (Ok(2), StopReason::Done));
}
