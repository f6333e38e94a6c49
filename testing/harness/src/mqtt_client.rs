//! A low-level MQTT client that does nothing automatically: the test sends and receives each packet.
//!
//! The API uses MQTT 5 packets. For version 3.1.1 they are translated, and fields which that version lacks are dropped.

use std::io;
use std::num::NonZeroU16;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quorate_mqtt::core::Version;
use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v3;
use rmqtt_codec::v5::{self, Packet};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_util::codec::{Decoder as _, Encoder as _};

/// The timeout for an expected packet.
const TIMEOUT: Duration = Duration::from_secs(60);

pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

pub struct Client {
    stream: Box<dyn Stream>,
    version: Version,
    v3: v3::Codec,
    v5: v5::Codec,
    input: BytesMut,
}

/// A CONNECT for a session that ends with its connection.
pub fn clean(client_id: &str) -> v5::Connect {
    v5::Connect { client_id: client_id.into(), clean_start: true, ..v5::Connect::default() }
}

/// A CONNECT that resumes a session, or begins one that never expires.
pub fn persistent(client_id: &str) -> v5::Connect {
    v5::Connect { clean_start: false, session_expiry_interval_secs: u32::MAX, ..clean(client_id) }
}

/// A retained will of QoS 1.
pub fn will(topic: &str, payload: &str) -> v5::LastWill {
    v5::LastWill {
        qos: QoS::AtLeastOnce,
        retain: true,
        topic: topic.into(),
        message: Bytes::copy_from_slice(payload.as_bytes()),
        will_delay_interval_sec: None,
        correlation_data: None,
        message_expiry_interval: None,
        content_type: None,
        user_properties: Vec::new(),
        is_utf8_payload: None,
        response_topic: None,
    }
}

/// A message that is not retained. Unless it has QoS 0, its id is 1.
pub fn message(topic: &str, payload: impl AsRef<[u8]>, qos: QoS) -> Publish {
    Publish {
        dup: false,
        retain: false,
        qos,
        topic: topic.into(),
        packet_id: (qos != QoS::AtMostOnce).then_some(NonZeroU16::MIN),
        payload: Bytes::copy_from_slice(payload.as_ref()),
        properties: None,
    }
}

pub fn subscribe(filter: &str, qos: QoS) -> v5::Subscribe {
    let options = v5::SubscriptionOptions { qos, ..Default::default() };
    let topic_filters = vec![(filter.into(), options)];
    v5::Subscribe {
        packet_id: NonZeroU16::MAX,
        id: None,
        user_properties: Vec::new(),
        topic_filters,
    }
}

/// Builds the body of a PUBACK or PUBREC packet.
pub fn ack(packet_id: NonZeroU16) -> v5::PublishAck {
    v5::PublishAck { packet_id, ..Default::default() }
}

/// Builds the body of a PUBREL or PUBCOMP packet.
pub fn ack2(packet_id: NonZeroU16) -> v5::PublishAck2 {
    v5::PublishAck2 { packet_id, ..Default::default() }
}

impl Client {
    pub fn over(stream: impl Stream + 'static, version: Version) -> Self {
        let v3 = v3::Codec::default();
        let v5 = v5::Codec::default();
        Self { stream: Box::new(stream), version, v3, v5, input: BytesMut::new() }
    }

