//! Compiles the messages, without `protoc`.

use std::path::PathBuf;
use std::{env, fs};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.open_files(["rpc.proto", "lock.proto", "election.proto"])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    // For the gateway, which reads and writes them as JSON.
    fs::write(out.join("messages.bin"), compiler.encode_file_descriptor_set())?;
    prost_build::compile_fds(compiler.file_descriptor_set())?;
    Ok(())
}
