//! The relay, over real sockets.

#![cfg(test)]

mod fixture;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::{FutureExt as _, SinkExt as _, StreamExt as _};
use quorate_protocol::access::Principal;
use quorate_protocol::ids::{ClusterId, NodeId};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::shard::Site;
use quorate_transport::admission::limits::RELAYED_CONNECTIONS_MAX;
use quorate_transport::admission::limits::relay::WAITING_MAX;
use quorate_transport::relay::forward::{Config, LOOKUP_PAUSE};
use quorate_transport::relay::{Member, RelayedError};
use quorate_transport::wire::hello::HELLO_BYTES;
use quorate_transport::wire::{Call, Reply};
use quorate_transport::{ConnectError, Credentials, Hello, Service};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use self::fixture::{Authority, Connection, HOME, OTHER, Process, TIMEOUT};

async fn node(authority: &Authority, cluster: ClusterId) -> Arc<Process> {
    Process::start(cluster, Service::OF_NODE, authority.machine()).await
}

async fn server(authority: &Authority, cluster: ClusterId) -> Arc<Process> {
    Process::start(cluster, Service::OF_SERVER, authority.machine()).await
}

/// A port that never answers.
async fn silent() -> (TcpListener, String) {
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = port.local_addr().unwrap().to_string();
    (port, address)
}

fn request(id: u64) -> Call<KvRequest> {
    Call::Request { id, deadline_ms: 20_000, body: KvRequest::Coordinator {} }
}

/// The address of the process at the other end.
async fn answerer(connection: &mut Connection) -> String {
    connection.send(request(0)).await.unwrap();
    match timeout(TIMEOUT, connection.next()).await.unwrap() {
        Some(Ok(Reply::Done { body: KvResponse::Coordinator(info), .. })) => {
            info.coordinator.unwrap().1
        }
        other => panic!("{other:?}"),
    }
}

async fn wait_until(mut condition: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !condition().await {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, waiting).await.unwrap();
}

/// Connects to the node beside a relay, and stops before the handshake with the target.
async fn raw_pipe(relay: &Process) -> TcpStream {
    let mut stream = TcpStream::connect(&relay.address).await.unwrap();
    let hello = Hello::new(Service::Relay, ClusterId(0)).to_bytes();
    let target = postcard::to_vec(&(HOME, Member::Beside)).unwrap();
    let length = u16::try_from(target.len()).unwrap().to_le_bytes();
    stream.write_all(&[&hello[..], &length, &target].concat()).await.unwrap();
    let mut answer = [0; HELLO_BYTES + 3];
    stream.read_exact(&mut answer).await.unwrap();
    assert_eq!(answer[HELLO_BYTES..], [1, 0, 0]);
    stream
}

#[tokio::test]
async fn servers_and_nodes_relay_to_nodes_that_have_just_joined_or_moved() {
    for authority in Authority::both() {
        let root = authority.root();
        for relay in [server(&authority, HOME).await, node(&authority, HOME).await] {
            for _ in 0..2 {
                let target = node(&authority, HOME).await;
                let member = relay.add(&target.address);
                target.nodes.lock().clone_from(&relay.nodes.lock());
                let reach = || relay.relay(&root, (HOME, &member), Service::Kv);
                assert_eq!(answerer(&mut reach().await.unwrap()).await, target.address);
                let owner = root.tls.as_ref().map_or(Principal::Unknown, |tls| tls.owner());
                assert_eq!(*target.relayed.lock(), [owner]);

                let moved = node(&authority, HOME).await;
                target.cluster.set_id(OTHER);
                relay.nodes.lock().last_mut().unwrap().1.clone_from(&moved.address);
                wait_until(async || reach().await.is_ok()).await;
                assert_eq!(answerer(&mut reach().await.unwrap()).await, moved.address);
            }
        }
    }
}

#[tokio::test]
async fn a_server_alone_relays_to_the_servers_and_nodes_of_another_shard() {
    let authority = Authority::new(true);
    let relay = server(&authority, HOME).await;
    let own_node = node(&authority, HOME).await;
    let far_server = server(&authority, OTHER).await;
    let far_node = node(&authority, OTHER).await;
    // Hung processes must not delay the lookup.
    let (_port, hanging) = silent().await;
    relay.add(&hanging);
    relay.add(&own_node.address);
    let member = far_server.add(&far_node.address);
    let public = format!("{}.example:1", NodeId(1));
    let addresses = vec![hanging, far_server.address.clone()];
    own_node.sites.lock().push(Site { cluster: OTHER, addresses });

    let root = authority.root();
    for member in [member, Member::Listed(public)] {
        let mut connection = relay.relay(&root, (OTHER, &member), Service::Kv).await.unwrap();
        assert_eq!(answerer(&mut connection).await, far_node.address);
    }
    let listed = Member::Listed(far_server.address.clone());
    relay.relay(&root, (OTHER, &listed), Service::Registry).await.unwrap();
}

