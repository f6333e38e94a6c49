//! Tests that slow devices can connect, also all at once and during a flood of connections.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_harness::mqtt_client::{Client, clean};
use quorate_harness::{Fleet, free_pair, program, run_ok, wait_until};
use quorate_mqtt::core::Version::V5;
use quorate_transport::tls::MACHINE_NAME;
use rmqtt_codec::v5::{ConnectAckReason, Packet};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_rustls::{Connect, TlsConnector};

/// One machine with TLS on its MQTT port, and a client certificate.
struct TlsGateway {
    _fleet: Fleet,
    port: u16,
    connector: TlsConnector,
}

impl TlsGateway {
    /// Starts the machine with this limit of open files.
    fn start(files_max: usize) -> Self {
        quorate_process::raise_open_files();
        let mut fleet = Fleet::new(1);
        run_ok(fleet.dir(), &["certs", "init"]);
        run_ok(fleet.dir(), &["certs", "issue", "machine"]);
        run_ok(fleet.dir(), &["certs", "issue", "--client", "sensor"]);
        let port = free_pair();
        let tls = ["--tls", "quorate-certs/machine"];
        let address = &fleet.addresses[0];
        let mut serve = Command::new("sh");
        serve.args(["-c", &format!("ulimit -n {files_max} && exec \"$@\""), "sh", program()]);
        serve.args(["serve", "--cluster", address, "--listen", address, "--data", "data"]);
        // The IPv4-mapped form of the loopback address gets TLS.
        serve.args(tls).args(["--mqtt", &format!("[::ffff:127.0.0.1]:{port}")]);
        serve.current_dir(fleet.dir());
        fleet.start_command(0, &mut serve);
        wait_until("it is available", || fleet.run(&["status", tls[0], tls[1]]).status.success());
        fleet.run_ok(&["auth", "disable", tls[0], tls[1]]);

        let dir = fleet.dir().join("quorate-certs/sensor");
        let mut authority = RootCertStore::empty();
        authority.add(CertificateDer::from_pem_file(dir.join("ca.pem")).unwrap()).unwrap();
        let chain = vec![CertificateDer::from_pem_file(dir.join("cert.pem")).unwrap()];
        let key = PrivateKeyDer::from_pem_file(dir.join("key.pem")).unwrap();
        #[expect(deprecated, reason = "there is only one provider")]
        let config = ClientConfig::builder().with_root_certificates(authority);
        let mut config = config.with_client_auth_cert(chain, key).unwrap();
        config.resumption = Resumption::disabled();
        Self { _fleet: fleet, port, connector: TlsConnector::from(Arc::new(config)) }
    }

    /// Opens a TCP connection from the address 127.0.0.`host`.
    async fn dial(&self, host: u8) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::from(([127, 0, 0, host], 0))).unwrap();
        socket.set_nodelay(true).unwrap();
        socket.connect((Ipv4Addr::LOCALHOST, self.port).into()).await.unwrap()
    }

    /// Sends only the first message of a TLS handshake. Awaiting the result continues the handshake.
    async fn begin_handshake(&self, host: u8) -> Handshake {
        let name = MACHINE_NAME.try_into().unwrap();
        let mut connect = Box::new(self.connector.connect(name, self.dial(host).await));
        // The runtime cannot report the response during this poll, so only a closed connection ends the handshake.
        let is_closed = futures::poll!(&mut connect).is_ready();
        Handshake((!is_closed).then_some(connect))
    }

    async fn connect(&self, host: u8, client_id: &str) -> io::Result<Client> {
        log_in(self.begin_handshake(host).await.finish().await?, client_id).await
    }
}

/// A TLS handshake that has begun, or `None` if the gateway has already closed the connection.
struct Handshake(Option<Box<Connect<TcpStream>>>);

impl Handshake {
    async fn finish(self) -> io::Result<Client> {
        Ok(Client::over(self.0.ok_or(io::ErrorKind::ConnectionReset)?.await?, V5))
    }
}

async fn log_in(mut client: Client, client_id: &str) -> io::Result<Client> {
    match client.greet(clean(client_id)).await?.reason_code {
        ConnectAckReason::Success => Ok(client),
        reason => Err(io::Error::other(format!("{reason:?}"))),
    }
}

#[tokio::test]
async fn five_hundred_slow_devices_connect_at_once_on_their_first_attempt() {
    let gateway = TlsGateway::start(4_096);
    // The first device starts the broker.
    gateway.connect(1, "first").await.unwrap();
    let device = async |number: u32| {
        let handshake = gateway.begin_handshake(1).await;
        // An ESP32 computes for about 1.5 s. The first device is even slower than the other ports would allow.
        sleep(Duration::from_millis(if number == 0 { 4_000 } else { 1_500 })).await;
        log_in(handshake.finish().await?, &number.to_string()).await
    };
    let devices = timeout(Duration::from_secs(30), join_all((0..500).map(device))).await.unwrap();
    let errors: Vec<_> = devices.iter().filter_map(|it| it.as_ref().err()).collect();
    assert!(errors.is_empty(), "{} devices failed, the first with {}", errors.len(), errors[0]);
}

#[tokio::test]
async fn a_flood_from_one_address_evicts_neither_slow_devices_nor_connected_ones() {
    // With this limit, the pool has 224 sockets.
    let gateway = TlsGateway::start(512);
    let flooder = 2;
    // These devices share the flooder's address, and their user has most of the port's connections.
    let mut connected = Vec::new();
    for number in 0..80 {
        connected.push(gateway.connect(flooder, &number.to_string()).await.unwrap());
    }
    let before_connect = gateway.begin_handshake(3).await.finish().await.unwrap();
    let in_handshake = gateway.begin_handshake(3).await;

    let mut after_tls = Vec::new();
    let mut silent = Vec::new();
    for _ in 0..150 {
        after_tls.push(gateway.begin_handshake(flooder).await.finish().await);
    }
    for _ in 0..600 {
        silent.push(gateway.dial(flooder).await);
    }

    // The port accepts connections in order, so it has seen the whole flood once this device is connected.
    let _new = gateway.connect(4, "new").await.expect("a new device connects");
    for device in &mut connected {
        assert_eq!(device.ask(Packet::PingRequest).await, Some(Packet::PingResponse));
    }
    log_in(before_connect, "late").await.expect("a late CONNECT is accepted");
    log_in(in_handshake.finish().await.unwrap(), "slow").await.expect("a slow handshake finishes");
}
