//! Endurance points: workloads that run for minutes or store gigabytes.
//!
//! Compaction, log purging and checkpoint transfer compete with the writers. A short point on an empty cluster triggers none of
//! them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use cairn_bench::{Counts, Meter};

use crate::contender::System;
use crate::cost::{disk_bytes_per_event, measured};
use crate::payload::JSON_BYTES;
use crate::plan::{Append, Plan, Point};
use crate::report::{Flow, Sample};
use crate::work::{self, Appenders};

/// Enough writers that each write completes before that writer's next one is due, unless the system stalls.
const STEADY_WRITERS: usize = 1024;
/// How often the large and the empty cluster alternate. Machine speed drifts by more than the difference between them.
const GROWTH_TRIALS: usize = 4;
/// Timeout for replacing a node.
const REPLACE_DEADLINE: Duration = Duration::from_secs(10 * 60);

/// Writes at a fixed rate.
pub(crate) async fn steady(system: &Arc<dyn System>, plan: &Plan) -> Result<Sample> {
    let pace = plan.sizes.steady_events_per_second;
    let append = Append { writers: STEADY_WRITERS.min(pace as usize), ..Point::background() };
    let appenders = Appenders::new(system, &Point::Steady.name(), append).await?;
    let meter = Meter::start(plan.warm_up, Duration::from_secs_f64(plan.sizes.steady_seconds));
    measured(system, Some(&meter), None, appenders.append_steadily(append, pace, &meter)).await
}

/// Fills `grown`, then runs the same load on it and on `empty` alternately.
pub(crate) async fn growth(grown: &Arc<dyn System>, empty: &Arc<dyn System>, plan: &Plan) -> Result<Sample> {
    let fill = work::populate(grown, plan.sizes.grown_events, plan.sizes.journal_events);
    let disk_bytes_per_event = Some(disk_bytes_per_event(grown, plan.quiet_period, fill).await?);
    let mut counts = [Counts::default(), Counts::default()];
    for trial in 0..GROWTH_TRIALS {
        // Alternate which cluster goes first.
        for index in [trial % 2, 1 - trial % 2] {
            // Let the other cluster finish compacting, so that it does not slow this one.
            tokio::time::sleep(plan.quiet_period).await;
            counts[index] += append_for_duration([grown, empty][index], &format!("growth-{trial}"), plan).await?;
        }
    }
    let [writes, baseline] = counts.map(|counts| Some(Flow::of(&counts, plan.duration.as_secs_f64() * GROWTH_TRIALS as f64)));
    Ok(Sample { writes, baseline, disk_bytes_per_event, ..Sample::default() })
}

/// Fills a cluster, then replaces one of its nodes under write load.
pub(crate) async fn replace(system: &Arc<dyn System>, plan: &Plan) -> Result<Sample> {
    let past = work::populate(system, plan.sizes.replaced_events, plan.sizes.journal_events).await.context("fill journals")?;
    let before = append_for_duration(system, "before", plan).await?;
    let appenders = Appenders::new(system, "meanwhile", Point::background()).await?;
    let meter = Meter::start(plan.warm_up, REPLACE_DEADLINE);
    let replaced = async {
        tokio::time::sleep_until(meter.begin()).await;
        Ok((system.replace_node().await?, meter.begin().elapsed()))
    };
    let ((took, written_for), counts) = appenders.append_during(Point::background(), &meter, replaced).await?;
    Ok(Sample {
        writes: Some(Flow::of(&counts, written_for.as_secs_f64())),
        baseline: Some(Flow::of(&before, plan.duration.as_secs_f64())),
        // Events written during the replacement are transferred too, but not counted.
        filled_bytes_per_second: Some((past + before.events) as f64 * JSON_BYTES as f64 / took.as_secs_f64()),
        ..Sample::default()
    })
}

async fn append_for_duration(system: &Arc<dyn System>, prefix: &str, plan: &Plan) -> Result<Counts> {
    let appenders = Appenders::new(system, prefix, Point::background()).await?;
    let meter = Meter::start(plan.warm_up, plan.duration);
    appenders.append(Point::background(), &meter).await?;
    Ok(meter.counts())
}
