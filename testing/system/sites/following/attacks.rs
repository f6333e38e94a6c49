//! Attacks by a thief who has stolen an observer's key and uses a custom client.

use std::sync::Arc;
use std::time::Duration;

use quorate_client::Client;
use quorate_client::router::Credentials;
use quorate_harness::{TIMEOUT, free_address, free_pair};
use quorate_protocol::access::{AccessChange, Author, Name, Principal, Proof, Via};
use quorate_protocol::command::{Command, Txn};
use quorate_protocol::entry_id::Promise;
use quorate_protocol::ids::{DiskId, Epoch, NodeId, Revision};
use quorate_protocol::rpc::kv::{
    Change, ChangeReply, KvRequest, KvResponse, ObserverReport, Read, Refused,
};
use quorate_protocol::rpc::registry::{
    AdminCommand, RegisterRequest, RegistryRequest, RegistryResponse, Report, SettingChange,
};
use quorate_protocol::rpc::source::{SourceRequest, SourceResponse};
use quorate_transport::tls::{MACHINE_NAME, read_certificate};
use quorate_transport::{
    CallError, ConnectError, Hello, KnownCluster, Link, Listener, Service, connect,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::secured::{Secured, assert_fails};

pub(super) struct Thief<'a> {
    secured: &'a Secured,
    source: Link<SourceRequest, SourceResponse>,
    kv: Link<KvRequest, KvResponse>,
    /// A regular client, for reads and to create tokens.
    pub(super) client: Client,
}

/// Returns credentials that use the stolen key and claim to be a machine.
fn stolen(secured: &Secured) -> KnownCluster {
    KnownCluster::with_credentials(Credentials::machine(secured.credentials("observer").tls))
}

impl<'a> Thief<'a> {
    pub(super) async fn of(secured: &'a Secured) -> Self {
        let client =
            quorate_harness::connect_as([secured.server()], secured.credentials("observer")).await;
        Self {
            secured,
            source: Link::new(secured.node(), Service::Source, stolen(secured)),
            kv: Link::new(secured.node(), Service::Kv, stolen(secured)),
            client: client.unwrap(),
        }
    }

    /// Builds the principal of a user from the serial of the user's certificate. A real thief could do this too,
    /// because serials are not secret.
    pub(super) fn user(&self, name: &str) -> Principal {
        let path = self.secured.certificates().join(name).join("cert.pem");
        Principal::user(
            name.parse().unwrap(),
            Proof::Certificate(read_certificate(&path).unwrap().1),
        )
    }

    pub(super) async fn forward(&self, who: Principal, via: Via, change: Change) -> KvResponse {
        let request = Box::new(KvRequest::Change { change, user: Some(Principal::Machine) });
        let request = SourceRequest::Forward { author: Author { who, via }, request };
        match self.source.call(request, TIMEOUT).await.unwrap() {
            SourceResponse::Forward(response) => *response,
            other => panic!("{other:?}"),
        }
    }

    pub(super) async fn change(&self, command: Command) -> Change {
        Change::new((&self.client.router().token(TIMEOUT).await.unwrap()).into(), command)
    }

    /// Sends a command on behalf of `who` in every way that the protocol allows, and asserts that each attempt is
    /// denied.
    async fn assert_denied(&self, who: &Principal, command: &Command) {
        let mut answers = Vec::new();
        for via in [Via::Direct, Via::Gateway, Via::Observer, Via::ObserverGateway] {
            answers.push(self.forward(who.clone(), via, self.change(command.clone()).await).await);
        }
        let change = self.change(command.clone()).await;
        let user = Some(who.clone());
        answers.push(self.kv.call(KvRequest::Change { change, user }, TIMEOUT).await.unwrap());
        for answer in answers {
            let is_denied = matches!(answer.refused(), Some(Refused::Denied(_)));
            assert!(is_denied, "{who}, {command:?}: {answer:?}");
        }
    }
}

fn administration() -> [Command; 4] {
    let user: Name = "mallory".parse().unwrap();
    [
        Command::Access(vec![AccessChange::AddUser { user, password: None }]),
        Command::Access(vec![AccessChange::Switch { on: false }]),
        Command::RaiseVersion { to: 1 },
        Command::SkipTo { revision: Revision(1 << 40) },
    ]
}

