//! Every method and every kind of pipelined request, for every role, at the leader and at a follower.

use std::collections::BTreeSet;

use cairn_api::v1::pipeline_response::response::Kind;
use cairn_api::v1::{self, Failure, Reason};
use cairn_testkit::{eventually, replay_request, strong, write_request};
use prost::Message;
use prost::encoding::{bytes, uint64};
use prost_types::{FileDescriptorProto, FileDescriptorSet};

use super::{Call, ROOT, Secured, policy};

const PRINCIPALS: &[(&str, &str)] = &[
    ("nothing", ""),
    ("reader", "read = ['app|']"),
    ("member", "read = ['app|']\nconsume = ['billing']"),
    ("writer", "write = ['app|']"),
    ("importer", "import = ['app|']"),
    ("deleter", "delete = ['app|']"),
    // These pass the rule of a method, so its handler must check both the id and the grant.
    ("neighbour", "import = ['other|']\ndelete = ['other|']"),
    ("wide_reader", "read = ['app|']\nwrite = ['other|']\ndelete = ['other|']"),
    ("wide_writer", "write = ['app|']\nimport = ['other|']\ndelete = ['other|']"),
    ("monitor", "roles = ['monitor']"),
    ("backup", "roles = ['backup']"),
    ("admin", "roles = ['admin']"),
];

const PIPELINE: &str = "cairn.v1.Journal/Pipeline";
const GROUP: &str = "billing";

#[derive(Clone, Copy)]
enum Allowed {
    Anyone,
    AnyPrincipal,
    Only(&'static [&'static str]),
}

const READ: Allowed = Allowed::Only(&["reader", "member", "writer", "importer", "wide_reader", "wide_writer"]);
const WRITE: Allowed = Allowed::Only(&["writer", "importer", "wide_writer"]);
const IMPORT: Allowed = Allowed::Only(&["importer"]);
const DELETE: Allowed = Allowed::Only(&["deleter"]);
/// These streams are filtered instead.
const READ_ANYWHERE: Allowed =
    Allowed::Only(&["reader", "member", "writer", "importer", "wide_reader", "wide_writer", "neighbour"]);
const BACKUP: Allowed = Allowed::Only(&["backup"]);
const ADMIN: Allowed = Allowed::Only(&["admin"]);

struct Row {
    method: String,
    /// The field of `PipelineRequest.Request` that carries the same message.
    pipelined: Option<&'static str>,
    allowed: Allowed,
    message: Vec<u8>,
}

fn row(method: &str, pipelined: Option<&'static str>, allowed: Allowed, message: impl Message) -> Row {
    let method = if method.starts_with("grpc.") { method.to_owned() } else { format!("cairn.v1.{method}") };
    Row { method, pipelined, allowed, message: message.encode_to_vec() }
}

