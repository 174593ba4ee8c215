//! What a number that only rises cannot have passed until a moment: it was read later, and had not.

use std::time::Duration;

use super::Seen;

/// A time, and what the number was at most until then.
type Ceiling = (Duration, u64);

/// All that are known of one number; both times and numbers rise.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ceilings(Vec<Ceiling>);

impl Ceilings {
    /// Those of the exact readings, and others.
    pub(crate) fn new(seen: &[Seen], others: impl IntoIterator<Item = Ceiling>) -> Self {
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

    /// The greatest that the number can have been until a moment, by what was read from then on.
    pub(crate) fn greatest_until(&self, moment: Duration) -> u64 {
        let next = self.0.partition_point(|(until, _)| *until < moment);
        self.0.get(next).map_or(u64::MAX, |(_, number)| *number)
    }
}
