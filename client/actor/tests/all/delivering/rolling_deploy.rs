//! Rolling deployment: the old and the new process run concurrently for a while.

use super::*;

#[tokio::test(start_paused = true)]
async fn forced_recovery_sends_messages_left_by_the_old_process() {
    let fixture = Fixture::new();
    let [old, new] = [1, 2].map(|seed| fixture.process(fixture.cluster.client(), seed, NO_WARNINGS));
    fixture.drops_messages.store(true, Ordering::Relaxed);
    let early = fixture.sender_of(&new);
    assert_eq!(early.ask(ASK_TIMEOUT, Command::Unconfirmed).await, Ok(0));
    send(&fixture.sender_of(&old), "a").await;
    assert_eq!(old.stop_all().await, []);
    assert_eq!(early.ask(ASK_TIMEOUT, Command::Unconfirmed).await, Ok(0), "asking again does not trigger a recovery");

    fixture.drops_messages.store(false, Ordering::Relaxed);
    early.stop();
    early.stopped().await;
    fixture.sender_of(&new).ask(ASK_TIMEOUT, Command::Unconfirmed).await.unwrap();
    seconds(1.0).await;
    assert_eq!(fixture.stored().await, 2, "the message is sent and confirmed");
}
