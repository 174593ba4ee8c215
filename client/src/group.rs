//! Administration of consumer groups. Any node serves every call.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::consumers_client::ConsumersClient;
use cairn_api::v1::{self, Reason, group_start};
use cairn_machine::{SequenceNumber, Timestamp};
use tonic::{Request, Response, Status};

use crate::client::Client;
use crate::error::Error;
use crate::routing::router::{Effect, Target};
use crate::transport::attempt::{Failed, classify_new_call};
use crate::transport::connector::RpcChannel;
use crate::transport::node_channels::Node;
use crate::write::parse_persistence_id;

/// A point in the history of events, at which a consumer group starts or to which it is moved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupStart {
    /// Before the first event.
    #[default]
    Beginning,
    /// After every event that is stored now.
    Now,
    /// Before the first event at or after this time.
    Time(Timestamp),
}

impl From<GroupStart> for v1::GroupStart {
    fn from(start: GroupStart) -> Self {
        let kind = match start {
            GroupStart::Beginning => group_start::Kind::Beginning(true),
            GroupStart::Now => group_start::Kind::Now(true),
            GroupStart::Time(time) => group_start::Kind::TimeMicros(time.0),
        };
        Self { kind: Some(kind) }
    }
}

/// A consumer group to [create](Group::create). The default has all events, from the beginning. The filter cannot be changed later.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewGroup {
    /// Only the events with this tag.
    pub tag: Option<String>,
    /// Only the events of journals whose persistence id starts with this.
    pub prefix: String,
    /// Where the group starts.
    pub start: GroupStart,
    /// A member that leaves its oldest batch unanswered for this long loses its batches. From 100 ms to one day; the default is 30 s.
    pub ack_timeout: Option<Duration>,
    /// How often one atomic write fails alone, on a member that handles others, before its id is parked. Up to 1,000; the default is 5.
    pub attempts_max: Option<u32>,
    /// The group stops instead of parking more ids than this. Up to 1,000; the default is 100.
    pub parked_max: Option<u32>,
}

impl NewGroup {
    fn settings(&self) -> Result<v1::GroupSettings, Error> {
        let ack_timeout_millis = self.ack_timeout.map(|timeout| u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX));
        Ok(v1::GroupSettings {
            tag: optional("tag: must not be empty", self.tag.clone())?,
            persistence_id_prefix: self.prefix.clone(),
            ack_timeout_millis: optional("ack_timeout: must be at least 100 ms", ack_timeout_millis)?,
            attempts_max: optional("attempts_max: must be above zero", self.attempts_max)?,
            parked_max: optional("parked_max: must be above zero", self.parked_max)?,
        })
    }
}

/// Encodes an optional field. On the wire, zero or an empty string means that it is not set, so that value is refused with `message`.
pub(crate) fn optional<T: Default + PartialEq>(message: &str, value: Option<T>) -> Result<T, Error> {
    match value {
        Some(value) if value == T::default() => Err(Error::Invalid { message: message.to_owned() }),
        value => Ok(value.unwrap_or_default()),
    }
}

/// A handle for administering one consumer group. Returned by [`Cairn::group`](crate::Cairn::group).
///
/// Every method but [`describe`](Self::describe) needs the role `admin`. Every method but [`create`](Self::create) fails with
/// [`Error::NotFound`] if the group does not exist. All fail with [`Error::Invalid`] on a
/// [`MemoryCairn`](crate::memory::MemoryCairn).
#[derive(Clone, Debug)]
pub struct Group {
    client: Client,
    name: String,
}

impl Group {
    pub(crate) fn new(client: Client, name: String) -> Self {
        Self { client, name }
    }

    /// Creates the group. Returns `false` if it exists with the same filter and the limits that are given, possibly
    /// from an earlier attempt of this call. Its progress is then kept, whatever [`NewGroup::start`] says.
    ///
    /// # Errors
    ///
    /// - [`Error::Invalid`] if a setting is out of range, or the name is not 1 to 128 ASCII letters, digits or characters of `._-:/|`.
    /// - [`Error::Rejected`] if the group exists with other settings, or there are too many groups.
    pub async fn create(&self, group: NewGroup) -> Result<bool, Error> {
        let (settings, start) = (Some(group.settings()?), Some(group.start.into()));
        let request = v1::CreateGroupRequest { group: self.name.clone(), settings, start, change_id: self.change_id() };
        let send = |mut groups: Stub, request| async move { groups.create(request).await };
        Ok(call(&self.client, Effect::Command, &mut false, request, send).await?.created)
    }

