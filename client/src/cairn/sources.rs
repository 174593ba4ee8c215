//! Converts the offsets of the stores that events were migrated from.

use std::sync::Arc;

use bytes::Bytes;
use cairn_api::v1;
use cairn_api::v1::convert_offset_response::Result as Converted;
use cairn_api::v1::mark_source_request::Mark;
use cairn_api::v1::sources_client::SourcesClient;
pub use cairn_api::v1::unconverted_offset::Cause as Unconvertible;
use cairn_machine::{OffsetRange, Source, SourceKind, WriterId};
use tonic::{Request, Response, Status};

use super::Cairn;
use crate::error::Error;
use crate::offset::SubscriptionOffset;
use crate::routing::router::{Effect, Target};
use crate::transport::attempt::classify_new_call;
use crate::transport::connector::RpcChannel;
use crate::transport::node_channels::Node;

/// What the cluster knows about a source. Returned by [`Cairn::sources`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceInfo {
    /// The source.
    pub source: Source,
    /// The lowest offset that an event was stored with, if there is one.
    pub lowest: Option<i64>,
    /// The highest such offset.
    pub highest: Option<i64>,
    /// See [`Cairn::record_copied`].
    pub copied_to: Option<i64>,
    /// See [`Cairn::record_disorder`].
    pub disorder_from: Option<i64>,
    /// See [`Cairn::pin_offset`].
    pub pinned: Vec<i64>,
}

/// The result of [`Cairn::convert_offset`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the conversion may have been refused"]
pub enum Conversion {
    /// A subscription from `offset` gets exactly those events of the source that have greater offsets.
    Exact {
        /// The source that was used.
        source: Source,
        /// Valid with any filter.
        offset: SubscriptionOffset,
    },
    /// There is no exact result.
    Refused {
        /// The cause.
        reason: Unconvertible,
        /// The cause and the remedy, for people.
        message: String,
    },
}

impl Cairn {
    /// Lists the sources whose offsets the cluster has, by name and kind.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if a shard has no quorum. Nodes before release 0.4.0 and a
    /// [`MemoryCairn`](crate::memory::MemoryCairn) refuse every call about sources with [`Error::Invalid`].
    pub async fn sources(&self) -> Result<Vec<SourceInfo>, Error> {
        let request = v1::ListSourcesRequest {};
        let listed = self.call_sources(Effect::Read, request, |mut service, request| async move { service.list(request).await });
        let info = |v1::SourceInfo { source, lowest, highest, copied_to, disorder_from, pinned }| {
            Ok(SourceInfo { source: received(source)?, lowest, highest, copied_to, disorder_from, pinned })
        };
        listed.await?.sources.into_iter().map(info).collect()
    }

    /// Converts an offset of a source. Without a `name`, it is of the only source of that `kind`.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if a shard has no quorum.
    pub async fn convert_offset(&self, name: Option<&WriterId>, kind: SourceKind, offset: i64) -> Result<Conversion, Error> {
        self.convert(name, kind, offset, false).await
    }

    /// Like [`Self::convert_offset`], for a caller that has seen in the source that the offset is not between
    /// [swapped events](Self::record_swapped).
    ///
    /// # Errors
    ///
    /// As for [`Self::convert_offset`].
    pub async fn convert_checked_offset(
        &self,
        name: Option<&WriterId>,
        kind: SourceKind,
        offset: i64,
    ) -> Result<Conversion, Error> {
        self.convert(name, kind, offset, true).await
    }

    async fn convert(
        &self,
        name: Option<&WriterId>,
        kind: SourceKind,
        offset: i64,
        is_checked: bool,
    ) -> Result<Conversion, Error> {
        let source = Source { name: name.cloned().unwrap_or_default(), kind };
        let request = v1::ConvertOffsetRequest { source: Some((&source).into()), source_offset: offset, is_checked };
        let call = self.call_sources(Effect::Read, request, |mut service, request| async move { service.convert(request).await });
        Ok(match call.await?.result.ok_or_else(|| Error::protocol("a conversion has no result"))? {
            Converted::Exact(exact) => {
                Conversion::Exact { source: received(exact.source)?, offset: SubscriptionOffset::received(&exact.offset) }
            }
            Converted::Refused(refused) => Conversion::Refused { reason: refused.cause(), message: refused.message },
        })
    }

    /// Records that every row of the source up to the offset `to` has been [imported](Self::import_batch) with its offset. Greater
    /// offsets do not convert.
    ///
    /// # Errors
    ///
    /// [`Error::Denied`] without the grant `import` on every id, and [`Error::Unsafe`] until an upgrade is finished.
    pub async fn record_copied(&self, source: &Source, to: i64) -> Result<(), Error> {
        self.mark_source(source, Mark::CopiedTo(to)).await
    }

    /// Records for good that the row with the offset `from` came late. From it on, only pinned offsets convert. An import does this
    /// by itself if an offset is below an earlier one in its shard, or was [reported as copied](Self::record_copied).
    ///
    /// # Errors
    ///
    /// As for [`Self::record_copied`].
    pub async fn record_disorder(&self, source: &Source, from: i64) -> Result<(), Error> {
        self.mark_source(source, Mark::DisorderFrom(from)).await
    }

    /// Records that offsets in `range` may be after an event of a journal, but before an earlier event of it. Cairn stores a
    /// journal in its own order, so no position matches such an offset.
    ///
    /// # Errors
    ///
    /// As for [`Self::record_copied`].
    pub async fn record_swapped(&self, source: &Source, OffsetRange { first, last }: OffsetRange) -> Result<(), Error> {
        self.mark_source(source, Mark::Swapped(v1::OffsetRange { first, last })).await
    }

    /// Records that one offset converts to `to`, as for events that were migrated without their offsets.
    ///
    /// # Errors
    ///
    /// [`Error::Unsafe`] if the offset already converts to something else and `replace` is false, [`Error::Invalid`] if `to` is of
    /// another cluster or past the end, and [`Error::Denied`] without the role `admin`.
    pub async fn pin_offset(&self, source: &Source, offset: i64, to: &SubscriptionOffset, replace: bool) -> Result<(), Error> {
        let (source, to) = (Some(source.into()), Bytes::copy_from_slice(to.as_bytes()));
        let request = v1::PinOffsetRequest { source, source_offset: offset, offset: to, replace };
        let call = self.call_sources(Effect::Command, request, |mut service, request| async move { service.pin(request).await });
        call.await.map(drop)
    }

    async fn mark_source(&self, source: &Source, mark: Mark) -> Result<(), Error> {
        let request = v1::MarkSourceRequest { source: Some(source.into()), mark: Some(mark) };
        let call = self.call_sources(Effect::Command, request, |mut service, request| async move { service.mark(request).await });
        call.await.map(drop)
    }

    async fn call_sources<Message: Clone, T, Sent: Future<Output = Result<Response<T>, Status>>>(
        &self,
        effect: Effect,
        message: Message,
        send: impl Fn(SourcesClient<RpcChannel>, Request<Message>) -> Sent,
    ) -> Result<T, Error> {
        let attempt = |node: Arc<Node>| {
            let sent = send(node.sources(), node.unary_request(message.clone()));
            async move {
                match sent.await {
                    Ok(response) => Ok(response.into_inner()),
                    Err(status) => Err(classify_new_call(&node, status, "source offsets").await),
                }
            }
        };
        self.client.router().call(&Target::Any, effect, self.client.deadline(), attempt).await
    }
}

fn received(source: Option<v1::OffsetSource>) -> Result<Source, Error> {
    source.and_then(|source| source.try_into().ok()).ok_or_else(|| Error::protocol("a source is missing or invalid"))
}
