//! A pipelined request, routed to the node that can serve it and retried until it gets a response.
//!
//! Nearly every request finds its node and succeeds promptly on the first attempt, so the state for all other cases is boxed.
//! This keeps the future small: thousands are pending at once, and each has been evicted from the CPU cache by the time its
//! response arrives.
//!
//! Invariant: every attempt, including the first, is sent, awaited and used to update routing as in [`Router::call`].

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::pipeline_response::response;
use cairn_machine::prefetch;
use futures::FutureExt;
use tokio::time::Instant;

use crate::error::Error;
use crate::routing::router::{Effect, Router, Target, leader_check_at};
use crate::timer::shared::response_by;
use crate::transport::node_channels::Node;
use crate::transport::pipeline::{AttemptResult, Body, RequestKind};
use crate::write::premature_conflict;

/// An encoded request with its target and deadline.
pub(crate) struct Request {
    pub(crate) target: Target,
    pub(crate) kind: RequestKind,
    pub(crate) body: Body,
    /// Covers all attempts.
    pub(crate) deadline: Instant,
}

impl Request {
    /// Sends the request, retrying until it gets a response or the deadline expires.
    pub(crate) async fn call(&self, router: &Arc<Router>) -> Result<response::Kind, Error> {
        self.call_as_part(router, &mut false).await
    }

    /// Like [`Self::call`], as one step of a multi-step command. See [`Router::call_as_part`].
    pub(crate) async fn call_as_part(&self, router: &Arc<Router>, may_be_applied: &mut bool) -> Result<response::Kind, Error> {
        let Some(node) = router.connected(&self.target) else {
            return Box::pin(self.call_slow(router, self.attempt(router), may_be_applied)).await;
        };
        let mut submitted = self.submit(&node);
        let mut reply = poll_fn(move |context| {
            // The body is freed next.
            self.body.first().into_iter().for_each(prefetch);
            submitted.poll_unpin(context)
        });
        let failed = match response_by(leader_check_at(self.deadline), &mut reply).await {
            Some(Ok(kind)) => return self.accept(kind, *may_be_applied),
            Some(Err(failed)) => Some(failed),
            None => None,
        };
        let first = async move {
            let result = match failed {
                Some(failed) => Err(failed),
                None => router.wait_for_node(&self.target, &node, self.deadline, reply).await,
            };
            result.inspect_err(|failed| router.note(&self.target, node.address(), failed))
        };
        Box::pin(self.call_slow(router, first, may_be_applied)).await
    }

    /// Accepts a response as the outcome, unless an earlier attempt may still be applied and change it.
    fn accept(&self, kind: response::Kind, may_be_applied: bool) -> Result<response::Kind, Error> {
        may_be_applied.then(|| premature_conflict(&self.body, &kind)).flatten().map_or(Ok(kind), Err)
    }

    /// The slow path: waits for the first attempt, then retries.
    async fn call_slow(
        &self,
        router: &Arc<Router>,
        first: impl Future<Output = AttemptResult>,
        may_be_applied: &mut bool,
    ) -> Result<response::Kind, Error> {
        let effect = if self.kind.is_command() { Effect::Command } else { Effect::Read };
        let mut retry = None;
        let mut reply = first.await;
        loop {
            match reply {
                Ok(kind) => return self.accept(kind, *may_be_applied),
                Err(failed) => router.backoff_or_fail(&failed, effect, may_be_applied, &mut retry, self.deadline).await?,
            }
            reply = self.attempt(router).await;
        }
    }

    async fn attempt(&self, router: &Arc<Router>) -> AttemptResult {
        // No attempt timeout here, because the pipeline enforces it from the moment of sending. Time spent queued says nothing
        // about the node.
        router.attempt_once(Duration::MAX, &self.target, self.deadline, |node| self.submit(&node)).await
    }

    fn submit(&self, node: &Node) -> impl Future<Output = AttemptResult> + Unpin + use<> {
        node.with_pipeline(|pipeline| pipeline.call(self.kind, self.body.clone()))
    }
}
