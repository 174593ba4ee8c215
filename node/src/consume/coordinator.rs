//! One group's coordinator: connects the dispatcher to the members, the replicas and the group's record.
//!
//! It ends when this node stops leading the group's shard, or someone else changes the record. Its members then join again.

mod reading;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_api::v1::consume_request::{Fail, Join, Kind};
use cairn_api::v1::{self, Failure, GroupState, PauseReason, Reason, Retry};
use cairn_machine::{Command, PersistenceId, PutRecord, check_size};
use futures::future::{BoxFuture, OptionFuture, try_join_all};
use futures::stream::{AbortHandle, BoxStream, SelectAll};
use futures::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use uuid::Uuid;

use super::assignment::MemberId;
use super::dispatcher::{Departure, Dispatcher};
use super::lineage::{self, Lineage};
use super::member::{Deleted, Delivery, Outbox};
use super::reader::Reader;
use super::record;
use crate::core::Core;
use crate::core::coordinators::{Answers, Batches, Request};
use crate::error::rpc_error::{self, RETRY_LATER};
use crate::network::proto::group_request::Action;
use crate::network::proto::{GroupResponse, RecordResponse, StoredGroup};
use crate::read::follow::{Due, confirm_leader_contact, next_progress};
use crate::read::subscribe::forks_from;
use crate::write::forwarding::Routing;
use reading::Reading;

/// The progress is saved, and the metrics are updated, at most this often.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The resolution of timeouts, and of backoff.
const TICK: Duration = Duration::from_millis(100);
const RETRY_TICK: Duration = Duration::from_millis(25);
/// How long a group that is not delivering keeps more than its share of memory. That spans the restart of a member.
const IDLE_MEMORY_KEPT: Duration = Duration::from_secs(60);
const MEMBERS_MAX: usize = 1_024;
const MEMBER_NAME_BYTES_MAX: usize = 128;

type ManageReply = oneshot::Sender<Result<GroupResponse, Failure>>;

/// Coordinates a group for as long as it can. Requests that are left over get the reason why it ended.
pub(super) async fn run(core: &Arc<Core>, name: PersistenceId, mut requests: mpsc::UnboundedReceiver<Request>) {
    let coordinating = async {
        let group = take_over(core, &name).await?;
        let settings = group.settings.clone().unwrap_or_default();
        let (mut coordinator, mut deletions) = Coordinator::new(Reader { core, settings: &settings }, core, &name, group)?;
        let Err(failure) = tokio::select! {
            biased;
            failure = stay_in_contact(core) => failure,
            failure = coordinator.run(&mut requests, &mut deletions) => failure,
        };
        coordinator.members.values().for_each(|member| _ = member.deliveries.send(Delivery::End(Err(failure.clone()))));
        Err::<Infallible, _>(failure)
    };
    let failure = core.stopping.run_until_cancelled(coordinating).await.map_or_else(rpc_error::stopping, |Err(failure)| failure);
    tracing::debug!(group = %name, reason = failure.message, "the coordinator of a consumer group has stopped");
    core.metrics.consumer_group(name.as_str(), None);
    requests.close();
    while let Ok(request) = requests.try_recv() {
        request.fail(failure.clone());
    }
}

/// Raises the epoch of the record, which fences the saves of every earlier coordinator.
async fn take_over(core: &Core, name: &PersistenceId) -> Result<StoredGroup, Failure> {
    let deadline = Instant::now() + core.settings.request_deadline();
    core.may_propose(core.shard_of(name))?;
    try_join_all(core.shards.iter().map(|shard| core.barrier_of_member(shard, deadline))).await?;
    let stored = record::local(core, name).ok_or_else(|| record::not_found(name))?;
    let mut group = record::decode(name, stored.clone())?;
    let ancestor = Uuid::from_slice(&group.cluster_id).unwrap_or_default();
    if ancestor != core.identity.cluster_id {
        let foreign = || Failure::new(Reason::Damaged, format!("group {name} belongs to cluster {ancestor}; seek or delete it"));
        group.rewind_to(&forks_from(core, ancestor, deadline).await?.ok_or_else(foreign)?);
        group.set_paused(PauseReason::Restore);
        group.stopped = false;
        group.cluster_id = Bytes::copy_from_slice(core.identity.cluster_id.as_bytes());
    }
    group.raise_epoch(lineage::now(core));
    group.coordinator = core.own.node_id.0;
    save(core, name, stored, record::encode(&group)).await?;
    Ok(group)
}

