//! Paginated listing of journals.

use cairn_api::{Freshness, Listing, v1};
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt, Stream, TryStreamExt, stream};

use crate::client::Client;
use crate::error::Error;
use crate::limits::LIST_PAGE_JOURNALS;
use crate::routing::router::{Effect, Target};
use crate::stream::resumable::run_in_task;
use crate::transport::node_channels::rpc_attempt;

/// Lists the journals whose persistence id starts with a prefix, in bytewise order. Returned by
/// [`Cairn::journals`](crate::Cairn::journals).
///
/// Pages are fetched on demand. The requested freshness applies to each page at the time it is fetched.
#[derive(Clone, Debug)]
pub struct Journals {
    client: Client,
    prefix: String,
    after: String,
    page_journals_max: u32,
    freshness: Freshness,
    target: Target,
    page: std::vec::IntoIter<Listing>,
    is_more: bool,
    /// The pending request for the next page. It survives cancellation of `next`.
    fetching: Option<Fetching>,
}

type Fetching = Shared<BoxFuture<'static, Result<v1::ListResponse, Error>>>;

impl Journals {
    pub(crate) fn new(client: Client, prefix: String) -> Self {
        Self {
            client,
            prefix,
            after: String::new(),
            page_journals_max: LIST_PAGE_JOURNALS,
            freshness: Freshness::Strong,
            target: Target::Any,
            page: Vec::new().into_iter(),
            is_more: true,
            fetching: None,
        }
    }

    /// Starts the listing after this persistence id.
    #[must_use]
    pub fn after(self, persistence_id: impl Into<String>) -> Self {
        Self { after: persistence_id.into(), fetching: None, ..self }
    }

    /// Sets the size of the first page, for callers that need only a few journals.
    ///
    /// Each further page doubles in size. The default and maximum page size is 1,000.
    #[must_use]
    pub fn first_page_of(mut self, journals: usize) -> Self {
        self.page_journals_max = u32::try_from(journals).unwrap_or(u32::MAX).clamp(1, LIST_PAGE_JOURNALS);
        self
    }

    /// Sets the consistency level. The default is linearizable.
    ///
    /// [`Freshness::AtLeast`] refers to a single journal, and makes the listing fail with [`Error::Invalid`].
    #[must_use]
    pub fn with_freshness(self, freshness: Freshness) -> Self {
        Self { freshness, fetching: None, ..self }
    }

    /// Reads only from the node at `address` (`host:port`).
    #[must_use]
    pub fn read_at(self, address: impl Into<String>) -> Self {
        Self { target: Target::Address(address.into()), fetching: None, ..self }
    }

    /// Returns the next journal, or `None` at the end of the listing.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. The next call waits for the same page, with the same deadline.
    ///
    /// # Errors
    ///
    /// See [`Error`]. Calling again retries the same page.
    pub async fn next(&mut self) -> Result<Option<Listing>, Error> {
        loop {
            if let Some(listing) = self.page.next() {
                return Ok(Some(listing));
            }
            if !self.is_more {
                return Ok(None);
            }
            self.fetch().await?;
        }
    }

    /// Collects all remaining journals into a vector.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn collect_all(self) -> Result<Vec<Listing>, Error> {
        self.into_stream().try_collect().await
    }

    /// Converts the listing into a stream of the remaining journals. The stream ends after its first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<Listing, Error>> + Send + Unpin {
        Box::pin(stream::try_unfold(self, |mut journals| async { Ok(journals.next().await?.map(|listing| (listing, journals))) }))
    }

    fn request_page(&self) -> Fetching {
        let request = v1::ListRequest {
            prefix: self.prefix.clone(),
            after: self.after.clone(),
            limit: self.page_journals_max,
            freshness: Some(self.freshness.into()),
        };
        let attempt = rpc_attempt(request, |node, request| async move { node.journal().list(request).await });
        let (client, target) = (self.client.clone(), self.target.clone());
        run_in_task(async move { client.router().call(&target, Effect::Read, client.deadline(), attempt).await }).boxed().shared()
    }

    async fn fetch(&mut self) -> Result<(), Error> {
        let fetching = self.fetching.take().unwrap_or_else(|| self.request_page());
        let fetched = self.fetching.insert(fetching).await;
        self.fetching = None;
        let page = fetched?;
        let listings: Result<Vec<_>, _> = page.journals.into_iter().map(Listing::try_from).collect();
        let listings = listings.map_err(Error::unreadable)?;
        match listings.last() {
            Some(last) => last.persistence_id.as_str().clone_into(&mut self.after),
            None if page.more => return Err(Error::protocol("received an empty page before the end of the listing")),
            None => {}
        }
        self.is_more = page.more;
        self.page_journals_max = LIST_PAGE_JOURNALS.min(2 * self.page_journals_max);
        self.page = listings.into_iter();
        Ok(())
    }
}
