//! Decodes and encodes MQTT packets.
//!
//! A library does the parsing. This module finds where a packet ends, so that the shell can limit the packet's size
//! before reading it, and translates between MQTT 3 and MQTT 5.

mod quirks;

use bytes::{BufMut as _, Bytes, BytesMut};
use bytestring::ByteString;
use rmqtt_codec::error::DecodeError;
use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v3;
use rmqtt_codec::v5::{self, ConnectAckReason, DisconnectReasonCode, Packet, SubscribeAckReason};
use tokio_util::codec::{Decoder as _, Encoder as _};

/// The session expiry interval that means "never expires".
pub const NEVER: u32 = u32::MAX;

/// The first byte of a CONNECT.
pub(crate) const CONNECT: u8 = 0x10;

/// The bit of the protocol level with which a Mosquitto bridge identifies itself (its option `try_private`).
const BRIDGE: u8 = 0x80;

/// The minimum payload size at which subscribers share one copy of the payload. Smaller payloads are copied.
pub(crate) const SHARED_BYTES_MIN: usize = 4 << 10;

/// The maximum size of a packet that carries no message payload. Decoding such a packet takes up to twenty times its
/// size in memory.
const LIST_BYTES_MAX: usize = 128 << 10;

/// Returns the length of the packet at the start of `bytes`, or `None` if more bytes are needed to determine it.
///
/// # Errors
/// Fails if the length is malformed or greater than `bytes_max`.
pub fn packet_length(
    bytes: &[u8],
    bytes_max: usize,
) -> Result<Option<usize>, DisconnectReasonCode> {
    let Some((header, rest)) = variable_integer(bytes.get(1..).unwrap_or_default())? else {
        return Ok(None);
    };
    let is_publish = bytes[0] >> 4 == 3;
    let length = 1 + header + rest;
    let is_list_too_long = !is_publish && length > LIST_BYTES_MAX;
    if length > bytes_max || is_list_too_long {
        return Err(DisconnectReasonCode::PacketTooLarge);
    }
    Ok(Some(length))
}

/// Returns the length and the value of the variable byte integer at the start of `bytes`.
fn variable_integer(bytes: &[u8]) -> Result<Option<(usize, usize)>, DisconnectReasonCode> {
    let mut value = 0;
    for (at, byte) in bytes.iter().take(4).enumerate() {
        value |= usize::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            return Ok(Some((at + 1, value)));
        }
    }
    if bytes.len() >= 4 { Err(DisconnectReasonCode::MalformedPacket) } else { Ok(None) }
}

/// The version of MQTT that a device speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// 3.1.1, or 3.1.
    V3,
    V5,
}

/// The reason why the first packet of a connection is refused.
#[derive(Debug)]
pub enum BadConnect {
    /// The packet is malformed, and gets no response.
    Malformed,
    Refused(Codec, ConnectAckReason),
}

/// The encoding of one connection.
#[derive(Debug)]
pub struct Codec {
    parser: Parser,
    /// Whether the client is an MQTT 3 bridge. A bridge that uses MQTT 5 sets its own subscription options.
    is_bridge: bool,
}

#[derive(Debug)]
enum Parser {
    V3(v3::Codec),
    /// The MQTT 5 codec, which remembers whether the device has requested reason strings.
    V5(v5::Codec),
}

impl Codec {
    #[must_use]
    pub fn new(version: Version) -> Self {
        let parser = match version {
            Version::V3 => Parser::V3(v3::Codec::default()),
            Version::V5 => Parser::V5(v5::Codec::default()),
        };
        Self { parser, is_bridge: false }
    }

    /// Decodes the first packet of a connection, which determines the protocol version.
    ///
    /// # Errors
    /// Fails unless the packet is an acceptable CONNECT.
    pub fn connect(packet: &[u8]) -> Result<(Self, v5::Connect), BadConnect> {
        let (name, level_at) = protocol_name(packet).ok_or(BadConnect::Malformed)?;
        let level = *packet.get(level_at).ok_or(BadConnect::Malformed)?;
        let is_bridge = level & BRIDGE != 0;
        let version = match (name, level & !BRIDGE) {
            (b"MQIsdp", 3) | (b"MQTT", 4) => Version::V3,
            (b"MQTT", 5) if !is_bridge => Version::V5,
            (b"MQIsdp" | b"MQTT", _) => {
                let reason = ConnectAckReason::UnsupportedProtocolVersion;
                return Err(BadConnect::Refused(Self::new(Version::V3), reason));
            }
            _ => return Err(BadConnect::Malformed),
        };
        let mut codec = Self { is_bridge, ..Self::new(version) };
        let mut standard = packet.to_vec();
        standard[level_at] &= !BRIDGE;
        match codec.decode_or_explain(&standard) {
            Ok(Packet::Connect(connect)) => Ok((codec, *connect)),
            Err(DecodeError::InvalidClientId) => {
                Err(BadConnect::Refused(codec, ConnectAckReason::ClientIdentifierNotValid))
            }
            Ok(_) | Err(_) => Err(BadConnect::Malformed),
        }
    }

