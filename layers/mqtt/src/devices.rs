//! The sessions of the broker, for operators. They are read from the store, so no gateway has to run.

use std::net::SocketAddr;

use quorate_admin::json::to_json;
use quorate_client::Error;
use quorate_client::router::command::{Get, Range};
use quorate_client::router::{Listing, ReadOptions, Router};
use quorate_protocol::access::Name;
use quorate_protocol::exact;
use quorate_protocol::ids::{NodeId, Revision};
use quorate_protocol::time::Timestamp;
use rmqtt_codec::types::QoS;
use serde::Serialize;
use serde_json::Value as Json;

use crate::core::records::{self, End, Head, NEVER, SessionId, SessionRecord};
use crate::core::{Mirror, MqttSession};

/// All sessions and the message log, at one revision.
#[derive(Clone, Debug, Default)]
pub struct Devices {
    /// In the order of user and client id.
    pub sessions: Vec<Device>,
    /// `None` until the first device has connected.
    pub head: Option<Head>,
    pub log_messages: usize,
    /// As they count for the setting `mqtt_log_bytes`.
    pub log_bytes: usize,
}

/// One session.
#[derive(Clone, Debug)]
pub struct Device {
    pub id: SessionId,
    /// `None` if it is offline.
    pub connection: Option<Connection>,
    /// When it connected, or when it went offline. `None` until the router has noted the end of its connection.
    pub since: Option<Timestamp>,
    /// How long it lasts without a connection; [`NEVER`] for ever.
    pub expiry_s: u32,
    /// `None` if it is online, or never expires.
    pub expires_at: Option<Timestamp>,
    /// Each filter with its QoS. Empty if the session ends with its connection: only its gateway knows them then.
    pub subscriptions: Vec<(String, u8)>,
    /// The messages that it has not acknowledged, as far as its gateway has stored that.
    pub waiting_messages: usize,
    /// The size of their payloads.
    pub waiting_bytes: usize,
    /// The log was cut beyond its position, or has a gap there. The log does not say for whom those messages were.
    pub may_have_lost: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    /// The machine of its gateway.
    pub node: NodeId,
    /// Where it connects from.
    pub address: SocketAddr,
}

/// What comes before a topic in its key, once the first device has connected. Until then, the setting `mqtt_prefix` says it.
///
/// # Errors
/// Those of a read. Only an administrator may.
pub async fn fixed_prefix(client: &Router, options: ReadOptions) -> Result<Option<String>, Error> {
    let found =
        Listing::new(client, Get::system(Range::Key(records::prefix_key())), options).all().await?;
    Ok(found.first().and_then(|item| exact::decode(item.value.as_bytes())))
}

impl Devices {
    /// Reads all keys of the broker, also the message log. Only an administrator may.
    ///
    /// # Errors
    /// Those of a read.
    pub async fn read(client: &Router, options: ReadOptions) -> Result<Self, Error> {
        let items = Listing::new(client, Get::system(records::all_keys()), options).all().await?;
        // Prefix and revision only matter to a mirror that follows a feed.
        Ok(Self::of(&Mirror::load(String::new(), &items, Revision(0))))
    }

    #[must_use]
    pub fn of(mirror: &Mirror) -> Self {
        let (log_messages, log_bytes) = mirror.log_size();
        let sessions = mirror.sessions().map(|(id, session)| Device::of(mirror, id, session));
        Self { sessions: sessions.collect(), head: mirror.head().copied(), log_messages, log_bytes }
    }

    #[must_use]
    pub fn online(&self) -> usize {
        self.sessions.iter().filter(|device| device.connection.is_some()).count()
    }

    #[must_use]
    pub fn json(&self) -> Json {
        let Head { cut, gaps, .. } = self.head.unwrap_or_default();
        to_json(DevicesJson {
            sessions: self.sessions.iter().map(Device::json).collect(),
            log: LogJson { messages: self.log_messages, bytes: self.log_bytes, cut, gaps },
        })
    }
}

