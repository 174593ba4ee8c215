//! Generates the node's services on the peer port. `proto/cairn/v1` links to the public schema, whose types come from `cairn-api`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto/cairn/peer");
    let files = ["forwarding", "backup", "discovery", "consumers"].map(|name| format!("cairn/peer/v1/{name}.proto"));
    let mut descriptors = protox::compile(files, ["proto"])?;
    for file in descriptors.file.iter_mut().filter(|file| file.package() == "cairn.v1") {
        file.service.clear();
    }
    tonic_prost_build::configure()
        .build_transport(false)
        .emit_rerun_if_changed(false)
        .bytes(".")
        .btree_map(".")
        .extern_path(".cairn.v1", "::cairn_api::v1")
        .codec_path("cairn_api::wire::bounded_codec::CountingCodec")
        .type_attribute(".cairn.peer.v1.Timings", "#[derive(serde::Serialize)]")
        .compile_fds(descriptors)?;
    Ok(())
}
