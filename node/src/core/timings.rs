//! A node's latency histograms, which the console collects from all members.

use prometheus::Histogram;
use prometheus::core::Metric;

use super::Core;
use crate::network::proto::Timings;

impl Timings {
    pub(crate) fn of(core: &Core) -> Self {
        let syncs = &core.metrics.sync_duration;
        let bounds = syncs.metric().get_histogram().get_bucket().iter().map(|bucket| bucket.upper_bound()).collect();
        let of_shards = core.shards.iter().map(|shard| counts(&core.metrics.shard(shard.id).append_duration));
        let appends = of_shards.reduce(|sum, counts| sum.iter().zip(counts).map(|(sum, count)| sum + count).collect());
        Self { bounds, appends: appends.unwrap_or_default(), syncs: counts(syncs) }
    }
}

fn counts(histogram: &Histogram) -> Vec<u64> {
    let metric = histogram.metric();
    let histogram = metric.get_histogram();
    histogram.get_bucket().iter().map(|bucket| bucket.cumulative_count()).chain([histogram.get_sample_count()]).collect()
}