impl Device {
    /// Stands for a user that has no session: it has never connected, or its sessions have ended.
    #[must_use]
    pub fn without_session(user: &Name) -> Self {
        Self {
            id: SessionId::new(Some(user), ""),
            connection: None,
            since: None,
            expiry_s: 0,
            expires_at: None,
            subscriptions: Vec::new(),
            waiting_messages: 0,
            waiting_bytes: 0,
            may_have_lost: false,
        }
    }

    /// `None` if it stands for a user without a session.
    #[must_use]
    pub fn client_id(&self) -> Option<&str> {
        Some(self.id.client_id()).filter(|id| !id.is_empty())
    }

    fn of(mirror: &Mirror, id: &SessionId, session: &MqttSession) -> Self {
        let online = session.online.as_ref();
        let record = session.stored.as_ref().map(|stored| &stored.record);
        let ended =
            record.and_then(|it| if let End::At(time) = it.end { Some(time) } else { None });
        let mut waiting_messages = 0;
        let mut waiting_bytes = 0;
        for message in mirror.waiting_for(id) {
            waiting_messages += 1;
            waiting_bytes += message.content.payload.len();
        }
        let uses_log = session.subscriptions.iter().any(|(_, it)| it.qos != QoS::AtMostOnce);
        let is_behind_cut = mirror.head().is_some_and(|head| session.position() < head.cut_through);
        let subscriptions = session.subscriptions.iter();
        Self {
            id: id.clone(),
            connection: online
                .map(|it| Connection { node: it.record.node, address: it.record.address }),
            since: online.map(|it| it.time).or(ended),
            expiry_s: record.map_or(0, |it| it.expiry_s),
            expires_at: record.filter(|_| online.is_none()).and_then(SessionRecord::expires_at),
            subscriptions: subscriptions.map(|(it, to)| (it.to_string(), to.qos.value())).collect(),
            waiting_messages,
            waiting_bytes,
            may_have_lost: uses_log && is_behind_cut,
        }
    }

    /// Times are milliseconds since 1970. `expiry_s` is null if it never expires.
    #[must_use]
    pub fn json(&self) -> Json {
        let subscriptions =
            self.subscriptions.iter().map(|(filter, qos)| SubscriptionJson { filter, qos: *qos });
        to_json(DeviceJson {
            user: self.id.user(),
            client_id: self.client_id(),
            online: self.connection.is_some(),
            node: self.connection.map(|it| it.node.to_string()),
            address: self.connection.map(|it| it.address.to_string()),
            since_ms: self.since.map(|time| time.0),
            expiry_s: Some(self.expiry_s).filter(|seconds| *seconds != NEVER),
            expires_at_ms: self.expires_at.map(|time| time.0),
            subscriptions: subscriptions.collect(),
            waiting_messages: self.waiting_messages,
            waiting_bytes: self.waiting_bytes,
            may_have_lost: self.may_have_lost,
        })
    }
}

#[derive(Serialize)]
struct DevicesJson {
    sessions: Vec<Json>,
    log: LogJson,
}

#[derive(Serialize)]
struct LogJson {
    messages: usize,
    bytes: usize,
    cut: u64,
    gaps: u64,
}

#[derive(Serialize)]
struct DeviceJson<'a> {
    user: Option<&'a str>,
    client_id: Option<&'a str>,
    online: bool,
    node: Option<String>,
    address: Option<String>,
    since_ms: Option<u64>,
    expiry_s: Option<u32>,
    expires_at_ms: Option<u64>,
    subscriptions: Vec<SubscriptionJson<'a>>,
    waiting_messages: usize,
    waiting_bytes: usize,
    may_have_lost: bool,
}

#[derive(Serialize)]
struct SubscriptionJson<'a> {
    filter: &'a str,
    qos: u8,
}
