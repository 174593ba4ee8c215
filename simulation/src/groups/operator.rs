//! A group's operator: creates it, and retries or skips the events at which ids are parked. Under faults it also pauses, moves and
//! deletes the group.

use std::time::Duration;

use cairn_api::v1::{
    BlockedJournal, CreateGroupRequest, DeleteGroupRequest, GroupStart, GroupState, ListGroupsRequest, RetryParkedRequest,
    SeekGroupRequest, SetPausedRequest, SkipEventRequest, group_start,
};
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::Group;
use crate::history::now;
use crate::plan::FAULTS_FROM;
use crate::rng::SimRng;

/// Time limit of one round of calls.
const ROUND_MAX: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long the figures of a drained group may take to become true.
const FIGURES_MAX: Duration = Duration::from_secs(10);
/// The longest pause between two listings. Meanwhile the progress passes the events of parked ids.
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// Probability that an event is skipped instead of retried.
const SKIP_CHANCE: f64 = 0.3;

#[derive(Clone, Copy)]
enum Change {
    Pause,
    Seek,
    Delete,
}

/// Returns once the group exists. It starts at the beginning.
pub(super) async fn create(group: &Group) {
    let mut rng = group.rng.stream("create");
    let request =
        CreateGroupRequest { group: group.name.clone(), settings: Some(group.settings.clone()), start: None, change_id: 0 };
    loop {
        sleep(RETRY_PAUSE).await;
        let Some(mut client) = group.connect(&mut rng).await else { continue };
        if let Ok(Ok(_)) = timeout(ROUND_MAX, client.create(request.clone())).await {
            return;
        }
    }
}

pub(super) async fn run(group: &Group) {
    let mut rng = group.rng.stream("operator");
    loop {
        sleep(rng.time(Duration::ZERO, PAUSE_MAX)).await;
        // The next round finds whatever this one leaves parked.
        // Creating has no time limit, because each call tries the nodes in the same order, and the first may be gone.
        if let Ok(Some(Missing)) = timeout(ROUND_MAX, round(group, &mut rng)).await {
            create(group).await;
        }
    }
}

/// The group has been deleted.
struct Missing;

async fn round(group: &Group, rng: &mut SimRng) -> Option<Missing> {
    let mut client = group.connect(rng).await?;
    let listed = match client.list(ListGroupsRequest { group: group.name.clone() }).await {
        Err(status) if status.code() == Code::NotFound => return Some(Missing),
        listed => listed.ok()?.into_inner().groups.pop()?,
    };
    if listed.state() == GroupState::Paused && (group.until.is_over() || rng.chance(0.7)) {
        client.set_paused(SetPausedRequest { group: group.name.clone(), paused: false, change_id: 0 }).await.ok()?;
    }
    for BlockedJournal { persistence_id, sequence_number, last_sequence_number, .. } in listed.parked {
        let number = sequence_number.cast_unsigned();
        group.cured.borrow_mut().insert((persistence_id.clone(), number));
        if rng.chance(SKIP_CHANCE) {
            // Before the call, because it may take effect without a response.
            group.checker.check_group(&group.name, |checker, _| {
                checker.skipped(&persistence_id, number);
                Ok(())
            });
            client.skip(SkipEventRequest { group: group.name.clone(), persistence_id, sequence_number }).await.ok()?;
            group.checker.mark("group event skipped");
        } else {
            group.checker.check_group(&group.name, |checker, _| {
                checker.retried(&persistence_id, last_sequence_number.cast_unsigned());
                Ok(())
            });
            client.retry(RetryParkedRequest { group: group.name.clone(), persistence_id }).await.ok()?;
            group.checker.mark("group id retried");
        }
    }
    // The group first gets some time to deliver. The previous release can neither pause it nor keep its epoch.
    if now() < 2 * FAULTS_FROM || group.until.is_over() || group.plan.outdated.is_some() {
        return None;
    }
    let name = group.name.clone();
    match (*rng.weighted(&[(20, None), (3, Some(Change::Pause)), (2, Some(Change::Seek)), (1, Some(Change::Delete))]))? {
        Change::Pause => {
            client.set_paused(SetPausedRequest { group: name, paused: true, change_id: 0 }).await.ok()?;
            group.checker.mark("group paused");
        }
        Change::Seek => {
            let kind = Some(*rng.pick(&[group_start::Kind::Beginning(true), group_start::Kind::Now(true)]));
            client.seek(SeekGroupRequest { group: name, to: Some(GroupStart { kind }), change_id: 0 }).await.ok()?;
            group.checker.mark("group moved");
        }
        Change::Delete => {
            group.may_be_missing.set(true);
            client.delete(DeleteGroupRequest { group: name, change_id: 0 }).await.ok()?;
            group.checker.mark("group deleted");
        }
    }
    None
}

/// G8, once the group is drained.
pub(super) async fn check_figures(group: &Group) {
    let (mut rng, end) = (group.rng.stream("figures"), Instant::now() + FIGURES_MAX);
    let mut is_true = false;
    while !is_true {
        let list = async { group.connect(&mut rng).await?.list(ListGroupsRequest { group: group.name.clone() }).await.ok() };
        if let Some(listed) = timeout(ROUND_MAX, list).await.ok().flatten().and_then(|listed| listed.into_inner().groups.pop()) {
            group.checker.check_group(&group.name, |checker, _| {
                let checked = checker.described(&listed);
                is_true = checked.is_ok();
                if Instant::now() < end { Ok(()) } else { checked }
            });
        } else if Instant::now() > end + FIGURES_MAX {
            group.checker.report(("G8", format!("group {} is drained, but cannot be described", group.name)));
        }
        sleep(RETRY_PAUSE).await;
    }
}
