//! Histograms that keep nothing, patched in below openraft (decision 49).
//!
//! openraft counts its batches in histograms that only its feature `runtime-stats` can read, and Cairn has that off. The first histogram of the
//! real crate builds tables of 25 MiB, which stay as long as the process. This is as much of its interface as openraft needs to compile.

use std::marker::PhantomData;

/// Stays empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    /// Takes no memory.
    #[must_use]
    pub fn new() -> Self {
        Self(PhantomData)
    }

    /// Forgets a value.
    pub fn record(&mut self, _value: u64) {}

    /// Forgets a value that came several times.
    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    /// Those of no samples.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// How many samples there were, and their percentiles: all zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "each is named by its percentile")]
pub struct PercentileStats {
    pub samples: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl std::fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("not recorded")
    }
}

/// Cannot be drawn: so `runtime-stats` does not compile, rather than report zeros.
#[derive(Debug, Default)]
pub struct AsciiChart;

impl AsciiChart {
    /// One without histograms.
    #[must_use]
    pub fn new() -> Self {
        Self
    }

    /// Forgets a histogram.
    #[must_use]
    pub fn add(self, _name: &str, _histogram: Histogram) -> Self {
        self
    }
}
