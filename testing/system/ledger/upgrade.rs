//! The ledger's formats are not frozen. Files of 1.0.0 must be rejected with a clear error.

use std::path::Path;
use std::process::Command;

use quorate_harness::{quorate, stderr, succeeds};

const ARCHIVE: &str = "program/frozen/older/1.0.0.tar.gz";

#[test]
fn a_ledger_of_1_0_is_refused_with_the_way_to_migrate() {
    let dir = tempfile::tempdir().unwrap();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(ARCHIVE);
    let mut tar = Command::new("tar");
    tar.current_dir(&dir).args(["--extract", "--gzip", "--no-same-owner", "--file"]).arg(archive);
    succeeds(&mut tar);
    for line in ["verify receipt", "serve --data ledger-1", "list"] {
        let line = format!("ledger {line} --ledger ledger.json");
        let output = quorate(dir.path(), &Vec::from_iter(line.split(' '))).output().unwrap();
        assert_eq!(output.status.code(), Some(2));
        assert!(stderr(&output).contains("`quorate ledger export`"), "{}", stderr(&output));
    }
}