#[tokio::test]
async fn an_observers_certificate_is_not_that_of_a_machine() {
    let secured = Secured::start(&[]);
    let thief = Thief::of(&secured).await;
    let status = thief.kv.call(KvRequest::Status {}, TIMEOUT).await.unwrap();
    let KvResponse::Status(status) = status else { panic!("no status") };
    let node = secured.node();
    let cluster = status.cluster.unwrap();
    let peers = [Service::Heartbeat, Service::Replica, Service::Appoint, Service::Bulk];
    let peers =
        peers.map(|service| (&*node, Hello::new(service, cluster).with_disk(status.disk_id)));
    for (address, hello) in
        [(secured.server(), Hello::new(Service::RegistryMember, cluster))].into_iter().chain(peers)
    {
        let dialed =
            connect::<KvRequest, KvResponse>(address, hello, &stolen(&secured), TIMEOUT).await;
        let error = dialed.map(drop).unwrap_err();
        assert!(error.to_string().contains("only to machines"), "{error}");
    }

    let registry =
        Link::<_, RegistryResponse>::new(secured.server(), Service::Registry, stolen(&secured));
    let view = Promise { epoch: status.promised.epoch, coordinator: NodeId(1) };
    let address = free_address();
    let report = Report { epoch: Epoch(1), reporter: NodeId(1), vote: NodeId(1) };
    let change = SettingChange { name: "key_bytes_max".to_owned(), value: "991B".to_owned() };
    for request in [
        RegistryRequest::Register {
            registering: RegisterRequest { address, ..Default::default() },
        },
        RegistryRequest::ReportCoordinator { report },
        RegistryRequest::Activate { view },
        RegistryRequest::Set { change },
        RegistryRequest::Admin { command: AdminCommand::DrainNode { node: NodeId(1), to: None } },
    ] {
        let answer = format!("{:?}", registry.call(request, TIMEOUT).await.unwrap());
        assert!(answer.contains("Err(Denied"), "{answer}");
    }

    // The thief cannot report on behalf of a node, and a user cannot follow the cluster as an observer.
    let check_in = |observer| SourceRequest::CheckIn {
        report: ObserverReport { observer, ..Default::default() },
    };
    let answer = thief.source.call(check_in(NodeId(1)), TIMEOUT).await.unwrap();
    assert!(matches!(answer, SourceResponse::CheckIn(Err(Refused::Invalid { .. }))), "{answer:?}");
    for user in ["alice", "root"] {
        let known = KnownCluster::with_credentials(secured.credentials(user));
        let source = Link::<_, SourceResponse>::new(&node, Service::Source, known);
        let open = SourceRequest::Open { observer: NodeId::of_observer(DiskId(1)) };
        let error = source.call(open, TIMEOUT).await.unwrap_err();
        assert!(error.to_string().contains("allows only observers to follow it"), "{error}");
    }

    // Even with access control off, the thief can change only keys.
    for command in administration() {
        for who in [Principal::Machine, Principal::Unknown, thief.user("root")] {
            thief.assert_denied(&who, &command).await;
        }
    }
}

#[tokio::test]
async fn no_machine_takes_an_observer_for_a_node_or_a_server() {
    let secured = Secured::start(&[]);
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = port.local_addr().unwrap().to_string();
    let impostor = stolen(&secured);
    let mut listener = Listener::from_tcp(port, &Service::ALL, impostor, DiskId(1));
    tokio::spawn(async move {
        loop {
            drop(listener.accept().await);
        }
    });
    let dial = async |credentials, service| {
        let known = KnownCluster::with_credentials(credentials);
        let hello = Hello::new(service, Default::default());
        connect::<KvRequest, KvResponse>(&address, hello, &known, TIMEOUT).await.map(drop)
    };
    for service in Service::ALL {
        let dialed = dial(Credentials::machine(secured.credentials("machine").tls), service).await;
        assert!(matches!(dialed, Err(ConnectError::NotServed { .. })), "{service}: {dialed:?}");
    }
    for (who, service) in [("root", Service::Registry), ("observer", Service::Source)] {
        let dialed = dial(secured.credentials(who), service).await;
        assert!(matches!(dialed, Err(ConnectError::NotServed { .. })), "{service}: {dialed:?}");
    }
    dial(secured.credentials("alice"), Service::Kv).await.unwrap();
}

/// Calls the JSON gateway of an etcd port with TLS. Returns the whole answer.
async fn post(secured: &Secured, port: u16, who: &str, path: &str, body: &str) -> String {
    let certificates = secured.certificates();
    let mut authority = RootCertStore::empty();
    authority.add(CertificateDer::from_pem_file(certificates.join("ca.pem")).unwrap()).unwrap();
    let chain =
        vec![CertificateDer::from_pem_file(certificates.join(who).join("cert.pem")).unwrap()];
    let key = PrivateKeyDer::from_pem_file(certificates.join(who).join("key.pem")).unwrap();
    #[expect(deprecated, reason = "there is only one provider")]
    let config = ClientConfig::builder().with_root_certificates(authority);
    let connector = TlsConnector::from(Arc::new(config.with_client_auth_cert(chain, key).unwrap()));
    let socket = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let mut stream = connector.connect(MACHINE_NAME.try_into().unwrap(), socket).await.unwrap();
    let head =
        format!("POST /v3/{path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {}", body.len());
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer).await;
    String::from_utf8(answer).unwrap()
}

