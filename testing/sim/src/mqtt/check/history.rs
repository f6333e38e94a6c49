//! The record of a run that the checkers work from.

use std::collections::BTreeMap;

use quorate_mqtt::core::message::Meta;
use quorate_mqtt::core::records::{Online, ParsedKey, SessionPart};
use quorate_mqtt::core::topic;
use quorate_protocol::command::KeyChange;
use quorate_protocol::exact;
use quorate_protocol::ids::Revision;
use quorate_protocol::time::Timestamp;
use rmqtt_codec::types::QoS;

use super::losses::Losses;
use crate::mqtt::plan::{Fault, PREFIX, Plan, Traits, UNLIMITED};

pub(crate) struct History {
    /// All messages, in the order of the store.
    pub(super) commits: Vec<Commit>,
    /// The indexes of each name in `commits`.
    pub(super) by_name: BTreeMap<String, Vec<usize>>,
    /// The index of the last retained message of each topic.
    pub(super) retained: BTreeMap<String, usize>,
    /// The device that sent each message, by message name.
    pub(crate) authors: BTreeMap<String, usize>,
    pub(crate) devices: Vec<Seen>,
    /// The connections, by socket id.
    pub(crate) connections: BTreeMap<u64, Connection>,
    pub(super) losses: Losses,
    pub(super) skew_ms: u64,
    pub(super) may_be_full: bool,
    pub(super) may_cut: bool,
    pub(super) may_shrink: bool,
}

pub(super) struct Commit {
    pub(super) revision: Revision,
    pub(super) topic: String,
    pub(super) name: String,
    pub(super) qos: QoS,
}

/// The checkers' record of one device.
pub(crate) struct Seen {
    pub(super) traits: Traits,
    /// The device's socket, once it has received a CONNACK on it.
    pub(crate) socket: Option<u64>,
    /// The store's revision when the device opened its last socket.
    pub(crate) dialed_at: Revision,
    /// The subscriptions that the device is certain to have.
    pub(crate) subscriptions: BTreeMap<&'static str, Subscribed>,
    /// The revision that last changed the device's user.
    pub(crate) user_changed: Revision,
    /// The revisions that revoked the device's read and write roles. Each is `None` while the device has the role.
    pub(crate) unable_to_read: Option<Revision>,
    pub(crate) unable_to_write: Option<Revision>,
    /// The number of times that the device received each message, not counting retained messages sent for a SUBSCRIBE.
    pub(super) received: BTreeMap<String, usize>,
    /// The name of the last message that the device received on each topic.
    pub(super) last_values: BTreeMap<String, String>,
    /// The lowest index in `commits` that the next newly delivered message is allowed to have. The first element is for
    /// QoS 0, and the second for QoS 1 and 2.
    pub(super) next_index: [usize; 2],
    /// Whether the broker admits that this device may have lost messages. Set at the end of the run.
    pub(super) has_reported_loss: bool,
    /// The socket of the device's last CONNECT that the store has applied.
    pub(super) newest: Option<u64>,
}

#[derive(Clone, Copy)]
pub(crate) struct Subscribed {
    /// The store's revision when the SUBACK arrived.
    pub(crate) at: Revision,
    pub(crate) socket: u64,
}

/// A connection whose CONNECT the store has applied.
pub(crate) struct Connection {
    pub(super) device: usize,
    pub(super) generation: Revision,
    pub(super) ended: Option<Timestamp>,
    /// Whether the connection's own gateway recorded its end.
    pub(super) has_ended_in_order: bool,
    /// Whether the connection's gateway has received a normal DISCONNECT.
    pub(crate) has_said_goodbye: bool,
}

