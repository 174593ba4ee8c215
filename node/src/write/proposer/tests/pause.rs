//! Tests of the pause for restore points.

use std::pin::pin;

use tokio::time::sleep;

use super::*;

const TIME_MAX: Duration = Duration::from_millis(500);
const MOMENT: Duration = Duration::from_millis(10);

#[tokio::test(start_paused = true)]
async fn pause_waits_for_batches_in_flight_and_holds_later_commands_until_it_is_dropped() {
    let fixture = fixture(2);
    fixture.submit(0..1, 10);
    let in_flight = fixture.target.next().await;
    let mut pausing = pin!(fixture.proposer.pause(TIME_MAX));
    assert!(tokio::time::timeout(MOMENT, &mut pausing).await.is_err());
    fixture.submit(1..2, 10);
    drop(in_flight);
    let pause = pausing.await.expect("is granted").expect("has drained");
    sleep(MOMENT).await;
    assert_eq!(fixture.target.waiting(), 0);
    drop(pause);
    sleep(MOMENT).await;
    assert_eq!(fixture.target.waiting(), 1);
}

#[tokio::test(start_paused = true)]
async fn pause_ends_at_its_time_limit_and_the_next_is_granted_only_after_a_rest() {
    let (fixture, began) = (fixture(2), Instant::now());
    let is_rejected =
        async || fixture.proposer.pause(TIME_MAX).await.is_err_and(|failure| failure.reason() == Reason::Overloaded);
    let _abandoned = fixture.proposer.pause(TIME_MAX).await.expect("is granted");
    assert!(is_rejected().await, "while another is in progress");
    fixture.submit(0..1, 10);
    drop(fixture.target.next().await);
    assert_eq!(began.elapsed(), TIME_MAX);
    sleep(9 * TIME_MAX - MOMENT).await;
    assert!(is_rejected().await);
    sleep(MOMENT).await;
    assert!(!is_rejected().await);
}

#[tokio::test(start_paused = true)]
async fn pause_fails_and_loses_no_reply_if_a_batch_outlasts_it() {
    let mut fixture = fixture(2);
    fixture.submit(0..1, 10);
    let in_flight = fixture.target.next().await;
    assert!(fixture.proposer.pause(TIME_MAX).await.expect("is granted").is_none());
    drop(in_flight);
    assert_eq!(fixture.responses.recv().await.expect("is answered").tickets, [Ticket::of_one_outcome(0)]);
}
