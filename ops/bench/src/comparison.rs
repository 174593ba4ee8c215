//! Interleaved benchmark of persistent actors against plain client writers.
//!
//! A cluster's throughput drifts by 10% or more within seconds, because of flushes, compactions and other load on the machine.
//! Points measured one after another see different conditions. Points measured in short alternating trials see the same
//! conditions, and the spread of the trials gives the standard error of their ratio.
//!
//! Invariants
//! - Over two rounds every point has the same mean position in the order, so a linear drift favors none.
//! - Writers and actors are reused across trials, so the number of journals does not depend on the duration.

use std::time::Duration;

use cairn_actor::retention::Retention;
use cairn_client::{Error, NewEvent};

use crate::Run;
use crate::actors::{Persisting, encoded_event};
use crate::append::{Writers, payload};
use crate::measure::Measured;
use crate::plan::{Commands, Comparison, Point};
use crate::report::{ActorShare, PointReport};

/// Maximum measured duration of a trial.
const TRIAL_MAX: Duration = Duration::from_millis(500);
/// Maximum warm-up of a trial after the first round, when the cluster is already warm.
const TRIAL_WARM_UP_MAX: Duration = Duration::from_millis(200);

impl Comparison {
    /// The compared points, in the order of the first round.
    #[must_use]
    pub fn points(self) -> [Point; 4] {
        let Self { actors, payload_bytes } = self;
        [
            Point::Append { writers: actors, payload_bytes, batch: 1, tags: 0 },
            Point::Persist { actors, payload_bytes, commands: Commands::Asked },
            Point::AppendEncoded { writers: actors, payload_bytes },
            Point::Persist { actors, payload_bytes, commands: Commands::Waiting },
        ]
    }

    /// Measures each point for the run's duration, using journals whose names start with `prefix`.
    pub(crate) async fn measure(self, run: &Run<'_>, prefix: &str) -> Result<(Vec<PointReport>, Vec<ActorShare>), Error> {
        let mut loads = self.loads(run, prefix).await?;
        // Merge results incrementally: each trial has a histogram, and there are eight trials per second of `duration`.
        let mut totals: [Option<Measured>; 4] = Default::default();
        let mut events: [Vec<u64>; 4] = Default::default();
        for Trial { index, warm_up, duration } in trials(loads.len(), run.warm_up, run.duration) {
            let run = Run { warm_up, duration, ..*run };
            let trial = match &mut loads[index] {
                Load::Writers(writers) => writers.measure(&run).await?,
                Load::Actors(actors) => actors.measure(&run).await?,
            };
            events[index].push(trial.counts.events);
            totals[index] = Some(match totals[index].take() {
                Some(total) => total.and(trial),
                None => trial,
            });
        }
        for load in loads {
            if let Load::Actors(actors) = load {
                actors.stop().await?;
            }
        }
        let reports = self.points().into_iter().zip(totals.iter().flatten()).map(|(point, total)| PointReport::of(point, total));
        Ok((reports.collect(), self.shares(events)))
    }

    /// Starts the load generators, in the order of [`Self::points`].
    async fn loads(self, run: &Run<'_>, prefix: &str) -> Result<[Load; 4], Error> {
        let Self { actors: count, payload_bytes } = self;
        // Use names of equal length, because every write includes its name.
        let [bare, asked, encoded, waiting] = ['a', 'b', 'c', 'd'].map(|letter| format!("{prefix}{letter}"));
        let writers = |prefix, event: NewEvent| Writers::claim(run, prefix, count, event, 1);
        let actors = |prefix, commands| Persisting::start(run, prefix, count, payload_bytes, commands, Retention::disabled());
        Ok([
            Load::Writers(writers(&bare, payload(payload_bytes).into()).await?),
            Load::Actors(actors(&asked, Commands::Asked).await?),
            Load::Writers(writers(&encoded, encoded_event(payload_bytes)).await?),
            Load::Actors(actors(&waiting, Commands::Waiting).await?),
        ])
    }

    /// Computes the ratios from the event counts per trial of each of [`Self::points`]. Empty if the writers stored nothing.
    fn shares(self, [bare, asked, encoded, waiting]: [Vec<u64>; 4]) -> Vec<ActorShare> {
        let share = |(point, events): (Point, Vec<u64>)| {
            let (same_events, bare_payload) = (Ratio::of(&events, &encoded)?, Ratio::of(&events, &bare)?);
            let standard_error = same_events.standard_error.max(bare_payload.standard_error);
            Some(ActorShare { point, of_same_events: same_events.value, of_bare_payload: bare_payload.value, standard_error })
        };
        let [_, ask_point, _, waiting_point] = self.points();
        [(ask_point, asked), (waiting_point, waiting)].into_iter().filter_map(share).collect()
    }
}

