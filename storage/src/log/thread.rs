//! The log's threads in production: one writes and syncs, one makes segments ready and takes them away.

use std::io;
use std::thread::{Builder, JoinHandle};

use super::writer::LogWriter;

/// Runs the writer on a thread of its own, and the preparer on another, until the log stops or breaks; join the handle after
/// [`super::Log::shutdown`].
///
/// # Errors
/// If the operating system gives no thread.
pub fn spawn_log_thread(writer: LogWriter) -> io::Result<JoinHandle<()>> {
    let (writing, preparing) = writer.split();
    let preparing = spawn(Builder::new().name("log-segments".to_owned()), preparing.run())?;
    spawn(Builder::new().name("log".to_owned()), async move {
        writing.run().await;
        // The preparer ends with the log; what made it panic has been said on its own thread.
        drop(preparing.join());
    })
}

fn spawn(thread: Builder, work: impl Future<Output = ()> + Send + 'static) -> io::Result<JoinHandle<()>> {
    // Made there: without a thread it would be dropped here, within the caller's runtime, which panics.
    thread.spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        runtime.expect("one without I/O asks nothing of the system").block_on(work);
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_thread_that_the_system_refuses_is_an_error_within_a_runtime_too() {
        assert!(spawn(Builder::new().stack_size(usize::MAX / 2), async {}).is_err());
    }
}
