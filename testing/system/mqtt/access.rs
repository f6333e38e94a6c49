//! Tests of MQTT authentication and permissions.

use std::sync::Arc;

use quorate_harness::mqtt_client::{Client, clean, persistent, will};
use quorate_harness::{Fleet, free_pairs, run_ok, stderr, wait_until};
use quorate_mqtt::core::Version::{self, V3, V5};
use quorate_transport::tls::MACHINE_NAME;
use rmqtt_codec::types::QoS;
use rmqtt_codec::v5::{
    self, ConnectAckReason as Greeting, DisconnectReasonCode, Packet, PublishAckReason,
    SubscribeAckReason,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::version::TLS12;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

const MACHINE: [&str; 2] = ["--tls", "quorate-certs/machine"];

/// One machine with TLS and access control. The users root, alice and bob have certificates. Alice and bob can use only
/// the topics that start with their own name.
struct Secured {
    fleet: Fleet,
    tls_port: u16,
    plain: String,
}

impl Secured {
    fn start() -> Self {
        let mut fleet = Fleet::new(1);
        run_ok(fleet.dir(), &["certs", "init"]);
        run_ok(fleet.dir(), &["certs", "issue", "machine"]);
        run_ok(fleet.dir(), &["certs", "issue", "--client", "root", "alice", "bob"]);
        let [tls_port, plain_port] = free_pairs();
        // A port on 127.0.0.1 does not use TLS. To get TLS, use the IPv4-mapped form of the address, which is treated
        // like a non-loopback address.
        let tls = format!("[::ffff:127.0.0.1]:{tls_port}");
        let plain = format!("127.0.0.1:{plain_port}");
        fleet.start(0, 1, &[&MACHINE[..], &["--mqtt", &tls, "--mqtt-plain", &plain]].concat());
        wait_until("it serves", || {
            fleet.run(&[&["status"][..], &MACHINE].concat()).status.success()
        });
        let secured = Self { fleet, tls_port, plain };
        secured.run("role allow own mqtt/{user}/");
        for user in ["root", "alice", "bob"] {
            secured.run(&format!("user add {user} --certificate"));
        }
        secured.run("user grant alice own");
        secured.run("user grant bob own");
        secured
    }

    #[track_caller]
    fn run(&self, command: &str) -> String {
        self.fleet.run_ok(&command.split(' ').chain(MACHINE).collect::<Vec<_>>())
    }

    fn set_password(&self, user: &str, password: &str) {
        let mut add = self.fleet.command(&[&["user", "add", user][..], &MACHINE].concat());
        let output = add.env("QUORATE_NEW_PASSWORD", password).output().unwrap();
        assert!(output.status.success(), "{}", stderr(&output));
    }

    /// Opens a TLS connection, with the certificate of `user` if one is given. With MQTT version 3, the client imitates
    /// an old device: it supports only TLS 1.2 and announces its protocol with ALPN.
    async fn dial(&self, user: Option<&str>, version: Version) -> Client {
        let certs = self.fleet.dir().join("quorate-certs");
        let mut authority = RootCertStore::empty();
        authority.add(CertificateDer::from_pem_file(certs.join("ca.pem")).unwrap()).unwrap();
        #[expect(deprecated, reason = "there is only one provider")]
        let config = match version {
            V3 => ClientConfig::builder_with_protocol_versions(&[&TLS12]),
            V5 => ClientConfig::builder(),
        };
        let config = config.with_root_certificates(authority);
        let mut config = match user.map(|user| certs.join(user)) {
            Some(dir) => {
                let chain = vec![CertificateDer::from_pem_file(dir.join("cert.pem")).unwrap()];
                let key = PrivateKeyDer::from_pem_file(dir.join("key.pem")).unwrap();
                config.with_client_auth_cert(chain, key).unwrap()
            }
            None => config.with_no_client_auth(),
        };
        config.alpn_protocols.extend((version == V3).then(|| b"mqtt".to_vec()));
        let socket = TcpStream::connect(("127.0.0.1", self.tls_port)).await.unwrap();
        socket.set_nodelay(true).unwrap();
        let connector = TlsConnector::from(Arc::new(config));
        Client::over(
            connector.connect(MACHINE_NAME.try_into().unwrap(), socket).await.unwrap(),
            version,
        )
    }

    async fn connect(&self, user: &str, version: Version, connect: v5::Connect) -> Client {
        let mut client = self.dial(Some(user), version).await;
        assert_eq!(client.greet(connect).await.unwrap().reason_code, Greeting::Success);
        client
    }

    async fn greet_plainly(&self, version: Version, connect: v5::Connect) -> (Client, Greeting) {
        let mut client = Client::dial(&self.plain, version).await.unwrap();
        let greeting = client.greet(connect).await.unwrap().reason_code;
        (client, greeting)
    }
}

fn login(user: &str, password: &'static str) -> v5::Connect {
    v5::Connect { username: Some(user.into()), password: Some(password.into()), ..clean("device") }
}

async fn expect_to_be_cut_off(mut client: Client) {
    let expected = Packet::Disconnect(v5::Disconnect::new(DisconnectReasonCode::NotAuthorized));
    assert_eq!(client.next().await, Some(expected));
    assert_eq!(client.next().await, None);
}

#[tokio::test]
async fn only_a_password_or_a_certificate_lets_a_device_in() {
    let secured = Secured::start();
    secured.set_password("carol", "right");
    for (version, connect, expected) in [
        (V3, clean("device"), Greeting::NotAuthorized),
        (V5, v5::Connect { password: None, ..login("alice", "") }, Greeting::NotAuthorized),
        (V3, login("carol", "wrong"), Greeting::BadUserNameOrPassword),
        (V5, login("alice", ""), Greeting::BadUserNameOrPassword),
        (V3, login("carol", "right"), Greeting::Success),
    ] {
        assert_eq!(secured.greet_plainly(version, connect.clone()).await.1, expected);
        let greeting = secured.dial(None, version).await.greet(connect).await.unwrap();
        assert_eq!(greeting.reason_code, expected);
    }
    // A user name without a password does not override the identity in the certificate.
    let mut alice =
        secured.connect("alice", V5, v5::Connect { password: None, ..login("root", "") }).await;
    assert_eq!(alice.publish("bob/x", "", false).await, PublishAckReason::NotAuthorized);

    secured.run("auth disable");
    assert_eq!(secured.greet_plainly(V5, clean("device")).await.1, Greeting::NotAuthorized);
}

#[tokio::test]
async fn a_user_publishes_and_gets_only_the_topics_of_its_prefix() {
    let secured = Secured::start();
    let mut root = secured.connect("root", V5, clean("root")).await;
    root.publish("bob/secret", "kept", true).await;
    root.publish("alice/state", "kept", true).await;

    let mut alice = secured.connect("alice", V5, clean("alice")).await;
    assert_eq!(alice.subscribe("bob/#", QoS::AtLeastOnce).await, SubscribeAckReason::NotAuthorized);
    assert_eq!(alice.subscribe("#", QoS::AtLeastOnce).await, SubscribeAckReason::GrantedQos1);
    assert_eq!(alice.message().await.topic, "alice/state");
    root.publish("bob/news", "live", false).await;
    root.publish("alice/news", "live", false).await;
    assert_eq!(alice.message().await.topic, "alice/news");

    root.subscribe("+/in", QoS::AtLeastOnce).await;
    assert_eq!(alice.publish("bob/in", "forged", false).await, PublishAckReason::NotAuthorized);
    assert_eq!(alice.publish("bob/secret", "", true).await, PublishAckReason::NotAuthorized);
    // MQTT 3.1.1 has no way to report a denied publish.
    let mut old = secured.connect("alice", V3, clean("old")).await;
    old.publish("bob/secret", "forged", true).await;
    old.publish("bob/in", "forged", false).await;
    old.publish("alice/in", "true", false).await;
    assert_eq!(root.message().await.payload, "true");
    assert_eq!(secured.run("read mqtt/bob/secret").trim(), "kept");
}

#[tokio::test]
async fn a_will_has_the_permissions_of_its_user() {
    let secured = Secured::start();
    let mut root = secured.connect("root", V5, clean("root")).await;
    root.subscribe("+/state", QoS::AtLeastOnce).await;
    let with_will = |id, topic| v5::Connect { last_will: Some(will(topic, "gone")), ..clean(id) };
    // Trigger two wills for which alice lacks permission: one by a session takeover, and one by a broken connection.
    let _first = secured.connect("alice", V5, with_will("one", "bob/state")).await;
    let mut second = secured.connect("alice", V5, with_will("one", "bob/state")).await;
    second.send_bytes(&[0, 0]).await.unwrap();
    while second.next().await.is_some() {}
    drop(secured.connect("alice", V5, with_will("two", "alice/state")).await);
    assert_eq!(root.message().await.topic, "alice/state");
    assert_eq!(secured.run("list mqtt/bob/"), "");
}

#[tokio::test]
async fn a_right_that_is_taken_away_ends_deliveries_also_of_waiting_messages() {
    let secured = Secured::start();
    secured.run("role allow news mqtt/news/ --read");
    secured.run("user grant alice news");
    let mut root = secured.connect("root", V5, clean("root")).await;
    let mut online = secured.connect("alice", V3, clean("online")).await;
    let mut offline = secured.connect("alice", V5, persistent("offline")).await;
    online.subscribe("#", QoS::AtLeastOnce).await;
    offline.subscribe("#", QoS::AtLeastOnce).await;
    assert_eq!(offline.publish("news/x", "", false).await, PublishAckReason::NotAuthorized);
    offline.disconnect().await;
    root.publish("news/x", "before", false).await;
    assert_eq!(online.message().await.payload, "before");

    secured.run("user revoke alice news");
    root.publish("news/x", "after", false).await;
    root.publish("alice/x", "own", false).await;
    assert_eq!(online.message().await.payload, "own");
    let mut back = secured.connect("alice", V5, persistent("offline")).await;
    assert_eq!(back.message().await.payload, "own");
}

#[tokio::test]
async fn a_new_password_a_removed_user_and_a_revoked_certificate_end_idle_connections() {
    let secured = Secured::start();
    secured.set_password("carol", "old");
    let (carol, greeting) = secured.greet_plainly(V5, login("carol", "old")).await;
    assert_eq!(greeting, Greeting::Success);
    secured.set_password("carol", "new");
    expect_to_be_cut_off(carol).await;
    assert_eq!(
        secured.greet_plainly(V5, login("carol", "old")).await.1,
        Greeting::BadUserNameOrPassword
    );

    for (user, command) in
        [("alice", "user remove alice"), ("bob", "certs revoke quorate-certs/bob")]
    {
        let client = secured.connect(user, V5, clean("device")).await;
        secured.run(command);
        expect_to_be_cut_off(client).await;
        let again = secured.dial(Some(user), V5).await.greet(clean("device")).await;
        assert!(!again.is_ok_and(|greeting| greeting.reason_code == Greeting::Success), "{user}");
    }
}

#[tokio::test]
async fn a_user_cannot_take_the_session_of_another() {
    let secured = Secured::start();
    let connect =
        v5::Connect { last_will: Some(will("alice/state", "gone")), ..persistent("same") };
    let mut alice = secured.connect("alice", V5, connect).await;
    alice.subscribe("alice/#", QoS::AtLeastOnce).await;
    for connect in [persistent("same"), clean("same")] {
        let mut bob = secured.dial(Some("bob"), V5).await;
        let greeting = bob.greet(connect).await.unwrap();
        assert_eq!((greeting.reason_code, greeting.session_present), (Greeting::Success, false));
    }
    secured.run("write mqtt/alice/state here");
    assert_eq!(alice.message().await.payload, "here");
}
