//! Generates the reference: the schema as plain prost code, without any hand-written type.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../proto");
    let schema = protox::compile(["cairn/v1/journal.proto"], ["../proto"])?;
    prost_build::Config::new().bytes(["."]).compile_fds(schema)?;
    Ok(())
}