    /// Returns the group's settings, state, members, lag and parked ids.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`] also if the caller may neither consume the group nor read its name.
    pub async fn describe(&self) -> Result<v1::ConsumerGroup, Error> {
        let name = optional("group: the name must not be empty", Some(self.name.clone()))?;
        list(&self.client, name).await?.pop().ok_or_else(Error::unexpected_response)
    }

    /// Changes the limits that are `Some`; [`NewGroup`] describes them. The group keeps its progress, and its members join again by
    /// themselves.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if a limit is out of range.
    pub async fn set_limits(
        &self,
        ack_timeout: Option<Duration>,
        attempts_max: Option<u32>,
        parked_max: Option<u32>,
    ) -> Result<(), Error> {
        let v1::GroupSettings { ack_timeout_millis, attempts_max, parked_max, .. } =
            NewGroup { ack_timeout, attempts_max, parked_max, ..NewGroup::default() }.settings()?;
        let request = v1::UpdateGroupRequest {
            group: self.name.clone(),
            ack_timeout_millis,
            attempts_max,
            parked_max,
            change_id: self.change_id(),
        };
        let send = |mut groups: Stub, request| async move { groups.update(request).await };
        call(&self.client, Effect::Command, &mut false, request, send).await.map(drop)
    }

    /// Moves the group forward or back, and releases its parked ids. Its members join again by themselves.
    ///
    /// # Errors
    ///
    /// [`Error::Unknown`] if the group may have been moved.
    pub async fn seek(&self, to: GroupStart) -> Result<(), Error> {
        let request = v1::SeekGroupRequest { group: self.name.clone(), to: Some(to.into()), change_id: self.change_id() };
        let send = |mut groups: Stub, request| async move { groups.seek(request).await };
        call(&self.client, Effect::Command, &mut false, request, send).await.map(drop)
    }

    /// Delivers the waiting events of a parked id again. Returns `false` if it is not parked, possibly because an earlier attempt of
    /// this call has released it.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the persistence id is blank or too long.
    pub async fn retry(&self, persistence_id: impl Into<String>) -> Result<bool, Error> {
        Ok(self.release(parse_persistence_id(persistence_id)?.as_str().to_owned()).await? > 0)
    }

    /// Like [`retry`](Self::retry), for every parked id. Returns how many the last attempt has released.
    ///
    /// # Errors
    ///
    /// [`Error::Unknown`] if ids may have been released.
    pub async fn retry_all(&self) -> Result<u32, Error> {
        self.release(String::new()).await
    }

    async fn release(&self, persistence_id: String) -> Result<u32, Error> {
        let request = v1::RetryParkedRequest { group: self.name.clone(), persistence_id };
        let send = |mut groups: Stub, request| async move { groups.retry(request).await };
        Ok(call(&self.client, Effect::Command, &mut false, request, send).await?.released)
    }

    /// Drops the event at which an id is parked or failing, as [`describe`](Self::describe) lists it, and delivers its later ones. The
    /// event stays in its journal.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`] if the id does not wait at this event, so a repeated call drops no second one.
    pub async fn skip(&self, persistence_id: impl Into<String>, event: SequenceNumber) -> Result<(), Error> {
        let persistence_id = parse_persistence_id(persistence_id)?.as_str().to_owned();
        let request = v1::SkipEventRequest { group: self.name.clone(), persistence_id, sequence_number: event.to_wire() };
        let (send, mut may_be_applied) = (|mut groups: Stub, request| async move { groups.skip(request).await }, false);
        match call(&self.client, Effect::Command, &mut may_be_applied, request, send).await {
            Err(Error::NotFound { message }) if may_be_applied => {
                Err(Error::Unknown { message: format!("an earlier attempt may have skipped the event: {message}") })
            }
            outcome => outcome.map(drop),
        }
    }

