//! Listing journals, page by page.

use cairn_api::{Freshness, Listing, v1};
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt, Stream, TryStreamExt, stream};

use crate::cairn::Cairn;
use crate::error::Error;
use crate::limits::LIST_PAGE_JOURNALS;
use crate::routing::router::{Effect, Target};
use crate::stream::resumable::attended;
use crate::transport::node_channels::tries;

/// The journals whose persistence id begins with a prefix, in bytewise order. Pages are read as they are needed; each page is as
/// fresh as asked for when it is read.
#[derive(Clone, Debug)]
pub struct Journals {
    client: Cairn,
    prefix: String,
    after: String,
    page_journals_max: u32,
    freshness: Freshness,
    target: Target,
    page: std::vec::IntoIter<Listing>,
    is_more: bool,
    /// The next page, once it is asked for: it outlives a call that is dropped.
    fetching: Option<Fetching>,
}

type Fetching = Shared<BoxFuture<'static, Result<v1::ListResponse, Error>>>;

impl Journals {
    pub(crate) fn new(client: Cairn, prefix: String) -> Self {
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

    /// Begins after this persistence id.
    #[must_use]
    pub fn after(self, persistence_id: impl Into<String>) -> Self {
        Self { after: persistence_id.into(), fetching: None, ..self }
    }

    /// Reads at most so many journals at first, for whoever takes hardly more of them, and up to twice as many in each further page. A page
    /// holds 1,000 by default, and never more.
    #[must_use]
    pub fn first_page_of(mut self, journals: usize) -> Self {
        self.page_journals_max = u32::try_from(journals).unwrap_or(u32::MAX).clamp(1, LIST_PAGE_JOURNALS);
        self
    }

    /// How fresh the listing must be; linearizable by default. [`Freshness::AtLeast`] is of one journal, and [`Error::Invalid`] here.
    #[must_use]
    pub fn with_freshness(self, freshness: Freshness) -> Self {
        Self { freshness, fetching: None, ..self }
    }

    /// Reads from this node alone: `host:port`.
    #[must_use]
    pub fn read_at(self, address: impl Into<String>) -> Self {
        Self { target: Target::Address(address.into()), fetching: None, ..self }
    }

    /// The next journal; none after the last. A call that is dropped loses nothing: the next one waits for the same page, within the same deadline.
    ///
    /// # Errors
    /// See [`Error`]; calling again tries the same page again.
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

    /// All that are left, in memory.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn collect_all(self) -> Result<Vec<Listing>, Error> {
        self.into_stream().try_collect().await
    }

    /// All that are left, as a stream that ends after its first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<Listing, Error>> + Send + Unpin {
        Box::pin(stream::try_unfold(self, |mut journals| async { Ok(journals.next().await?.map(|listing| (listing, journals))) }))
    }

    fn ask(&self) -> Fetching {
        let request = v1::ListRequest {
            prefix: self.prefix.clone(),
            after: self.after.clone(),
            limit: self.page_journals_max,
            freshness: Some(self.freshness.into()),
        };
        let attempt = tries(request, |node, request| async move { node.journal().list(request).await });
        let (client, target) = (self.client.clone(), self.target.clone());
        attended(async move { client.router().call(&target, Effect::Read, client.deadline(), attempt).await }).boxed().shared()
    }

    async fn fetch(&mut self) -> Result<(), Error> {
        let fetching = self.fetching.take().unwrap_or_else(|| self.ask());
        let fetched = self.fetching.insert(fetching).await;
        self.fetching = None;
        let page = fetched?;
        let listings: Result<Vec<_>, _> = page.journals.into_iter().map(Listing::try_from).collect();
        let listings = listings.map_err(Error::unreadable)?;
        match listings.last() {
            Some(last) => last.persistence_id.as_str().clone_into(&mut self.after),
            None if page.more => return Err(Error::protocol("an empty page that is not the last")),
            None => {}
        }
        self.is_more = page.more;
        self.page_journals_max = LIST_PAGE_JOURNALS.min(2 * self.page_journals_max);
        self.page = listings.into_iter();
        Ok(())
    }
}
