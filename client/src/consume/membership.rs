//! One stream of a member, from its join to its end.
//!
//! A task reads the stream while the program works on a batch. Otherwise the end of the stream would wait behind the rest of the
//! window, and the program would process batches that another member already has.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use cairn_api::v1;
use cairn_api::v1::consume_request::{Join, Kind};
use futures::FutureExt;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::Streaming;

use super::batch::{Batch, Link};
use crate::client::Client;
use crate::error::Error;
use crate::group::classify;
use crate::limits::FOLLOW_IDLE_TIMEOUT;
use crate::routing::router::{Effect, Target};
use crate::stream::idle_timeout::next_with_idle_timeout;
use crate::transport::attempt::Failed;
use crate::transport::node_channels::Node;

const LEFT: &str = "the member has left the group";

/// What the last heartbeat said about a pause.
pub(super) type Paused = watch::Sender<Option<String>>;

/// How a stream has ended.
pub(super) enum Ended {
    /// With OK, which follows the member's last answer.
    Closed,
    Failed(Failed),
    Unreadable(Error),
}

impl Ended {
    fn reason(&self) -> String {
        match self {
            Self::Closed => "the node closed the stream".to_owned(),
            Self::Failed(failed) => failed.message().to_owned(),
            Self::Unreadable(error) => error.to_string(),
        }
    }
}

pub(super) struct Membership {
    link: Link,
    /// The window bounds it.
    batches: mpsc::UnboundedReceiver<Batch>,
    reader: AbortOnDropHandle<Ended>,
}

impl Membership {
    /// Joins on any node, unless the end of the previous stream is final.
    pub(super) async fn join(client: Client, join: Join, paused: Paused, previous: Option<Ended>) -> Result<Self, Error> {
        let (router, deadline) = (client.router(), client.deadline());
        let failed = match previous {
            None => None,
            Some(Ended::Unreadable(error)) => return Err(error),
            Some(Ended::Failed(failed)) => Some(failed),
            Some(closed @ Ended::Closed) => Some(Failed::Lost(closed.reason())),
        };
        if let Some(failed) = failed {
            tracing::debug!(group = join.group, reason = failed.message(), "the stream of a consumer has ended");
            router.backoff_or_fail(&failed, Effect::Read, &mut false, &mut None, deadline).await?;
        }
        router
            .call(&Target::Any, Effect::Read, deadline, |node| Self::open(client.clone(), node, join.clone(), paused.clone()))
            .await
    }

    async fn open(client: Client, node: Arc<Node>, join: Join, paused: Paused) -> Result<Self, Failed> {
        let (sender, requests) = futures::channel::mpsc::unbounded();
        let link = Link::new(sender);
        link.send(Kind::Join(join));
        let (mut consumers, permit) = node.consumers();
        let mut messages = match consumers.consume(node.request(requests)).await {
            Ok(opened) => opened.into_inner(),
            Err(status) => return Err(classify(&node, status).await),
        };
        // A heartbeat confirms the join.
        note_heartbeat(&paused, messages.message().await?.ok_or_else(|| Failed::Lost(Ended::Closed.reason()))?);
        let (received, batches) = mpsc::unbounded_channel();
        let (address, answers) = (node.address().to_owned(), link.clone());
        let reader = tokio::spawn(async move {
            let _permit = permit;
            let ended = read(messages, &address, &answers, &received, &paused).await;
            answers.close(&ended.reason());
            if let Ended::Failed(failed) = &ended {
                client.router().note(&Target::Any, &address, failed);
            }
            ended
        });
        Ok(Self { link, batches, reader: AbortOnDropHandle::new(reader) })
    }

    /// Must not be polled after it has returned the end.
    pub(super) fn poll_batch(&mut self, context: &mut Context<'_>) -> Poll<Result<Batch, Ended>> {
        match ready!(self.batches.poll_recv(context)) {
            Some(batch) if !self.link.is_closed() && !self.reader.is_finished() => Poll::Ready(Ok(batch)),
            _ => {
                // The task is canceled if its runtime shuts down.
                let ended = ready!(self.reader.poll_unpin(context));
                Poll::Ready(Err(ended.unwrap_or_else(|canceled| Ended::Failed(Failed::Lost(canceled.to_string())))))
            }
        }
    }

    /// Closes the sending side, and waits for the end of the stream. The error says why that did not come.
    pub(super) async fn leave(mut self, deadline: Instant) -> Result<(), String> {
        let was_open = !self.link.is_closed();
        self.link.close(LEFT);
        match tokio::time::timeout_at(deadline, &mut self.reader).await {
            Ok(Ok(Ended::Closed)) if was_open => Ok(()),
            Ok(Ok(ended)) => Err(ended.reason()),
            Ok(Err(canceled)) => Err(canceled.to_string()),
            Err(_) => Err("timed out waiting for the end of the stream".to_owned()),
        }
    }
}

impl Drop for Membership {
    /// Closes the link first, so that the batches that the program never saw are not reported as failed.
    fn drop(&mut self) {
        self.link.close(LEFT);
    }
}

fn note_heartbeat(paused: &Paused, heartbeat: v1::ConsumeResponse) {
    let reason = Some(heartbeat.paused).filter(|reason| !reason.is_empty());
    if *paused.borrow() != reason {
        reason.iter().for_each(|reason| tracing::warn!(reason, "a consumer group is paused"));
        paused.send_replace(reason);
    }
}

async fn read(
    mut messages: Streaming<v1::ConsumeResponse>,
    address: &str,
    link: &Link,
    batches: &mpsc::UnboundedSender<Batch>,
    paused: &Paused,
) -> Ended {
    loop {
        match next_with_idle_timeout(&mut messages, address, FOLLOW_IDLE_TIMEOUT).await {
            Ok(Some(Ok(heartbeat))) if heartbeat.batch_id == 0 => note_heartbeat(paused, heartbeat),
            Ok(Some(Ok(message))) => match Batch::read(message, link) {
                Ok(batch) => drop(batches.send(batch)),
                Err(invalid) => return Ended::Unreadable(Error::unreadable(invalid)),
            },
            Ok(Some(Err(status))) => return Ended::Failed(status.into()),
            Ok(None) => return Ended::Closed,
            Err(timed_out) => return Ended::Failed(timed_out),
        }
    }
}
