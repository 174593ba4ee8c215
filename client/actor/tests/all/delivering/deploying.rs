//! One process follows another, and for a while both run.

use super::*;

#[tokio::test(start_paused = true)]
async fn what_an_old_process_has_left_goes_out_when_the_new_one_does_as_the_book_says() {
    let world = World::new();
    let [old, new] = [1, 2].map(|seed| world.process(world.cluster.client(), seed, UNWARNED));
    world.is_deaf.store(true, Ordering::Relaxed);
    let early = world.sender_of(&new);
    assert_eq!(early.ask(PATIENCE, Command::Unconfirmed).await, Ok(0));
    send(&world.sender_of(&old), "a").await;
    assert_eq!(old.stop_all().await, []);
    assert_eq!(early.ask(PATIENCE, Command::Unconfirmed).await, Ok(0), "to ask again is not enough");

    world.is_deaf.store(false, Ordering::Relaxed);
    early.stop();
    early.stopped().await;
    world.sender_of(&new).ask(PATIENCE, Command::Unconfirmed).await.unwrap();
    seconds(1.0).await;
    assert_eq!(world.stored().await, 2, "it is sent, and confirmed");
}
