//! Reading the Raft core's state, in a way that is safe to cancel.

use openraft::RaftState;
use openraft::errors::Fatal;
use tokio::sync::oneshot;

use super::RaftGroup;
use crate::type_config::Types;

/// Runs `read` in the core once it has drained its queue. Replaces `Raft::with_raft_state`, which logs an error if its caller has
/// stopped waiting. That is routine under a timeout, or in an RPC that the peer cancels.
pub(crate) async fn read_core_state<T: Send + 'static>(
    raft: &RaftGroup,
    read: impl FnOnce(&RaftState<Types>) -> T + Send + 'static,
) -> Result<T, Fatal<Types>> {
    let (responder, response) = oneshot::channel();
    raft.external_request(|state| drop(responder.send(read(state)))).await?;
    response.await.map_err(|_| Fatal::Stopped)
}