/// Requests about the journal `id`. Those of an admin are harmless, because they name no valid target.
#[rustfmt::skip]
fn table(id: &str) -> Vec<Row> {
    use Allowed::{AnyPrincipal, Anyone};
    macro_rules! about {
        ($request:ident { $($field:ident: $value:expr),* }) => {
            v1::$request { persistence_id: id.to_owned(), $($field: $value,)* ..Default::default() }
        };
    }
    let save_id = |byte: u8| vec![byte; 16].into();
    let inline = Some(v1::save_request::Data::Inline("state".into()));
    let criteria = Some(v1::SnapshotCriteria { sequence_number_max: 9, timestamp_max: i64::MAX, ..Default::default() });
    let header = Some(about!(SnapshotHeader { sequence_number: 2 }));
    let list_services = Some(tonic_reflection::pb::v1::server_reflection_request::MessageRequest::ListServices(String::new()));
    let reflection = tonic_reflection::pb::v1::ServerReflectionRequest { host: String::new(), message_request: list_services };
    let subscribe = |prefix: &str| v1::SubscribeRequest { persistence_id_prefix: prefix.into(), ..Default::default() };
    let prune = v1::PruneRequest { persistence_id_prefix: "app|".into(), older_than_millis: Some(u64::MAX), ..Default::default() };
    let join = v1::consume_request::Join { group: GROUP.into(), ..Default::default() };
    vec![
        row("Journal/Write", Some("write"), WRITE, write_request(id, 1, b"event")),
        row("Journal/Import", Some("import"), IMPORT, crate::import::import_request(id, 2, 1)),
        row("Journal/Claim", Some("claim"), WRITE, about!(ClaimRequest { writer_id: "first".into() })),
        row("Journal/Highest", Some("highest"), READ, about!(HighestRequest { freshness: Some(strong()) })),
        row("Journal/Replay", Some("replay"), READ, replay_request(id, strong())),
        row("Journal/Recover", Some("recover"), READ, about!(RecoverRequest { to: 9, max: 9 })),
        row("Journal/Recover", Some("recover"), WRITE, about!(RecoverRequest { to: 9, max: 9, writer_id: "second".into() })),
        row("Journal/Follow", None, READ, v1::FollowRequest { persistence_id: id.into(), from: 1 }),
        row("Journal/FollowShard", None, READ_ANYWHERE, v1::FollowShardRequest::default()),
        row("Journal/DeleteTo", Some("delete_to"), DELETE, about!(DeleteToRequest { to: 1 })),
        row("Journal/List", None, READ, list("app|")),
        row("Journal/List", None, READ_ANYWHERE, list("")),
        row("Snapshots/Upload", None, WRITE, about!(UploadRequest { save_id: save_id(1), data: "chunk".into() })),
        row("Snapshots/Withdraw", None, WRITE, v1::WithdrawRequest { persistence_id: id.into(), save_id: save_id(1) }),
        row("Snapshots/Save", Some("save"), WRITE, about!(SaveRequest { sequence_number: 1, save_id: save_id(2), data: inline })),
        row("Snapshots/Load", None, READ, v1::LoadRequest { persistence_id: id.into(), criteria, freshness: Some(strong()) }),
        row("Snapshots/List", None, READ, about!(ListSnapshotsRequest { criteria: criteria, freshness: Some(strong()) })),
        row("Snapshots/Delete", None, DELETE, about!(DeleteSnapshotRequest { sequence_number: 1 })),
        row("Snapshots/DeleteMatching", Some("delete_snapshots"), DELETE, about!(DeleteSnapshotsRequest { criteria: criteria })),
        row("Streams/Read", None, READ, about!(ReadRequest {})),
        row("Streams/Subscribe", None, READ, subscribe("app|")),
        row("Streams/Subscribe", None, READ_ANYWHERE, subscribe("")),
        row("Streams/OffsetAt", None, READ_ANYWHERE, ()),
        row("Streams/SaveSnapshot", None, WRITE, v1::SaveSnapshotRequest { header, data: "state".into(), last: true }),
        // These need the grant on every id, which `access.rs` checks.
        row("Sources/Import", Some("sourced_import"), Allowed::Only(&[]), crate::sources::import_request(id)),
        row("Sources/Mark", None, Allowed::Only(&[]), ()),
        row("Sources/Pin", None, ADMIN, ()),
        row("Sources/List", None, READ_ANYWHERE, ()),
        row("Sources/Convert", None, READ_ANYWHERE, ()),
        row("Consumers/Consume", None, Allowed::Only(&["member"]), v1::ConsumeRequest { kind: Some(v1::consume_request::Kind::Join(join)) }),
        row("Consumers/List", None, AnyPrincipal, ()),
        row("Consumers/Create", None, ADMIN, ()),
        row("Consumers/Update", None, ADMIN, ()),
        row("Consumers/Seek", None, ADMIN, ()),
        row("Consumers/Retry", None, ADMIN, ()),
        row("Consumers/Skip", None, ADMIN, ()),
        row("Consumers/Redeliver", None, ADMIN, ()),
        row("Consumers/SetPaused", None, ADMIN, ()),
        row("Consumers/Delete", None, ADMIN, ()),
        row("Maintenance/Stats", None, READ, v1::StatsRequest { persistence_id_prefix: "app|".into(), ..Default::default() }),
        row("Maintenance/Stats", None, READ_ANYWHERE, ()),
        row("Maintenance/Prune", None, DELETE, prune),
        // `revisions.rs` checks the grants on the id.
        row("Maintenance/Inspect", None, ADMIN, ()),
        row("Maintenance/Repair", None, ADMIN, ()),
        row("Maintenance/Undelete", None, ADMIN, ()),
        row("Maintenance/ListAudit", None, ADMIN, ()),
        row("Maintenance/Delete", None, DELETE, about!(DeleteRequest { what: Some(v1::delete_request::What::Events(Default::default())) })),
        row("Cluster/Status", None, AnyPrincipal, ()),
        row("Cluster/Add", None, ADMIN, ()),
        row("Cluster/Remove", None, ADMIN, v1::RemoveRequest { node_id: 99 }),
        row("Cluster/Replace", None, ADMIN, v1::ReplaceRequest { node_id: 99, peer_address: String::new() }),
        row("Cluster/TransferLeader", None, ADMIN, v1::TransferLeaderRequest { shard: None, node_id: 99 }),
        row("Cluster/FinishUpgrade", None, ADMIN, ()),
        row("Addresses/SetAddress", None, ADMIN, ()),
        row("Erasure/Purge", None, ADMIN, ()),
        row("Backup/Base", None, BACKUP, v1::BaseRequest { shard: 0, agent_id: 1, deferrable: false }),
        row("Backup/Entries", None, BACKUP, v1::EntriesRequest { agent_id: 1, ..Default::default() }),
        row("Backup/Mark", None, BACKUP, ()),
        row("Backup/Location", None, BACKUP, v1::LocationRequest { digest: vec![7; 16].into(), record: true }),
        row("grpc.health.v1.Health/Check", None, Anyone, ()),
        row("grpc.health.v1.Health/Watch", None, Anyone, ()),
        row("grpc.reflection.v1.ServerReflection/ServerReflectionInfo", None, AnyPrincipal, reflection.clone()),
        row("grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", None, AnyPrincipal, reflection),
    ]
}

