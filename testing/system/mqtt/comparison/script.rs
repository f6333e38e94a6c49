//! Generates the steps for a seed. The steps do not depend on any response, so both brokers get the same ones.

use std::num::{NonZeroU16, NonZeroU32};

use quorate_harness::mqtt_client::{clean, message, subscribe, will};
use quorate_mqtt::core::Version;
use quorate_protocol::seeded::SeededRng;
use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v5::{self, DisconnectReasonCode, RetainHandling};

pub(super) const CLIENTS: usize = 4;

const TOPICS: [&str; 9] = ["a", "a/b", "a/b/c", "a/", "/a", "b", "b/ä", "a//c", "$x/a"];
const FILTERS: [&str; 14] =
    ["a", "a/b", "b", "a/#", "a/+", "#", "+", "+/+", "/#", "a/+/c", "+/b/#", "+/a", "$x/#", "$x/+"];
const QOS: [QoS; 3] = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce];

/// Long payloads exceed this maximum packet size, and all other messages stay far below it.
const PACKET_BYTES_MAX: u32 = 400;

#[derive(Clone, Debug)]
pub(super) enum ScriptStep {
    /// Connects. If the client is already connected, the new connection takes over its session.
    Connect {
        gateway: usize,
        version: Version,
        connect: Box<v5::Connect>,
    },
    Disconnect(v5::Disconnect),
    /// Closes the socket without a DISCONNECT.
    HangUp,
    /// Sends a packet that must end the connection.
    Violate(Vec<u8>),
    /// Sends messages of one QoS without waiting for acknowledgements. With `repeats`, one QoS 2 message is sent twice
    /// before its release.
    Publish {
        messages: Vec<Publish>,
        repeats: bool,
    },
    Subscribe(v5::Subscribe),
    Unsubscribe(v5::Unsubscribe),
    Withhold(Withhold),
}

/// A step in which an extra client receives messages, acknowledges only some of them, disconnects, and resumes its
/// session.
#[derive(Clone, Copy, Debug)]
pub(super) struct Withhold {
    pub(super) gateways: [usize; 2],
    pub(super) version: Version,
    pub(super) qos: QoS,
    pub(super) receive_max: Option<NonZeroU16>,
    pub(super) published: usize,
    pub(super) acknowledged: usize,
}

#[derive(Clone, Debug)]
struct Online {
    version: Version,
    has_will: bool,
    is_stored: bool,
    aliases: Vec<NonZeroU16>,
}

pub(super) struct Script {
    rng: SeededRng,
    versions: &'static [Version],
    online: [Option<Online>; CLIENTS],
    /// The clients that have just connected. They subscribe first.
    is_new: [bool; CLIENTS],
    /// Makes each payload unique.
    count: u16,
}

impl Script {
    /// Creates the script for a seed. Consecutive seeds use MQTT 3.1.1, MQTT 5, and both.
    pub(super) fn new(seed: u64) -> Self {
        let versions: [&[_]; 3] = [&[Version::V3], &[Version::V5], &[Version::V3, Version::V5]];
        let versions = versions[(seed % 3) as usize];
        Self {
            rng: SeededRng::new(seed),
            versions,
            online: Default::default(),
            is_new: [false; CLIENTS],
            count: 0,
        }
    }

    /// Returns the next step, and the client that performs it.
    pub(super) fn next(&mut self) -> (usize, ScriptStep) {
        let client = self.below(CLIENTS);
        let Some(online) = self.online[client].clone() else {
            // Usually leave the client offline, so that messages pile up for it.
            if self.online.iter().any(Option::is_some) && !self.one_in(4) {
                return self.next();
            }
            return (client, self.connect(client));
        };
        let step = match self.below(50) {
            _ if std::mem::take(&mut self.is_new[client]) => self.subscribe(client),
            0..28 => self.publish(client),
            28..36 => self.subscribe(client),
            36..39 => self.unsubscribe(),
            39..42 => self.connect(client),
            42..45 => self.disconnect(&online),
            45..47 => ScriptStep::HangUp,
            47..49 => self.violate(online.version),
            _ => self.withhold(),
        };
        if matches!(step, ScriptStep::Disconnect(_) | ScriptStep::HangUp | ScriptStep::Violate(_)) {
            self.online[client] = None;
        }
        (client, step)
    }

