//! Generates the wire types and services from `proto/`, with a compiler written in Rust: no protoc is needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = ["common", "journal", "snapshot", "cluster"].map(|name| format!("cairn/v1/{name}.proto"));
    for file in &files {
        println!("cargo:rerun-if-changed=proto/{file}");
    }
    let descriptors = protox::compile(files, ["proto"])?;
    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::wire::bounded_codec::CountingCodec")
        // Every result that may be a failure is as large as one.
        .boxed(".cairn.v1.Failure.leader")
        .boxed(".cairn.v1.Failure.over_limit")
        // Every outcome would be as large as one, and nearly all are stored.
        .boxed(".cairn.v1.WriteOutcome.kind.refused")
        // Written by hand: what is read of journals is made of the first three, and what clients send of the fourth.
        .extern_path(".cairn.v1.FollowShardResponse", "crate::wire::shard_response::FollowShardResponse")
        .extern_path(".cairn.v1.ReplayResponse", "crate::wire::replay_response::ReplayResponse")
        .extern_path(".cairn.v1.StoredEvent", "crate::wire::stored_event::StoredEvent")
        .extern_path(".cairn.v1.PipelineRequest", "crate::wire::pipeline::PipelineRequest")
        .compile_fds(descriptors)?;
    Ok(())
}