#[tokio::test]
async fn a_name_from_a_client_is_never_dialed_and_lookups_are_bounded() {
    let authority = Authority::new(false);
    let relay = server(&authority, HOME).await;
    let (foreign, address) = silent().await;
    let root = authority.root();
    let member = Member::Listed(address);
    let began = Instant::now();
    let attempts = (1..=50).map(|id| relay.relay(&root, (ClusterId(id), &member), Service::Kv));
    for outcome in join_all(attempts).await {
        assert!(matches!(outcome, Err(RelayedError::Relay(_))), "{outcome:?}");
    }
    assert!(foreign.accept().now_or_never().is_none());
    let lookups = relay.direct.load(Ordering::Relaxed) as u128;
    assert!(lookups <= 1 + began.elapsed().as_millis() / LOOKUP_PAUSE.as_millis(), "{lookups}");
}

#[tokio::test]
async fn only_a_machine_of_the_named_cluster_is_a_target() {
    for authority in Authority::both() {
        let relay = server(&authority, HOME).await;
        let mut impostors = vec![
            node(&authority, OTHER).await,
            node(&authority, ClusterId(0)).await,
            Process::start(HOME, Service::OF_OBSERVER, authority.observer()).await,
        ];
        if authority.observer().tls.is_some() {
            impostors.push(Process::start(HOME, Service::OF_NODE, authority.observer()).await);
        }
        let members: Vec<_> = impostors.iter().map(|it| relay.add(&it.address)).collect();
        for (impostor, member) in impostors.iter().zip(&members) {
            let outcome = relay.relay(&authority.root(), (HOME, member), Service::Kv).await;
            assert!(outcome.as_ref().is_err_and(RelayedError::is_about_target), "{outcome:?}");
            assert!(impostor.relayed.lock().is_empty());
        }
    }
}

#[tokio::test]
async fn the_client_itself_refuses_an_observer_certificate_behind_a_relay() {
    let authority = Authority::new(true);
    let observer = Process::start(HOME, Service::OF_NODE, authority.observer()).await;
    let (port, address) = silent().await;
    let relay = node(&authority, HOME).await;
    let member = relay.add(&address);
    // The relay's own handshake reaches a machine, but the client's handshake reaches the observer.
    let machine = relay.address.clone();
    let impostor = observer.address.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = port.accept().await {
            tokio::spawn(switch_at_second_handshake(stream, machine.clone(), impostor.clone()));
        }
    });
    let outcome = relay.relay(&authority.root(), (HOME, &member), Service::Kv).await;
    let is_refused = matches!(outcome, Err(RelayedError::EndToEnd(ConnectError::NotServed { .. })));
    assert!(is_refused, "{outcome:?}");
}

/// Forwards a connection to `first`, and switches to `second` when the client starts its second TLS handshake.
async fn switch_at_second_handshake(
    mut stream: TcpStream,
    first: String,
    second: String,
) -> std::io::Result<()> {
    const TLS_HANDSHAKE: u8 = 22;
    let mut upstream = TcpStream::connect(first).await?;
    let mut up = [0; 8_192];
    let mut down = [0; 8_192];
    let mut handshakes = 0;
    loop {
        tokio::select! {
            Ok(read @ 1..) = stream.read(&mut up) => {
                handshakes += usize::from(up[0] == TLS_HANDSHAKE);
                if up[0] == TLS_HANDSHAKE && handshakes == 2 {
                    upstream = TcpStream::connect(&second).await?;
                }
                upstream.write_all(&up[..read]).await?;
            }
            Ok(read @ 1..) = upstream.read(&mut down) => stream.write_all(&down[..read]).await?,
            else => return Ok(()),
        }
    }
}