/// The load generator of one point.
enum Load {
    Writers(Writers),
    Actors(Persisting),
}

/// One short measurement of one point.
struct Trial {
    /// The index of the point.
    index: usize,
    warm_up: Duration,
    duration: Duration,
}

/// Schedules trials in alternating forward and backward rounds. Each point is measured for `duration` in total.
fn trials(points: usize, warm_up: Duration, duration: Duration) -> impl Iterator<Item = Trial> {
    let round_pairs = duration.as_nanos().div_ceil(2 * TRIAL_MAX.as_nanos()).max(1);
    let rounds = u32::try_from(2 * round_pairs).unwrap_or(u32::MAX);
    (0..rounds).flat_map(move |round| {
        let warm_up = if round == 0 { warm_up } else { warm_up.min(TRIAL_WARM_UP_MAX) };
        let index = move |step| if round % 2 == 0 { step } else { points - 1 - step };
        (0..points).map(move |step| Trial { index: index(step), warm_up, duration: duration / rounds })
    })
}

/// A ratio of two sums.
struct Ratio {
    value: f64,
    standard_error: f64,
}

impl Ratio {
    /// Estimates the ratio from at least two paired counts. Returns `None` if the denominator is zero.
    ///
    /// Source: the ratio estimator and its variance, as in Cochran, Sampling Techniques.
    fn of(counts: &[u64], baseline: &[u64]) -> Option<Self> {
        let baseline_sum = Some(baseline.iter().sum::<u64>()).filter(|sum| *sum > 0)? as f64;
        let (value, pairs) = (counts.iter().sum::<u64>() as f64 / baseline_sum, counts.len() as f64);
        let squares: f64 = counts.iter().zip(baseline).map(|(&one, &other)| (one as f64 - value * other as f64).powi(2)).sum();
        Some(Self { value, standard_error: (squares * pairs / (pairs - 1.0)).sqrt() / baseline_sum })
    }
}

#[cfg(test)]
mod tests {
    use cairn_client::memory::MemoryCairn;

    use super::*;
    use crate::tests::run_on;

    const SECOND: Duration = Duration::from_secs(1);
    const SMALL: Comparison = Comparison { actors: 2, payload_bytes: 16 };

    fn shares(events: [[u64; 2]; 4]) -> Vec<(f64, f64, f64)> {
        let shares = SMALL.shares(events.map(Vec::from));
        shares.iter().map(|share| (share.of_same_events, share.of_bare_payload, share.standard_error)).collect()
    }

    #[test]
    fn schedule_gives_each_point_its_duration_and_cancels_linear_drift() {
        for duration in [SECOND / 10, SECOND, 3 * SECOND / 2, 10 * SECOND] {
            let all: Vec<_> = trials(3, 2 * SECOND, duration).enumerate().collect();
            assert!(all.iter().all(|(step, trial)| trial.duration <= TRIAL_MAX && (trial.warm_up == 2 * SECOND) == (*step < 3)));
            let of = |index| all.iter().filter(move |(_, trial)| trial.index == index);
            let steps_of = |index| of(index).map(|(step, _)| step).sum::<usize>();
            for index in 0..3 {
                assert_eq!(of(index).map(|(_, trial)| trial.duration).sum::<Duration>(), duration);
                assert_eq!(steps_of(index), steps_of(0));
            }
        }
    }

    #[test]
    fn drift_common_to_all_points_adds_no_error() {
        assert_eq!(shares([[400, 800], [100, 200], [200, 400], [150, 300]]), [(0.5, 0.25, 0.0), (0.75, 0.375, 0.0)]);
    }

    #[test]
    fn noisy_trials_raise_the_error_and_idle_writers_give_no_ratio() {
        assert_eq!(shares([[200, 200], [25, 75], [100, 100], [50, 50]]), [(0.5, 0.25, 0.25), (0.5, 0.25, 0.0)]);
        assert_eq!(shares([[0, 0], [1, 1], [1, 1], [1, 1]]), []);
    }

    #[tokio::test]
    async fn each_point_is_reported_once_and_reuses_its_journals() {
        let cairn = MemoryCairn::new().client();
        let (reports, shares) = SMALL.measure(&run_on(&cairn), "run").await.expect("is measured");
        let reported: Vec<_> = reports.iter().map(|report| (report.point, report.seconds)).collect();
        assert_eq!(reported, SMALL.points().map(|point| (point, 1.0)));
        assert_eq!(shares[1].of_same_events, reports[3].events as f64 / reports[2].events as f64);
        assert_eq!(crate::delete_events(&cairn, "run").await.expect("deletes"), 4 * SMALL.actors);
    }
}