    /// Delivers one id's events again, starting with the atomic write that has the event `from`. The members join again by
    /// themselves.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`] if the id has no such event or later one, and [`Error::Invalid`] if it is outside the group's prefix.
    pub async fn redeliver(&self, persistence_id: impl Into<String>, from: SequenceNumber) -> Result<(), Error> {
        let persistence_id = parse_persistence_id(persistence_id)?.as_str().to_owned();
        let request =
            v1::RedeliverRequest { group: self.name.clone(), persistence_id, from: from.to_wire(), change_id: self.change_id() };
        let send = |mut groups: Stub, request| async move { groups.redeliver(request).await };
        call(&self.client, Effect::Command, &mut false, request, send).await.map(drop)
    }

    /// Stops the delivery of further batches. The members stay connected, and can answer those that they have.
    ///
    /// # Errors
    ///
    /// [`Error::Unsafe`] until the upgrade to release 0.4.0 is finished.
    pub async fn pause(&self) -> Result<(), Error> {
        self.set_paused(true).await
    }

    /// Ends a pause, whether an operator or a restore began it.
    ///
    /// # Errors
    ///
    /// [`Error::Unknown`] if the group may have been resumed.
    pub async fn resume(&self) -> Result<(), Error> {
        self.set_paused(false).await
    }

    fn change_id(&self) -> u64 {
        self.client.router().random_u64()
    }

    async fn set_paused(&self, paused: bool) -> Result<(), Error> {
        let request = v1::SetPausedRequest { group: self.name.clone(), paused, change_id: self.change_id() };
        let send = |mut groups: Stub, request| async move { groups.set_paused(request).await };
        call(&self.client, Effect::Command, &mut false, request, send).await.map(drop)
    }

    /// Deletes the group with its progress. The streams of its members end with [`Error::NotFound`]. No event is deleted.
    ///
    /// # Errors
    ///
    /// [`Error::Unknown`] if the group may have been deleted.
    pub async fn delete(&self) -> Result<(), Error> {
        let request = v1::DeleteGroupRequest { group: self.name.clone(), change_id: self.change_id() };
        let (send, mut may_be_applied) = (|mut groups: Stub, request| async move { groups.delete(request).await }, false);
        match call(&self.client, Effect::Command, &mut may_be_applied, request, send).await {
            Err(Error::NotFound { .. }) if may_be_applied => Ok(()),
            outcome => outcome.map(drop),
        }
    }
}

/// Describes one group, or all if `only` is empty.
pub(crate) async fn list(client: &Client, only: String) -> Result<Vec<v1::ConsumerGroup>, Error> {
    let send = |mut groups: Stub, request| async move { groups.list(request).await };
    Ok(call(client, Effect::Read, &mut false, v1::ListGroupsRequest { group: only }, send).await?.groups)
}

type Stub = ConsumersClient<RpcChannel>;

async fn call<M: Clone, Reply, Sent: Future<Output = Result<Response<Reply>, Status>>>(
    client: &Client,
    effect: Effect,
    may_be_applied: &mut bool,
    message: M,
    send: impl Fn(Stub, Request<M>) -> Sent,
) -> Result<Reply, Error> {
    let attempt = |node: Arc<Node>| {
        let sent = send(node.groups(), node.unary_request(message.clone()));
        async move {
            let status = match sent.await {
                Ok(reply) => return Ok(Ok(reply.into_inner())),
                Err(status) => status,
            };
            match classify(&node, status).await {
                // The usual conversion would take these for rejections of a write or a snapshot, and drop the message.
                Failed::Responded(failure) if matches!(failure.reason(), Reason::Conflict | Reason::TooMany) => {
                    Ok(Err(Error::Rejected { message: failure.message }))
                }
                failed => Err(failed),
            }
        }
    };
    client.router().call_as_part(&Target::Any, effect, may_be_applied, client.deadline(), attempt).await?
}

/// Classifies the failure of a call on a group.
pub(crate) async fn classify(node: &Node, status: Status) -> Failed {
    classify_new_call(node, status, "support for this call on consumer groups").await
}
