//! One request that goes through the pipeline of the node that can serve it, and again, until it is answered.
//!
//! Nearly every one finds its node and is answered at the first try, without a doubt; what the others need is in a box. Thousands wait at
//! once, and each byte that one holds has left the processor's cache when its answer comes (decision 38).
//!
//! Invariant: a try is made, waited for and learnt from as in [`Router::call`], whether it is the first or not.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::pipeline_response::response;
use futures::FutureExt;
use tokio::time::Instant;

use crate::error::Error;
use crate::routing::router::{Effect, Router, Target, doubted_at};
use crate::timer::shared::answer_by;
use crate::transport::node_channels::Node;
use crate::transport::pipeline::{Answer, Body, RequestKind};
use crate::write::too_early;

/// See the module.
pub(crate) struct Request {
    pub(crate) target: Target,
    pub(crate) kind: RequestKind,
    pub(crate) body: Body,
    /// Of all its tries together.
    pub(crate) deadline: Instant,
}

impl Request {
    /// Sends it until it is answered, or its deadline ends.
    pub(crate) async fn call(&self, router: &Arc<Router>) -> Result<response::Kind, Error> {
        self.call_as_part(router, &mut false).await
    }

    /// The same as one step of a longer call, as [`Router::call_as_part`] makes it.
    pub(crate) async fn call_as_part(&self, router: &Arc<Router>, may_be_applied: &mut bool) -> Result<response::Kind, Error> {
        let Some(node) = router.connected(&self.target) else {
            return Box::pin(self.go_on(router, self.try_anew(router), may_be_applied)).await;
        };
        let mut submitted = self.submit(&node);
        let mut answer = poll_fn(move |context| {
            self.body.prefetch();
            submitted.poll_unpin(context)
        });
        let failed = match answer_by(doubted_at(self.deadline), &mut answer).await {
            Some(Ok(kind)) => return self.answered(kind, *may_be_applied),
            Some(Err(failed)) => Some(failed),
            None => None,
        };
        let first = async move {
            let tried = match failed {
                Some(failed) => Err(failed),
                None => router.wait_in_doubt(&self.target, node.address(), self.deadline, answer).await,
            };
            tried.inspect_err(|failed| router.note(&self.target, node.address(), failed))
        };
        Box::pin(self.go_on(router, first, may_be_applied)).await
    }

    /// An answer is the outcome, unless an earlier try may yet change that.
    fn answered(&self, kind: response::Kind, may_be_applied: bool) -> Result<response::Kind, Error> {
        may_be_applied.then(|| too_early(&self.body, &kind)).flatten().map_or(Ok(kind), Err)
    }

    /// Waits for the first try, and makes those after it.
    async fn go_on(
        &self,
        router: &Arc<Router>,
        first: impl Future<Output = Answer>,
        may_be_applied: &mut bool,
    ) -> Result<response::Kind, Error> {
        let effect = if self.kind.is_command() { Effect::Command } else { Effect::Read };
        let mut retry = None;
        let mut answer = first.await;
        loop {
            match answer {
                Ok(kind) => return self.answered(kind, *may_be_applied),
                Err(failed) => router.wait_for_next_try(&failed, effect, may_be_applied, &mut retry, self.deadline).await?,
            }
            answer = self.try_anew(router).await;
        }
    }

    async fn try_anew(&self, router: &Arc<Router>) -> Answer {
        // The pipeline gives up what has no answer in time. What waits for its turn to leave says nothing of the node.
        router.try_once(Duration::MAX, &self.target, self.deadline, |node| self.submit(&node)).await
    }

    fn submit(&self, node: &Node) -> impl Future<Output = Answer> + Unpin + use<> {
        node.with_pipeline(|pipeline| pipeline.call(self.kind, self.body.clone()))
    }
}
