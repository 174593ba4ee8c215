//! A stream that is lent to somebody who may keep it for longer than it may be read.
//!
//! The transport holds the requests of a call until it has sent their end, and to a peer that takes nothing it sends nothing. A stream that
//! was given up may be in the middle of a read of the log: openraft lets no other one to that peer read meanwhile, and its core waits with a purge.
//!
//! Invariant: once the [`Lender`] is gone the stream is gone too, and whoever has it comes to its end.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use futures::stream::BoxStream;
use futures::{Stream, StreamExt};

/// Ends the loan when it is dropped.
pub(crate) struct Lender<T>(Arc<Mutex<Loan<T>>>);

/// The stream as its borrower has it.
pub(crate) struct Lent<T>(Arc<Mutex<Loan<T>>>);

struct Loan<T> {
    /// None: it has ended, or was taken back.
    stream: Option<BoxStream<'static, T>>,
    /// Who waits for the next item.
    reader: Option<Waker>,
}

/// Lends a stream for as long as its lender is there.
pub(crate) fn lend<T>(stream: impl Stream<Item = T> + Send + 'static) -> (Lender<T>, Lent<T>) {
    let loan = Arc::new(Mutex::new(Loan { stream: Some(stream.boxed()), reader: None }));
    (Lender(loan.clone()), Lent(loan))
}

fn lock<T>(loan: &Mutex<Loan<T>>) -> MutexGuard<'_, Loan<T>> {
    loan.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T> Drop for Lender<T> {
    fn drop(&mut self) {
        let Loan { stream, reader } = std::mem::replace(&mut *lock(&self.0), Loan { stream: None, reader: None });
        drop(stream);
        if let Some(reader) = reader {
            reader.wake();
        }
    }
}

impl<T> Stream for Lent<T> {
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        let mut loan = lock(&self.0);
        let Some(stream) = &mut loan.stream else { return Poll::Ready(None) };
        let next = stream.poll_next_unpin(context);
        match &next {
            Poll::Ready(Some(_)) => {}
            Poll::Ready(None) => loan.stream = None,
            Poll::Pending => match &mut loan.reader {
                Some(reader) => reader.clone_from(context.waker()),
                None => loan.reader = Some(context.waker().clone()),
            },
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;

    #[tokio::test]
    async fn a_stream_that_is_taken_back_is_gone_and_who_waits_for_it_comes_to_its_end() {
        let (items, stream) = mpsc::channel(1);
        let (lender, mut lent) = lend(ReceiverStream::new(stream));
        items.send(1).await.expect("it is read");
        assert_eq!(lent.next().await, Some(1));
        let waits = tokio::spawn(async move { (lent.next().await, lent) });
        tokio::time::sleep(Duration::from_millis(10)).await;
        drop(lender);
        assert!(items.is_closed(), "it went with its lender, not with its borrower");
        let (next, _lent) = waits.await.expect("no panic");
        assert_eq!(next, None);
    }
}