fn list(prefix: &str) -> v1::ListRequest {
    v1::ListRequest { prefix: prefix.into(), after: String::new(), limit: 1_000, freshness: Some(strong()) }
}

fn schema() -> Vec<FileDescriptorProto> {
    use tonic_reflection::pb::{v1, v1alpha};
    let sets = [
        cairn_api::FILE_DESCRIPTOR_SET,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        v1::FILE_DESCRIPTOR_SET,
        v1alpha::FILE_DESCRIPTOR_SET,
    ];
    sets.into_iter().flat_map(|set| FileDescriptorSet::decode(set).unwrap().file).collect()
}

fn methods() -> BTreeSet<String> {
    let mut methods = BTreeSet::new();
    for file in schema() {
        for service in &file.service {
            methods
                .extend(service.method.iter().map(|method| format!("{}.{}/{}", file.package(), service.name(), method.name())));
        }
    }
    methods
}

/// The name and field number of each kind of pipelined request.
fn pipelined_kinds() -> Vec<(String, u32)> {
    let pipeline =
        schema().into_iter().flat_map(|file| file.message_type).find(|message| message.name() == "PipelineRequest").unwrap();
    let kinds = pipeline.nested_type[0].field.iter().filter(|field| field.oneof_index.is_some());
    kinds.map(|field| (field.name().to_owned(), field.number().unsigned_abs())).collect()
}

async fn on_pipeline(secured: &Secured, node: u64, token: Option<&str>, field: u32, message: &Vec<u8>) -> Result<(), Failure> {
    let (mut request, mut requests) = (Vec::new(), Vec::new());
    uint64::encode(1, &1, &mut request);
    bytes::encode(field, message, &mut request);
    bytes::encode(1, &request, &mut requests);
    let mut call = Call::with(secured.cluster.channel(node), token, PIPELINE, &requests).await;
    let response: v1::PipelineResponse = call.next().await?.expect("a response");
    match response.responses[0].kind.clone().unwrap() {
        Kind::Failure(failure) => Err(failure),
        _ => Ok(()),
    }
}

fn check(what: &str, allowed: Allowed, token: Option<&str>, outcome: Result<(), Failure>) {
    let principal = token.filter(|token| PRINCIPALS.iter().any(|(name, _)| name == token));
    let expected = match (allowed, principal) {
        (Allowed::Anyone, _) | (Allowed::AnyPrincipal, Some(_)) => None,
        (_, None) => Some(Reason::Unauthenticated),
        (Allowed::Only(names), Some(name)) => (!names.contains(&name)).then_some(Reason::Denied),
    };
    match (expected, outcome) {
        (None, Ok(())) => {}
        // The state machine has seen it.
        (None, Err(failure)) if failure.refusal().is_some() => {}
        (None, Err(failure)) if matches!(allowed, Allowed::Only(["admin"])) => {
            assert!(matches!(failure.reason(), Reason::Invalid | Reason::Unsafe | Reason::NotFound), "{what}: {failure:?}");
        }
        (Some(reason), Err(failure)) if failure.reason() == reason => {
            assert_eq!((failure.applied(), failure.retry()), (v1::Applied::No, v1::Retry::No), "{what}");
            assert!(!failure.message.contains("app|") && !failure.message.contains("forged"), "{what}: {failure:?}");
        }
        (expected, outcome) => panic!("{what} with token {token:?}: expected {expected:?}, got {outcome:?}"),
    }
}

