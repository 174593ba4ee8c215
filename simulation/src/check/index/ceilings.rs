//! Upper bounds on a monotonic counter over time, derived from later reads.

use std::time::Duration;

use super::Observation;

/// A time, and an upper bound on the counter until then.
type Ceiling = (Duration, u64);

/// All known bounds on one counter, increasing in both time and value.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ceilings(Vec<Ceiling>);

impl Ceilings {
    /// Combines the bounds from the exact reads in `seen` with `others`.
    pub(crate) fn new(seen: &[Observation], others: impl IntoIterator<Item = Ceiling>) -> Self {
        let read = seen.iter().filter(|seen| seen.is_exact).map(|seen| (seen.began, seen.at_least));
        let mut ceilings: Vec<Ceiling> = read.chain(others).collect();
        ceilings.sort_unstable();
        let mut least = u64::MAX;
        for (_, number) in ceilings.iter_mut().rev() {
            least = least.min(*number);
            *number = least;
        }
        Self(ceilings)
    }

    /// Upper bound on the counter until `moment`, from the reads that started at or after it.
    pub(crate) fn greatest_until(&self, moment: Duration) -> u64 {
        let next = self.0.partition_point(|(until, _)| *until < moment);
        self.0.get(next).map_or(u64::MAX, |(_, number)| *number)
    }
}