#[tokio::test]
async fn a_relayed_connection_gets_no_peer_service_and_no_second_hop() {
    for authority in Authority::both() {
        let relay = server(&authority, HOME).await;
        let target = node(&authority, HOME).await;
        let targets = [relay.add(&target.address), Member::Listed(relay.address.clone())];
        for (member, served) in targets.iter().zip([Service::Kv, Service::Registry]) {
            for service in Service::ALL {
                // The hellos of these two services need a request: see below.
                if matches!(service, Service::Relay | Service::Relayed) {
                    continue;
                }
                match relay.relay(&authority.root(), (HOME, member), service).await {
                    Ok(_) => assert_eq!(service, served),
                    Err(RelayedError::EndToEnd(ConnectError::NotServed { .. })) => {
                        assert_ne!(service, served);
                    }
                    Err(error) => panic!("{service}: {error}"),
                }
            }
        }
    }
    let relay = node(&Authority::new(false), HOME).await;
    let address: std::net::SocketAddr = relay.address.parse().unwrap();
    let requests = [
        (Service::Relay, postcard::to_vec(&(HOME, Member::Beside)).unwrap()),
        (Service::Relayed, postcard::to_vec(&(address, 64_usize)).unwrap()),
    ];
    for (service, request) in requests {
        let mut pipe = raw_pipe(&relay).await;
        let hello = Hello::new(service, HOME).to_bytes();
        let length = u16::try_from(request.len()).unwrap().to_le_bytes();
        pipe.write_all(&[&hello[..], &length, &request].concat()).await.unwrap();
        let mut answer = [0; HELLO_BYTES];
        pipe.read_exact(&mut answer).await.unwrap();
        assert_eq!(answer[11], 3, "{service} is not served");
    }
}

#[tokio::test]
async fn machines_and_observers_are_refused_through_a_relay() {
    for authority in Authority::both() {
        let relay = node(&authority, HOME).await;
        let mut refused = vec![authority.machine(), authority.observer()];
        let by_certificate = refused.iter().filter(|it| it.tls.is_some());
        let unclaimed = by_certificate.map(|it| Credentials { is_machine: false, ..it.clone() });
        refused.extend(unclaimed.collect::<Vec<_>>());
        for credentials in refused {
            let outcome = relay.relay(&credentials, (HOME, &Member::Beside), Service::Kv).await;
            let Err(RelayedError::EndToEnd(error)) = outcome else { panic!("{outcome:?}") };
            assert!(error.to_string().contains("use a user's certificate"), "{error}");
        }
        assert!(relay.relayed.lock().is_empty());
    }
}

#[tokio::test]
async fn observers_and_machines_without_a_relay_say_that_they_do_not_relay() {
    for authority in Authority::both() {
        let observer = Process::start(HOME, Service::OF_OBSERVER, authority.observer()).await;
        let off = Process::start_with(HOME, Service::OF_NODE, authority.machine(), |_| None).await;
        for process in [observer, off] {
            let target = (HOME, &Member::Beside);
            let outcome = process.relay(&authority.root(), target, Service::Kv).await;
            assert!(matches!(outcome, Err(RelayedError::NoRelay(_))), "{outcome:?}");
        }
    }
}

/// Returns a relay with capacity for one connection, and its target.
async fn small_relay(authority: &Authority) -> (Arc<Process>, Arc<Process>, Member) {
    let configure = |config| Some(Config { connections_max: 1, ..config });
    let relay = Process::start_with(HOME, Service::OF_SERVER, authority.machine(), configure).await;
    let target = node(authority, HOME).await;
    let member = relay.add(&target.address);
    target.nodes.lock().clone_from(&relay.nodes.lock());
    (relay, target, member)
}

#[tokio::test]
async fn a_full_relay_evicts_nobody_and_a_client_that_closes_makes_room() {
    let authority = Authority::new(false);
    let (relay, target, member) = small_relay(&authority).await;
    let root = authority.root();
    let reach = || relay.relay(&root, (HOME, &member), Service::Kv);
    let mut first = reach().await.unwrap();
    assert!(matches!(reach().await, Err(RelayedError::Busy(_))));
    assert_eq!(answerer(&mut first).await, target.address);
    drop(first);
    wait_until(async || reach().await.is_ok()).await;
}

#[tokio::test]
async fn clients_without_a_login_cannot_fill_a_small_relay() {
    const ROOM: usize = 32;
    let authority = Authority::new(false);
    let configure = |config| Some(Config { connections_max: ROOM, ..config });
    let relay = Process::start_with(HOME, Service::OF_NODE, authority.machine(), configure).await;
    let anybody = authority.root();
    let mut held = Vec::new();
    let mut stalled = Vec::new();
    for _ in 0..2 * ROOM {
        held.push(relay.relay(&anybody, (HOME, &Member::Beside), Service::Kv).await.unwrap());
        stalled.push(raw_pipe(&relay).await);
    }
}

