//! The calls on consumer groups, for any node. Those that need a group's coordinator are relayed to the node that runs it.

use bytes::Bytes;
use cairn_api::group::HIDDEN_ID;
use cairn_api::v1::consume_request::{Join, Kind};
use cairn_api::v1::{self, Failure, Reason, group_start};
use cairn_machine::{PersistenceId, Timestamp};
use cairn_raft::NodeInfo;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{error_texts, lineage, record};
use crate::access::{Caller, Grants, Visible};
use crate::core::Core;
use crate::core::coordinators::{Answers, Batches, Request};
use crate::error::rpc_error;
use crate::network::proto::group_request::Action;
use crate::network::proto::{GroupRequest, GroupResponse, MemberRequest, StoredGroup};
use crate::read::offset_at;

/// Descriptions that a listing requests at once.
const DESCRIBED_MAX: usize = 16;

pub(crate) async fn create(core: &Core, request: v1::CreateGroupRequest, deadline: Instant) -> Result<bool, Failure> {
    let (name, given) = (record::name(&request.group)?, request.settings.unwrap_or_default());
    let settings = Some(record::settings(given.clone())?);
    let start = request.start.and_then(|start| start.kind).unwrap_or(group_start::Kind::Beginning(true));
    loop {
        if let Some(stored) = record::current(core, &name, deadline).await? {
            let remedy = "`cairn consumer set` changes its limits, and another filter needs another group";
            let other = || Failure::new(Reason::Conflict, format!("group {name} exists with other settings; {remedy}"));
            let present = record::decode(&name, stored)?.settings.unwrap_or_default();
            return if or_limits_of(given, &present) == present { Ok(false) } else { Err(other()) };
        }
        let store = core.shard_of(&name).store();
        let deleted = store.record(&name).filter(|stored| record::is_deleted(stored));
        let mut group = deleted.clone().map(|stored| record::decode(&name, stored)).transpose()?.unwrap_or_default();
        if !group.begin_change(request.change_id) {
            return Ok(false);
        }
        let group =
            StoredGroup { settings: settings.clone(), ..at_positions(core, positions(core, start, deadline).await?, &group) };
        match replaced(record::replace(core, &name, deleted.as_ref(), Some(record::encode(&group)), deadline).await) {
            Ok(true) => return Ok(true),
            Ok(false) => {}
            // The record of a deleted group makes room. From then on only the clock keeps its epochs rising.
            Err(full) if full.reason() == Reason::TooMany => {
                let mut records = store.record_keys().into_iter().filter_map(|other| Some((store.record(&other)?, other)));
                let (stored, other) = records.find(|(stored, _)| record::is_deleted(stored)).ok_or(full)?;
                replaced(record::replace(core, &other, Some(&stored), None, deadline).await)?;
            }
            Err(failure) => return Err(failure),
        }
    }
}

/// Takes each limit that is not given from `old`.
fn or_limits_of(given: v1::GroupSettings, old: &v1::GroupSettings) -> v1::GroupSettings {
    fn or_old<N: Default + PartialEq>(given: N, old: N) -> N {
        if given == N::default() { old } else { given }
    }
    v1::GroupSettings {
        ack_timeout_millis: or_old(given.ack_timeout_millis, old.ack_timeout_millis),
        attempts_max: or_old(given.attempts_max, old.attempts_max),
        parked_max: or_old(given.parked_max, old.parked_max),
        ..given
    }
}

pub(crate) async fn set_limits(core: &Core, request: &v1::UpdateGroupRequest, deadline: Instant) -> Result<(), Failure> {
    let &v1::UpdateGroupRequest { ref group, ack_timeout_millis, attempts_max, parked_max, change_id } = request;
    let name = record::name(group)?;
    store_progress(core, &name, deadline).await;
    update(core, &name, change_id, deadline, |mut group| {
        let old = group.settings.take().unwrap_or_default();
        let given = v1::GroupSettings { ack_timeout_millis, attempts_max, parked_max, ..old.clone() };
        group.settings = Some(record::settings(or_limits_of(given, &old))?);
        // It stops again if the new limit is too low as well.
        Ok(Some(StoredGroup { stopped: false, ..group }))
    })
    .await
}

pub(crate) async fn seek(core: &Core, request: v1::SeekGroupRequest, deadline: Instant) -> Result<(), Failure> {
    let name = record::name(&request.group)?;
    let to = request.to.and_then(|to| to.kind).ok_or_else(|| Failure::new(Reason::Invalid, "to: must be set"))?;
    record::current(core, &name, deadline).await?.ok_or_else(|| record::not_found(&name))?;
    let finished = positions(core, to, deadline).await?;
    update(core, &name, request.change_id, deadline, |old| {
        let (paused, moved) = (old.paused_in(core).into(), at_positions(core, finished.clone(), &old));
        Ok(Some(StoredGroup { settings: old.settings, deleted_events: old.deleted_events, paused, ..moved }))
    })
    .await
}

