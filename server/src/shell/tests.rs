//! The shell over loopback.

use quorate_protocol::access::{Proof, Serial};
use quorate_protocol::entry_id::Promise;
use quorate_protocol::ids::Epoch;
use quorate_protocol::rpc::registry::SettingChange;
use quorate_transport::relay::Member;
use quorate_transport::relay::forward;
use quorate_transport::{Dial, Hello, Link};

use super::*;

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A server that is the only one of its registry, its port, and its address.
async fn open(dir: &std::path::Path) -> (Server, TcpListener, String) {
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = port.local_addr().unwrap().to_string();
    let config = Config {
        data: dir.to_owned(),
        alphanumeric: false,
        first_nodes: 1,
        address: address.clone(),
        servers: Vec::new(),
        tls: None,
        progress: ThreadProgress::default(),
        node_cluster: None,
        node: None,
        zone: None,
        relay: None,
        keeper: None,
        has_retired_data: false,
        is_trial: true,
        archive: None,
        is_called: Arc::default(),
    };
    (Server::open(&config).unwrap(), port, address)
}

#[tokio::test]
async fn a_server_whose_disk_thread_dies_stops() {
    let dir = tempfile::tempdir().unwrap();
    let (Server { start, known, config, .. }, port, _) = open(dir.path()).await;
    let listener = Listener::from_tcp(port, Service::OF_SERVER, known.clone(), DiskId::default());
    // The server writes its record as soon as it becomes the leader.
    let running = run(
        start,
        known,
        config,
        |_| panic!("the disk thread dies"),
        listener,
        std::future::pending(),
    );
    let error = tokio::time::timeout(TEST_TIMEOUT, running).await.unwrap().unwrap_err();
    assert!(matches!(error, Error::DiskThread), "{error}");
}

#[tokio::test]
async fn a_server_with_lost_state_says_so_and_stops() {
    let dir = tempfile::tempdir().unwrap();
    let (server, port, address) = open(dir.path()).await;
    let running = tokio::spawn(server.run(port, Box::pin(std::future::pending())));
    let link = Link::new(address, Service::Registry, KnownCluster::default());
    let view = Promise { epoch: Epoch(9), coordinator: NodeId(1) };
    let answer: RegistryResponse =
        link.call(RegistryRequest::Activate { view }, TEST_TIMEOUT).await.unwrap();
    assert_eq!(answer.error(), Some(&RegistryError::LostState { epoch: Epoch(9) }));
    let error = running.await.unwrap().unwrap_err();
    assert!(matches!(error, Error::Stopped(StopReason::LostState(_))), "{error}");
}

#[tokio::test]
async fn without_tls_a_relayed_caller_is_an_administrator_but_no_machine() {
    let dir = tempfile::tempdir().unwrap();
    let (mut server, port, address) = open(dir.path()).await;
    let (relay, work) = Relay::new(forward::Config {
        credentials: Credentials::machine(None),
        servers: vec![address.clone()],
        node: None,
        connections_max: 1,
    });
    server.config.relay = Some(relay);
    let hello = Hello::new(Service::Registry, server.start.new.cluster);
    tokio::spawn(work);
    tokio::spawn(server.run(port, Box::pin(std::future::pending())));
    let dial = move |address: String| async move {
        let address = &address;
        let credentials = &Credentials::default();
        let dial =
            Dial { address, hello, credentials, requires_cluster: true, timeout: TEST_TIMEOUT };
        Ok(dial.through(address, &Member::Listed(address.clone())).await.unwrap())
    };
    let dialer = Box::new(move || Box::pin(dial(address.clone())) as _);
    let link = Link::with_dialer("server".to_owned(), Service::Registry, dialer);
    let is_denied = async |request| {
        let answer: RegistryResponse = link.call(request, TEST_TIMEOUT).await.unwrap();
        matches!(answer.error(), Some(RegistryError::Denied { .. }))
    };
    assert!(is_denied(RegistryRequest::CheckIn { node: NodeId(1) }).await);
    let change = SettingChange { name: "key_bytes_max".to_owned(), value: "995B".to_owned() };
    assert!(!is_denied(RegistryRequest::Set { change }).await);
}

#[test]
fn with_tls_only_root_and_machines_give_orders() {
    let certificate = Proof::Certificate(Serial([1; 16]));
    let user = |name: &str| Principal::user(name.parse().unwrap(), certificate);
    let may =
        |who: &Principal| has_authority(Authority::Administrator, who, *who == Principal::Machine);
    assert!(may(&user("root")) && may(&Principal::Machine));
    assert!(!may(&user("alice")) && !may(&Principal::Unauthenticated));
    assert!(!has_authority(Authority::Machine, &user("root"), false));
}