#[tokio::test]
async fn one_user_cannot_fill_a_small_relay() {
    const ROOM: usize = 64;
    let authority = Authority::new(true);
    let configure = |config| Some(Config { connections_max: ROOM, ..config });
    let relay = Process::start_with(HOME, Service::OF_SERVER, authority.machine(), configure).await;
    let targets = join_all([(); 3].map(|()| node(&authority, HOME))).await;
    let members: Vec<_> = targets.iter().map(|target| relay.add(&target.address)).collect();
    let greedy = authority.user("ann");
    let modest = authority.user("bob");
    let mut early = relay.relay(&modest, (HOME, &members[0]), Service::Kv).await.unwrap();
    let mut held = Vec::new();
    for member in members.iter().flat_map(|member| [member; ROOM / 2]) {
        held.extend(relay.relay(&greedy, (HOME, member), Service::Kv).await);
    }
    assert_eq!(answerer(&mut early).await, targets[0].address);
    for (target, member) in targets.iter().zip(&members) {
        let mut late = relay.relay(&modest, (HOME, member), Service::Kv).await.unwrap();
        assert_eq!(answerer(&mut late).await, target.address);
    }
}

#[tokio::test]
async fn only_so_many_clients_wait_for_a_silent_target() {
    let authority = Authority::new(false);
    let relay = server(&authority, HOME).await;
    let (_port, address) = silent().await;
    let member = relay.add(&address);
    let root = authority.root();
    let attempts = (0..=WAITING_MAX).map(|_| relay.relay(&root, (HOME, &member), Service::Kv));
    let outcomes = join_all(attempts).await;
    let refused = outcomes.iter().filter(|it| matches!(it, Err(RelayedError::Busy(_))));
    assert_eq!(refused.count(), 1, "{outcomes:?}");
}

#[tokio::test]
async fn revoking_at_the_target_ends_a_relayed_connection_even_if_its_client_does_not_read() {
    let authority = Authority::new(true);
    let (relay, target, member) = small_relay(&authority).await;
    let thief = authority.root();
    let mut unread = relay.relay(&thief, (HOME, &member), Service::Kv).await.unwrap();
    // More answers than the sockets can buffer.
    target.nodes.lock().push((NodeId(9), "x".repeat(100_000)));
    for id in 0..400 {
        unread.send(request(id)).await.unwrap();
    }
    let root = authority.root();
    let reach = || relay.relay(&root, (HOME, &member), Service::Kv);
    for _ in 0..20 {
        assert!(matches!(reach().await, Err(RelayedError::Busy(_))));
    }
    let serial = thief.tls.unwrap().serial().unwrap();
    target.cluster.credentials().tls.as_ref().unwrap().revoke(&[serial]);
    wait_until(async || reach().await.is_ok()).await;
}

#[tokio::test]
async fn an_attempt_to_reach_a_silent_target_ends_when_the_client_hangs_up() {
    let authority = Authority::new(false);
    let relay = server(&authority, HOME).await;
    let (port, address) = silent().await;
    let member = relay.add(&address);
    let root = authority.root();
    let relayed = async {
        loop {
            let mut stream = port.accept().await.unwrap().0;
            let mut hello = [0; HELLO_BYTES];
            stream.read_exact(&mut hello).await.unwrap();
            if hello[10] == Service::Relayed as u8 {
                return stream;
            }
        }
    };
    let mut stream = tokio::select! {
        outcome = relay.relay(&root, (HOME, &member), Service::Kv) => panic!("{outcome:?}"),
        stream = relayed => stream,
    };
    // The connection must close before the relay's own timeout, which is twice as long as this one.
    timeout(Duration::from_secs(1), stream.read_to_end(&mut Vec::new())).await.unwrap().unwrap();
}

#[tokio::test]
async fn clients_that_hold_connections_or_handshakes_lock_nobody_out() {
    let authority = Authority::new(false);
    let relay = node(&authority, HOME).await;
    let anybody = authority.root();
    let reach = || relay.relay(&anybody, (HOME, &Member::Beside), Service::Kv);
    let mut held = Vec::new();
    for _ in 0..RELAYED_CONNECTIONS_MAX {
        held.push(reach().await.unwrap());
    }
    let began = Instant::now();
    let mut direct = TcpStream::connect(&relay.address).await.unwrap();
    let mut stalled = Vec::new();
    for _ in 0..=RELAYED_CONNECTIONS_MAX / 2 {
        stalled.push(raw_pipe(&relay).await);
    }
    assert_eq!(answerer(&mut reach().await.unwrap()).await, relay.address);

    direct.write_all(&Hello::new(Service::Kv, HOME).to_bytes()).await.unwrap();
    let answered = direct.read_exact(&mut [0; HELLO_BYTES]).await;
    // On a slow machine, the direct handshake may have timed out.
    assert!(answered.is_ok() || began.elapsed() > Duration::from_secs(3));
}