#[tokio::test]
async fn every_method_and_pipelined_request_is_authorized_for_every_role_direct_and_forwarded() {
    let kinds = pipelined_kinds();
    let listed: BTreeSet<_> = table("").into_iter().map(|row| row.method).chain([PIPELINE.to_owned()]).collect();
    assert_eq!(listed, methods(), "every method needs a row here, and a rule in the node");
    let listed: BTreeSet<_> = table("").into_iter().filter_map(|row| row.pipelined).collect();
    assert_eq!(listed, kinds.iter().map(|(name, _)| name.as_str()).collect(), "every kind of pipelined request needs a row");

    let secured = Secured::start(3, 1, &policy(PRINCIPALS)).await;
    let (leader, follower) = (secured.cluster.leader(0).await, secured.cluster.follower(0).await);
    for node in [leader, follower] {
        let first = crate::import::import_request("app|importer|first", 1, 1).encode_to_vec();
        let import = async || {
            Call::with(secured.cluster.channel(node), Some("importer"), "cairn.v1.Journal/Import", &first)
                .await
                .next::<()>()
                .await
                .ok()
        };
        eventually("all members have reported their version", import).await;
    }
    let settings = Some(v1::GroupSettings { persistence_id_prefix: "app|".into(), ..Default::default() });
    let group = v1::CreateGroupRequest { group: GROUP.into(), settings, start: None, change_id: 0 };
    secured.unary::<()>(ROOT, "Consumers/Create", &group).await.unwrap();
    for token in PRINCIPALS.iter().map(|(name, _)| Some(*name)).chain([None, Some("forged")]) {
        for node in [leader, follower] {
            let id = |way: &str| format!("app|{}|{node}|{way}", token.unwrap_or("none"));
            for Row { method, allowed, message, .. } in table(&id("call")) {
                let outcome = Call::with(secured.cluster.channel(node), token, &method, &message).await.next::<()>().await;
                check(&format!("{method} at node {node}"), allowed, token, outcome.map(drop));
            }
            for Row { pipelined, allowed, message, .. } in table(&id("pipeline")) {
                let Some((kind, field)) = kinds.iter().find(|(name, _)| Some(name.as_str()) == pipelined) else { continue };
                let outcome = on_pipeline(&secured, node, token, *field, &message).await;
                check(&format!("pipelined {kind} at node {node}"), allowed, token, outcome);
            }
            let outcome =
                Call::with(secured.cluster.channel(node), token, "cairn.v1.Journal/Future", &[]).await.next::<()>().await;
            check("a method without a rule", Allowed::Only(&[]), token, outcome.map(drop));
            let expected = match token {
                Some("monitor") => "HTTP/1.1 200",
                None | Some("forged") => "HTTP/1.1 401",
                Some(_) => "HTTP/1.1 403",
            };
            assert!(secured.get(node, "/metrics", token).await.starts_with(expected), "{token:?}");
            for probe in ["/livez", "/readyz", "/serving"] {
                assert!(secured.get(node, probe, token).await.starts_with("HTTP/1.1 200"), "{probe}");
            }
        }
    }

    assert!(secured.metric(follower, "cairn_forwarded_commands_total").await > 0);
    let all: v1::ListResponse = secured.unary(ROOT, "Journal/List", &list("")).await.unwrap();
    let authors: BTreeSet<_> = all.journals.iter().map(|journal| journal.persistence_id.split('|').nth(1).unwrap()).collect();
    assert_eq!(
        Vec::from_iter(authors.into_iter().filter(|name| *name != "deleter")),
        ["importer", "wide_writer", "writer"],
        "a denied command has no effect"
    );
}
