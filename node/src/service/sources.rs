//! The sources service: dispatches each RPC.

use std::sync::Arc;

use cairn_api::v1::sources_server::Sources;
use cairn_api::v1::{self, Failure};
use cairn_machine::Command;
use tonic::{Request, Response, Status};

use super::{author, caller, command, deadline, respond};
use crate::core::Core;
use crate::maintenance::sources;

pub(crate) struct SourcesService {
    pub core: Arc<Core>,
}

impl SourcesService {
    fn authorize_change<T>(&self, request: &Request<T>) -> Result<(), Failure> {
        caller(&self.core, request).grants()?.check_sources()
    }
}

#[tonic::async_trait]
impl Sources for SourcesService {
    async fn import(&self, request: Request<v1::SourcedImportRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        match self.authorize_change(&request) {
            Ok(()) => command(&self.core, "Sources/Import", request, |write| Command::SourcedWrite(Box::new(write))).await,
            Err(failure) => respond(&self.core, "Sources/Import", Err(failure)),
        }
    }

    async fn mark(&self, request: Request<v1::MarkSourceRequest>) -> Result<Response<v1::MarkSourceResponse>, Status> {
        let (allowed, deadline) = (self.authorize_change(&request), deadline(&self.core, request.metadata()));
        let marked = async {
            allowed?;
            sources::mark(&self.core, request.into_inner(), deadline).await
        };
        respond(&self.core, "Sources/Mark", marked.await.map(|()| v1::MarkSourceResponse {}))
    }

    async fn pin(&self, request: Request<v1::PinOffsetRequest>) -> Result<Response<v1::PinOffsetResponse>, Status> {
        let (author, deadline) = (author(&self.core, &request), deadline(&self.core, request.metadata()));
        let pinned = async { sources::pin(&self.core, request.into_inner(), &author?, deadline).await };
        respond(&self.core, "Sources/Pin", pinned.await.map(|()| v1::PinOffsetResponse {}))
    }

    async fn list(&self, request: Request<v1::ListSourcesRequest>) -> Result<Response<v1::ListSourcesResponse>, Status> {
        respond(&self.core, "Sources/List", sources::list(&self.core, deadline(&self.core, request.metadata())).await)
    }

    async fn convert(&self, request: Request<v1::ConvertOffsetRequest>) -> Result<Response<v1::ConvertOffsetResponse>, Status> {
        let deadline = deadline(&self.core, request.metadata());
        let converted = sources::convert(&self.core, request.into_inner(), deadline).await;
        respond(&self.core, "Sources/Convert", converted.map(|result| v1::ConvertOffsetResponse { result: Some(result) }))
    }
}