/// Replaces the record, for as long as this node leads its shard.
async fn save(core: &Core, name: &PersistenceId, old: Bytes, new: Bytes) -> Result<(), Failure> {
    let command = Command::PutRecord(match core.shard_of(name).is_upgraded() {
        true => PutRecord::of_difference(name.clone(), &old, &new),
        false => PutRecord::new(name.clone(), Some(&old), Some(new.clone())),
    });
    loop {
        let deadline = Instant::now() + core.settings.request_deadline();
        match core.execute::<RecordResponse>(command.clone(), Routing::Redirect, deadline).await {
            Err(failure) if failure.retry() == Retry::Yes && core.shard_of(name).group.is_leader() => {
                tokio::time::sleep(RETRY_LATER).await;
            }
            // An earlier attempt may have stored it.
            Err(failure) if failure.reason() == Reason::Conflict => {
                return if record::local(core, name).as_ref() == Some(&new) { Ok(()) } else { Err(changed()) };
            }
            outcome => return outcome.map(drop),
        }
    }
}

fn changed() -> Failure {
    Failure::new(Reason::Unavailable, "the group was changed, moved, deleted or taken over")
}

/// A replica that receives no commits would look idle, and the group would seem to have no lag.
async fn stay_in_contact(core: &Core) -> Result<Infallible, Failure> {
    loop {
        let due = Due::At(next_progress(core.started, Instant::now()));
        try_join_all(core.shards.iter().map(|shard| confirm_leader_contact(shard, due))).await?;
    }
}

enum Answer {
    Message(Option<Kind>),
    Farewell,
    Lost,
}

struct Member {
    deliveries: mpsc::UnboundedSender<Delivery>,
    answers: AbortHandle,
}

/// A save in progress, with the actions that it makes durable and the number of ids that each has released.
struct Saving<'a> {
    record: Bytes,
    done: BoxFuture<'a, Result<(), Failure>>,
    actions: Vec<(ManageReply, usize)>,
}

struct Coordinator<'a> {
    core: &'a Arc<Core>,
    name: &'a PersistenceId,
    /// The record as of the start, without its holds. Only `changes` is kept current.
    group: StoredGroup,
    /// The end of the upgrade ends the coordinator, so that its members are authorized again.
    was_upgraded: bool,
    lineage: Arc<Lineage>,
    /// When the group was last seen to deliver.
    delivered_at: Instant,
    dispatcher: Dispatcher,
    reading: Reading<'a>,
    members: BTreeMap<MemberId, Member>,
    answers: SelectAll<BoxStream<'static, (MemberId, Answer)>>,
    deletions: mpsc::UnboundedSender<Deleted>,
    saved: Bytes,
    saving: Option<Saving<'a>>,
    save_at: Instant,
    /// The actions that no save covers yet.
    actions: Vec<(ManageReply, usize)>,
}

impl<'a> Coordinator<'a> {
    fn new(
        reader: Reader<'a>,
        core: &'a Arc<Core>,
        name: &'a PersistenceId,
        group: StoredGroup,
    ) -> Result<(Self, mpsc::UnboundedReceiver<Deleted>), Failure> {
        let (deletions, deleted) = mpsc::unbounded_channel();
        let coordinator = Self {
            core,
            name,
            was_upgraded: core.shard_of(name).is_upgraded(),
            lineage: Arc::new(Lineage::read(core)?),
            delivered_at: Instant::now(),
            dispatcher: Dispatcher::new(&group),
            reading: Reading::new(reader, &group),
            members: BTreeMap::new(),
            answers: SelectAll::new(),
            deletions,
            saved: record::encode(&group),
            saving: None,
            save_at: Instant::now(),
            actions: Vec::new(),
            group: StoredGroup { holds: Vec::new(), ..group },
        };
        Ok((coordinator, deleted))
    }

