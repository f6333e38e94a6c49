//! Fake servers and nodes on real sockets, which answer the lookups of a relay.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_protocol::access::Principal;
use quorate_protocol::ids::{ClusterId, DiskId, Epoch, NodeId, ShardId};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::rpc::registry::{
    CoordinatorInfo, RegistryRequest, RegistryResponse, ServerStatus,
};
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::shard::Site;
use quorate_protocol::view::Registration;
use quorate_transport::relay::forward::{Config, Relay};
use quorate_transport::relay::{Member, RelayedError};
use quorate_transport::sync::Mutex;
use quorate_transport::tls::{
    AUTHORITY, CERTIFICATE, KEY, MACHINE_NAME, OBSERVER_NAME, USER_SUFFIX,
};
use quorate_transport::{
    Accepted, ClientConnection, Credentials, Dial, Hello, KnownCluster, Listener, Service, Tls,
    serve_channel,
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;
use tokio::net::TcpListener;

pub(crate) const HOME: ClusterId = ClusterId(1);
pub(crate) const OTHER: ClusterId = ClusterId(2);
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) type Connection = ClientConnection<KvRequest, KvResponse>;

/// Issues credentials, with or without TLS.
pub(crate) struct Authority {
    issuer: Option<CertifiedIssuer<'static, KeyPair>>,
    directory: TempDir,
}

impl Authority {
    pub(crate) fn new(has_tls: bool) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "authority");
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        Self { issuer: has_tls.then_some(issuer), directory: tempfile::tempdir().unwrap() }
    }

    pub(crate) fn both() -> [Self; 2] {
        [false, true].map(Self::new)
    }

    fn issue(&self, names: &[&str]) -> Option<Arc<Tls>> {
        let issuer = self.issuer.as_ref()?;
        let key = KeyPair::generate().unwrap();
        let names: Vec<_> = names.iter().map(ToString::to_string).collect();
        let certificate = CertificateParams::new(names).unwrap().signed_by(&key, issuer).unwrap();
        let path = tempfile::tempdir_in(&self.directory).unwrap().keep();
        fs::write(path.join(AUTHORITY), issuer.pem()).unwrap();
        fs::write(path.join(CERTIFICATE), certificate.pem()).unwrap();
        fs::write(path.join(KEY), key.serialize_pem()).unwrap();
        fs::set_permissions(path.join(KEY), fs::Permissions::from_mode(0o600)).unwrap();
        Some(Tls::open(&path).unwrap())
    }

    pub(crate) fn machine(&self) -> Credentials {
        Credentials::machine(self.issue(&[MACHINE_NAME]))
    }

    pub(crate) fn observer(&self) -> Credentials {
        Credentials::machine(self.issue(&[MACHINE_NAME, OBSERVER_NAME]))
    }

    pub(crate) fn root(&self) -> Credentials {
        self.user("root")
    }

    pub(crate) fn user(&self, name: &str) -> Credentials {
        Credentials {
            tls: self.issue(&[&format!("{name}{USER_SUFFIX}")]),
            ..Credentials::default()
        }
    }
}

/// A fake server or node. Tests set the nodes and shards that it reports.
pub(crate) struct Process {
    pub(crate) address: String,
    pub(crate) cluster: KnownCluster,
    pub(crate) nodes: Mutex<Vec<(NodeId, String)>>,
    pub(crate) sites: Mutex<Vec<Site>>,
    /// The identity of each relayed client so far.
    pub(crate) relayed: Mutex<Vec<Principal>>,
    /// The number of direct connections so far.
    pub(crate) direct: AtomicUsize,
}

impl Process {
    /// Starts a process with a relay that knows only the process itself.
    pub(crate) async fn start(
        id: ClusterId,
        served: &'static [Service],
        credentials: Credentials,
    ) -> Arc<Self> {
        Self::start_with(id, served, credentials, Some).await
    }

    pub(crate) async fn start_with(
        id: ClusterId,
        served: &'static [Service],
        credentials: Credentials,
        configure: impl FnOnce(Config) -> Option<Config>,
    ) -> Arc<Self> {
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = port.local_addr().unwrap().to_string();
        let cluster = KnownCluster::with_credentials(credentials.clone());
        cluster.set_id(id);
        let is_server = served == Service::OF_SERVER;
        let config = configure(Config {
            credentials,
            servers: is_server.then(|| address.clone()).into_iter().collect(),
            node: (!is_server).then(|| address.clone()),
            connections_max: 10_000,
        });
        let (relay, work) = config.map(Relay::new).unzip();
        work.map(tokio::spawn);
        let mut listener =
            Listener::from_tcp(port, served, cluster.clone(), DiskId::default()).with_relay(relay);
        let process = Arc::new(Self {
            address,
            cluster,
            nodes: Mutex::default(),
            sites: Mutex::default(),
            relayed: Mutex::default(),
            direct: AtomicUsize::new(0),
        });
        let serving = Arc::clone(&process);
        tokio::spawn(async move {
            loop {
                if let Ok(accepted) = listener.accept().await {
                    tokio::spawn(Arc::clone(&serving).serve(accepted));
                }
            }
        });
        process
    }

    /// Registers a node at this address.
    pub(crate) fn add(&self, address: &str) -> Member {
        let mut nodes = self.nodes.lock();
        let node = NodeId((nodes.len() + 1).try_into().unwrap());
        nodes.push((node, address.to_owned()));
        Member::Node(node)
    }

    async fn serve(self: Arc<Self>, accepted: Accepted) {
        if accepted.is_relayed() {
            self.relayed.lock().push(accepted.peer().clone());
        } else {
            self.direct.fetch_add(1, Ordering::Relaxed);
        }
        let _ = if accepted.service() == Service::Registry {
            let connection = accepted.into_connection::<RegistryRequest, _>();
            serve_channel(connection, |_, to| to.send(RegistryResponse::Status(self.status())))
                .await
        } else {
            let connection = accepted.into_connection();
            serve_channel(connection, |request, to| to.send(self.answer(&request))).await
        };
    }

    fn status(&self) -> ServerStatus {
        let registration = |(node, address)| {
            let public_address = Some(format!("{node}.example:1"));
            (node, Registration { address, public_address, ..Registration::default() })
        };
        let nodes = self.nodes.lock().clone().into_iter().map(registration).collect();
        ServerStatus { nodes, address: self.address.clone(), ..ServerStatus::default() }
    }

    /// Answers a lookup. The response always gives this process's address as the coordinator's address.
    fn answer(&self, request: &KvRequest) -> KvResponse {
        if let KvRequest::Shard { .. } = request {
            let mut status = ShardStatus::default();
            status.map.shards = (1..).map(ShardId).zip(self.sites.lock().clone()).collect();
            return KvResponse::Shard(Ok(Some(Box::new(status))));
        }
        KvResponse::Coordinator(CoordinatorInfo {
            coordinator: Some((NodeId(1), self.address.clone())),
            epoch: Epoch(1),
            electing: false,
            nodes: self.nodes.lock().clone(),
        })
    }

    /// Connects through this process.
    pub(crate) async fn relay(
        &self,
        credentials: &Credentials,
        (cluster, member): (ClusterId, &Member),
        service: Service,
    ) -> Result<Connection, RelayedError> {
        let hello = Hello::new(service, cluster);
        let dial = Dial {
            address: "target",
            hello,
            credentials,
            requires_cluster: true,
            timeout: TIMEOUT,
        };
        dial.through(&self.address, member).await
    }
}
