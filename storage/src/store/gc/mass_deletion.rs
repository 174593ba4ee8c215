//! Mass deletion detector: a leaky bucket that distinguishes bulk deletes from steady retention.
//!
//! Under steady retention, files soon become fully stale, so rewriting them is wasted work. After a bulk delete, the user expects
//! the space back and no later deletion will free it. Deleted events fill the bucket. A mass deletion starts when the bucket is
//! full, and ends when the inflow no longer exceeds the leak rate.

use std::time::Duration;

use tokio::time::Instant;

/// The time in which a full bucket drains.
const LEAK_TIME: Duration = Duration::from_secs(100);
/// A mass deletion is over once the inflow has stayed within the leak rate for this long.
const PAUSE: Duration = Duration::from_secs(3);
/// A deletion that lasts longer than this counts as steady, whatever its rate.
const SUDDEN_MAX: Duration = Duration::from_secs(120);

/// The detector of one shard.
#[derive(Debug)]
pub(crate) struct MassDeletion {
    /// The bucket's capacity.
    events_min: u64,
    /// The bucket's level at `counted_at`.
    events: u64,
    counted_at: Instant,
    pending: Option<Span>,
}

/// A mass deletion whose space has not been reclaimed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    started_at: Instant,
    last_active_at: Instant,
    /// The number of events deleted.
    pub(crate) events: u64,
}

impl Span {
    fn extend(&mut self, removed: u64, now: Instant) {
        // A new mass deletion started while the previous one was still pending.
        if now - self.last_active_at > SUDDEN_MAX / 2 {
            self.started_at = now;
        }
        (self.last_active_at, self.events) = (now, self.events.saturating_add(removed));
    }
}

impl MassDeletion {
    pub(crate) fn new(events_min: u64, now: Instant) -> Self {
        Self { events_min: events_min.max(1), events: 0, counted_at: now, pending: None }
    }

    /// Records a flush that deletes `removed` events.
    pub(crate) fn count(&mut self, removed: u64, now: Instant) {
        if removed == 0 {
            return;
        }
        let leaked = self.leaked(now);
        self.events = self.events.saturating_sub(leaked).saturating_add(removed);
        self.counted_at = now;
        match &mut self.pending {
            Some(span) if removed > leaked || removed >= self.events_min => span.extend(removed, now),
            None if self.events >= self.events_min => {
                self.pending = Some(Span { started_at: now, last_active_at: now, events: self.events })
            }
            Some(_) | None => {}
        }
    }

    /// Whether a mass deletion has started and its space is not reclaimed yet.
    pub(crate) fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Whether a mass deletion is pending and has not become steady.
    pub(crate) fn is_sudden(&self) -> bool {
        self.pending.is_some_and(|span| span.last_active_at - span.started_at <= SUDDEN_MAX)
    }

    /// Returns the pending mass deletion if it is over. `uncounted` is the number of deleted events not flushed yet.
    pub(crate) fn over(&self, uncounted: u64, now: Instant) -> Option<Span> {
        self.pending.filter(|span| now >= span.last_active_at + PAUSE && uncounted <= self.leaked(now))
    }

    /// Records that the space of `reclaimed` was reclaimed. Events deleted since then count toward the next mass deletion.
    pub(crate) fn mark_reclaimed(&mut self, reclaimed: Span) {
        let Some(span) = self.pending.take() else { return };
        self.events = span.events - reclaimed.events;
        self.pending =
            (self.events >= self.events_min).then_some(Span { started_at: span.last_active_at, events: self.events, ..span });
    }

    fn leaked(&self, now: Instant) -> u64 {
        let leaked = u128::from(self.events_min) * (now - self.counted_at).as_millis() / LEAK_TIME.as_millis();
        u64::try_from(leaked).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gives a leak rate of 10 events per second.
    const EVENTS_MIN: u64 = 1_000;

    /// Records one flush per second, and also returns the time of the last one.
    fn after(flushes: impl IntoIterator<Item = u64>) -> (MassDeletion, Instant) {
        let mut now = Instant::now();
        let mut deletion = MassDeletion::new(EVENTS_MIN, now);
        for removed in flushes {
            now += Duration::from_secs(1);
            deletion.count(removed, now);
        }
        (deletion, now)
    }

    #[test]
    fn zero_threshold_still_clears_pending_deletion() {
        let now = Instant::now();
        let mut deletion = MassDeletion::new(0, now);
        deletion.count(1, now);
        deletion.mark_reclaimed(deletion.over(0, now + PAUSE).expect("it is over"));
        assert!(!deletion.is_pending());
    }

    #[test]
    fn trickle_is_never_a_mass_deletion() {
        assert!(!after([10; 1_000]).0.is_pending());
    }

    #[test]
    fn ends_after_pause_unless_deletions_are_unflushed() {
        let (deletion, now) = after([600, 600]);
        assert!(deletion.is_sudden());
        assert!(deletion.over(0, now + PAUSE / 2).is_none());
        assert!(deletion.over(0, now + PAUSE).is_some());
        assert!(deletion.over(600, now + PAUSE).is_none());
    }

    #[test]
    fn trickle_neither_prolongs_nor_restarts_mass_deletion() {
        let (mut deletion, now) = after([10, 5_000, 10, 10, 10]);
        deletion.mark_reclaimed(deletion.over(0, now).expect("it is over"));
        deletion.count(10, now + Duration::from_secs(1));
        assert!(!deletion.is_pending());
    }

    #[test]
    fn continuous_deletion_is_neither_over_nor_sudden() {
        let (deletion, now) = after([500; 200]);
        assert_eq!((deletion.over(0, now), deletion.is_sudden()), (None, false));
    }

    #[test]
    fn enough_deletions_during_reclaim_start_new_mass_deletion() {
        for (removed, expected) in [(500, None), (2_000, Some(2_000))] {
            let (mut deletion, now) = after([5_000]);
            let span = deletion.over(0, now + PAUSE).expect("it is over");
            deletion.count(removed, now + PAUSE * 2);
            deletion.mark_reclaimed(span);
            assert_eq!(deletion.over(0, now + PAUSE * 3).map(|span| span.events), expected);
        }
    }

    #[test]
    fn deletion_long_after_pending_one_is_sudden() {
        let (mut deletion, now) = after([5_000]);
        let later = now + SUDDEN_MAX * 10;
        deletion.count(5_000, later);
        assert!(deletion.is_sudden());
        assert_eq!(deletion.over(0, later + PAUSE).map(|span| span.events), Some(10_000));
    }
}
