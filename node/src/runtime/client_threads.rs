//! Threads that serve client connections, so that TLS, HTTP/2, decoding and responses leave the thread that runs Raft.
//!
//! Invariant: they run until the node's other tasks stop, because a request may start a task that Raft comes to rely on, such as
//! a connection to a peer.

use std::io;
use std::panic::resume_unwind;

use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;

/// A runtime for the client port, or none. Dropping it stops the threads.
pub(crate) struct ClientThreads(Option<Runtime>);

impl ClientThreads {
    /// With a count of 0, clients are served on the node's own runtime.
    pub(crate) fn start(count: usize) -> io::Result<Self> {
        let build = || Builder::new_multi_thread().worker_threads(count).thread_name("cairn-client").enable_all().build();
        Ok(Self((count > 0).then(build).transpose()?))
    }

    /// Runs `serving` and the tasks that it spawns on these threads, which end after `stop`.
    #[expect(clippy::disallowed_methods, reason = "joins real threads, which a simulation does not start")]
    pub(crate) async fn run(mut self, serving: impl Future<Output = ()> + Send + 'static, stop: CancellationToken) {
        let Some(runtime) = &self.0 else { return serving.await };
        runtime.spawn(serving).await.unwrap_or_else(|error| resume_unwind(error.into_panic()));
        stop.cancelled().await;
        // Wait for the remaining tasks to be dropped, because they keep the node's files open.
        let runtime = self.0.take();
        let _ = tokio::task::spawn_blocking(move || drop(runtime)).await;
    }
}

impl Drop for ClientThreads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
