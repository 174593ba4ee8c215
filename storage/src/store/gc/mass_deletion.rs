//! Telling a mass deletion from the steady removal of old events (decision 46).
//!
//! What goes steadily leaves files that soon hold nothing, and to write them anew would be in vain. Who deletes much at one time waits for
//! the space, and no later deletion will give it. Removed events fill a leaky bucket: a mass deletion begins when that is full, and is over
//! when no more comes than leaks.

use std::time::Duration;

use tokio::time::Instant;

/// In this time a full bucket leaks empty.
const LEAK_TIME: Duration = Duration::from_secs(100);
/// For so long no more has come than leaks when a mass deletion is over.
const PAUSE: Duration = Duration::from_secs(3);
/// What has gone on for longer is steady, however much it is.
const SUDDEN_MAX: Duration = Duration::from_secs(120);

/// See the module.
#[derive(Debug)]
pub(crate) struct MassDeletion {
    /// What fills the bucket.
    events_min: u64,
    /// What was in it at `counted_at`.
    events: u64,
    counted_at: Instant,
    unsettled: Option<Span>,
}

/// Of a mass deletion whose space has not been given back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    began_at: Instant,
    went_on_at: Instant,
    /// How many it has removed.
    pub(crate) events: u64,
}

impl Span {
    fn go_on(&mut self, removed: u64, now: Instant) {
        // Another one, while the space of the first has had to wait.
        if now - self.went_on_at > SUDDEN_MAX / 2 {
            self.began_at = now;
        }
        (self.went_on_at, self.events) = (now, self.events.saturating_add(removed));
    }
}

impl MassDeletion {
    pub(crate) fn new(events_min: u64, now: Instant) -> Self {
        Self { events_min: events_min.max(1), events: 0, counted_at: now, unsettled: None }
    }

    /// Takes note of a flush that removes so many events.
    pub(crate) fn count(&mut self, removed: u64, now: Instant) {
        if removed == 0 {
            return;
        }
        let leaked = self.leaked(now);
        self.events = self.events.saturating_sub(leaked).saturating_add(removed);
        self.counted_at = now;
        match &mut self.unsettled {
            Some(span) if removed > leaked || removed >= self.events_min => span.go_on(removed, now),
            None if self.events >= self.events_min => {
                self.unsettled = Some(Span { began_at: now, went_on_at: now, events: self.events })
            }
            Some(_) | None => {}
        }
    }

    /// Whether one has begun whose space is still to be given back.
    pub(crate) fn is_unsettled(&self) -> bool {
        self.unsettled.is_some()
    }

    /// Whether there is such a one, and it has not become steady.
    pub(crate) fn is_sudden(&self) -> bool {
        self.unsettled.is_some_and(|span| span.went_on_at - span.began_at <= SUDDEN_MAX)
    }

    /// The one that is over and not settled, given how many events were removed that no flush has counted yet.
    pub(crate) fn over(&self, uncounted: u64, now: Instant) -> Option<Span> {
        self.unsettled.filter(|span| now >= span.went_on_at + PAUSE && uncounted <= self.leaked(now))
    }

    /// Its space was given back. What has been removed meanwhile is counted anew.
    pub(crate) fn settle(&mut self, settled: Span) {
        let Some(span) = self.unsettled.take() else { return };
        self.events = span.events - settled.events;
        self.unsettled =
            (self.events >= self.events_min).then_some(Span { began_at: span.went_on_at, events: self.events, ..span });
    }

    fn leaked(&self, now: Instant) -> u64 {
        let leaked = u128::from(self.events_min) * (now - self.counted_at).as_millis() / LEAK_TIME.as_millis();
        u64::try_from(leaked).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ten leak each second.
    const EVENTS_MIN: u64 = 1_000;

    /// Counts a flush each second; and tells when the last one was.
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
    fn where_every_deletion_is_one_it_is_settled_all_the_same() {
        let now = Instant::now();
        let mut deletion = MassDeletion::new(0, now);
        deletion.count(1, now);
        deletion.settle(deletion.over(0, now + PAUSE).expect("it is over"));
        assert!(!deletion.is_unsettled());
    }

    #[test]
    fn a_trickle_is_none_however_long_it_lasts() {
        assert!(!after([10; 1_000]).0.is_unsettled());
    }

    #[test]
    fn it_is_over_after_a_pause_unless_more_waits_for_its_flush() {
        let (deletion, now) = after([600, 600]);
        assert!(deletion.is_sudden());
        assert!(deletion.over(0, now + PAUSE / 2).is_none());
        assert!(deletion.over(0, now + PAUSE).is_some());
        assert!(deletion.over(600, now + PAUSE).is_none());
    }

    #[test]
    fn it_is_over_beside_a_trickle_which_begins_no_other() {
        let (mut deletion, now) = after([10, 5_000, 10, 10, 10]);
        deletion.settle(deletion.over(0, now).expect("it is over"));
        deletion.count(10, now + Duration::from_secs(1));
        assert!(!deletion.is_unsettled());
    }

    #[test]
    fn what_never_pauses_is_neither_over_nor_sudden() {
        let (deletion, now) = after([500; 200]);
        assert_eq!((deletion.over(0, now), deletion.is_sudden()), (None, false));
    }

    #[test]
    fn what_is_removed_while_space_is_given_back_is_another_one_if_it_is_enough() {
        for (removed, expected) in [(500, None), (2_000, Some(2_000))] {
            let (mut deletion, now) = after([5_000]);
            let span = deletion.over(0, now + PAUSE).expect("it is over");
            deletion.count(removed, now + PAUSE * 2);
            deletion.settle(span);
            assert_eq!(deletion.over(0, now + PAUSE * 3).map(|span| span.events), expected);
        }
    }

    #[test]
    fn one_that_comes_long_after_another_which_still_waits_is_sudden() {
        let (mut deletion, now) = after([5_000]);
        let later = now + SUDDEN_MAX * 10;
        deletion.count(5_000, later);
        assert!(deletion.is_sudden());
        assert_eq!(deletion.over(0, later + PAUSE).map(|span| span.events), Some(10_000));
    }
}
