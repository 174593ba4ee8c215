//! Generates the forwarding, backup and discovery services of the peer port. Their messages are Rust types, because they embed those of `cairn-api`.

use tonic_build::manual::{Builder, Method, MethodBuilder, Service};

fn method(name: &str, route: &str, input: &str, output: &str) -> MethodBuilder {
    let codec = "cairn_api::wire::bounded_codec::CountingCodec";
    Method::builder().name(name).route_name(route).input_type(input).output_type(output).codec_path(codec)
}

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let forward = method("forward", "Forward", "super::ForwardRequest", "super::ForwardResponse");
    let status = method("status", "Status", "cairn_api::v1::StatusRequest", "cairn_api::v1::StatusResponse");
    let timings = method("timings", "Timings", "cairn_api::v1::StatusRequest", "crate::telemetry::timings::Timings");
    let purge = method("purge", "Purge", "cairn_api::v1::PurgeRequest", "cairn_api::v1::PurgeResponse");
    let service = Service::builder()
        .package("cairn.peer.v1")
        .name("Forwarding")
        .method(forward.client_streaming().server_streaming().build())
        .method(purge.build())
        .method(timings.build())
        .method(status.build());
    Builder::new().build_transport(false).compile(&[service.build(), backup(), discovery()]);
}

fn backup() -> Service {
    Service::builder()
        .package("cairn.peer.v1")
        .name("Backup")
        .method(method("hold", "Hold", "super::HoldRequest", "super::HoldResponse").build())
        .method(method("entries", "Entries", "cairn_api::v1::EntriesRequest", "cairn_api::v1::EntriesResponse").build())
        .method(method("pause", "Pause", "super::PauseRequest", "cairn_api::v1::ShardPoint").server_streaming().build())
        .build()
}

fn discovery() -> Service {
    Service::builder()
        .package("cairn.peer.v1")
        .name("Discovery")
        .method(method("discover", "Discover", "super::DiscoverRequest", "super::DiscoverResponse").build())
        .method(method("admit", "Admit", "super::JoinRequest", "super::JoinResponse").build())
        .method(method("promote", "Promote", "super::JoinRequest", "super::JoinResponse").build())
        .build()
}
