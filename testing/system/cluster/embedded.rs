//! Machines inside another program: their founding, and their relays.

use std::time::Duration;

use quorate_harness::{quorate_command, succeeds};
use quorate_machine::{Error, Machine};
use quorate_protocol::ids::{ClusterId, NodeId};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::view::node_beside;
use quorate_transport::relay::{Member, RelayedError};
use quorate_transport::{Credentials, Dial, Hello, KnownCluster, Link, Service};
use tokio::time::{sleep, timeout};

const DEADLINE: Duration = Duration::from_secs(60);

/// Retries until there is a result.
async fn eventually<T>(mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let trying = async {
        loop {
            match attempt().await {
                Some(result) => return result,
                None => sleep(Duration::from_millis(20)).await,
            }
        }
    };
    timeout(DEADLINE, trying).await.unwrap()
}

/// The cluster and the id of the node beside a server, once it has registered.
async fn identity(server: &str) -> (ClusterId, NodeId) {
    let link = Link::new(node_beside(server).unwrap(), Service::Kv, KnownCluster::default());
    eventually(async || match link.call(KvRequest::Status {}, DEADLINE).await {
        Ok(KvResponse::Status(status)) => status.cluster.zip(status.node),
        _ => None,
    })
    .await
}

/// Connects through a relay. Only the handshake is performed, so the message types do not matter.
async fn reach(relay: &str, hello: Hello, member: &Member) -> Result<(), RelayedError> {
    let credentials = &Credentials::default();
    let dial =
        Dial { address: "target", hello, credentials, requires_cluster: true, timeout: DEADLINE };
    dial.through::<KvRequest, KvResponse>(relay, member).await.map(drop)
}

#[tokio::test]
async fn each_port_relays_to_each_server_and_node_unless_that_is_turned_off() {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let address = |port: u16| format!("127.{}.{middle}.{low}:{port}", high | 0x80);
    let cluster = [7_200, 7_210, 7_220].map(address);
    let [first, closed, witness] = &cluster;
    let data = tempfile::tempdir().unwrap();
    let start = |at: &String| {
        let machine = Machine::new(at, data.path().join(at));
        let cluster = cluster.to_vec();
        Machine { cluster, relay: at != closed, witness: at == witness, ..machine }.start().unwrap()
    };
    let waiting = cluster.each_ref().map(start);
    let machines = std::thread::scope(|scope| {
        let init = scope.spawn(|| succeeds(&mut quorate_command(["init", first])));
        let machines = waiting.map(|machine| {
            let address = machine.address().to_owned();
            assert!(matches!(machine.wait(), Err(Error::Restart(_))));
            start(&address)
        });
        init.join().unwrap();
        machines
    });
    let (id, near) = identity(first).await;
    let (_, far) = identity(closed).await;
    let kv = Hello::new(Service::Kv, id);
    let registry = Hello::new(Service::Registry, id);
    let nodes = [near, far].map(|node| (kv, Member::Node(node)));
    let servers = cluster.clone().map(|at| (registry, Member::Listed(at)));
    for relay in [first, &node_beside(first).unwrap(), witness] {
        for (hello, member) in nodes.iter().chain(&servers) {
            eventually(async || reach(relay, *hello, member).await.ok()).await;
        }
    }
    reach(first, kv, &Member::Beside).await.unwrap();
    for port in [closed, &node_beside(closed).unwrap()] {
        let outcome = reach(port, kv, &Member::Node(near)).await;
        assert!(matches!(outcome, Err(RelayedError::NoRelay(_))), "{outcome:?}");
    }
    for machine in machines {
        machine.stop().unwrap();
    }
}
