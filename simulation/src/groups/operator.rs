//! A group's operator: creates it, and retries or skips the events at which ids are parked.

use std::time::Duration;

use cairn_api::v1::{BlockedJournal, CreateGroupRequest, ListGroupsRequest, RetryParkedRequest, SkipEventRequest};
use tokio::time::{sleep, timeout};

use super::Group;
use crate::rng::SimRng;

/// Time limit of one round of calls.
const ROUND_MAX: Duration = Duration::from_secs(3);
const CREATE_PAUSE: Duration = Duration::from_millis(200);
/// The longest pause between two listings. Meanwhile the progress passes the events of parked ids.
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// Probability that an event is skipped instead of retried.
const SKIP_CHANCE: f64 = 0.3;

/// Returns once the group exists. It starts at the beginning.
pub(super) async fn create(group: &Group) {
    let mut rng = group.rng.stream("create");
    let request = CreateGroupRequest { group: group.name.clone(), settings: Some(group.settings.clone()), start: None };
    loop {
        sleep(CREATE_PAUSE).await;
        let Some(mut client) = group.connect(&mut rng).await else { continue };
        if let Ok(Ok(_)) = timeout(ROUND_MAX, client.create(request.clone())).await {
            return;
        }
    }
}

pub(super) async fn release_parked(group: &Group) {
    let mut rng = group.rng.stream("operator");
    loop {
        sleep(rng.time(Duration::ZERO, PAUSE_MAX)).await;
        // The next round finds whatever this one leaves parked.
        let _ = timeout(ROUND_MAX, round(group, &mut rng)).await;
    }
}

async fn round(group: &Group, rng: &mut SimRng) -> Option<()> {
    let mut client = group.connect(rng).await?;
    let listed = client.list(ListGroupsRequest { group: group.name.clone() }).await.ok()?.into_inner().groups.pop()?;
    for BlockedJournal { persistence_id, sequence_number, .. } in listed.parked {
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
            client.retry(RetryParkedRequest { group: group.name.clone(), persistence_id }).await.ok()?;
            group.checker.mark("group id retried");
        }
    }
    Some(())
}
