//! Generates the etcd client and the echo service from `proto/` with protox, so no `protoc` is needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // etcd needs only the client.
    for (file, with_server) in [("etcd.proto", false), ("echo.proto", true)] {
        println!("cargo:rerun-if-changed=proto/{file}");
        let descriptors = protox::compile([file], ["proto"])?;
        tonic_prost_build::configure().bytes(".").build_server(with_server).compile_fds(descriptors)?;
    }
    Ok(())
}