    #[must_use]
    pub fn version(&self) -> Version {
        match self.parser {
            Parser::V3(_) => Version::V3,
            Parser::V5(_) => Version::V5,
        }
    }

    /// Decodes one complete packet from a device. The packet is copied, so the result does not keep the connection's
    /// read buffer in memory.
    ///
    /// # Errors
    /// Fails if the packet is malformed. The codec must not be used for decoding after that.
    pub fn decode(&mut self, packet: &[u8]) -> Result<Packet, DisconnectReasonCode> {
        if self.version() == Version::V5
            && property_bytes(packet).is_some_and(|it| it > LIST_BYTES_MAX)
        {
            return Err(DisconnectReasonCode::PacketTooLarge);
        }
        self.decode_or_explain(packet).map_err(|_| DisconnectReasonCode::MalformedPacket)
    }

    fn decode_or_explain(&mut self, packet: &[u8]) -> Result<Packet, DecodeError> {
        // Include the space that the library reserves after a packet.
        let mut bytes = BytesMut::with_capacity(packet.len() + 5);
        bytes.extend_from_slice(packet);
        quirks::correct(&mut bytes, self.version())?;
        let packet = match &mut self.parser {
            Parser::V3(codec) => {
                codec.decode(&mut bytes)?.and_then(|(packet, _)| from_v3(packet, self.is_bridge))
            }
            Parser::V5(codec) => codec.decode(&mut bytes)?.map(|(packet, _)| packet),
        };
        packet.filter(|packet| !quirks::has_null(packet)).ok_or(DecodeError::MalformedPacket)
    }

    /// Encodes a packet for a device, and appends it to `out`. A large payload is not copied into `out`. Instead it is
    /// returned, and the caller must write it directly after `out`.
    #[must_use]
    pub fn encode(&mut self, mut packet: Packet, out: &mut BytesMut) -> Option<Bytes> {
        let payload = match &mut packet {
            Packet::Publish(publish) if publish.payload.len() >= SHARED_BYTES_MIN => {
                std::mem::take(&mut publish.payload)
            }
            _ => {
                self.encode_whole(packet, out);
                return None;
            }
        };
        let mut head = BytesMut::new();
        self.encode_whole(packet, &mut head);
        let (header, rest) =
            variable_integer(&head[1..]).ok().flatten().expect("we have just written it");
        out.put_u8(head[0]);
        let mut length = rest + payload.len();
        while length >= 0x80 {
            out.put_u8(length as u8 | 0x80);
            length >>= 7;
        }
        out.put_u8(length as u8);
        out.extend_from_slice(&head[1 + header..]);
        Some(payload)
    }

    fn encode_whole(&mut self, packet: Packet, out: &mut BytesMut) {
        let encoded = match &mut self.parser {
            Parser::V3(codec) => to_v3(packet).map_or(Ok(()), |packet| codec.encode(packet, out)),
            Parser::V5(codec) => codec.encode(packet, out),
        };
        encoded.expect("the core sends only strings that fit, and ids where they belong");
    }
}

/// Returns the protocol name of a CONNECT, and the offset of the protocol level that follows the name.
fn protocol_name(packet: &[u8]) -> Option<(&[u8], usize)> {
    let (header, _) = variable_integer(packet.strip_prefix(&[CONNECT])?).ok()??;
    let name_at = 1 + header;
    let level_at = quirks::after_string(packet, name_at)?;
    Some((packet.get(name_at + 2..level_at)?, level_at))
}

/// Returns the size of the properties of an MQTT 5 PUBLISH.
fn property_bytes(packet: &[u8]) -> Option<usize> {
    let first = packet.first().filter(|first| **first >> 4 == 3)?;
    let (header, _) = variable_integer(&packet[1..]).ok()??;
    let (topic_bytes, rest) = packet[1 + header..].split_first_chunk()?;
    let id_bytes = if first & 0b110 == 0 { 0 } else { 2 };
    let properties = rest.get(usize::from(u16::from_be_bytes(*topic_bytes)) + id_bytes..)?;
    Some(variable_integer(properties).ok()??.1)
}

/// Returns the encoded size of an MQTT 5 PUBLISH, including the packet id that will be assigned when it is sent.
pub(crate) fn publish_bytes(publish: &Publish) -> usize {
    let packet_id = (publish.qos != QoS::AtMostOnce).then_some(std::num::NonZeroU16::MIN);
    let packet = Packet::Publish(Box::new(Publish { packet_id, ..publish.clone() }));
    let mut head = BytesMut::new();
    let payload = Codec::new(Version::V5).encode(packet, &mut head);
    head.len() + payload.map_or(0, |payload| payload.len())
}