impl History {
    pub(super) fn new(plan: &Plan) -> Self {
        let seen = |traits: &Traits| Seen {
            traits: *traits,
            socket: None,
            dialed_at: Revision(0),
            subscriptions: BTreeMap::new(),
            user_changed: Revision(0),
            unable_to_read: None,
            unable_to_write: None,
            received: BTreeMap::new(),
            last_values: BTreeMap::new(),
            next_index: [0; 2],
            has_reported_loss: false,
            newest: None,
        };
        Self {
            commits: Vec::new(),
            by_name: BTreeMap::new(),
            retained: BTreeMap::new(),
            authors: BTreeMap::new(),
            devices: plan.devices.iter().map(seen).collect(),
            connections: BTreeMap::new(),
            losses: Losses::default(),
            skew_ms: plan.skew_ms,
            may_be_full: plan.has(Fault::FillStore),
            may_cut: plan.limits.log_bytes_max.min(plan.limits.log_keep.0 as usize) < UNLIMITED,
            may_shrink: plan.has(Fault::Shrink),
        }
    }

    /// Records a change in the store. Returns the message's name if the change is a named message.
    pub(super) fn note_change(&mut self, change: &KeyChange, by_lease: bool) -> Option<String> {
        self.losses.note(change);
        if let Some(ParsedKey::Session(id, part)) = ParsedKey::of(&change.key) {
            let device = id.client_id()[1..].parse().expect("a client id is a letter and a number");
            if part == SessionPart::Online {
                self.note_online(device, change, by_lease);
            }
        }
        let topic = topic::of_key(PREFIX, &change.key)?.to_owned();
        let name = change.item.as_ref().map(|it| name_of(it.value.as_bytes())).unwrap_or_default();
        let meta = change.item.as_ref().and_then(|item| Meta::decode(&item.headers));
        let last = self.commits.last().filter(|it| it.revision == change.revision);
        if change.item.is_none() && last.is_some_and(|it| it.topic == topic && it.name.is_empty()) {
            return None;
        }
        let meta = meta.unwrap_or_else(|| Meta::plain(true));
        let index = self.commits.len();
        if meta.retain {
            self.retained.insert(topic.clone(), index);
        }
        self.by_name.entry(name.clone()).or_default().push(index);
        let revision = change.revision;
        self.commits.push(Commit { revision, topic, name: name.clone(), qos: meta.qos });
        Some(name).filter(|name| !name.is_empty())
    }

    fn note_online(&mut self, device: usize, change: &KeyChange, by_lease: bool) {
        let newest = self.devices[device].newest.and_then(|it| self.connections.get_mut(&it));
        if let Some(old) = newest.filter(|it| it.ended.is_none()) {
            old.ended = Some(change.time);
            old.has_ended_in_order = change.item.is_none() && !by_lease;
        }
        let Some(item) = &change.item else { return };
        let online: Online = exact::decode(item.value.as_bytes()).expect("a broker wrote it");
        self.devices[device].newest = Some(online.connection);
        let connection = Connection {
            device,
            generation: change.revision,
            ended: None,
            has_ended_in_order: false,
            has_said_goodbye: false,
        };
        self.connections.insert(online.connection, connection);
    }

    /// The indexes at which a name was committed.
    pub(super) fn indexes(&self, name: &str) -> &[usize] {
        self.by_name.get(name).map_or(&[], Vec::as_slice)
    }

    /// The devices that are connected.
    pub(super) fn online(&self) -> impl Iterator<Item = (usize, &Seen)> {
        self.devices.iter().enumerate().filter(|(_, seen)| seen.socket.is_some())
    }
}

impl Seen {
    /// Returns the device's subscriptions that guarantee delivery of `commit`. Delivery is guaranteed if the QoS is
    /// above 0, or if the connection has stayed up since the device subscribed.
    pub(super) fn sure_of<'a>(
        &'a self,
        commit: &'a Commit,
    ) -> impl Iterator<Item = Subscribed> + 'a {
        let has_qos = self.traits.qos.min(commit.qos) != QoS::AtMostOnce;
        let matching = self.subscriptions.iter().filter(|it| topic::matches(it.0, &commit.topic));
        matching.map(|(_, it)| *it).filter(move |it| has_qos || Some(it.socket) == self.socket)
    }
}

pub(crate) fn name_of(payload: &[u8]) -> String {
    let name = payload.split(|byte| *byte == b' ').next().unwrap_or_default();
    String::from_utf8_lossy(name).into_owned()
}

/// Returns the name of a connection's will, which is unique to that connection.
pub(crate) fn will_name(socket: u64) -> String {
    format!("will-{socket}")
}