    async fn run(
        &mut self,
        requests: &mut mpsc::UnboundedReceiver<Request>,
        deletions: &mut mpsc::UnboundedReceiver<Deleted>,
    ) -> Result<Infallible, Failure> {
        let mut tick = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            // Each step is short, and all groups together yield to Raft as subscriptions do.
            self.reading.wait_for_budget().await;
            self.dispatch()?;
            self.start_save();
            let has_work = self.dispatcher.has_work();
            let saved = OptionFuture::from(self.saving.as_mut().map(|saving| &mut saving.done));
            tokio::select! {
                biased;
                () = &mut tick => {
                    self.check_is_current()?;
                    self.check_memory()?;
                    self.remove_stalled();
                    let now = Instant::now();
                    tick.as_mut().reset(now + if self.dispatcher.tick(now) { RETRY_TICK } else { TICK });
                }
                Some(outcome) = saved => self.end_save(outcome)?,
                Some(request) = requests.recv() => self.handle(request)?,
                // Before the answers, because a batch is sent only after its deletions are reported.
                Some(Deleted { member, batch, journals }) = deletions.recv() => {
                    self.reading.deleted += self.dispatcher.drop_deleted(member, batch, &journals, Instant::now()) as u64;
                }
                Some((member, answer)) = self.answers.next() => {
                    // The report may have come from another thread since its channel was polled.
                    while let Ok(Deleted { member, batch, journals }) = deletions.try_recv() {
                        self.reading.deleted += self.dispatcher.drop_deleted(member, batch, &journals, Instant::now()) as u64;
                    }
                    self.answer(member, answer);
                }
                outcome = self.reading.step(&mut self.dispatcher) => outcome?,
                () = std::future::ready(()), if has_work => {}
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    fn check_is_current(&self) -> Result<(), Failure> {
        self.core.may_propose(self.core.shard_of(self.name))?;
        let stored = record::local(self.core, self.name).ok_or_else(changed)?;
        let is_own = stored == self.saved || self.saving.as_ref().is_some_and(|saving| saving.record == stored);
        if is_own && self.was_upgraded == self.core.shard_of(self.name).is_upgraded() { Ok(()) } else { Err(changed()) }
    }

    /// Ends the coordinator if it holds memory that it cannot use and other groups need. The next one reads only what it can send.
    fn check_memory(&mut self) -> Result<(), Failure> {
        let is_flowing = self.dispatcher.is_delivering() && self.dispatcher.state() != GroupState::BackingOff;
        if is_flowing {
            self.delivered_at = Instant::now();
        }
        let kept = if self.core.limits.group_memory.is_exhausted() { 2 * SAVE_INTERVAL } else { IDLE_MEMORY_KEPT };
        if self.delivered_at.elapsed() > kept && self.reading.is_far_over_share(&self.dispatcher.buffer) {
            return Err(Failure::new(Reason::Unavailable, "the group starts again, to free memory for other groups"));
        }
        Ok(())
    }

    /// Sends at most one batch.
    fn dispatch(&mut self) -> Result<(), Failure> {
        let now = Instant::now();
        let visited = self.dispatcher.route(now);
        self.charge(visited);
        if self.dispatcher.epoch() - self.group.epoch >= record::EPOCHS_PER_COORDINATOR {
            return Err(changed());
        }
        if let Some((member, batch)) = self.dispatcher.next_batch(now) {
            self.charge(batch.journals.iter().map(|journal| journal.events.len()).sum());
            // A member whose stream is gone is removed at the next tick.
            let _ = self.members[&member].deliveries.send(Delivery::Batch(batch));
        }
        Ok(())
    }

    /// Charges work on this many events, ids or slices to the node's read budget.
    fn charge(&self, items: usize) {
        self.core.limits.read_budgets.follows.count(&(), items);
    }

    fn handle(&mut self, request: Request) -> Result<(), Failure> {
        if let Err(failure) = self.check_is_current() {
            request.fail(failure.clone());
            return Err(failure);
        }
        // The caller may be gone.
        match request {
            Request::Join { join, prefix, answers, reply } => drop(reply.send(self.join(join, &prefix, answers))),
            Request::Manage { action: None, reply } => drop(reply.send(Ok(self.response(0)))),
            Request::Manage { action: Some(action), reply } => match self.act(action) {
                Ok(released) => self.actions.push((reply, released)),
                Err(failure) => drop(reply.send(Err(failure))),
            },
        }
        Ok(())
    }

    fn act(&mut self, action: Action) -> Result<usize, Failure> {
        match action {
            Action::Retry(retry) if retry.persistence_id.is_empty() => Ok(self.dispatcher.retry(None)),
            Action::Retry(retry) => Ok(self.dispatcher.retry(Some(&PersistenceId::new(retry.persistence_id)?))),
            Action::Skip(skip) => {
                let number = cairn_api::sequence_number("sequence_number", skip.sequence_number)?;
                self.dispatcher.skip(&PersistenceId::new(skip.persistence_id)?, number).map(|()| 1)
            }
            Action::SetPaused(v1::SetPausedRequest { paused: is_paused, change_id, .. }) => {
                if self.group.begin_change(change_id) && is_paused != (self.dispatcher.paused() != PauseReason::None) {
                    self.dispatcher.set_paused(if is_paused { PauseReason::Operator } else { PauseReason::None });
                    let notice = self.pause_notice();
                    self.members.values().for_each(|member| _ = member.deliveries.send(Delivery::Paused(notice.clone())));
                }
                Ok(0)
            }
            Action::Store(_) => Ok(0),
        }
    }

    fn pause_notice(&self) -> String {
        let advice = self.dispatcher.paused().advice(self.name.as_str());
        advice.map(|advice| format!("{} `cairn {}`", advice.why, advice.command)).unwrap_or_default()
    }

    fn join(&mut self, join: Join, prefix: &str, answers: Answers) -> Result<Batches, Failure> {
        check_size("bytes of a member's name", join.member.len(), MEMBER_NAME_BYTES_MAX)?;
        let batch_events_max = record::or_default("batch_events_max", join.batch_events_max, 500, 1..=10_000)?;
        let window = record::or_default("window", join.window, 4, 1..=64)?;
        if self.group.settings.as_ref().is_none_or(|settings| settings.persistence_id_prefix != prefix) {
            return Err(changed());
        }
        if self.members.len() >= MEMBERS_MAX {
            return Err(Failure::overloaded("members in the group", RETRY_LATER));
        }
        let id = self.dispatcher.join(join.member, batch_events_max as usize, window as usize, Instant::now());
        let answers = answers.map(|answer| answer.map_or(Answer::Farewell, |message| Answer::Message(message.kind)));
        let answers = answers.chain(futures::stream::iter([Answer::Lost])).map(move |answer| (id, answer));
        let (answers, abort) = futures::stream::abortable(answers);
        self.answers.push(answers.boxed());
        let (sender, deliveries) = mpsc::unbounded_channel();
        self.members.insert(id, Member { deliveries: sender, answers: abort });
        let (core, lineage, paused) = (Arc::clone(self.core), Arc::clone(&self.lineage), self.pause_notice());
        Ok(Outbox { core, lineage, paused, member: id, deliveries, deletions: self.deletions.clone() }.into_stream())
    }

    fn answer(&mut self, member: MemberId, answer: Answer) {
        let events = match answer {
            Answer::Farewell => return self.remove(member, Departure::Farewell, Ok(())),
            Answer::Lost => return self.remove_lost(member),
            Answer::Message(Some(Kind::Ack(batch))) => self.dispatcher.ack(member, batch, Instant::now()),
            Answer::Message(Some(Kind::Fail(Fail { batch_id, error }))) => {
                self.dispatcher.fail(member, batch_id, &error, Instant::now())
            }
            Answer::Message(Some(Kind::Join(_)) | None) => None,
        };
        self.charge(events.unwrap_or(0));
        if events.is_none() {
            let message = "after the Join, send one `ack` or `fail` for each batch of this stream, and nothing else";
            self.remove(member, Departure::Farewell, Err(Failure::new(Reason::Invalid, message)));
        }
    }

    fn remove_stalled(&mut self) {
        let gone = self.members.iter().filter(|(_, member)| member.deliveries.is_closed()).map(|(id, _)| *id);
        for member in Vec::from_iter(gone) {
            self.remove_lost(member);
        }
        for member in self.dispatcher.stalled(Instant::now()) {
            let message = "this member did not answer a batch within the group's ack timeout, so its batches go to the others";
            self.remove(member, Departure::TimedOut, Err(Failure::new(Reason::Unavailable, message)));
        }
    }

    fn remove_lost(&mut self, member: MemberId) {
        self.remove(member, Departure::Lost, Err(Failure::new(Reason::Unavailable, "the member's connection broke")));
    }

    /// Its later answers are never read.
    fn remove(&mut self, id: MemberId, departure: Departure, outcome: Result<(), Failure>) {
        let Some(member) = self.members.remove(&id) else { return };
        member.answers.abort();
        let _ = member.deliveries.send(Delivery::End(outcome));
        self.dispatcher.leave(id, departure, Instant::now());
    }

    fn start_save(&mut self) {
        if self.saving.is_some() || (self.actions.is_empty() && Instant::now() < self.save_at) {
            return;
        }
        self.save_at = Instant::now() + SAVE_INTERVAL;
        self.core.metrics.consumer_group(self.name.as_str(), Some(&self.describe()));
        let mut progress = self.dispatcher.buffer.progress();
        self.reading.add_to(&mut progress);
        self.charge(self.members.len() + progress.holds.len());
        let StoredGroup { settings, cluster_id, generation, coordinator, epoch, changes, .. } = self.group.clone();
        progress.set_paused(self.dispatcher.paused());
        progress.stopped = self.dispatcher.is_stopped();
        let record = record::encode(&StoredGroup { settings, cluster_id, generation, coordinator, epoch, changes, ..progress });
        if record != self.saved || !self.actions.is_empty() {
            let done = save(self.core, self.name, self.saved.clone(), record.clone()).boxed();
            self.saving = Some(Saving { record, done, actions: std::mem::take(&mut self.actions) });
        }
    }

    fn end_save(&mut self, outcome: Result<(), Failure>) -> Result<(), Failure> {
        let Saving { record, actions, .. } = self.saving.take().expect("a save has ended");
        outcome?;
        self.saved = record;
        actions.into_iter().for_each(|(reply, released)| _ = reply.send(Ok(self.response(released))));
        Ok(())
    }

    fn response(&mut self, released: usize) -> GroupResponse {
        GroupResponse { group: Some(self.describe()), released: released as u32 }
    }

    fn describe(&mut self) -> v1::ConsumerGroup {
        let positions = self.dispatcher.buffer.progress().finished.into_iter().map(u64::cast_signed).collect();
        let (dispatcher, buffer) = (&self.dispatcher, &self.dispatcher.buffer);
        let ((unread, is_uncounted), (waiting, is_unknown)) = (self.reading.unread(buffer), buffer.waiting_events());
        let age_micros = self.reading.oldest_time(buffer).map_or(0, |oldest| self.core.clock.now().0.saturating_sub(oldest.0));
        v1::ConsumerGroup {
            name: self.name.to_string(),
            settings: self.group.settings.clone(),
            state: dispatcher.state().into(),
            coordinator: self.core.own.node_id.0,
            epoch: dispatcher.epoch(),
            members: dispatcher.describe_members(),
            lag_events: buffer.size().events as u64 + waiting + unread,
            lag_is_partial: is_uncounted || is_unknown,
            lag_millis: u64::try_from(age_micros / 1_000).unwrap_or(0),
            positions,
            deleted_events: self.reading.deleted,
            parked: dispatcher.parked().collect(),
            failing: dispatcher.failing().collect(),
            last_error: dispatcher.last_error().to_owned(),
            pause_reason: dispatcher.paused().into(),
        }
    }
}