    /// Opens a TCP connection, and sends nothing.
    pub async fn dial(address: &str, version: Version) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Self::over(stream, version))
    }

    /// Opens a connection that must be accepted.
    pub async fn connect(address: &str, version: Version, connect: v5::Connect) -> Self {
        let mut client = Self::dial(address, version).await.unwrap();
        let ack = client.greet(connect).await.unwrap();
        assert_eq!(ack.reason_code, v5::ConnectAckReason::Success);
        client
    }

    /// Sends CONNECT, and returns the CONNACK.
    pub async fn greet(&mut self, connect: v5::Connect) -> io::Result<v5::ConnectAck> {
        self.send(Packet::Connect(Box::new(connect))).await?;
        match self.receive().await? {
            Packet::ConnectAck(ack) => Ok(*ack),
            other => panic!("{other:?} came before CONNACK"),
        }
    }

    pub async fn send(&mut self, packet: Packet) -> io::Result<()> {
        let mut bytes = BytesMut::new();
        match self.version {
            Version::V3 => self.v3.encode(to_v3(packet), &mut bytes).unwrap(),
            Version::V5 => self.v5.encode(packet, &mut bytes).unwrap(),
        }
        self.send_bytes(&bytes).await
    }

    pub async fn send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    /// Waits for the next packet, without a timeout. Fails if the connection closes. Cancel safe.
    pub async fn receive(&mut self) -> io::Result<Packet> {
        loop {
            let decoded = match self.version {
                Version::V3 => self.v3.decode(&mut self.input).unwrap().map(|it| from_v3(it.0)),
                Version::V5 => self.v5.decode(&mut self.input).unwrap().map(|it| it.0),
            };
            if let Some(packet) = decoded {
                return Ok(packet);
            }
            self.input.reserve(4 << 10);
            if self.stream.read_buf(&mut self.input).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Returns the next packet, or `None` if the connection closes. Panics on timeout.
    pub async fn next(&mut self) -> Option<Packet> {
        tokio::time::timeout(TIMEOUT, self.receive()).await.expect("no packet came").ok()
    }

    /// Sends a packet, and returns the next one that comes.
    pub async fn ask(&mut self, packet: Packet) -> Option<Packet> {
        self.send(packet).await.unwrap();
        self.next().await
    }

    /// Subscribes, and expects the SUBACK as the next packet.
    pub async fn subscribe(&mut self, filter: &str, qos: QoS) -> v5::SubscribeAckReason {
        match self.ask(Packet::Subscribe(subscribe(filter, qos))).await {
            Some(Packet::SubscribeAck(ack)) => ack.status[0],
            other => panic!("{other:?} came instead of SUBACK"),
        }
    }

    /// Publishes with QoS 1, and expects the PUBACK as the next packet.
    pub async fn publish(
        &mut self,
        topic: &str,
        payload: impl AsRef<[u8]>,
        retain: bool,
    ) -> v5::PublishAckReason {
        let publish = Publish { retain, ..message(topic, payload, QoS::AtLeastOnce) };
        match self.ask(Packet::Publish(Box::new(publish))).await {
            Some(Packet::PublishAck(ack)) => ack.reason_code,
            other => panic!("{other:?} came instead of PUBACK"),
        }
    }

    /// Expects a message as the next packet, and acknowledges it if it has QoS 1.
    pub async fn message(&mut self) -> Publish {
        let packet = self.next().await;
        let Some(Packet::Publish(publish)) = packet else {
            panic!("{packet:?} came instead of a message")
        };
        if let Some(id) = publish.packet_id.filter(|_| publish.qos == QoS::AtLeastOnce) {
            self.send(Packet::PublishAck(ack(id))).await.unwrap();
        }
        *publish
    }

    /// Ends the connection normally, and waits until the broker has closed it.
    pub async fn disconnect(mut self) {
        self.send(Packet::Disconnect(v5::Disconnect::default())).await.unwrap();
        while self.next().await.is_some() {}
    }
}

fn to_v3(packet: Packet) -> v3::Packet {
    match packet {
        Packet::Connect(connect) => v3::Packet::Connect(Box::new(v3::Connect {
            clean_session: connect.clean_start,
            keep_alive: connect.keep_alive,
            last_will: connect.last_will.map(
                |v5::LastWill { qos, retain, topic, message, .. }| v3::LastWill {
                    qos,
                    retain,
                    topic,
                    message,
                },
            ),
            client_id: connect.client_id,
            username: connect.username,
            password: connect.password,
            ..v3::Connect::default()
        })),
        Packet::Publish(publish) => v3::Packet::Publish(publish),
        Packet::PublishAck(ack) => v3::Packet::PublishAck { packet_id: ack.packet_id },
        Packet::PublishReceived(ack) => v3::Packet::PublishReceived { packet_id: ack.packet_id },
        Packet::PublishRelease(ack) => v3::Packet::PublishRelease { packet_id: ack.packet_id },
        Packet::PublishComplete(ack) => v3::Packet::PublishComplete { packet_id: ack.packet_id },
        Packet::Subscribe(v5::Subscribe { packet_id, topic_filters, .. }) => {
            let topic_filters =
                topic_filters.into_iter().map(|(filter, it)| (filter, it.qos)).collect();
            v3::Packet::Subscribe { packet_id, topic_filters }
        }
        Packet::Unsubscribe(v5::Unsubscribe { packet_id, topic_filters, .. }) => {
            v3::Packet::Unsubscribe { packet_id, topic_filters }
        }
        Packet::PingRequest => v3::Packet::PingRequest,
        Packet::Disconnect(_) => v3::Packet::Disconnect,
        other => panic!("a client does not send {other:?}"),
    }
}

fn from_v3(packet: v3::Packet) -> Packet {
    match packet {
        v3::Packet::ConnectAck(v3::ConnectAck { return_code, session_present }) => {
            use v5::ConnectAckReason as Reason;
            let reason_code = [
                Reason::Success,
                Reason::UnsupportedProtocolVersion,
                Reason::ClientIdentifierNotValid,
                Reason::ServerUnavailable,
                Reason::BadUserNameOrPassword,
                Reason::NotAuthorized,
            ][return_code as usize];
            Packet::ConnectAck(Box::new(v5::ConnectAck {
                reason_code,
                session_present,
                ..Default::default()
            }))
        }
        v3::Packet::Publish(publish) => Packet::Publish(publish),
        v3::Packet::PublishAck { packet_id } => Packet::PublishAck(ack(packet_id)),
        v3::Packet::PublishReceived { packet_id } => Packet::PublishReceived(ack(packet_id)),
        v3::Packet::PublishRelease { packet_id } => Packet::PublishRelease(ack2(packet_id)),
        v3::Packet::PublishComplete { packet_id } => Packet::PublishComplete(ack2(packet_id)),
        v3::Packet::SubscribeAck { packet_id, status } => {
            let status = status.into_iter().map(|code| match code {
                v3::SubscribeReturnCode::Success(qos) => qos.value().try_into().unwrap(),
                v3::SubscribeReturnCode::Failure => v5::SubscribeAckReason::UnspecifiedError,
            });
            let status = status.collect();
            Packet::SubscribeAck(v5::SubscribeAck {
                packet_id,
                properties: Vec::new(),
                reason_string: None,
                status,
            })
        }
        v3::Packet::UnsubscribeAck { packet_id } => Packet::UnsubscribeAck(v5::UnsubscribeAck {
            packet_id,
            properties: Vec::new(),
            reason_string: None,
            status: Vec::new(),
        }),
        v3::Packet::PingResponse => Packet::PingResponse,
        other => panic!("a broker does not send {other:?}"),
    }
}
