//! Consumer groups and subscribers. Each point here has its own cluster, because a consumer reads everything in it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cairn_bench::{Meter, finish, journal_name};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::contender::System;
use crate::cost::{measured, measured_once, open_meter};
use crate::plan::{Plan, Point};
use crate::report::{Flow, Sample};
use crate::work::{Appenders, append_interleaved};

const MEMBERS: usize = 4;
/// A group that gets no event for this long has lost the rest.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The members of one group, which acknowledge every batch as soon as they have it.
pub(crate) struct Group {
    members: JoinSet<Result<()>>,
    consumed: watch::Receiver<u64>,
    stop: watch::Sender<bool>,
}

impl Group {
    pub async fn join(system: &Arc<dyn System>, meter: &Meter) -> Result<Self> {
        let ((count, consumed), stop, mut members) = (watch::channel(0), watch::Sender::new(false), JoinSet::new());
        for _ in 0..MEMBERS {
            let mut member = system.group_member().await.context("join the group")?;
            let (count, mut stop, meter) = (count.clone(), stop.subscribe(), meter.clone());
            members.spawn(async move {
                loop {
                    let started = Instant::now();
                    let events = tokio::select! {
                        biased;
                        _ = stop.changed() => return Ok(()),
                        events = member.consume() => events?,
                    };
                    meter.done(started, events);
                    count.send_modify(|count| *count += events);
                }
            });
        }
        Ok(Self { members, consumed, stop })
    }

    /// Waits until the members have consumed at least `events`, have all ended, or get no more.
    pub async fn reach(&mut self, events: u64) {
        while *self.consumed.borrow_and_update() < events {
            let Ok(Ok(())) = tokio::time::timeout(IDLE_TIMEOUT, self.consumed.changed()).await else { return };
        }
    }

    /// Waits until the members have consumed `events`, and stops them. Fails if they got more, which would be repeats.
    pub async fn finish(mut self, events: u64) -> Result<()> {
        self.reach(events).await;
        self.stop.send_replace(true);
        finish(self.members).await?;
        let consumed = *self.consumed.borrow();
        ensure!(consumed == events, "the group consumed {consumed} of {events} events");
        Ok(())
    }
}

/// A new group consumes single events that were written to many journals in turn.
pub(crate) async fn catch_up(system: &Arc<dyn System>, plan: &Plan) -> Result<Sample> {
    let events = append_interleaved(system, &Point::CatchUp.name(), plan.sizes.backlog_events).await.context("fill journals")?;
    system.restart_all().await.context("restart the servers")?;
    consume_backlog(system, events).await
}

/// A new group consumes all `events` of the cluster. It is then deleted, so that the next one starts from the first event too.
pub(crate) async fn consume_backlog(system: &Arc<dyn System>, events: u64) -> Result<Sample> {
    let meter = open_meter();
    let consume = async {
        system.create_group(true).await.context("create the group")?;
        Group::join(system, &meter).await?.finish(events).await
    };
    let sample = measured_once(system, None, Some(&meter), consume).await;
    let deleted = system.delete_group().await.context("delete the group");
    sample.and_then(|sample| deleted.map(|()| sample))
}

/// Writers with a group that consumes their events.
pub(crate) async fn append_consumed(system: &Arc<dyn System>, plan: &Plan) -> Result<Sample> {
    let before = append_before(system, plan).await?;
    let appenders = Appenders::new(system, "consumed", Point::background()).await?;
    system.create_group(false).await.context("create the group")?;
    let writes = Meter::start(plan.warm_up, plan.duration);
    let reads = writes.beside();
    let group = Group::join(system, &reads).await?;
    let sample = measured(system, Some(&writes), Some(&reads), appenders.append(Point::background(), &writes)).await?;
    let mut stored = 0;
    for ordinal in 0..Point::background().writers {
        stored += system.highest(&journal_name("consumed", ordinal)).await?;
    }
    group.finish(stored).await?;
    system.delete_group().await.context("delete the group")?;
    Ok(Sample { baseline: baseline(system, plan, before).await?, ..sample })
}

/// Writers with subscribers that match none of their events.
pub(crate) async fn append_watched(system: &Arc<dyn System>, plan: &Plan) -> Result<Sample> {
    let before = append_before(system, plan).await?;
    let mut subscribers = system.subscribe_idly(plan.sizes.journals).await.context("subscribe")?;
    let sample = append(system, plan, "watched").await?;
    ensure!(subscribers.try_join_next().is_none(), "a subscriber got an event or an error");
    subscribers.shutdown().await;
    Ok(Sample { baseline: baseline(system, plan, before).await?, ..sample })
}

/// The first pass brings the cluster to the state in which it flushes and compacts.
async fn append_before(system: &Arc<dyn System>, plan: &Plan) -> Result<Option<Flow>> {
    append(system, plan, "warm-up").await?;
    Ok(append(system, plan, "before").await?.writes)
}

/// The writers alone. Its rate is the mean of a pass before and one after, because a growing store slows them down.
async fn baseline(system: &Arc<dyn System>, plan: &Plan, before: Option<Flow>) -> Result<Option<Flow>> {
    let mean = |(before, after): (Flow, Flow)| Flow {
        events_per_second: before.events_per_second.midpoint(after.events_per_second),
        ..before
    };
    Ok(before.zip(append(system, plan, "after").await?.writes).map(mean))
}

async fn append(system: &Arc<dyn System>, plan: &Plan, prefix: &str) -> Result<Sample> {
    let appenders = Appenders::new(system, prefix, Point::background()).await?;
    let meter = Meter::start(plan.warm_up, plan.duration);
    measured(system, Some(&meter), None, appenders.append(Point::background(), &meter)).await
}
