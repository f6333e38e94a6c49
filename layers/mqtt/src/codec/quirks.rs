//! Corrects or rejects packets in the cases where the library deviates from the MQTT standard.

use rmqtt_codec::error::DecodeError;
use rmqtt_codec::v5::Packet;

use super::{CONNECT, Version, variable_integer};

const SUBSCRIBE: u8 = 0x82;
const PINGREQ: u8 = 0xc0;
const DISCONNECT: u8 = 0xe0;

/// Flags of a CONNECT.
const CLEAN_START: u8 = 0x02;
const WILL: u8 = 0x04;
const WILL_OPTIONS: u8 = 0x38;
const PASSWORD: u8 = 0x40;
const USER_NAME: u8 = 0x80;

/// The offset of the flags in an MQTT 5 CONNECT. They follow the protocol name and level.
const FLAGS_AT: usize = 7;

const MESSAGE_EXPIRY: u8 = 0x02;

/// Corrects one complete packet in place. A truncated packet is left for the library to reject.
///
/// # Errors
/// Fails if the packet is malformed in a way that the library does not detect.
pub(super) fn correct(packet: &mut [u8], version: Version) -> Result<(), DecodeError> {
    let Some((&mut first, rest)) = packet.split_first_mut() else { return Ok(()) };
    let Ok(Some((header, _))) = variable_integer(rest) else { return Ok(()) };
    let body = &mut rest[header..];
    let is_malformed = match (version, first) {
        (Version::V3, SUBSCRIBE) => has_reserved_bits(body),
        (_, PINGREQ) | (Version::V3, DISCONNECT) => !body.is_empty(),
        (Version::V3, CONNECT) => connect_length(body, version) != Some(body.len()),
        (Version::V5, CONNECT) => {
            correct_connect(body);
            connect_length(body, version) != Some(body.len())
        }
        (Version::V5, 0x30..=0x3f) => {
            let id_bytes = if first & 0b110 == 0 { 0 } else { 2 };
            if let Some(topic_end) = after_string(body, 0) {
                correct_expiry(body, topic_end + id_bytes);
            }
            false
        }
        _ => false,
    };
    if is_malformed { Err(DecodeError::MalformedPacket) } else { Ok(()) }
}

/// Returns the length that the body of a CONNECT must have according to its flags. Returns `None` if the flags
/// contradict each other, or if a field is missing.
fn connect_length(body: &[u8], version: Version) -> Option<usize> {
    // The protocol name and level precede the flags, and the keep-alive follows them.
    let flags_at = after_string(body, 0)? + 1;
    let flags = *body.get(flags_at)?;
    let has = |flag: u8| flags & flag != 0;
    if has(WILL_OPTIONS) && !has(WILL) {
        return None;
    }
    // MQTT 5 allows a password without a user name.
    if version == Version::V3 && has(PASSWORD) && !has(USER_NAME) {
        return None;
    }
    let after_properties = |at: usize| match version {
        Version::V3 => Some(at),
        Version::V5 => {
            let (header, length) = variable_integer(body.get(at..)?).ok()??;
            Some(at + header + length)
        }
    };
    let client_id_at = after_properties(flags_at + 3)?;
    let mut at = after_string(body, client_id_at)?;
    if has(WILL) {
        let topic_at = after_properties(at)?;
        let payload_at = after_string(body, topic_at)?;
        at = after_string(body, payload_at)?;
    }
    for field in [USER_NAME, PASSWORD] {
        if has(field) {
            at = after_string(body, at)?;
        }
    }
    Some(at)
}

/// Returns whether a string contains U+0000, which makes a packet malformed. The core checks the strings that it stores
/// or forwards, such as client ids, topics and the properties of messages. This function checks all others.
pub(super) fn has_null(packet: &Packet) -> bool {
    let (texts, user_properties) = match packet {
        Packet::Connect(it) => ([&it.username, &it.auth_method], &it.user_properties),
        Packet::Subscribe(it) => ([&None, &None], &it.user_properties),
        Packet::Unsubscribe(it) => ([&None, &None], &it.user_properties),
        Packet::PublishAck(it) | Packet::PublishReceived(it) => {
            ([&it.reason_string, &None], &it.properties)
        }
        Packet::PublishRelease(it) | Packet::PublishComplete(it) => {
            ([&it.reason_string, &None], &it.properties)
        }
        Packet::Disconnect(it) => ([&it.reason_string, &it.server_reference], &it.user_properties),
        _ => return false,
    };
    let pairs = user_properties.iter().flat_map(|(name, value)| [name, value]);
    texts.into_iter().flatten().chain(pairs).any(|text| text.contains('\0'))
}

