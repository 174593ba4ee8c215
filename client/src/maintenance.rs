//! The `Maintenance` service: scans of many journals, repairs and the audit trail. The commands of `cairn` are built on it.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::delete_request::{Events, What};
use cairn_api::v1::maintenance_client::MaintenanceClient;
use cairn_api::v1::{self, ScanProgress};
use cairn_machine::{Criteria, PersistenceId, SequenceNumber};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use crate::client::Client;
use crate::error::Error;
use crate::journal::Deletion;
use crate::routing::router::{Effect, Target};
use crate::stream::idle_timeout::next_with_idle_timeout;
use crate::transport::attempt::{Failed, classify_new_call};
use crate::transport::connector::RpcChannel;
use crate::transport::node_channels::Node;

type Service = MaintenanceClient<RpcChannel>;

/// A node reports progress twice a second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A handle for scans of many journals, repairs and the audit trail. Returned by [`Cairn::maintenance`](crate::Cairn::maintenance).
///
/// The client's deadline applies to the start of a scan, which may then take any time. Dropping the future stops it. A
/// [`MemoryCairn`](crate::memory::MemoryCairn) refuses it with [`Error::Invalid`].
#[derive(Clone, Debug)]
pub struct Maintenance {
    client: Client,
}

impl Maintenance {
    pub(crate) fn new(client: Client) -> Self {
        Self { client }
    }

    /// Counts the stored events of the journals that the caller may read.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if the node stops during the scan, which cannot be resumed.
    pub async fn stats(&self, request: v1::StatsRequest, progress: impl FnMut(ScanProgress)) -> Result<v1::Stats, Error> {
        let open = |node: Arc<Node>| {
            let request = node.request(request.clone());
            async move { node.maintenance().stats(request).await }
        };
        let (messages, node) = self.open(Effect::Read, open).await?;
        read(messages, &node, |message| (message.progress, message.result), progress).await
    }

    /// Permanently deletes the old events of many journals.
    ///
    /// # Errors
    ///
    /// [`Error::Unknown`] if it may have deleted some of them. It is safe to repeat.
    pub async fn prune(&self, request: v1::PruneRequest, progress: impl FnMut(ScanProgress)) -> Result<v1::Pruned, Error> {
        let open = |node: Arc<Node>| {
            let request = node.request(request.clone());
            async move { node.maintenance().prune(request).await }
        };
        let (messages, node) = self.open(if request.dry_run { Effect::Read } else { Effect::Command }, open).await?;
        let pruned = read(messages, &node, |message| (message.progress, message.result), progress).await;
        pruned.map_err(|error| match request.dry_run {
            true => error,
            false => Error::Unknown { message: format!("some journals may be pruned, and it is safe to repeat: {error}") },
        })
    }

    /// Returns one event, even if it is skipped, or what it was before it was replaced.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`] if the event or its original is not stored.
    pub async fn inspect(&self, request: v1::InspectRequest) -> Result<v1::InspectResponse, Error> {
        self.unary(Effect::Read, request, |mut service, request| async move { service.inspect(request).await }).await
    }

    /// Replaces or skips one event. It takes effect at most once.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the event is not stored.
    /// - [`Error::Unsafe`] if its payload is not the expected one, or the journal was repaired during the call.
    pub async fn repair(&self, request: v1::RepairRequest) -> Result<v1::RepairResponse, Error> {
        let send = |mut service: Service, request| async move { service.repair(request).await };
        let deadline = self.client.deadline();
        let planned = self.unary(Effect::Read, v1::RepairRequest { dry_run: true, ..request.clone() }, send).await?;
        if request.dry_run || !planned.changed {
            return Ok(planned);
        }
        let done = self
            .until(deadline)
            .unary(Effect::Command, v1::RepairRequest { revisions: Some(planned.revisions), ..request }, send)
            .await?;
        // The response to a retry shows no change.
        Ok(if done.changed { done } else { planned })
    }

    /// Undoes a logical deletion. It takes effect at most once.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if the journal has never had an event.
    /// - [`Error::Unsafe`] if the journal was repaired during the call.
    pub async fn undelete(&self, request: v1::UndeleteRequest) -> Result<v1::UndeleteResponse, Error> {
        let send = |mut service: Service, request| async move { service.undelete(request).await };
        let deadline = self.client.deadline();
        let planned = self.unary(Effect::Read, v1::UndeleteRequest { dry_run: true, ..request.clone() }, send).await?;
        if request.dry_run || planned.to == 0 {
            return Ok(planned);
        }
        let done = self
            .until(deadline)
            .unary(Effect::Command, v1::UndeleteRequest { revisions: Some(planned.revisions), ..request }, send)
            .await?;
        Ok(if done.to == 0 && done.removed_to == planned.removed_to { planned } else { done })
    }

