//! Cases for the replay filter, circuit breaker and at-least-once delivery, driven by the store's real responses.
//!
//! They use manual clocks, because the runtime's clock must keep running for the store.

use std::num::NonZeroUsize;
use std::time::Duration;

use cairn_client::{Error, StoredEvent};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, timeout};

use super::sample::{CaseContext, NO_BOUND, Sample, event};
use super::violation::{Verdict, Violation, holds, same};
use crate::circuit_breaker::{CallOutcome, CircuitBreaker, CircuitBreakerSettings, CircuitOpen, CircuitState};
use crate::delivery::{Delivery, DeliveryId, DeliverySettings};
use crate::replay_filter::{FilteredEvents, ReplayFilterMode, ReplayFilterSettings};

/// The window, the events as number and writer, and the repaired output.
const FILTER_VECTORS: [(usize, &str, &str); 6] = [
    (2, "1A 2A 3A", "1A 2A 3A"),
    (100, "1 2 3A", "1 2 3A"),
    (100, "1A 2A 3B", "1A 2A 3B"),
    (100, "1A 2A 3A 3B", "1A 2A 3B"),
    (100, "1A 2A 3B 3A 4A", "1A 2A 3B"),
    (100, "1A 2B 3C 2A 3A 3B 4C", "1A 2B 3C 4C"),
];
/// How long an unreachable store has to return an error.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Round-trips a vector through the store. Each writer has its own journal, because a correct store refuses duplicate numbers.
async fn stored_vector(cx: &CaseContext<'_>, ordinal: usize, vector: &'static str) -> Result<Vec<StoredEvent>, Violation> {
    let mut stored = Vec::new();
    for text in vector.split(' ') {
        let (number, writer) = (text[..1].parse().expect("a digit"), &text[1..]);
        let sample = cx.journal(&format!("vector-{ordinal}{writer}")).by(cx.store(), writer);
        sample.store_each([event(number, text)]).await?;
        stored.extend(sample.replay(number, number, NO_BOUND).await?);
    }
    Ok(stored)
}

pub(super) async fn replay_filter_distinguishes_replayed_writers(cx: &CaseContext<'_>) -> Verdict {
    use ReplayFilterMode::{Fail, Off, RepairByDiscardOld, Warn};
    let name = cx.five_events().await?.persistence_id;
    for (ordinal, (window, all, repaired)) in FILTER_VECTORS.into_iter().enumerate() {
        let (stored, window) = (stored_vector(cx, ordinal, all).await?, NonZeroUsize::new(window).expect("windows are not 0"));
        let unless_failed = (all == repaired).then_some(all);
        for (mode, expected) in [(RepairByDiscardOld, Some(repaired)), (Fail, unless_failed), (Warn, Some(all)), (Off, Some(all))]
        {
            let settings = ReplayFilterSettings { mode, window, ..ReplayFilterSettings::default() };
            let filtered = FilteredEvents::new(name.clone(), stream::iter(stored.clone()).map(Ok).boxed(), settings);
            let texts = filtered.map_ok(|stored| String::from_utf8_lossy(&stored.event.payload.bytes).into_owned());
            let left = texts.try_collect::<Vec<_>>().await.ok().map(|texts| texts.join(" "));
            same(&format!("{all} in the mode {mode}"), &left.as_deref(), &expected)?;
        }
    }
    Ok(())
}

/// Attempts one write to an unreachable store, with [`CALL_TIMEOUT`], and checks that a breaker counts it as a failure.
async fn write_during_outage(sample: &Sample<'_>) -> Result<CallOutcome, Violation> {
    let write = sample.request(vec![vec![event(7, "b-7")]]);
    let late = |_| Err(Error::Unknown { message: "timed out".to_owned() });
    let result = timeout(CALL_TIMEOUT, sample.store.write(&write)).await.unwrap_or_else(late);
    let outcome = CallOutcome::of(&result);
    holds(outcome == CallOutcome::NotReached, || {
        format!("this result during an outage would not open a circuit breaker: {result:?}")
    })?;
    Ok(outcome)
}

pub(super) async fn breaker_opens_only_for_an_outage_with_bounded_backoff(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let other = sample.by(sample.store, "writer-2");
    // Whether or not the taken number is refused, the store was reached.
    let reached = CallOutcome::of(&other.write(&other.request(vec![vec![event(5, "other")]])).await);
    cx.subject.cut_off().await;
    let failed = write_during_outage(&sample).await?;

    let settings = CircuitBreakerSettings { random_factor: 0.0, ..CircuitBreakerSettings::journal() };
    let (mut breaker, mut now) = (CircuitBreaker::new(settings), Instant::now());
    let mut call = |outcome, now| {
        let permit = breaker.begin(now)?;
        breaker.settle(permit, outcome, now, || 0.0);
        Ok(breaker.state(now))
    };
    for outcome in (0..settings.failures_max).map(|_| reached).chain((1..settings.failures_max).map(|_| failed)) {
        same("the breaker after responses and one failure too few", &call(outcome, now), &Ok(CircuitState::Closed))?;
    }
    // A further factor of 1.5 would exceed the maximum of 60 s.
    for remaining in [30, 45, 45].map(Duration::from_secs) {
        same("the breaker after one more failure", &call(failed, now), &Ok(CircuitState::Open))?;
        same("the next call", &call(reached, now), &Err(CircuitOpen { remaining }))?;
        now += remaining;
    }
    same("the breaker after a response", &call(reached, now), &Ok(CircuitState::Closed))
}

pub(super) async fn replayed_deliveries_are_sent_immediately_and_resent_on_time(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.journal("1");
    sample
        .store_each((1..).zip(["send", "send", "confirm the second", "send"]).map(|(number, text)| event(number, text)))
        .await?;
    cx.between().await;
    let (settings, start) = (DeliverySettings::default(), Instant::now());
    let (mut delivery, interval) = (Delivery::new(settings), settings.redeliver_interval);
    let mut events = sample.recover(None, None, NO_BOUND, NO_BOUND).await?.events;
    while let Some(stored) = events.try_next().await? {
        if stored.event.payload.bytes == "send" {
            same("the messages sent during the replay", &delivery.deliver((), drop, start), &Ok(None))?;
        } else {
            same("whether the second message was unconfirmed", &delivery.confirm(DeliveryId(2)), &true)?;
        }
    }
    let first: Vec<_> = delivery.recovered(start).sends.iter().map(|sent| sent.id.0).collect();
    same("the messages sent after the replay", &first, &vec![1, 3])?;
    // Just after a tick, so that it waits the longest possible time.
    holds(delivery.deliver((), drop, start + Duration::from_millis(1)).is_ok(), || "a further delivery was refused".to_owned())?;
    for (halves, expected) in (1..).zip([&[][..], &[1, 3], &[4], &[1, 3], &[4]]) {
        let now = start + interval * halves / 2;
        same("the next tick", &delivery.next_tick(), &Some(now))?;
        let again: Vec<_> = delivery.tick(now).sends.iter().map(|sent| sent.id.0).collect();
        same(&format!("the messages sent after {halves} half intervals"), &&again[..], &expected)?;
    }
    Ok(())
}
