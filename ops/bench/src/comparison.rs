//! Persistent actors beside the client's own writers: they take short turns.
//!
//! A cluster's rate drifts by a tenth and more within seconds, with its flushes and merges and with whatever else the machine does. Points that
//! follow each other meet different seconds; points that take turns meet the same ones, and their turns tell how sure a ratio is.
//!
//! Invariants
//! - In two rounds each point has had the same mean place, so a steady drift favours none.
//! - Writers and actors stay from turn to turn: a long comparison has no more journals than a short one.

use std::time::Duration;

use cairn_actor::retention::Retention;
use cairn_client::{Error, NewEvent};

use crate::Run;
use crate::actors::{Persisting, encoded_event};
use crate::append::{Writers, payload};
use crate::measure::Measured;
use crate::plan::{Commands, Comparison, Point};
use crate::report::{ActorShare, PointReport};

/// The longest that a turn is measured.
const TURN_MAX: Duration = Duration::from_millis(500);
/// The longest that a turn is under load before that, but in the first round: the cluster is warm by then.
const TURN_WARM_UP_MAX: Duration = Duration::from_millis(200);

impl Comparison {
    /// Its points, in the order of their first turns.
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

    /// Measures each of its points for the run's time, with journals whose names begin so.
    pub(crate) async fn measure(self, run: &Run<'_>, prefix: &str) -> Result<(Vec<PointReport>, Vec<ActorShare>), Error> {
        let mut loads = self.loads(run, prefix).await?;
        // Added up as they come: each turn has a histogram, and there are eight for each second.
        let mut totals: [Option<Measured>; 4] = Default::default();
        let mut events: [Vec<u64>; 4] = Default::default();
        for Turn { place, warm_up, duration } in turns(loads.len(), run.warm_up, run.duration) {
            let run = Run { warm_up, duration, ..*run };
            let turn = match &mut loads[place] {
                Load::Writers(writers) => writers.measure(&run).await?,
                Load::Actors(actors) => actors.measure(&run).await?,
            };
            events[place].push(turn.counts.events);
            totals[place] = Some(match totals[place].take() {
                Some(total) => total.and(turn),
                None => turn,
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

    /// Those of [`Self::points`].
    async fn loads(self, run: &Run<'_>, prefix: &str) -> Result<[Load; 4], Error> {
        let Self { actors: count, payload_bytes } = self;
        // Names of one length: they are a part of each write.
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

    /// By the events of each turn of each of [`Self::points`]; none if writers have stored nothing.
    fn shares(self, [bare, asked, encoded, waiting]: [Vec<u64>; 4]) -> Vec<ActorShare> {
        let share = |(point, events): (Point, Vec<u64>)| {
            let (same_events, bare_payload) = (Ratio::of(&events, &encoded)?, Ratio::of(&events, &bare)?);
            let standard_error = same_events.standard_error.max(bare_payload.standard_error);
            Some(ActorShare { point, of_same_events: same_events.value, of_bare_payload: bare_payload.value, standard_error })
        };
        let [_, of_asked, _, of_waiting] = self.points();
        [(of_asked, asked), (of_waiting, waiting)].into_iter().filter_map(share).collect()
    }
}

/// Who takes a turn.
enum Load {
    Writers(Writers),
    Actors(Persisting),
}

/// One turn of one point.
struct Turn {
    /// Which of the points.
    place: usize,
    warm_up: Duration,
    duration: Duration,
}

/// The turns of so many points, each of which is measured for `duration` in all: forwards, backwards, and so on.
fn turns(points: usize, warm_up: Duration, duration: Duration) -> impl Iterator<Item = Turn> {
    let there_and_back = duration.as_nanos().div_ceil(2 * TURN_MAX.as_nanos()).max(1);
    let rounds = u32::try_from(2 * there_and_back).unwrap_or(u32::MAX);
    (0..rounds).flat_map(move |round| {
        let warm_up = if round == 0 { warm_up } else { warm_up.min(TURN_WARM_UP_MAX) };
        let place = move |step| if round % 2 == 0 { step } else { points - 1 - step };
        (0..points).map(move |step| Turn { place: place(step), warm_up, duration: duration / rounds })
    })
}

/// Of two sums.
struct Ratio {
    value: f64,
    standard_error: f64,
}

impl Ratio {
    /// Of counts that belong together in pairs, two at least; none without anything to divide by.
    ///
    /// Source: the ratio estimator and its variance, as in Cochran, Sampling Techniques.
    fn of(counts: &[u64], beside: &[u64]) -> Option<Self> {
        let sum_beside = Some(beside.iter().sum::<u64>()).filter(|sum| *sum > 0)? as f64;
        let (value, pairs) = (counts.iter().sum::<u64>() as f64 / sum_beside, counts.len() as f64);
        let squares: f64 = counts.iter().zip(beside).map(|(&one, &other)| (one as f64 - value * other as f64).powi(2)).sum();
        Some(Self { value, standard_error: (squares * pairs / (pairs - 1.0)).sqrt() / sum_beside })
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
    fn each_point_is_measured_for_its_time_and_a_steady_drift_favours_none() {
        for duration in [SECOND / 10, SECOND, 3 * SECOND / 2, 10 * SECOND] {
            let all: Vec<_> = turns(3, 2 * SECOND, duration).enumerate().collect();
            assert!(all.iter().all(|(step, turn)| turn.duration <= TURN_MAX && (turn.warm_up == 2 * SECOND) == (*step < 3)));
            let of = |place| all.iter().filter(move |(_, turn)| turn.place == place);
            let steps_of = |place| of(place).map(|(step, _)| step).sum::<usize>();
            for place in 0..3 {
                assert_eq!(of(place).map(|(_, turn)| turn.duration).sum::<Duration>(), duration);
                assert_eq!(steps_of(place), steps_of(0));
            }
        }
    }

    #[test]
    fn a_drift_that_all_points_meet_leaves_their_shares_sure() {
        assert_eq!(shares([[400, 800], [100, 200], [200, 400], [150, 300]]), [(0.5, 0.25, 0.0), (0.75, 0.375, 0.0)]);
    }

    #[test]
    fn turns_that_disagree_make_a_share_unsure_and_writers_that_did_nothing_give_none() {
        assert_eq!(shares([[200, 200], [25, 75], [100, 100], [50, 50]]), [(0.5, 0.25, 0.25), (0.5, 0.25, 0.0)]);
        assert_eq!(shares([[0, 0], [1, 1], [1, 1], [1, 1]]), []);
    }

    #[tokio::test]
    async fn each_point_is_reported_once_and_keeps_its_journals_from_turn_to_turn() {
        let cairn = MemoryCairn::new().client();
        let (reports, shares) = SMALL.measure(&run_on(&cairn), "run").await.expect("is measured");
        let reported: Vec<_> = reports.iter().map(|report| (report.point, report.seconds)).collect();
        assert_eq!(reported, SMALL.points().map(|point| (point, 1.0)));
        assert_eq!(shares[1].of_same_events, reports[3].events as f64 / reports[2].events as f64);
        assert_eq!(crate::delete_events(&cairn, "run").await.expect("deletes"), 4 * SMALL.actors);
    }
}
