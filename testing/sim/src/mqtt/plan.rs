//! The parameters of a run, drawn from its seed. Times are in milliseconds.

use quorate_mqtt::core::{LogLimits, Version};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::Millis;
use rmqtt_codec::types::QoS;

use crate::rng::RngExt;

/// The prefix of the topics' keys.
pub(super) const PREFIX: &str = "mqtt/";

/// Every user may always read the topics that begin with this.
pub(super) const PUBLIC: &str = "a/";

/// The topics of messages that are not retained.
pub(super) const TOPICS: [&str; 3] = ["a/x", "a/y/z", "b/x"];

/// The topics of retained messages. Each has one QoS, because MQTT orders only messages of the same one.
pub(super) const RETAINED: [(&str, QoS); 5] = [
    ("a/r0", QoS::AtMostOnce),
    ("a/r1", QoS::AtLeastOnce),
    ("a/r2", QoS::ExactlyOnce),
    ("b/r1", QoS::AtLeastOnce),
    ("b/r2", QoS::ExactlyOnce),
];

pub(super) const FILTERS: [&str; 7] = ["#", "a/#", "b/+", "+/x", "a/r1", "+/r2", "status/+"];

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
    /// Each with its name, and the percentage of runs that have it.
    const ALL: [(Self, &str, u64); 8] = [
        (Self::BreakSocket, "broken socket", 90),
        (Self::KillGateway, "killed gateway", 60),
        (Self::PauseGateway, "paused gateway", 50),
        (Self::EndLease, "ended lease", 50),
        (Self::Compact, "compaction", 50),
        (Self::Shrink, "compaction for size", 15),
        (Self::ChangePermissions, "change of rights", 35),
        (Self::FillStore, "full store", 10),
    ];
}

/// How a device uses its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// It has one session for ever.
    Stored,
    /// Its session ends with each connection.
    Passing,
    /// It sometimes starts clean, and its session may expire.
    Fickle,
}

/// What never changes about a device.
#[derive(Clone, Copy, Debug)]
pub(super) struct Traits {
    pub(super) kind: Kind,
    pub(super) version: Version,
    /// That of all its subscriptions.
    pub(super) qos: QoS,
    /// That of its will, and of the message that says it is online. `None`: it has neither.
    pub(super) status_qos: Option<QoS>,
    pub(super) will_delay_s: u32,
    /// Zero for no limit.
    pub(super) receive_max: u16,
    /// It is gone for good when the faults end.
    pub(super) dies: bool,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) devices: Vec<Traits>,
    pub(super) faults: Vec<(Fault, &'static str)>,
    /// For how long there are faults and new messages.
    pub(super) busy_ms: u64,
    pub(super) fault_pause_ms: u64,
    /// The longest usual delay of a packet, a call or the feed.
    pub(super) delay_ms: u64,
    /// How many of them take much longer.
    pub(super) slow_permille: u64,
    pub(super) failed_calls_permille: u64,
    pub(super) cuts_revisions: bool,
    /// How far a gateway's clock may be off.
    pub(super) skew_ms: u64,
    /// Long payloads fill sockets and pages.
    pub(super) padding_bytes: usize,
    pub(super) limits: LogLimits,
}

impl Plan {
    pub(super) fn new(rng: &mut SeededRng) -> Self {
        let faults = Fault::ALL.into_iter().filter(|(_, _, percent)| rng.percent(*percent));
        let faults = faults.map(|(fault, name, _)| (fault, name)).collect();
        let limits = match rng.below(10) {
            0 => LogLimits { bytes_max: 8 << 10, keep: Millis(1 << 30) },
            1 => LogLimits { bytes_max: 1 << 30, keep: Millis(2_000) },
            _ => LogLimits { bytes_max: 1 << 30, keep: Millis(1 << 30) },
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
        // A fickle device may reuse an id of QoS 2 that its session still has, and so lose the message.
        let status_qos = if kind == Kind::Fickle { reliable[0] } else { rng.one_of(&reliable) };
        Self {
            kind,
            version: if is_v5 { Version::V5 } else { Version::V3 },
            qos: if rng.percent(10) { QoS::AtMostOnce } else { rng.one_of(&reliable) },
            status_qos: rng.percent(80).then_some(status_qos),
            will_delay_s: if is_v5 { rng.one_of(&[0, 0, 1, 4]) } else { 0 },
            receive_max: if is_v5 { rng.one_of(&[0, 1, 3]) } else { 0 },
            dies: kind != Kind::Stored && rng.percent(40),
        }
    }
}
