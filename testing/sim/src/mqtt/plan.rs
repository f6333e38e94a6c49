//! The parameters of a run, drawn from its seed. Times are in milliseconds.

use quorate_mqtt::core::{Limits, TURN_NS, Version};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::Millis;
use rmqtt_codec::types::QoS;

use crate::rng::RngExt;

/// The prefix of the topics' keys.
pub(super) const PREFIX: &str = "mqtt/";

/// The prefix of the topics that every user may always read.
pub(super) const PUBLIC: &str = "a/";

/// The topic that `a/#` matches outside that prefix.
pub(super) const PARENT: &str = "a";

/// The topics of messages that are not retained.
pub(super) const TOPICS: [&str; 4] = [PARENT, "a/x", "a/y/z", "b/x"];

/// The topics of retained messages. Each has a fixed QoS, because MQTT orders only messages with the same QoS.
pub(super) const RETAINED: [(&str, QoS); 5] = [
    ("a/r0", QoS::AtMostOnce),
    ("a/r1", QoS::AtLeastOnce),
    ("a/r2", QoS::ExactlyOnce),
    ("b/r1", QoS::AtLeastOnce),
    ("b/r2", QoS::ExactlyOnce),
];

pub(super) const FILTERS: [&str; 7] = ["#", "a/#", "b/+", "+/x", "a/r1", "+/r2", "status/+"];

/// A limit that no run reaches.
pub(super) const UNLIMITED: usize = 1 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    BreakSocket,
    KillGateway,
    PauseGateway,
    EndLease,
    Compact,
    /// Compacts without regard to the router's cursor.
    Shrink,
    ChangePermissions,
    FillStore,
}

impl Fault {
    /// All faults, each with its name and the percentage of runs that include it.
    const ALL: [(Self, &str, u64); 8] = [
        (Self::BreakSocket, "broken socket", 90),
        (Self::KillGateway, "killed gateway", 60),
        (Self::PauseGateway, "paused gateway", 50),
        (Self::EndLease, "ended lease", 50),
        (Self::Compact, "compaction", 50),
        (Self::Shrink, "compaction for size", 15),
        (Self::ChangePermissions, "change of permissions", 35),
        (Self::FillStore, "full store", 10),
    ];
}

/// The way in which a device uses its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The device keeps one session permanently.
    Stored,
    /// The device's session ends with each connection.
    Passing,
    /// The device sometimes requests a clean start, and its session may expire.
    Fickle,
}

/// The fixed properties of a device.
#[derive(Clone, Copy, Debug)]
pub(super) struct Traits {
    pub(super) kind: Kind,
    pub(super) version: Version,
    /// The QoS of all of the device's subscriptions.
    pub(super) qos: QoS,
    /// The QoS of the device's will and of its "online" status message. With `None`, the device has neither.
    pub(super) status_qos: Option<QoS>,
    pub(super) will_delay_s: u32,
    /// The MQTT Receive Maximum, or zero for no limit.
    pub(super) receive_max: u16,
    /// Whether the device disconnects permanently when the faults end.
    pub(super) dies: bool,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) devices: Vec<Traits>,
    pub(super) faults: Vec<(Fault, &'static str)>,
    /// The duration of the phase with faults and new messages.
    pub(super) busy_ms: u64,
    pub(super) fault_pause_ms: u64,
    /// The longest usual delay of a packet, a call or the feed.
    pub(super) delay_ms: u64,
    /// The rate per thousand at which packets, calls and feed updates take much longer than usual.
    pub(super) slow_permille: u64,
    pub(super) failed_calls_permille: u64,
    pub(super) cuts_revisions: bool,
    /// The maximum skew of a gateway's clock.
    pub(super) skew_ms: u64,
    /// The padding added to payloads. Long payloads fill up socket buffers and result pages.
    pub(super) padding_bytes: usize,
    pub(super) limits: Limits,
    /// The length of a broker's turn. Short turns interrupt every long operation.
    pub(super) turn_ns: u64,
}

impl Plan {
    pub(super) fn new(rng: &mut SeededRng) -> Self {
        let faults = Fault::ALL.into_iter().filter(|(_, _, percent)| rng.percent(*percent));
        let faults = faults.map(|(fault, name, _)| (fault, name)).collect();
        let limits = Limits {
            log_bytes_max: if rng.percent(25) {
                rng.one_of(&[8 << 10, 64 << 10])
            } else {
                UNLIMITED
            },
            log_keep: Millis(if rng.percent(10) { 2_000 } else { UNLIMITED as u64 }),
            user_bytes_max: UNLIMITED,
            queued_bytes_max: 64 << 20,
        };
        Self {
            devices: (0..rng.between(2, 5)).map(|_| Traits::new(rng)).collect(),
            faults,
            busy_ms: rng.between(3_000, 12_000),
            fault_pause_ms: rng.one_of(&[200, 600, 2_000]),
            delay_ms: rng.one_of(&[2, 10, 50]),
            slow_permille: rng.one_of(&[0, 5, 30]),
            failed_calls_permille: rng.one_of(&[0, 10, 80]),
            cuts_revisions: rng.percent(50),
            skew_ms: rng.one_of(&[0, 100, 1_500]),
            padding_bytes: rng.one_of(&[0, 0, 0, 0, 12 << 10]),
            limits,
            turn_ns: rng.one_of(&[1, 1_000, 5_000, TURN_NS, TURN_NS]),
        }
    }

    pub(super) fn has(&self, fault: Fault) -> bool {
        self.faults.iter().any(|(it, _)| *it == fault)
    }
}

impl Traits {
    fn new(rng: &mut SeededRng) -> Self {
        let kind = rng.one_of(&[Kind::Stored, Kind::Stored, Kind::Passing, Kind::Fickle]);
        let is_v5 = kind == Kind::Fickle || rng.percent(60);
        let reliable = [QoS::AtLeastOnce, QoS::ExactlyOnce];
        // A `Fickle` device does not use QoS 2 for its status. It could reuse a packet id that its session still holds,
        // which would lose the message.
        let status_qos = if kind == Kind::Fickle { reliable[0] } else { rng.one_of(&reliable) };
        let qos = if rng.percent(10) { QoS::AtMostOnce } else { rng.one_of(&reliable) };
        Self {
            kind,
            version: if is_v5 { Version::V5 } else { Version::V3 },
            qos,
            status_qos: rng.percent(80).then_some(status_qos),
            will_delay_s: if is_v5 { rng.one_of(&[0, 0, 1, 4]) } else { 0 },
            receive_max: if is_v5 { rng.one_of(&[0, 1, 3]) } else { 0 },
            dies: kind != Kind::Stored && rng.percent(40),
        }
    }
}