/// A record without settings stays, so that a group of the same name gets higher epochs. Release 0.3.0 would take it for a group.
pub(crate) async fn delete(core: &Core, request: &v1::DeleteGroupRequest, deadline: Instant) -> Result<(), Failure> {
    let name = record::name(&request.group)?;
    update(core, &name, request.change_id, deadline, |old| Ok(core.shard_of(&name).is_upgraded().then(|| old.history()))).await
}

pub(crate) async fn set_paused(core: &Core, request: &v1::SetPausedRequest, deadline: Instant) -> Result<(), Failure> {
    let name = record::name(&request.group)?;
    record::current(core, &name, deadline).await?.ok_or_else(|| record::not_found(&name))?;
    if request.paused && !core.shard_of(&name).is_upgraded() {
        let message = "a node of the previous release would ignore a pause; run `cairn cluster finish-upgrade` first";
        return Err(Failure::new(Reason::Unsafe, message));
    }
    manage(core, &request.group, Some(Action::SetPaused(request.clone())), deadline).await.map(drop)
}

/// Has the coordinator save, so that its successor repeats as little as possible. Returns the group's description if it did.
pub(super) async fn store_progress(core: &Core, name: &PersistenceId, deadline: Instant) -> Option<v1::ConsumerGroup> {
    manage(core, name.as_str(), Some(Action::Store(true)), deadline).await.ok()?.group
}

/// Replaces an existing record. Its coordinator may save in between, and stops when it sees the change.
pub(super) async fn update(
    core: &Core,
    name: &PersistenceId,
    change_id: u64,
    deadline: Instant,
    change: impl Fn(StoredGroup) -> Result<Option<StoredGroup>, Failure>,
) -> Result<(), Failure> {
    loop {
        let old = record::current(core, name, deadline).await?.ok_or_else(|| record::not_found(name))?;
        let mut group = record::decode(name, old.clone())?;
        if !group.begin_change(change_id) {
            return Ok(());
        }
        let mut new = change(group)?;
        new.iter_mut().for_each(|new| new.raise_epoch(lineage::now(core)));
        if replaced(record::replace(core, name, Some(&old), new.as_ref().map(record::encode), deadline).await)? {
            return Ok(());
        }
    }
}

/// False if the record has changed since it was read.
pub(super) fn replaced(outcome: Result<(), Failure>) -> Result<bool, Failure> {
    outcome.map(|()| true).or_else(|failure| if failure.reason() == Reason::Conflict { Ok(false) } else { Err(failure) })
}

/// The position of a start in each shard.
async fn positions(core: &Core, start: group_start::Kind, deadline: Instant) -> Result<Vec<u64>, Failure> {
    Ok(match start {
        group_start::Kind::Beginning(_) => vec![0; core.shards.len()],
        group_start::Kind::Now(_) => {
            try_join_all(core.shards.iter().map(|shard| core.barrier_of_member(shard, deadline))).await?;
            core.shards.iter().map(|shard| shard.newest_position().0).collect()
        }
        group_start::Kind::TimeMicros(time) => {
            let offset = offset_at::offset_at(core, Timestamp(time), &Visible::none(), deadline).await?;
            offset.positions.into_iter().map(i64::cast_unsigned).collect()
        }
    })
}

/// A record without settings that follows `old`.
fn at_positions(core: &Core, finished: Vec<u64>, old: &StoredGroup) -> StoredGroup {
    let cluster_id = Bytes::copy_from_slice(core.identity.cluster_id.as_bytes());
    StoredGroup { cluster_id, read: finished.clone(), finished, ..old.history() }
}

/// Describes one group, or all if `only` is empty, as far as the caller may see them.
pub(crate) async fn list(
    core: &Core,
    only: &str,
    grants: &Grants<'_>,
    deadline: Instant,
) -> Result<Vec<v1::ConsumerGroup>, Failure> {
    let may_see = |name: &PersistenceId| grants.may_monitor() || grants.may_administer() || grants.may_know_group(name.as_str());
    let mut names = if only.is_empty() {
        try_join_all(core.shards.iter().map(|shard| core.barrier_of_member(shard, deadline))).await?;
        core.shards.iter().flat_map(|shard| record::names(core, shard)).filter(may_see).collect()
    } else {
        let name = record::name(only)?;
        vec![Some(name.clone()).filter(may_see).ok_or_else(|| record::not_found(&name))?]
    };
    names.sort();
    let describe = |name: PersistenceId| async move {
        match manage(core, name.as_str(), None, deadline).await {
            Err(failure) if failure.reason() == Reason::NotFound && only.is_empty() => Ok(None),
            outcome => outcome.map(|response| response.group),
        }
    };
    let groups: Vec<_> = futures::stream::iter(names).map(describe).buffered(DESCRIBED_MAX).try_collect().await?;
    Ok(groups.into_iter().flatten().map(|group| redacted(group, grants)).collect())
}

