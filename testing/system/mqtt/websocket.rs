//! MQTT over WebSocket.

use quorate_harness::mqtt_client::{Client, clean};
use quorate_mqtt::core::Version;
use rmqtt_codec::types::QoS;
use rmqtt_codec::v5::{self, ConnectAckReason};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::brokers::Brokers;

/// Opens a WebSocket as a page from `origin` would. Frame boundaries can fall anywhere within a packet.
async fn open(address: &str, host: &str, origin: &str) -> Client {
    let (reader, mut writer) = TcpStream::connect(address).await.unwrap().into_split();
    let request = format!(
        "GET /mqtt HTTP/1.1\r\nHost: {host}\r\nOrigin: {origin}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Protocol: mqtt\r\n\r\n"
    );
    writer.write_all(request.as_bytes()).await.unwrap();
    let mut reader = BufReader::new(reader);
    let mut response = String::new();
    while !response.ends_with("\r\n\r\n") {
        assert_ne!(reader.read_line(&mut response).await.unwrap(), 0, "{response}");
    }
    assert!(response.starts_with("HTTP/1.1 101 "), "{response}");
    let (near, far) = tokio::io::duplex(1 << 20);
    let (mut sent, mut received) = tokio::io::split(far);
    tokio::spawn(async move {
        let mask = [1, 2, 3, 4];
        let mut bytes = [0; 125];
        while let Ok(count @ 1..) = sent.read(&mut bytes).await {
            let masked =
                bytes[..count].iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask);
            let frame: Vec<_> =
                [0x82, 0x80 | count as u8].into_iter().chain(mask).chain(masked).collect();
            writer.write_all(&frame).await.unwrap();
        }
    });
    tokio::spawn(async move {
        while let Ok(0x82) = reader.read_u8().await {
            let length = match reader.read_u8().await? {
                126 => reader.read_u16().await?.into(),
                127 => reader.read_u64().await?,
                short => short.into(),
            };
            tokio::io::copy(&mut (&mut reader).take(length), &mut received).await?;
        }
        received.shutdown().await
    });
    Client::over(near, Version::V5)
}

#[tokio::test]
async fn messages_of_any_length_pass_a_websocket() {
    let brokers = Brokers::start(1);
    let address = &brokers.addresses[0];
    let mut page = open(address, address, &format!("http://{address}")).await;
    assert_eq!(page.greet(clean("page")).await.unwrap().reason_code, ConnectAckReason::Success);
    let mut device = Client::connect(address, Version::V3, clean("device")).await;
    page.subscribe("down", QoS::AtLeastOnce).await;
    device.subscribe("up", QoS::AtLeastOnce).await;
    for length in [1, 200, 5_000, 70_000] {
        let payload: Vec<_> = (0..length).map(|at: u32| at as u8).collect();
        page.publish("up", &payload, false).await;
        assert_eq!(device.message().await.payload, payload);
        device.publish("down", &payload, false).await;
        assert_eq!(page.message().await.payload, payload);
    }
}

#[tokio::test]
async fn a_foreign_page_needs_a_password_even_without_access_control() {
    let brokers = Brokers::start(1);
    let address = &brokers.addresses[0];
    let mut add = brokers.fleet.command(&["user", "add", "alice"]);
    assert!(add.env("QUORATE_NEW_PASSWORD", "right").output().unwrap().status.success());
    let login = |name: &str, password: &'static str| v5::Connect {
        username: Some(name.into()),
        password: Some(password.into()),
        ..clean("page")
    };
    for (host, connect, expected) in [
        (address.as_str(), clean("page"), ConnectAckReason::NotAuthorized),
        // DNS rebinding: the page has pointed its own host name at this machine.
        ("evil.example", clean("page"), ConnectAckReason::NotAuthorized),
        (address, login("anybody", "anything"), ConnectAckReason::BadUserNameOrPassword),
        (address, login("alice", "wrong"), ConnectAckReason::BadUserNameOrPassword),
        (address, login("alice", "right"), ConnectAckReason::Success),
    ] {
        let mut page = open(address, host, "http://evil.example").await;
        assert_eq!(page.greet(connect).await.unwrap().reason_code, expected, "{host}");
    }
}
