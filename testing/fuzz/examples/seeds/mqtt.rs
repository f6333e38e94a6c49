//! Seed inputs with the packets that MQTT clients send.

use crate::Seeds;

fn packet(first: u8, body: &[u8]) -> Vec<u8> {
    [&[first, body.len() as u8], body].concat()
}

/// Writes seeds in which a stored session with a will receives its own messages, is resumed, and unsubscribes.
pub(crate) fn connections(seeds: &Seeds) {
    let connect = packet(0x10, b"\0\x04MQTT\x04\xec\0\x3c\0\x01c\0\x03a/w\0\x01!\0\x01u\0\x01p");
    let packets = [
        packet(0x82, b"\0\x01\0\x03a/#\x02\0\x03+/b\x00"),
        packet(0x33, b"\0\x03a/b\0\x02one"),
        packet(0x34, b"\0\x03a/c\0\x03two"),
        packet(0x62, b"\0\x03"),
        packet(0x40, b"\0\x01"),
        packet(0x50, b"\0\x02"),
        connect.clone(),
        packet(0x70, b"\0\x02"),
        packet(0x82, b"\0\x01\0\x01#\x01"),
        packet(0xa2, b"\0\x04\0\x03a/#"),
        packet(0xc0, b""),
        packet(0xe0, b""),
    ];
    seeds.put("mqtt", "version-3", &[&connect, &packets.concat()]);
    seeds.put("mqtt", "version-3.1", &[&packet(0x10, b"\0\x06MQIsdp\x03\x02\0\0\0\x01c")]);

    let connect = packet(
        0x10,
        b"\0\x04MQTT\x05\x2c\0\x3c\x0d\x11\0\0\0\x09\x21\0\x02\x27\0\0\0\x40\0\x01c\
          \x0a\x18\0\0\0\x01\x02\0\0\0\0\0\x03a/w\0\x01!",
    );
    let packets = [
        packet(0x82, b"\0\x01\x02\x0b\x05\0\x03a/#\x0a\0\x03+/b\x14"),
        packet(0x33, b"\0\x03a/b\0\x02\x0f\x23\0\x01\x02\0\0\0\x05\x26\0\x01k\0\x01vone"),
        packet(0x34, b"\0\0\0\x03\x11\x23\0\x01\x01\x01\x03\0\x01t\x08\0\x01r\x09\0\x01ctwo"),
        packet(0x62, b"\0\x03\0\0"),
        packet(0x40, b"\0\x01\x10"),
        packet(0x50, b"\0\x02"),
        connect.clone(),
        packet(0x70, b"\0\x02"),
        packet(0x82, b"\0\x01\0\0\x01#\x02"),
        packet(0xa2, b"\0\x04\0\0\x03a/#"),
        packet(0xe0, b"\x04\x05\x11\0\0\0\x01"),
    ];
    seeds.put("mqtt", "version-5", &[&connect, &packets.concat()]);
}

pub(crate) fn websockets(seeds: &Seeds) {
    let request =
        b"GET / HTTP/1.1\r\nHost: localhost\r\nOrigin: http://localhost\r\nUpgrade: websocket\r\n\
        Sec-WebSocket-Key: a2V5\r\nSec-WebSocket-Protocol: mqtt\r\n\r\n";
    let frames = b"\x02\x82maskab\x89\x81maskc\x80\xfe\0\x03maskdef\x88\x80mask";
    seeds.put("websocket", "request", &[&[3], request, frames]);
    seeds.put("websocket", "frames", &[&[1], frames]);
}
