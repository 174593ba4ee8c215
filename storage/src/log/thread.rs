//! The WAL's production threads: one for the writer, and one for the preallocator.

use std::io;
use std::thread::{Builder, JoinHandle};

use super::writer::LogWriter;

/// Runs the writer and the preallocator on dedicated threads until the WAL stops or fails. Join the handle after
/// [`super::Log::shutdown`].
///
/// # Errors
/// If a thread cannot be spawned.
pub fn spawn_log_thread(writer: LogWriter) -> io::Result<JoinHandle<()>> {
    let (writing, preallocator) = writer.split();
    let preallocator = spawn(Builder::new().name("log-segments".to_owned()), preallocator.run())?;
    spawn(Builder::new().name("log".to_owned()), async move {
        writing.run().await;
        // The preallocator exits with the WAL. If it panicked, its own thread has already reported that.
        drop(preallocator.join());
    })
}

fn spawn(thread: Builder, work: impl Future<Output = ()> + Send + 'static) -> io::Result<JoinHandle<()>> {
    // Build the runtime on the new thread. If the spawn failed, it would otherwise be dropped inside the caller's runtime, which
    // panics.
    thread.spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        runtime.expect("a runtime without an I/O driver needs no system resources").block_on(work);
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failed_thread_spawn_returns_an_error_inside_a_runtime() {
        assert!(spawn(Builder::new().stack_size(usize::MAX / 2), async {}).is_err());
    }
}