/// Returns whether an MQTT 3 SUBSCRIBE sets option bits other than the QoS.
fn has_reserved_bits(body: &[u8]) -> bool {
    let mut at = 2;
    while let Some(end) = after_string(body, at) {
        if body.get(end).is_some_and(|options| options & !0b11 != 0) {
            return true;
        }
        at = end + 1;
    }
    false
}

/// Sets the Clean Start flag if the client id is empty. MQTT 5 allows an empty id without the flag, but the library
/// rejects it. Setting the flag is harmless, because the broker assigns a new id, which has no session.
fn correct_connect(body: &mut [u8]) -> Option<()> {
    let properties_at = FLAGS_AT + 3;
    let (header, length) = variable_integer(body.get(properties_at..)?).ok()??;
    let id_at = properties_at + header + length;
    let id_end = after_string(body, id_at)?;
    if id_end == id_at + 2 {
        body[FLAGS_AT] |= CLEAN_START;
    }
    if body[FLAGS_AT] & WILL != 0 {
        correct_expiry(body, id_end);
    }
    Some(())
}

/// Changes a message expiry of zero, which the library cannot represent, to one second. The properties start at `at`.
fn correct_expiry(body: &mut [u8], mut at: usize) -> Option<()> {
    let (header, length) = variable_integer(body.get(at..)?).ok()??;
    at += header;
    let properties = body.get_mut(..at + length)?;
    loop {
        at = match *properties.get(at)? {
            MESSAGE_EXPIRY => {
                if let [0, 0, 0, last @ 0] = properties.get_mut(at + 1..at + 5)? {
                    *last = 1;
                }
                return Some(());
            }
            // Payload format, topic alias, and will delay.
            0x01 => at + 2,
            0x23 => at + 3,
            0x18 => at + 5,
            // Content type, response topic, and correlation data.
            0x03 | 0x08 | 0x09 => after_string(properties, at + 1)?,
            // A user property.
            0x26 => after_string(properties, after_string(properties, at + 1)?)?,
            _ => return None,
        };
    }
}

/// Returns the end offset of the string that starts at `at`. The offset may be beyond the end of `bytes`.
pub(super) fn after_string(bytes: &[u8], at: usize) -> Option<usize> {
    let length = u16::from_be_bytes(*bytes.get(at..)?.first_chunk()?);
    Some(at + 2 + usize::from(length))
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;
    use crate::codec::Codec;

    fn packet(first: u8, body: &[u8]) -> Vec<u8> {
        [&[first, body.len() as u8], body].concat()
    }

    #[test]
    fn a_message_expiry_of_zero_is_one_second() {
        let publish = packet(0x32, b"\0\x01t\0\x07\x0e\x26\0\x01a\0\x01b\x01\x01\x02\0\0\0\0!");
        let Ok(Packet::Publish(publish)) = Codec::new(Version::V5).decode(&publish) else {
            panic!("it is refused")
        };
        assert_eq!(publish.properties.unwrap().message_expiry_interval, Some(NonZeroU32::MIN));
        let body = b"\0\x04MQTT\x05\x06\0\0\0\0\x01c\x0a\x18\0\0\0\0\x02\0\0\0\0\0\x01t\0\0";
        let will = Codec::connect(&packet(CONNECT, body)).unwrap().1.last_will.unwrap();
        assert_eq!(will.message_expiry_interval, Some(NonZeroU32::MIN));
    }

    #[test]
    fn only_version_5_allows_an_empty_client_id_without_clean_start() {
        assert!(Codec::connect(&packet(CONNECT, b"\0\x04MQTT\x05\0\0\0\0\0\0")).is_ok());
        assert!(Codec::connect(&packet(CONNECT, b"\0\x04MQTT\x04\0\0\0\0\0")).is_err());
        let named = Codec::connect(&packet(CONNECT, b"\0\x04MQTT\x05\0\0\0\0\0\x01c")).unwrap();
        assert!(!named.1.clean_start);
    }

    #[test]
    fn reserved_bits_are_refused() {
        let subscribe = |options| {
            let body = [0, 1, 0, 1, b'a', 1, 0, 1, b'b', options];
            Codec::new(Version::V3).decode(&packet(SUBSCRIBE, &body))
        };
        assert!(subscribe(2).is_ok() && subscribe(6).is_err());
        // A CONNECT that sets the Will Retain flag without having a will is rejected.
        assert!(Codec::connect(&packet(CONNECT, b"\0\x04MQTT\x05\x22\0\0\0\0\x01c")).is_err());
    }
}
