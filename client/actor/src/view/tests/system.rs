//! Tests of how views interact with their actor system and runtime.

use super::*;

#[test]
fn view_fails_when_its_runtime_shuts_down() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let (_fixture, view) = runtime().block_on(async {
        let fixture = Fixture::new(&["a"]).await;
        let view = fixture.view(None);
        (fixture, view)
    });
    runtime().block_on(async {
        let reason = timeout(seconds(60), view.stopped()).await;
        assert!(matches!(reason, Ok(StopReason::Failed(_))), "{reason:?}");
    });
}

#[tokio::test(start_paused = true)]
async fn views_with_long_first_update_leave_recovery_permits_for_actors() {
    let fixture = Fixture::new(&["a"]).await;
    let system = ActorSystem::builder(fixture.store.clone()).seed(1).recoveries_max(2).build();
    fixture.store.next(vec![StreamFault::HangAfter(0); 3]);
    let kind = fixture.kind().update_idle(seconds(100)).auto_update(AutoUpdate::Off);
    let _views = ["one", "two", "three"].map(|name| system.spawn_view(&kind, JOURNAL, name).unwrap());
    sleep(seconds(1)).await;
    assert!(timeout(seconds(1), system.recovery_permit()).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn view_does_not_start_under_an_actor_id() {
    let fixture = Fixture::new(&["a"]).await;
    let swapped = fixture.system.spawn_view(&fixture.kind(), VIEW, JOURNAL).unwrap();
    let reason = timeout(seconds(60), swapped.stopped()).await;
    assert!(matches!(&reason, Ok(StopReason::Failed(why)) if why.contains("a journal with events")), "{reason:?}");
}

#[tokio::test(start_paused = true)]
async fn view_waiting_for_recovery_permit_can_stop() {
    let fixture = Fixture::new(&["a"]).await;
    let _taken = fixture.system.recovery_permit().await;
    let view = fixture.view(None);
    view.stop();
    assert_eq!(timeout(seconds(1), view.stopped()).await, Ok(StopReason::Done));
}

#[tokio::test(start_paused = true)]
async fn stop_waits_for_earlier_update_request() {
    let mut fixture = Fixture::new(&["a"]).await;
    let view = fixture.view(AutoUpdate::Off);
    fixture.expect(&["a-1 at start"]).await;
    fixture.persist(&["b"]).await;
    fixture.store.next([StreamFault::Delay(seconds(5))]);
    let stopping = async {
        sleep(seconds(1)).await;
        view.stop();
    };
    let (updated, ()) = tokio::join!(update(&view, Update { awaits: false, ..Update::default() }), stopping);
    assert_eq!((updated, view.stopped().await), (Ok(2), StopReason::Done));
}