/// Converts an MQTT 3 packet to MQTT 5. Returns `None` for a packet that only a broker is allowed to send.
fn from_v3(packet: v3::Packet, is_bridge: bool) -> Option<Packet> {
    let ack = |packet_id| v5::PublishAck { packet_id, ..Default::default() };
    let ack2 = |packet_id| v5::PublishAck2 { packet_id, ..Default::default() };
    Some(match packet {
        v3::Packet::Connect(connect) => Packet::Connect(Box::new(connect_from_v3(*connect))),
        v3::Packet::Publish(publish) => Packet::Publish(publish),
        v3::Packet::PublishAck { packet_id } => Packet::PublishAck(ack(packet_id)),
        v3::Packet::PublishReceived { packet_id } => Packet::PublishReceived(ack(packet_id)),
        v3::Packet::PublishRelease { packet_id } => Packet::PublishRelease(ack2(packet_id)),
        v3::Packet::PublishComplete { packet_id } => Packet::PublishComplete(ack2(packet_id)),
        v3::Packet::Subscribe { packet_id, topic_filters } => {
            // A bridge must not get its own messages back, and needs the retain flag to pass it on.
            let with_options = |(filter, qos): (ByteString, QoS)| {
                let options = v5::SubscriptionOptions {
                    qos,
                    no_local: is_bridge,
                    retain_as_published: is_bridge,
                    retain_handling: v5::RetainHandling::AtSubscribe,
                };
                (filter, options)
            };
            let topic_filters = topic_filters.into_iter().map(with_options).collect();
            Packet::Subscribe(v5::Subscribe {
                packet_id,
                id: None,
                user_properties: Vec::new(),
                topic_filters,
            })
        }
        v3::Packet::Unsubscribe { packet_id, topic_filters } => {
            Packet::Unsubscribe(v5::Unsubscribe {
                packet_id,
                user_properties: Vec::new(),
                topic_filters,
            })
        }
        v3::Packet::PingRequest => Packet::PingRequest,
        v3::Packet::Disconnect => {
            Packet::Disconnect(v5::Disconnect::new(DisconnectReasonCode::NormalDisconnection))
        }
        _ => return None,
    })
}

fn connect_from_v3(connect: v3::Connect) -> v5::Connect {
    let last_will =
        connect.last_will.map(|v3::LastWill { qos, retain, topic, message }| v5::LastWill {
            qos,
            retain,
            topic,
            message,
            will_delay_interval_sec: None,
            correlation_data: None,
            message_expiry_interval: None,
            content_type: None,
            user_properties: Vec::new(),
            is_utf8_payload: None,
            response_topic: None,
        });
    v5::Connect {
        clean_start: connect.clean_session,
        keep_alive: connect.keep_alive,
        session_expiry_interval_secs: if connect.clean_session { 0 } else { NEVER },
        last_will,
        client_id: connect.client_id,
        username: connect.username,
        password: connect.password,
        ..v5::Connect::default()
    }
}

/// Converts an MQTT 5 packet to MQTT 3. Returns `None` for a packet that MQTT 3 does not have.
fn to_v3(packet: Packet) -> Option<v3::Packet> {
    Some(match packet {
        Packet::ConnectAck(ack) => {
            let return_code = match ack.reason_code {
                ConnectAckReason::Success => v3::ConnectAckReason::ConnectionAccepted,
                ConnectAckReason::UnsupportedProtocolVersion => {
                    v3::ConnectAckReason::UnacceptableProtocolVersion
                }
                ConnectAckReason::ClientIdentifierNotValid => {
                    v3::ConnectAckReason::IdentifierRejected
                }
                ConnectAckReason::BadUserNameOrPassword => {
                    v3::ConnectAckReason::BadUserNameOrPassword
                }
                ConnectAckReason::NotAuthorized => v3::ConnectAckReason::NotAuthorized,
                ConnectAckReason::ServerUnavailable | ConnectAckReason::QuotaExceeded => {
                    v3::ConnectAckReason::ServiceUnavailable
                }
                _ => return None,
            };
            v3::Packet::ConnectAck(v3::ConnectAck {
                return_code,
                session_present: ack.session_present,
            })
        }
        Packet::Publish(publish) => v3::Packet::Publish(publish),
        Packet::PublishAck(ack) => v3::Packet::PublishAck { packet_id: ack.packet_id },
        Packet::PublishReceived(ack) => v3::Packet::PublishReceived { packet_id: ack.packet_id },
        Packet::PublishRelease(ack) => v3::Packet::PublishRelease { packet_id: ack.packet_id },
        Packet::PublishComplete(ack) => v3::Packet::PublishComplete { packet_id: ack.packet_id },
        Packet::SubscribeAck(ack) => {
            let code = |reason: &SubscribeAckReason| {
                QoS::try_from(*reason as u8)
                    .map_or(v3::SubscribeReturnCode::Failure, v3::SubscribeReturnCode::Success)
            };
            v3::Packet::SubscribeAck {
                packet_id: ack.packet_id,
                status: ack.status.iter().map(code).collect(),
            }
        }
        Packet::UnsubscribeAck(ack) => v3::Packet::UnsubscribeAck { packet_id: ack.packet_id },
        Packet::PingResponse => v3::Packet::PingResponse,
        _ => return None,
    })
}
