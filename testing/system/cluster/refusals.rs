//! Garbage on a port, and processes that must refuse to start. Neither disturbs the cluster.

use std::path::Path;

use quorate_client::DEFAULT_TIMEOUT;
use quorate_harness::{SHORT_TIMEOUT, assert_exit, exit_of};
use quorate_protocol::since::PROTOCOL_VERSION;
use quorate_transport::wire::hello::HELLO_BYTES;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::fixture::Cluster;
use super::load::{Load, SOME};
use crate::block_on;

/// The first bytes of a connection to a service.
pub(crate) fn hello(version: u16, service: u8) -> Vec<u8> {
    let mut bytes = b"QUORATE\n".to_vec();
    bytes.extend(version.to_le_bytes());
    bytes.push(service);
    bytes.resize(HELLO_BYTES, 0);
    bytes
}

/// Sends these bytes and waits until the other end closes the connection.
pub(crate) async fn expect_close(address: &str, what: &str, bytes: &[u8]) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    // The peer may close the connection before everything is sent.
    let _ = stream.write_all(bytes).await;
    let mut answer = Vec::new();
    let end = timeout(SHORT_TIMEOUT, stream.read_to_end(&mut answer)).await;
    assert!(end.is_ok(), "{address} keeps a connection that sent {what}");
}

#[test]
fn garbage_on_a_port_disturbs_nobody() {
    block_on(async {
        let cluster = Cluster::start(3).await;
        let load = Load::start(cluster.client().await, DEFAULT_TIMEOUT);
        load.progress(SOME).await;
        let mut addresses = vec![cluster.server_address.clone()];
        addresses.extend(cluster.up().iter().map(|node| cluster.address(*node).to_owned()));
        for address in &addresses {
            let noise: Vec<u8> =
                (0..4_096_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
            expect_close(address, "noise", &noise).await;
            expect_close(address, "a web request", b"GET / HTTP/1.1\r\n\r\n").await;
            expect_close(address, "another version", &hello(PROTOCOL_VERSION + 1, 6)).await;
            expect_close(address, "an unknown service", &hello(PROTOCOL_VERSION, 99)).await;
            for service in 1..=6 {
                let welcome = hello(PROTOCOL_VERSION, service);
                let huge = [&welcome[..], &[0xff; 64]].concat();
                expect_close(address, "a frame over the bound", &huge).await;
                let noise = [&welcome[..], &40u32.to_le_bytes(), &noise[..200]].concat();
                expect_close(address, "a frame of noise", &noise).await;
            }
        }
        // Half a hello, and then nothing: the connection times out.
        let half = &hello(PROTOCOL_VERSION, 6)[..HELLO_BYTES / 2];
        let closing = addresses.iter().map(|address| expect_close(address, "half a hello", half));
        futures::future::join_all(closing).await;
        load.progress(SOME).await;
        cluster.settled(&cluster.up()).await;
        load.finish_without_error().await;
        cluster.end();
    });
}

#[test]
fn a_node_of_another_cluster_is_refused_and_unharmed() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let other = Cluster::start(1).await;
        let members = cluster.up();
        let node = cluster.follower().await;
        let dir = cluster.nodes[&node].dir.clone();
        cluster.stop(node).await;
        let args = other.node_args(&dir, "127.0.0.1:0");
        assert_exit(&exit_of(args).await, 3, &["belongs to cluster", "address"]);
        // Passing a node's address as the server address does no harm either.
        let mut args = cluster.node_args(&dir, "127.0.0.1:0");
        args.iter_mut().filter(|arg| **arg == *cluster.server_address).for_each(|arg| {
            *arg = other.address(other.up()[0]).into();
        });
        assert_exit(&exit_of(args).await, 3, &["cannot register"]);
        cluster.restart(node).await;
        cluster.settled(&members).await;
        other.serves().await;
        other.end();
        cluster.end();
    });
}

#[test]
fn an_unusable_directory_is_reported_and_left_alone() {
    block_on(async {
        let mut cluster = Cluster::start(2).await;
        let members = cluster.up();
        let [first, second] = members[..] else { panic!("two nodes") };
        let dirs = [first, second].map(|node| cluster.nodes[&node].dir.clone());
        let node = |cluster: &Cluster, dir: &Path| cluster.node_args(dir, "127.0.0.1:0");

        assert_exit(&exit_of(node(&cluster, &dirs[0])).await, 2, &["in use", "directory"]);
        let mut server = cluster.server_args();
        // Use another port, so that the only conflict is the data directory.
        server[2] = "127.0.0.1:0".into();
        assert_exit(&exit_of(server).await, 2, &["in use", "--data"]);

        let foreign = cluster.path("thesis");
        std::fs::create_dir(&foreign).unwrap();
        std::fs::write(foreign.join("thesis.tex"), "precious").unwrap();
        let exit = exit_of(node(&cluster, &foreign)).await;
        assert_exit(&exit, 2, &["thesis.tex", "empty directory"]);
        assert_eq!(std::fs::read_dir(&foreign).unwrap().count(), 1);

        let within_a_file = foreign.join("thesis.tex/data");
        assert_exit(&exit_of(node(&cluster, &within_a_file)).await, 2, &["cannot use"]);
        // Use a directory below `/proc`, where not even root can write.
        assert_exit(&exit_of(node(&cluster, Path::new("/proc/quorate"))).await, 2, &["cannot use"]);

        // The identity file of another node. While that node runs, the directory would count as its copy.
        cluster.stop(second).await;
        cluster.stop(first).await;
        let mine = std::fs::read(dirs[1].join("node")).unwrap();
        std::fs::copy(dirs[0].join("node"), dirs[1].join("node")).unwrap();
        assert_exit(&exit_of(node(&cluster, &dirs[1])).await, 2, &["belongs to disk"]);
        std::fs::write(dirs[1].join("node"), mine).unwrap();
        cluster.restart(first).await;
        cluster.restart(second).await;
        cluster.settled(&members).await;
        cluster.end();
    });
}