    fn below(&mut self, end: usize) -> usize {
        self.rng.below(end as u64) as usize
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *self.rng.pick(choices).unwrap()
    }

    fn next_id(&mut self) -> NonZeroU16 {
        self.count += 1;
        NonZeroU16::new(self.count).unwrap()
    }

    fn connect(&mut self, client: usize) -> ScriptStep {
        let version = self.pick(self.versions);
        let old = self.online[client].take();
        // Mosquitto drops the will if a takeover resumes the session.
        let clean_start = self.one_in(5) || old.is_some_and(|old| old.has_will && old.is_stored);
        let is_stored = if version == Version::V3 { !clean_start } else { !self.one_in(5) };
        let connect = v5::Connect {
            clean_start,
            session_expiry_interval_secs: if is_stored { self.pick(&[3_600, u32::MAX]) } else { 0 },
            last_will: self.one_in(2).then(|| self.will()),
            max_packet_size: NonZeroU32::new(PACKET_BYTES_MAX).filter(|_| self.one_in(4)),
            ..clean(&format!("client-{client}"))
        };
        let has_will = connect.last_will.is_some();
        self.is_new[client] = true;
        self.online[client] = Some(Online { version, has_will, is_stored, aliases: Vec::new() });
        ScriptStep::Connect { gateway: self.below(3), version, connect: Box::new(connect) }
    }

    fn will(&mut self) -> v5::LastWill {
        let properties = self.properties();
        v5::LastWill {
            qos: self.pick(&QOS),
            retain: self.one_in(2),
            correlation_data: properties.correlation_data,
            message_expiry_interval: properties.message_expiry_interval,
            content_type: properties.content_type,
            user_properties: properties.user_properties,
            is_utf8_payload: properties.is_utf8_payload.then_some(true),
            response_topic: properties.response_topic,
            ..will(self.pick(&TOPICS), &format!("will {}", self.next_id()))
        }
    }

    fn properties(&mut self) -> v5::PublishProperties {
        let user =
            [("k", "2"), ("j", ""), ("k", "1")].map(|(name, value)| (name.into(), value.into()));
        v5::PublishProperties {
            correlation_data: self.one_in(5).then(|| vec![0, 255].into()),
            message_expiry_interval: NonZeroU32::new(self.pick(&[0, 0, 0, 10_000, 20_000])),
            content_type: self.one_in(5).then(|| "text/plain".into()),
            user_properties: user[..self.pick(&[0, 0, 0, 1, 3])].to_vec(),
            is_utf8_payload: self.one_in(5),
            response_topic: self.one_in(5).then(|| "reply/to".into()),
            ..Default::default()
        }
    }

    fn publish(&mut self, client: usize) -> ScriptStep {
        let qos = self.pick(&QOS);
        let messages =
            (0..self.pick(&[1, 1, 1, 2, 5])).map(|_| self.message(client, qos)).collect();
        ScriptStep::Publish { messages, repeats: qos == QoS::ExactlyOnce && self.one_in(3) }
    }

    fn message(&mut self, client: usize, qos: QoS) -> Publish {
        let id = self.next_id();
        let payload = match self.below(10) {
            0 | 1 => String::new(),
            2 => format!("{id:.<width$}", width = self.pick(&[600, 5_000])),
            _ => id.to_string(),
        };
        let mut topic = self.pick(&TOPICS);
        let mut properties = self.properties();
        let alias = NonZeroU16::new(self.pick(&[0, 0, 0, 0, 1, 2]));
        let uses_known = self.one_in(2);
        let online = self.online[client].as_mut().unwrap();
        if let Some(alias) = alias.filter(|_| online.version == Version::V5) {
            properties.topic_alias = Some(alias);
            if uses_known && online.aliases.contains(&alias) {
                topic = "";
            }
            online.aliases.push(alias);
        }
        Publish {
            retain: self.one_in(2),
            packet_id: (qos != QoS::AtMostOnce).then_some(id),
            properties: Some(properties),
            ..message(topic, payload, qos)
        }
    }

