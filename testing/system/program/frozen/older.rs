//! The way from the releases before 2.0.0-rc.2 is a backup. Their data directories and their processes are refused.
//!
//! The archives in `older/` were written by those releases. That of 1.0.0 also has a ledger, which the ledger's tests use.

use std::ffi::OsString;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;

use quorate_harness::{
    Fleet, assert_exit, exit_of, free_address, leaves_alone, run_ok, wait_until,
};
use quorate_transport::wire::hello::HELLO_BYTES;

use super::{KEYS, check_backup, check_limits, frozen_dir, unpack};

/// The words with which every refusal names the way out.
const WAY_OUT: &[&str] =
    &["an old release", "`quorate backup FILE`", "`quorate recover --from FILE`"];

fn words(line: &str) -> Vec<OsString> {
    line.split(' ').map(Into::into).collect()
}

fn files_of(release: &str) -> tempfile::TempDir {
    unpack(&frozen_dir().join(format!("older/{release}.tar.gz")))
}

#[test]
fn a_backup_of_1_0_is_restored() {
    // Release 1.0 did not save keys with a lease.
    check_backup(files_of("1.0.0").path(), &KEYS.replace("leased\tyes\n", ""));
}

#[test]
fn the_backups_of_1_1_and_of_rc_1_are_restored() {
    for release in ["1.1.0", "2.0.0-rc.1"] {
        let cluster = check_backup(files_of(release).path(), KEYS);
        check_limits(|words| run_ok(cluster.dir(), words));
    }
}

#[tokio::test]
async fn an_old_data_directory_is_refused_and_left_alone() {
    let [own, other] = [free_address(), free_address()];
    for release in ["1.0.0", "1.1.0", "2.0.0-rc.1"] {
        let files = files_of(release);
        let dir = files.path().display();
        for (line, code) in [
            (format!("serve --listen {own} --cluster {own} --data {dir}/first"), 2),
            (format!("serve --listen {own} --cluster {own} --data {dir}/first/server"), 2),
            (format!("server --listen {own} --data {dir}/first/server"), 2),
            (format!("node --listen {own} --server {other} --data {dir}/first/node"), 2),
            (format!("observe {other} --listen {own} --data {dir}/observer"), 2),
            (format!("backup {dir}/new --from {dir}/observer"), 3),
        ] {
            leaves_alone(files.path(), words(&line), code, WAY_OUT).await;
        }
    }
}

#[tokio::test]
async fn an_old_machine_without_its_registry_and_a_local_cluster_are_left_alone_too() {
    let files = files_of("1.1.0");
    let [machine, local] = ["first", "local"].map(|name| files.path().join(name));
    fs::remove_dir_all(machine.join("server")).unwrap();
    fs::create_dir_all(local.join("shard-2")).unwrap();
    fs::rename(files.path().join("second"), local.join("shard-2/node-1")).unwrap();
    let own = free_address();
    for line in [
        format!("serve --listen {own} --cluster {own} --data {}", machine.display()),
        format!("serve --listen {own} --cluster {own} --data {}/node", machine.display()),
        format!("up --nodes 3 --data {}", local.display()),
        format!("up restart 1 --data {}", local.display()),
    ] {
        leaves_alone(files.path(), words(&line), 2, WAY_OUT).await;
    }
}

/// Listens like a machine of an old release, which answers an unknown protocol version with its own and with the status 1.
fn old_machine(protocol: u16) -> String {
    let address = free_address();
    let port = TcpListener::bind(&address).unwrap();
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
    address
}

#[tokio::test]
async fn a_client_refuses_an_old_machine() {
    for protocol in [21, 22, 23] {
        let line = format!("read k --server {}", old_machine(protocol));
        assert_exit(&exit_of(words(&line)).await, 5, WAY_OUT);
    }
}

#[tokio::test]
async fn a_new_machine_refuses_to_join_old_machines() {
    let dir = tempfile::tempdir().unwrap();
    let own = free_address();
    let all = [own.clone(), old_machine(22), old_machine(22)].join(",");
    let line = format!("serve --listen {own} --cluster {all} --data {}", dir.path().display());
    assert_exit(&exit_of(words(&line)).await, 2, WAY_OUT);
}

#[test]
fn one_old_machine_does_not_keep_an_empty_machine_from_joining() {
    let mut fleet = Fleet::founded(3);
    fleet.addresses.push(old_machine(22));
    fleet.kill(2);
    fleet.wipe(2);
    fleet.start(2, 4, &[]);
    wait_until("it warns", || fleet.log(2).contains("runs an old release"));
    fleet.addresses.pop();
    wait_until("the machine has a node again", || {
        assert!(!fleet.has_ended(2), "{}", fleet.log(2));
        fleet.status()["members"].as_array().is_some_and(|all| all.contains(&4.into()))
    });
}