#[tokio::test]
async fn an_observers_key_acts_for_no_administrator_and_uses_no_others_token() {
    let etcd = free_pair();
    // A port on 127.0.0.1 does not use TLS. In its IPv4-mapped form, the address is treated like any non-loopback
    // address.
    let secured = Secured::start(&["--etcd", &format!("[::ffff:127.0.0.1]:{etcd}")]);
    secured.add_users();
    let thief = Thief::of(&secured).await;
    let put = |key: &str| Command::Txn(Txn::put(key, "stolen"));
    let layer = Command::Layer { txn: Txn::put("secret", "stolen"), needs_room: false };
    let others = [put("secret"), layer, Command::Compact { revision: Revision(2) }];
    let root = thief.user("root");
    let alice = thief.user("alice");
    let made_up = Principal::user(Name::observer(), Proof::Password(Revision(0)));
    let nobodies = [Principal::Machine, Principal::Observer, Principal::Unknown, made_up];
    for who in [root.clone(), thief.user("admin"), alice.clone()].iter().chain(&nobodies) {
        for command in administration().iter().chain(&others) {
            thief.assert_denied(who, command).await;
        }
    }
    assert_eq!(secured.run("root", "read secret").status.code(), Some(1));
    assert_fails(&secured.run("observer", "user remove alice"), "an observer may not");

    // A machine's etcd port calls the registry on behalf of administrators. It must not do so for an observer.
    for (path, body) in [
        ("cluster/member/remove", r#"{"ID":7}"#),
        ("maintenance/transfer-leadership", r#"{"targetID":1}"#),
    ] {
        let audited = || {
            secured
                .fleet
                .log(0)
                .matches("may not run an operation that requires the root role")
                .count()
        };
        let before = audited();
        let answer = post(&secured, etcd, "observer", path, body).await;
        assert!(answer.contains("permission denied"), "{path}: {answer}");
        quorate_harness::wait_until("the refusal is in the audit log", || audited() > before);
        let answer = post(&secured, etcd, "root", path, body).await;
        assert!(answer.starts_with("HTTP") && !answer.contains("denied"), "{path}: {answer}");
    }

    // The thief can write as an ordinary user. It must not be able to use another client's token, which would reveal
    // that client's responses or end its session.
    let answer =
        thief.forward(alice.clone(), Via::Direct, thief.change(put("alice/a")).await).await;
    assert!(matches!(answer, KvResponse::Change(ChangeReply::Applied { .. })), "{answer:?}");
    for (owner, key) in [("root", "secret"), ("machine", "secret"), ("bob", "bob/a")] {
        let client = quorate_harness::connect_as([secured.server()], secured.credentials(owner))
            .await
            .unwrap();
        let token = client.router().token(TIMEOUT).await.unwrap();
        let options = quorate_client::router::ChangeOptions::default().token(token.clone());
        let token = (&token).into();
        client.router().txn_with(Txn::put(key, "v"), options).await.unwrap();
        for via in [Via::Direct, Via::Gateway] {
            let answer =
                thief.forward(alice.clone(), via, Change::new(token, put("alice/a"))).await;
            assert!(matches!(answer.refused(), Some(Refused::Denied(_))), "{owner}: {answer:?}");
        }
    }

    // The machine accepts forwarded calls only if they are meant for the coordinator, which a stale read is not.
    let read = Box::new(KvRequest::Read { read: Read::stale(Txn::get("secret")), user: None });
    let forward = SourceRequest::Forward { author: Author::MACHINE, request: read };
    thief.source.call(forward, TIMEOUT).await.unwrap_err();
    assert_eq!(secured.administer("read secret"), "v\n");
}

#[tokio::test]
async fn revoking_an_observers_certificate_ends_its_open_connections() {
    let secured = Secured::start(&[]);
    let thief = Thief::of(&secured).await;
    thief.source.call(SourceRequest::Confirm {}, TIMEOUT).await.unwrap();
    secured.administer("certs revoke quorate-certs/observer");
    let refused = async {
        let revoked = Err(CallError::Rejected(ConnectError::Revoked));
        while thief.source.call(SourceRequest::Confirm {}, TIMEOUT).await.map(drop) != revoked {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, refused).await.expect("it is refused");
    assert_fails(&secured.run("observer", "read k"), "revoked");
}