/// An error may quote the event that caused it.
fn redacted(mut group: v1::ConsumerGroup, grants: &Grants<'_>) -> v1::ConsumerGroup {
    for blocked in group.parked.iter_mut().chain(&mut group.failing).filter(|blocked| !grants.may_see(&blocked.persistence_id)) {
        (blocked.persistence_id, blocked.error) = (HIDDEN_ID.to_owned(), String::new());
    }
    if !group.settings.as_ref().is_some_and(|settings| grants.may_see(&settings.persistence_id_prefix)) {
        group.last_error.clear();
    }
    group
}

/// Has a group's coordinator carry out an action, if there is one, and describe the group.
pub(crate) async fn manage(
    core: &Core,
    group: &str,
    action: Option<Action>,
    deadline: Instant,
) -> Result<GroupResponse, Failure> {
    let request = GroupRequest { group: group.to_owned(), action };
    match coordinator_elsewhere(core, &record::name(group)?)? {
        None => manage_here(core, request, deadline).await,
        Some(node) => core.forwarding.manage_group(&node, request).await,
    }
}

pub(crate) async fn manage_here(core: &Core, request: GroupRequest, deadline: Instant) -> Result<GroupResponse, Failure> {
    let GroupRequest { group, action } = request;
    let mut response = ask(core, &group, deadline, |reply| Request::Manage { action, reply }).await?;
    if let Some(group) = &mut response.group {
        // The action is done, which any other failure would deny.
        error_texts::hide_deleted(core, group).await.map_err(|failure| Failure::unknown(failure.message))?;
    }
    Ok(response)
}

/// Authorizes a member, and connects it to its group's coordinator.
pub(crate) async fn join(
    core: &Core,
    caller: &Caller,
    join: Join,
    answers: Answers,
    deadline: Instant,
) -> Result<Batches, Failure> {
    let name = record::name(&join.group)?;
    let (stored, needs_grant) = (record::current(core, &name, deadline).await?, core.shard_of(&name).is_upgraded());
    caller.authorize_group(&name, needs_grant)?;
    let group = record::decode(&name, stored.ok_or_else(|| record::not_found(&name))?)?;
    let prefix = group.settings.unwrap_or_default().persistence_id_prefix;
    caller.authorize_group_events(&prefix)?;
    let Some(node) = coordinator_elsewhere(core, &name)? else { return join_here(core, join, prefix, answers, deadline).await };
    let first = MemberRequest { request: Some(v1::ConsumeRequest { kind: Some(Kind::Join(join)) }), prefix };
    let rest = answers.map(|request| MemberRequest { request, prefix: String::new() });
    core.forwarding.consume(&node, futures::stream::iter([first]).chain(rest).boxed()).await
}

pub(crate) async fn join_here(
    core: &Core,
    join: Join,
    prefix: String,
    answers: Answers,
    deadline: Instant,
) -> Result<Batches, Failure> {
    ask(core, &join.group.clone(), deadline, |reply| Request::Join { join, prefix, answers, reply }).await
}

/// `None` if this node leads the group's shard.
fn coordinator_elsewhere(core: &Core, name: &PersistenceId) -> Result<Option<NodeInfo>, Failure> {
    let group = &core.shard_of(name).group;
    if group.is_leader() { Ok(None) } else { group.leader_elsewhere().map(Some).ok_or_else(|| rpc_error::not_leader(None)) }
}

async fn ask<T>(
    core: &Core,
    group: &str,
    deadline: Instant,
    request: impl FnOnce(oneshot::Sender<Result<T, Failure>>) -> Request,
) -> Result<T, Failure> {
    let (reply, response) = oneshot::channel();
    core.coordinators.send((record::name(group)?, request(reply))).map_err(|_| rpc_error::stopping())?;
    let response = tokio::time::timeout_at(deadline, response).await.ok().and_then(Result::ok);
    response.unwrap_or_else(|| Err(Failure::unknown("the group's coordinator has stopped, or did not respond in time")))
}
