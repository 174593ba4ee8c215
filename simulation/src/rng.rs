//! The seeded RNG behind all randomness in a run.
//!
//! Each component draws from its own named stream, so its draws do not affect any other. For example, changing the workload does
//! not move the faults.

use std::time::Duration;

use rand::seq::IndexedRandom;
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A deterministic random number generator that can derive independent named streams.
#[derive(Clone, Debug)]
pub struct SimRng {
    seed: u64,
    random: ChaCha12Rng,
}

impl SimRng {
    /// Creates a generator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self { seed, random: ChaCha12Rng::seed_from_u64(seed) }
    }

    /// Derives a named stream from this generator's seed. The result does not depend on how much has been drawn.
    #[must_use]
    pub fn stream(&self, name: &str) -> Self {
        Self::new(xxh3_64_with_seed(name.as_bytes(), self.seed))
    }

    /// Derives a named stream from this generator's current state, without advancing it. The result changes after each draw, and
    /// is independent of the next one.
    pub(crate) fn fork(&self, name: &str) -> Self {
        Self::new(self.clone().any()).stream(name)
    }

    /// Returns true with the given probability, from 0 to 1.
    pub fn chance(&mut self, probability: f64) -> bool {
        self.random.random_bool(probability.clamp(0.0, 1.0))
    }

    /// A number from `least` to `most`, both inclusive.
    pub fn number(&mut self, least: u64, most: u64) -> u64 {
        self.random.random_range(least..=most.max(least))
    }

    /// Like [`SimRng::number`], for `usize`.
    pub fn count(&mut self, least: usize, most: usize) -> usize {
        self.random.random_range(least..=most.max(least))
    }

    /// A duration from `least` to `most`, both inclusive, in whole milliseconds.
    pub fn time(&mut self, least: Duration, most: Duration) -> Duration {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Duration::from_millis(self.number(millis(least), millis(most)))
    }

    /// Picks one element uniformly.
    ///
    /// # Panics
    /// If `from` is empty.
    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        from.choose(&mut self.random).expect("the slice is not empty")
    }

    /// Picks one element with a probability proportional to its weight.
    ///
    /// # Panics
    /// If all weights are zero.
    pub fn weighted<'a, T>(&mut self, from: &'a [(u32, T)]) -> &'a T {
        let sum: u32 = from.iter().map(|(weight, _)| weight).sum();
        let mut roll = self.random.random_range(0..sum);
        for (weight, item) in from {
            if roll < *weight {
                return item;
            }
            roll -= weight;
        }
        unreachable!("the random value is below the sum of the weights")
    }

    /// A uniformly random `u64`.
    pub fn any(&mut self) -> u64 {
        self.random.next_u64()
    }

    /// A seed for a component that has its own generator.
    pub(crate) fn seed(&mut self) -> [u8; 32] {
        let mut seed = [0; 32];
        self.random.fill_bytes(&mut seed);
        seed
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn stream_is_independent_of_earlier_values() {
        let mut rng = SimRng::new(7);
        let before = rng.stream("disk").any();
        rng.any();
        assert_eq!(before, rng.stream("disk").any());
        assert_ne!(before, rng.stream("network").any());
    }

    #[test]
    fn fork_is_independent_of_the_next_value() {
        let mut rng = SimRng::new(7);
        let found: BTreeSet<_> = (0..100).map(|_| (rng.fork("restart").chance(0.3), rng.chance(0.3))).collect();
        assert_eq!(found.len(), 4, "all four combinations occur");
    }

    #[test]
    fn weights_of_zero_are_never_picked() {
        let mut rng = SimRng::new(1);
        for _ in 0..100 {
            assert_eq!(*rng.weighted(&[(0, "never"), (1, "always")]), "always");
        }
    }
}
