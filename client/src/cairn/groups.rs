//! The entry points for consumer groups.

use cairn_api::v1;

use super::Cairn;
use crate::consume::ConsumeRequest;
use crate::error::Error;
use crate::group::{self, Group};

impl Cairn {
    /// Prepares to join a consumer group, whose members share its events. The cluster keeps their progress.
    ///
    /// A [`MemoryCairn`](crate::memory::MemoryCairn) has no consumer groups. Test against an embedded node instead.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use cairn_client::{Cairn, ConsumedJournal, NewGroup};
    /// # async fn bill(_: &[ConsumedJournal]) -> std::io::Result<()> { Ok(()) }
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), cairn_client::Error> {
    /// let cairn = Cairn::connect(["127.0.0.1:7101"]).await?;
    /// cairn.group("billing").create(NewGroup { prefix: "order|".into(), ..NewGroup::default() }).await?;
    ///
    /// let mut consumer = cairn.consume("billing").member("worker-1").start().await?;
    /// while let Some(batch) = consumer.next().await? {
    ///     match bill(&batch.journals).await {
    ///         Ok(()) => batch.ack(),
    ///         Err(error) => batch.fail(error),
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub fn consume(&self, group: impl Into<String>) -> ConsumeRequest {
        ConsumeRequest::new(self.client.clone(), group.into())
    }

    /// Returns a handle for creating, describing or changing a consumer group, which need not exist yet.
    #[must_use]
    pub fn group(&self, name: impl Into<String>) -> Group {
        Group::new(self.client.clone(), name.into())
    }

    /// Describes the consumer groups that the caller may consume or whose names it may read, in the order of their names.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if a shard has no quorum, or [`Error::Invalid`] if the cluster has no consumer groups.
    pub async fn groups(&self) -> Result<Vec<v1::ConsumerGroup>, Error> {
        group::list(&self.client, String::new()).await
    }
}
