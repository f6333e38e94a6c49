//! Short descriptions of packets and changes.

use quorate_protocol::command::KeyChange;
use quorate_protocol::exact;
use rmqtt_codec::v5::Packet;

use crate::core::records::{Head, ParsedKey, Progress, Sent, SessionPart, SessionRecord};

pub(super) fn packet(packet: &Packet) -> String {
    let ack = |name, id, code: u8, reason: String| match code {
        0 => format!("{name} {id}"),
        _ => format!("{name} {id} {reason}"),
    };
    match packet {
        Packet::ConnectAck(it) => {
            format!("CONNACK {:?}{}", it.reason_code, flag(it.session_present, "resumed"))
        }
        Packet::Publish(it) => {
            let id = it.packet_id.map(|id| format!(" id={id}")).unwrap_or_default();
            let flags = flag(it.retain, "retain") + &flag(it.dup, "dup");
            format!("PUBLISH {} {} qos={}{id}{flags}", it.topic, value(&it.payload), it.qos.value())
        }
        Packet::PublishAck(it) | Packet::PublishReceived(it) => {
            let name = if matches!(packet, Packet::PublishAck(_)) { "PUBACK" } else { "PUBREC" };
            ack(name, it.packet_id, it.reason_code as u8, format!("{:?}", it.reason_code))
        }
        Packet::PublishRelease(it) | Packet::PublishComplete(it) => {
            let is_release = matches!(packet, Packet::PublishRelease(_));
            let name = if is_release { "PUBREL" } else { "PUBCOMP" };
            ack(name, it.packet_id, it.reason_code as u8, format!("{:?}", it.reason_code))
        }
        Packet::SubscribeAck(it) => format!("SUBACK {:?}", it.status),
        Packet::UnsubscribeAck(it) => format!("UNSUBACK {:?}", it.status),
        Packet::Disconnect(it) => format!("DISCONNECT {:?}", it.reason_code),
        other => format!("{other:?}"),
    }
}

/// Describes a change. Returns `None` for a write of the log's head record that reports no lost messages, because
/// nearly every router transaction includes such a write.
pub(super) fn change(change: &KeyChange) -> Option<String> {
    let bytes = change.item.as_ref().map(|item| item.value.as_bytes());
    let (name, detail) = match ParsedKey::of(&change.key) {
        None => {
            let verb = if change.is_event { "event" } else { "put" };
            let key = String::from_utf8_lossy(change.key.as_bytes());
            let name = if bytes.is_some() { format!("{verb} {key}") } else { key.into_owned() };
            (name, bytes.map(|bytes| format!(" {}", value(bytes))))
        }
        Some(ParsedKey::Head) => {
            let Head { cut, cut_through, gaps, .. } = exact::decode(bytes?)?;
            let text = format!("head cut={cut} cut_through={cut_through} gaps={gaps}");
            return (cut + gaps > 0).then_some(text);
        }
        Some(ParsedKey::Prefix) => return None,
        Some(ParsedKey::Router) => ("router".to_owned(), None),
        Some(ParsedKey::Logged(number)) => (format!("log {number}"), None),
        Some(ParsedKey::Session(id, part)) => {
            let id = format!("{id:?}");
            let id = id.trim_start_matches('/');
            match part {
                SessionPart::Online => (format!("online {id}"), None),
                SessionPart::Record => (format!("record {id}"), bytes.and_then(record)),
                SessionPart::Progress => (format!("progress {id}"), bytes.and_then(progress)),
                SessionPart::Lost => (format!("lost {id}"), None),
                SessionPart::Retired(_, filter) => (format!("retired {id} {filter}"), None),
                SessionPart::Unconfirmed => (format!("unconfirmed {id}"), None),
                SessionPart::Subscription(filter) => (format!("subscription {id} {filter}"), None),
            }
        }
    };
    Some(if bytes.is_some() {
        name + &detail.unwrap_or_default()
    } else {
        format!("delete {name}")
    })
}

fn record(bytes: &[u8]) -> Option<String> {
    Some(flag(exact::decode::<SessionRecord>(bytes)?.will.is_some(), "with will"))
}

fn progress(bytes: &[u8]) -> Option<String> {
    let Progress { position, sent, received, .. } = exact::decode(bytes)?;
    let sent = sent.iter().map(|Sent { id, is_received, .. }| match is_received {
        true => format!(" pubrec={id}"),
        false => format!(" sent={id}"),
    });
    let received = received.iter().map(|id| format!(" received={id}"));
    Some(format!(" position={position}{}", sent.chain(received).collect::<String>()))
}

fn value(bytes: &[u8]) -> String {
    match bytes.len() {
        0..=40 => format!("{:?}", String::from_utf8_lossy(bytes)),
        length => format!("({length} bytes)"),
    }
}

fn flag(is_set: bool, name: &str) -> String {
    if is_set { format!(" {name}") } else { String::new() }
}
