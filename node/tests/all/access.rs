//! Access control. Tokens travel in plain text here, and each is its principal's name.

mod clients;
mod console;
mod consumers;
mod leaks;
mod revisions;
mod revocation;
mod table;
mod unauthenticated;

use std::path::PathBuf;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use cairn_api::v1::{self, Failure};
use cairn_node::Settings;
use cairn_node::internals::token_hash;
use cairn_testkit::{Cluster, WAIT_MAX, event, eventually, http, slow_elections, stored, write_request};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use prost::Message;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

/// The principal that may do everything.
const ROOT: &str = "root";

/// A cluster with access control.
struct Secured {
    cluster: Cluster,
    dir: TempDir,
}

/// A file with [`ROOT`] and the given principals, each with its grants.
fn policy(principals: &[(&str, &str)]) -> String {
    let root = (ROOT, "write = ['']\ndelete = ['']\nroles = ['monitor', 'backup', 'admin']");
    let entry = |(name, grants): &(&str, &str)| format!("[principals.{name}]\ntokens = ['{}']\n{grants}\n", token_hash(name));
    principals.iter().chain([&root]).map(entry).collect()
}

impl Secured {
    async fn start(nodes: u64, shards: u16, policy: &str) -> Self {
        Self::start_with(nodes, shards, policy, |_| {}).await
    }

    async fn start_with(nodes: u64, shards: u16, policy: &str, change: impl Fn(&mut Settings)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("auth.toml");
        std::fs::write(&file, policy).unwrap();
        let secure = |settings: &mut Settings| {
            if nodes > 1 {
                slow_elections(settings);
            }
            (settings.auth.file, settings.auth.allow_plaintext_tokens) = (Some(file.clone()), true);
            change(settings);
        };
        Self { cluster: Cluster::with_settings(nodes, shards, secure).await, dir }
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join("auth.toml")
    }

    /// Replaces the file, and waits until node 1 uses it.
    async fn apply(&self, policy: &str) {
        let hash = async || self.unary::<v1::StatusResponse>(ROOT, "Cluster/Status", &()).await.unwrap().policy_hash;
        let before = hash().await;
        std::fs::write(self.file(), policy).unwrap();
        eventually("the file is reloaded", async || (hash().await != before).then_some(())).await;
    }

    /// Sends one message to a method of `cairn.v1` on node 1.
    async fn call(&self, token: &str, method: &str, request: &impl Message) -> Call {
        Call::with(self.cluster.channel(1), Some(token), &format!("cairn.v1.{method}"), &request.encode_to_vec()).await
    }

    async fn unary<R: Message + Default>(&self, token: &str, method: &str, request: &impl Message) -> Result<R, Failure> {
        Ok(self.call(token, method, request).await.next().await?.expect("a response"))
    }

    /// Starts a journal with one atomic write, whose events are tagged and hold the persistence id.
    async fn seed(&self, id: &str, events: i64) {
        let events = (1..=events).map(|number| v1::Event { tags: vec!["tag".into()], ..event(number, id.as_bytes()) });
        let request =
            v1::WriteRequest { atomic_writes: vec![v1::AtomicWrite { events: events.collect() }], ..write_request(id, 1, b"") };
        stored(&self.unary(ROOT, "Journal/Write", &request).await.unwrap());
    }

    async fn get(&self, node: u64, path: &str, token: Option<&str>) -> String {
        let header = token.map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default();
        http(&self.cluster, node, &format!("GET {path} HTTP/1.1\r\nHost: node\r\n{header}Connection: close\r\n\r\n")).await
    }

    async fn metric(&self, node: u64, name: &str) -> u64 {
        let metrics = self.get(node, "/metrics", Some(ROOT)).await;
        metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
    }
}

/// A gRPC call of any kind, in bytes.
struct Call {
    body: Body,
    received: BytesMut,
    status: Option<Status>,
}

fn framed(message: &[u8]) -> Bytes {
    let mut frame = vec![0];
    frame.put_u32(message.len().try_into().unwrap());
    [&frame, message].concat().into()
}

