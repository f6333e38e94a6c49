//! `generated/` is made from `proto/`. It is checked in, so that a build does not have to compile a protobuf compiler.
//!
//! After a change in `proto/`, run `UPDATE_GOLDENFILES=1 cargo test -p quorate-etcd --test generated`.

use std::{env, fs};

#[test]
fn the_generated_code_matches_the_proto_files() -> Result<(), Box<dyn std::error::Error>> {
    let fresh = tempfile::tempdir()?;
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.open_files(["rpc.proto", "lock.proto", "election.proto", "health.proto"])?;
    // The JSON gateway reads and writes messages by these descriptors.
    fs::write(fresh.path().join("messages.bin"), compiler.encode_file_descriptor_set())?;
    prost_build::Config::new().out_dir(fresh.path()).compile_fds(compiler.file_descriptor_set())?;

    for file in fs::read_dir(fresh.path())? {
        let file = file?;
        let checked_in = format!("generated/{}", file.file_name().display());
        if env::var_os("UPDATE_GOLDENFILES").is_some() {
            fs::copy(file.path(), &checked_in)?;
        }
        let is_current = fs::read(&checked_in)? == fs::read(file.path())?;
        assert!(is_current, "{checked_in} is outdated; run this test with UPDATE_GOLDENFILES=1");
    }
    Ok(())
}
