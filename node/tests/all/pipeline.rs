//! A raw pipeline client for the other tests.

use std::collections::BTreeMap;

use cairn_api::v1::{self, pipeline_request, pipeline_response};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::common::Cluster;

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
    pub async fn open(cluster: &Cluster, id: u64) -> Self {
        let (requests, receiver) = mpsc::channel(1024);
        let responses = cluster.journal(id).pipeline(ReceiverStream::new(receiver)).await.expect("opens").into_inner();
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
