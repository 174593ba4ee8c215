//! A raw pipeline client for the other tests.

use std::collections::BTreeMap;

use cairn_api::v1::{self, pipeline_request, pipeline_response};
use cairn_testkit::{Cluster, unforwarded};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

type Requests = ReceiverStream<v1::PipelineRequest>;
pub type Kind = pipeline_request::request::Kind;
pub type ResponseKind = pipeline_response::response::Kind;

pub fn request(request_id: u64, kind: Kind) -> pipeline_request::Request {
    pipeline_request::Request { request_id, kind: Some(kind) }
}

/// An open pipeline.
pub struct Pipeline {
    pub requests: mpsc::Sender<v1::PipelineRequest>,
    pub responses: tonic::Streaming<v1::PipelineResponse>,
    pub ready: BTreeMap<u64, Option<ResponseKind>>,
}

impl Pipeline {
    /// Opens a pipeline without forwarding.
    pub async fn open(cluster: &Cluster, id: u64) -> Self {
        Self::open_as(cluster, id, unforwarded).await
    }

    /// Opens a pipeline without metadata, as a thin client does.
    pub async fn forwarded(cluster: &Cluster, id: u64) -> Self {
        Self::open_as(cluster, id, tonic::Request::new).await
    }

    async fn open_as(cluster: &Cluster, id: u64, wrap: fn(Requests) -> tonic::Request<Requests>) -> Self {
        let (requests, receiver) = mpsc::channel(1024);
        let responses = cluster.journal(id).pipeline(wrap(ReceiverStream::new(receiver))).await.expect("opens").into_inner();
        Self { requests, responses, ready: BTreeMap::new() }
    }

    pub async fn send(&self, requests: Vec<pipeline_request::Request>) {
        self.requests.send(v1::PipelineRequest { requests }).await.expect("is open");
    }

    pub async fn response(&mut self, request_id: u64) -> ResponseKind {
        loop {
            if let Some(response) = self.ready.remove(&request_id) {
                return response.expect("a response has a kind");
            }
            let message = self.responses.message().await.expect("continues").expect("has not ended");
            for response in message.responses {
                let before = self.ready.insert(response.request_id, response.kind);
                assert!(before.is_none(), "two responses for request {}", response.request_id);
            }
        }
    }
}