    fn subscribe(&mut self, client: usize) -> ScriptStep {
        let first = self.below(FILTERS.len());
        let filters = (first..first + self.pick(&[1, 1, 2])).map(|at| at % FILTERS.len());
        // Mosquitto keeps the options No Local and Retain As Published when a subscription is replaced. The script
        // therefore never changes these options. It leaves them off if the session might be resumed with MQTT 3.1.1.
        let has_options = self.versions == [Version::V5];
        let topic_filters = filters.map(|at| {
            let options = v5::SubscriptionOptions {
                qos: self.pick(&QOS),
                no_local: has_options && (at + client).is_multiple_of(3),
                retain_as_published: has_options && (at + client).is_multiple_of(2),
                retain_handling: RetainHandling::try_from(self.pick(&[0, 0, 1, 2])).unwrap(),
            };
            (FILTERS[at].into(), options)
        });
        ScriptStep::Subscribe(v5::Subscribe {
            topic_filters: topic_filters.collect(),
            id: NonZeroU32::new(self.pick(&[0, 0, 1, 2, 300, 268_435_455])),
            ..subscribe("", QoS::AtMostOnce)
        })
    }

    fn unsubscribe(&mut self) -> ScriptStep {
        let topic_filters = (0..self.pick(&[1, 4])).map(|_| self.pick(&FILTERS).into()).collect();
        let packet_id = self.next_id();
        ScriptStep::Unsubscribe(v5::Unsubscribe {
            packet_id,
            user_properties: Vec::new(),
            topic_filters,
        })
    }

    fn disconnect(&mut self, online: &Online) -> ScriptStep {
        use DisconnectReasonCode::{DisconnectWithWillMessage, NormalDisconnection};
        let reason =
            self.pick(&[NormalDisconnection, NormalDisconnection, DisconnectWithWillMessage]);
        let expiry_s = self.pick(&[None, None, Some(0), Some(7_200)]).filter(|_| online.is_stored);
        ScriptStep::Disconnect(v5::Disconnect {
            session_expiry_interval_secs: expiry_s,
            ..v5::Disconnect::new(reason)
        })
    }

    fn violate(&mut self, version: Version) -> ScriptStep {
        // Each entry has the first byte, the bytes before the MQTT 5 properties, and the bytes after them.
        let both: [(u8, &[u8], &[u8]); 11] = [
            (0x30, b"\0\x03a/#", b"a wildcard in a topic"),
            (0x30, b"\0\x02a\0", b"a null character"),
            (0x30, b"\0\x02a\xff", b"not UTF-8"),
            (0x30, b"\0\0", b"no topic"),
            (0x36, b"\0\x01a\0\x01", b"QoS 3"),
            (0x32, b"\0\x01a\0\0", b"the packet id 0"),
            (0x82, b"\0\x01", b"\0\x03#/a\0"),
            (0x82, b"\0\x01", b"\0\x01a\x03"),
            (0xa2, b"\0\x01", b"\0\x02a+"),
            (0x00, b"", b""),
            (0x20, b"\0\0", b""),
        ];
        // Topic aliases that are unknown, zero, and too large.
        let only_5: [&[u8]; 3] =
            [b"\0\0\x03\x23\0\x07", b"\0\x01a\x03\x23\0\0", b"\0\x01a\x03\x23\x01\0"];
        let (first, before, after) = self.pick(&both);
        let (first, body) = match version {
            Version::V3 => (first, [before, after].concat()),
            Version::V5 if self.one_in(4) => (0x30, self.pick(&only_5).to_vec()),
            Version::V5 => (first, [before, &[0], after].concat()),
        };
        ScriptStep::Violate([vec![first, body.len() as u8], body].concat())
    }

    fn withhold(&mut self) -> ScriptStep {
        let version = self.pick(self.versions);
        let receive_max = NonZeroU16::new(self.pick(&[0, 2, 3])).filter(|_| version == Version::V5);
        ScriptStep::Withhold(Withhold {
            gateways: [self.below(3), self.below(3)],
            version,
            qos: self.pick(&QOS[1..]),
            receive_max,
            published: 2 + self.below(5),
            acknowledged: self.below(2),
        })
    }
}