impl Call {
    /// Returns the request body, which ends when it is dropped, and the call once it has response headers.
    fn start(
        channel: Channel,
        token: Option<&str>,
        method: &str,
    ) -> (mpsc::UnboundedSender<Bytes>, impl Future<Output = Self> + use<>) {
        let (sender, chunks) = mpsc::unbounded_channel();
        let body = StreamBody::new(UnboundedReceiverStream::new(chunks).map(|chunk: Bytes| Ok::<_, Status>(Frame::data(chunk))));
        let mut request =
            http::Request::post(format!("/{method}")).header("content-type", "application/grpc").header("te", "trailers");
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let responding = tokio::spawn(channel.oneshot(request.body(Body::new(body)).unwrap()));
        (sender, async move {
            let response = tokio::time::timeout(WAIT_MAX, responding).await.expect("in time").unwrap().unwrap();
            Self { status: Status::from_header_map(response.headers()), body: response.into_body(), received: BytesMut::new() }
        })
    }

    async fn with(channel: Channel, token: Option<&str>, method: &str, message: &[u8]) -> Self {
        let (sender, call) = Self::start(channel, token, method);
        // The node may have refused the call already.
        drop(sender.send(framed(message)));
        drop(sender);
        call.await
    }

    /// The next message, or `None` after status OK.
    async fn next<R: Message + Default>(&mut self) -> Result<Option<R>, Failure> {
        loop {
            let length = self.received.get(1..5).map(|mut length| length.get_u32() as usize);
            if let Some(length) = length.filter(|length| self.received.len() >= 5 + length) {
                return Ok(Some(R::decode(&self.received.split_to(5 + length)[5..]).unwrap()));
            }
            if let Some(status) = &self.status {
                let failure = || Failure::from_status(status).unwrap_or_else(|| panic!("a failure of ours: {status:?}"));
                return if status.code() == Code::Ok { Ok(None) } else { Err(failure()) };
            }
            let frame = tokio::time::timeout(WAIT_MAX, self.body.frame()).await.expect("in time").expect("a status").unwrap();
            match frame.into_data() {
                Ok(data) => self.received.extend_from_slice(&data),
                Err(frame) => self.status = Status::from_header_map(frame.trailers_ref().unwrap()),
            }
        }
    }

    /// All messages of a stream that ends with status OK.
    async fn all<R: Message + Default>(mut self) -> Vec<R> {
        let mut messages = Vec::new();
        while let Some(message) = self.next().await.unwrap() {
            messages.push(message);
        }
        messages
    }
}

#[tokio::test]
async fn import_with_delete_marks_also_needs_the_delete_grant() {
    let principals = [("importer", "import = ['']"), ("deleter", "delete = ['']"), ("both", "import = ['']\ndelete = ['']")];
    let secured = Secured::start(1, 1, &policy(&principals)).await;
    for (token, is_allowed) in [("importer", false), ("deleter", false), ("both", true)] {
        let import = crate::import::deleted_request("a", 1, 0);
        let direct = secured.unary::<v1::WriteResponse>(token, "Journal/Import", &import).await;
        assert_eq!(direct.is_ok(), is_allowed, "{token}: {direct:?}");

        let kind = Some(v1::pipeline_request::request::Kind::Import(Box::new(import)));
        let message = v1::PipelineRequest { requests: vec![v1::pipeline_request::Request { request_id: 1, kind }] };
        let response =
            secured.unary::<v1::PipelineResponse>(token, "Journal/Pipeline", &message).await.unwrap().responses.remove(0);
        let is_refused = matches!(response.kind, Some(v1::pipeline_response::response::Kind::Failure(_)));
        assert_eq!(is_refused, !is_allowed, "{token}: {response:?}");
    }
}

#[tokio::test]
async fn importer_of_every_id_stores_source_offsets_but_deletes_nothing() {
    let secured = Secured::start(1, 1, &policy(&[("importer", "import = ['']")])).await;
    // Until a new leader has applied an entry, it asks callers to retry the newest commands.
    secured.seed("other", 1).await;
    let mut request = crate::sources::import_request("a");
    secured.unary::<v1::WriteResponse>("importer", "Sources/Import", &request).await.unwrap();
    let mark = v1::MarkSourceRequest { source: request.source.clone(), mark: Some(v1::mark_source_request::Mark::CopiedTo(1)) };
    secured.unary::<()>("importer", "Sources/Mark", &mark).await.unwrap();
    request.import = Some(crate::import::deleted_request("a", 4, 4));
    assert_eq!(secured.unary::<()>("importer", "Sources/Import", &request).await.unwrap_err().reason(), v1::Reason::Denied);
}
