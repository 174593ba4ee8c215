//! The streams service: dispatches each RPC.

use std::sync::Arc;

use cairn_api::v1::streams_server::Streams;
use cairn_api::{Read, v1};
use cairn_machine::Timestamp;
use tonic::{Request, Response, Status, Streaming};

use super::{Framed, authorized_read, caller, deadline, respond, respond_with_stream, save_snapshot};
use crate::core::Core;
use crate::limits::memory::requests_of;
use crate::read::{offset_at, range, subscribe};
use crate::write::forwarding::Routing;

#[derive(Clone)]
pub(crate) struct StreamsService {
    pub core: Arc<Core>,
}

#[tonic::async_trait]
impl Streams for StreamsService {
    type ReadStream = Framed<v1::ReadResponse>;
    type SubscribeStream = Framed<v1::SubscribeResponse>;

    async fn read(&self, request: Request<v1::ReadRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let deadline = deadline(&self.core, request.metadata());
        let skipped = caller(&self.core, &request).skipped(request.get_ref().include_skipped);
        let outcome = async {
            let mut read = authorized_read(&self.core, request, |read: &Read| &read.persistence_id)?;
            read.skipped = skipped;
            range::open(&self.core, read, deadline).await
        };
        respond_with_stream(&self.core, "Streams/Read", outcome.await)
    }

    async fn subscribe(&self, request: Request<v1::SubscribeRequest>) -> Result<Response<Self::SubscribeStream>, Status> {
        let deadline = deadline(&self.core, request.metadata());
        let visible = caller(&self.core, &request).authorize_prefix(&request.get_ref().persistence_id_prefix);
        let skipped = caller(&self.core, &request).skipped(request.get_ref().include_skipped);
        let outcome = async { subscribe::open(&self.core, request.into_inner(), visible?, skipped, deadline).await };
        respond_with_stream(&self.core, "Streams/Subscribe", outcome.await)
    }

    async fn offset_at(&self, request: Request<v1::OffsetAtRequest>) -> Result<Response<v1::OffsetAtResponse>, Status> {
        let (deadline, time) = (deadline(&self.core, request.metadata()), Timestamp(request.get_ref().time_micros));
        let visible = caller(&self.core, &request).authorize_prefix("");
        let outcome = async { offset_at::offset_at(&self.core, time, &visible?, deadline).await };
        respond(&self.core, "Streams/OffsetAt", outcome.await)
    }

    async fn save_snapshot(
        &self,
        request: Request<Streaming<v1::SaveSnapshotRequest>>,
    ) -> Result<Response<v1::SaveResponse>, Status> {
        let (requests, routing) = (requests_of(&request), Routing::of(request.metadata()));
        let caller = caller(&self.core, &request);
        let outcome = async { save_snapshot::save(&self.core, requests, &caller, routing?).await };
        respond(&self.core, "Streams/SaveSnapshot", outcome.await)
    }
}
