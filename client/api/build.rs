//! Generates the wire types and services from `proto/`. Uses protox, so protoc is not required.

use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "common",
        "journal",
        "snapshot",
        "streams",
        "cluster",
        "addresses",
        "erasure",
        "backup",
        "consumers",
        "maintenance",
        "sources",
    ]
    .map(|name| format!("cairn/v1/{name}.proto"));
    for file in &files {
        println!("cargo:rerun-if-changed=proto/{file}");
    }
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_source_info(true).include_imports(true).open_files(files)?;
    std::fs::write(Path::new(&std::env::var("OUT_DIR")?).join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::wire::bounded_codec::CountingCodec")
        // Boxed to keep every `Result<_, Failure>` small.
        .boxed(".cairn.v1.Failure.leader")
        .boxed(".cairn.v1.Failure.over_limit")
        .boxed(".cairn.v1.Failure.rewind")
        // Boxed to keep `WriteOutcome` small: nearly all outcomes are `Stored`.
        .boxed(".cairn.v1.WriteOutcome.kind.refused")
        // Hand-written zero-copy messages: the first four carry reads, the others carry client requests and their results.
        .extern_path(".cairn.v1.FollowShardResponse", "crate::wire::shard_response::FollowShardResponse")
        .extern_path(".cairn.v1.SubscribeResponse", "crate::wire::shard_response::SubscribeResponse")
        .extern_path(".cairn.v1.ReplayResponse", "crate::wire::replay_response::ReplayResponse")
        .extern_path(".cairn.v1.StoredEvent", "crate::wire::stored_event::StoredEvent")
        .extern_path(".cairn.v1.PipelineRequest", "crate::wire::pipeline::PipelineRequest")
        .extern_path(".cairn.v1.ImportRequest", "crate::wire::pipeline::ImportRequest")
        .extern_path(".cairn.v1.WriteResponse", "crate::wire::write_response::WriteResponse")
        .compile_fds(compiler.file_descriptor_set())?;
    Ok(())
}
