//! The way from releases 1.0 and 1.1 is a backup. Their data directories and their processes are refused.
//!
//! The archives in `1.x/` were written by those releases. That of 1.0.0 also has a ledger, which the ledger's tests use.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;

use quorate_harness::{free_address, leaves_alone, quorate, run_ok, stderr};
use quorate_transport::hello::HELLO_BYTES;

use super::{KEYS, check_backup, check_limits, frozen_dir, unpack};

/// The words with which every refusal names the way out.
const WAY_OUT: &[&str] = &["Quorate 1.x", "`quorate backup FILE`", "`quorate restore FILE`"];

fn files_of(release: &str) -> tempfile::TempDir {
    unpack(&frozen_dir().join(format!("1.x/{release}.tar.gz")))
}

#[test]
fn a_backup_of_1_0_is_restored() {
    // Release 1.0 did not save keys with a lease.
    check_backup(files_of("1.0.0").path(), &KEYS.replace("leased\tyes\n", ""));
}

#[test]
fn a_backup_of_1_1_is_restored() {
    let cluster = check_backup(files_of("1.1.0").path(), KEYS);
    check_limits(|words| run_ok(cluster.dir(), words));
}

#[tokio::test]
async fn a_data_directory_of_1_x_is_refused_and_left_alone() {
    let [own, other] = [free_address(), free_address()];
    for release in ["1.0.0", "1.1.0"] {
        let files = files_of(release);
        let dir = files.path().display();
        for (line, code) in [
            (format!("serve --listen {own} --cluster {own} --data {dir}/first"), 2),
            (format!("server --listen {own} --data {dir}/first/server"), 2),
            (format!("node --listen {own} --server {other} --data {dir}/first/node"), 2),
            (format!("observe {other} --listen {own} --data {dir}/observer"), 2),
            (format!("backup {dir}/new --checkpoint {dir}/observer"), 3),
        ] {
            let args = line.split(' ').map(Into::into).collect();
            leaves_alone(files.path(), args, code, WAY_OUT).await;
        }
    }
}

#[test]
fn a_client_refuses_a_machine_of_1_x() {
    for protocol in [21u16, 22] {
        let address = free_address();
        let port = TcpListener::bind(&address).unwrap();
        // Those releases answer an unknown version with their own, and with the status 1.
        std::thread::spawn(move || {
            for mut stream in port.incoming().flatten() {
                let mut hello = [0; HELLO_BYTES];
                if stream.read_exact(&mut hello).is_ok() {
                    hello[8..10].copy_from_slice(&protocol.to_le_bytes());
                    hello[11] = 1;
                    drop(stream.write_all(&hello));
                }
            }
        });
        let dir = tempfile::tempdir().unwrap();
        let output = quorate(dir.path(), &["read", "k", "--server", &address]).output().unwrap();
        let said = stderr(&output);
        assert!(WAY_OUT.iter().all(|words| said.contains(words)), "{said}");
    }
}
