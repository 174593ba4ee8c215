//! Attaches offsets to the items of a query over several journals.
//!
//! An offset also covers what the query skipped. Otherwise every resumed query would scan that again.

use std::pin::Pin;

use cairn_client::Error;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};

use super::offset::Offset;

/// When a query ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Until {
    /// A current query. Its end is fixed before the query returns.
    Now,
    /// A live query.
    Never,
}

/// A stream that ends after its first error.
pub(super) type Fallible<T> = BoxStream<'static, Result<T, Error>>;

/// How far a query has read, with the item there unless it was skipped.
pub(super) struct Progress<T> {
    pub(super) item: Option<T>,
    pub(super) offset: Offset,
}

/// Opens the stream of a current query, so that the query itself fails if the cluster refuses it or does not respond.
pub(super) async fn opened<T: Send + 'static>(stream: Fallible<T>, until: Until) -> Result<Fallible<T>, Error> {
    let mut stream = stream.peekable();
    if until == Until::Now
        && let Some(Err(error)) = Pin::new(&mut stream).peek().await
    {
        return Err(error.clone());
    }
    Ok(stream.boxed())
}

/// Yields each item with the offset after it.
pub(super) fn with_offsets<T: Send + 'static>(progress: Fallible<Progress<T>>, until: Until) -> Fallible<(T, Offset)> {
    let items = stream::try_unfold(Box::pin(progress.peekable()), move |mut rest| async move {
        while let Some(Progress { item, mut offset }) = rest.try_next().await? {
            let Some(item) = item else { continue };
            // This item may be the last, so its offset must cover what is skipped after it.
            while until == Until::Now
                && let Some(Ok(skipped)) = rest.as_mut().next_if(is_skipped).await
            {
                offset = skipped.offset;
            }
            return Ok(Some(((item, offset), rest)));
        }
        Ok(None)
    });
    items.boxed()
}

fn is_skipped<T>(progress: &Result<Progress<T>, Error>) -> bool {
    matches!(progress, Ok(Progress { item: None, .. }))
}
