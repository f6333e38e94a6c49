//! Tests that ledger files written by 1.0.0 can still be used. The ledger's formats are not frozen, but a release that
//! changes them must reject these files with a clear error.

use std::path::Path;
use std::process::Command;

use quorate_harness::{Process, quorate, succeeds};

const ARCHIVE: &str = "../../../testing/system/program/frozen/1.0.0.tar.gz";

#[test]
fn a_ledger_of_1_0_still_serves_and_its_receipt_is_valid() {
    let dir = tempfile::tempdir().unwrap();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(ARCHIVE);
    let mut tar = Command::new("tar");
    tar.current_dir(&dir).args(["--extract", "--gzip", "--no-same-owner", "--file"]).arg(archive);
    succeeds(&mut tar);
    let command = |line: &str| {
        let line = format!("ledger {line} --ledger ledger.json");
        let mut command = quorate(dir.path(), &line.split(' ').collect::<Vec<_>>());
        command.env("QUORATE_TIMEOUT", "60s");
        command
    };
    let run = |line: &str| succeeds(&mut command(line));

    assert!(run("verify receipt").contains("releases/1"));
    // The machines listen at the addresses in the ledger's file. No other test uses those ports.
    let _machines = [1, 2, 3, 4].map(|machine| {
        let log = dir.path().join(format!("ledger-{machine}.log"));
        Process::spawn_logged(&mut command(&format!("serve --data ledger-{machine}")), &log)
    });
    run("write releases/3 three --identity administrator.key");
    let keys = run("list --identity administrator.key");
    assert_eq!(keys, "releases/1\tone\nreleases/2\ttwo\nreleases/3\tthree\n");
    run("audit");
}
