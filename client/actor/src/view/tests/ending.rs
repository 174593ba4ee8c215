//! Views that end without having been asked for anything.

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