    /// Deletes the events up to `to` that the journal has now, and records that in the audit trail.
    ///
    /// # Errors
    ///
    /// - [`Error::Unsafe`] if the journal was repaired or undeleted during the call.
    /// - [`Error::Unknown`] names the last number that it may have deleted.
    pub async fn delete_events(
        &self,
        id: &PersistenceId,
        to: SequenceNumber,
        deletion: Deletion,
        dry_run: bool,
    ) -> Result<v1::DeleteResponse, Error> {
        let events = Events { to: to.min(SequenceNumber::MAX).to_wire(), permanent: deletion == Deletion::Permanent };
        self.delete(id, What::Events(events), dry_run).await
    }

    /// Deletes the matching snapshots that the journal has now, and records that in the audit trail.
    ///
    /// # Errors
    ///
    /// Same as [`Self::delete_events`].
    pub async fn delete_snapshots(
        &self,
        id: &PersistenceId,
        criteria: Criteria,
        dry_run: bool,
    ) -> Result<v1::DeleteResponse, Error> {
        self.delete(id, What::Snapshots(criteria.into()), dry_run).await
    }

    async fn delete(&self, id: &PersistenceId, mut what: What, dry_run: bool) -> Result<v1::DeleteResponse, Error> {
        let send = |mut service: Service, request| async move { service.delete(request).await };
        let request = v1::DeleteRequest { persistence_id: id.to_string(), what: Some(what), ..Default::default() };
        let deadline = self.client.deadline();
        let planned = self.unary(Effect::Read, v1::DeleteRequest { dry_run: true, ..request.clone() }, send).await?;
        let is_empty = |response: &v1::DeleteResponse| response.to == 0 && response.snapshots == 0;
        if dry_run || is_empty(&planned) {
            return Ok(planned);
        }
        if let What::Events(events) = &mut what {
            events.to = planned.to;
        }
        let request = v1::DeleteRequest { what: Some(what), revisions: planned.revisions, saves: Some(planned.saves), ..request };
        match self.until(deadline).unary(Effect::Command, request, send).await {
            // The response to a retry shows no change.
            Ok(done) => Ok(if is_empty(&done) { planned } else { done }),
            Err(Error::Unknown { message }) => {
                Err(Error::Unknown { message: format!("deletion up to {}: {message}", planned.to) })
            }
            Err(error) => Err(error),
        }
    }

    /// Returns a page of the audit trail, newest first.
    ///
    /// # Errors
    ///
    /// [`Error::Denied`] without the role `admin`.
    pub async fn audit_trail(&self, request: v1::ListAuditRequest) -> Result<v1::ListAuditResponse, Error> {
        self.unary(Effect::Read, request, |mut service, request| async move { service.list_audit(request).await }).await
    }

    /// For a later step of a call, which gets only the time that is left.
    fn until(&self, deadline: Instant) -> Self {
        Self { client: self.client.with_deadline(deadline.saturating_duration_since(Instant::now())) }
    }

    async fn unary<Message: Clone, T, Sent: Future<Output = Result<Response<T>, Status>>>(
        &self,
        effect: Effect,
        message: Message,
        send: impl Fn(Service, Request<Message>) -> Sent,
    ) -> Result<T, Error> {
        Ok(self.open(effect, |node| send(node.maintenance(), node.unary_request(message.clone()))).await?.0)
    }

    async fn open<T, Opened: Future<Output = Result<Response<T>, Status>>>(
        &self,
        effect: Effect,
        open: impl Fn(Arc<Node>) -> Opened,
    ) -> Result<(T, Arc<Node>), Error> {
        let attempt = |node: Arc<Node>| {
            let opened = open(Arc::clone(&node));
            async move {
                match opened.await {
                    Ok(messages) => Ok((messages.into_inner(), node)),
                    Err(status) => Err(classify_new_call(&node, status, "support for this command").await),
                }
            }
        };
        self.client.router().call(&Target::Any, effect, self.client.deadline(), attempt).await
    }
}

async fn read<Message, T>(
    mut messages: Streaming<Message>,
    node: &Node,
    parts: impl Fn(Message) -> (Option<ScanProgress>, Option<T>),
    mut progress: impl FnMut(ScanProgress),
) -> Result<T, Error> {
    let failed = loop {
        match next_with_idle_timeout(&mut messages, node.address(), IDLE_TIMEOUT).await {
            Ok(Some(Ok(message))) => match parts(message) {
                (_, Some(result)) => return Ok(result),
                (so_far, None) => progress(so_far.unwrap_or_default()),
            },
            Ok(Some(Err(status))) => break status.into(),
            Ok(None) => break Failed::Lost(format!("{} ended a scan without its result", node.address())),
            Err(failed) => break failed,
        }
    };
    Err(failed.into_read_error())
}
