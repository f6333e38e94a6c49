//! The broker's sessions, as shown to operators. They are read from the store, so no gateway has to be running.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use quorate_admin::json::to_json;
use quorate_client::Error;
use quorate_client::router::command::{Get, Range};
use quorate_client::router::{Listing, ReadOptions, Router};
use quorate_protocol::access::Name;
use quorate_protocol::exact;
use quorate_protocol::ids::{NodeId, Revision};
use quorate_protocol::record::Key;
use quorate_protocol::time::Timestamp;
use rmqtt_codec::types::QoS;
use serde::Serialize;
use serde_json::Value as Json;

use crate::core::records::{self, End, Head, NEVER, SessionId, SessionRecord};
use crate::core::{Mirror, MqttSession};

/// All sessions and the message log, at one revision.
#[derive(Clone, Debug, Default)]
pub struct Devices {
    /// The sessions, sorted by user and client id.
    pub sessions: Vec<Device>,
    /// `None` until the first device has connected.
    pub head: Option<Head>,
    pub log_messages: usize,
    /// The size of the logged messages, as counted against the setting `mqtt_log_bytes`.
    pub log_bytes: usize,
}

/// One session.
#[derive(Clone, Debug)]
pub struct Device {
    pub id: SessionId,
    /// `None` if the device is offline.
    pub connection: Option<Connection>,
    /// The time at which the device connected or went offline. `None` until the router has recorded the end of the
    /// connection.
    pub since: Option<Timestamp>,
    /// The time for which the session is kept without a connection, or [`NEVER`] if it never expires.
    pub expiry_s: u32,
    /// `None` if the device is online, or if the session never expires.
    pub expires_at: Option<Timestamp>,
    /// Each filter with its QoS. Empty if the session ends with its connection, because only its gateway then knows
    /// the filters.
    pub subscriptions: Vec<(String, u8)>,
    /// The number of messages that the device has not acknowledged, according to its stored progress.
    pub waiting_messages: usize,
    /// The total payload size of the unacknowledged messages.
    pub waiting_bytes: usize,
    /// The time at which the log last began to drop messages that this session needed, if it ever has.
    pub lost_at: Option<Timestamp>,
    /// Whether the log has dropped messages that the session needed, and the session has not caught up since. After a
    /// gap in the history, this is true of every session that uses the log, because the lost messages are unknown.
    pub may_have_lost: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    /// The machine that runs the device's gateway.
    pub node: NodeId,
    /// The device's address.
    pub address: SocketAddr,
}

/// Returns the key prefix for topics, which is fixed when the first device connects. Until then, the setting
/// `mqtt_prefix` applies.
///
/// # Errors
/// Fails if the read fails. Only an administrator is allowed to read the prefix.
pub async fn fixed_prefix(client: &Router, options: ReadOptions) -> Result<Option<String>, Error> {
    let found =
        Listing::new(client, Get::system(Range::Key(records::prefix_key())), options).all().await?;
    let trusted = found.first().filter(|item| !item.headers.is_observer_mark());
    Ok(trusted.and_then(|item| exact::decode(item.value.as_bytes())))
}

/// Returns a warning if these keys of the broker include shared subscriptions of an earlier release. A gateway deletes
/// those when it starts.
pub fn shared_subscriptions_warning(keys: impl Iterator<Item = Key>) -> Option<String> {
    const NAMED_MAX: usize = 10;
    let filters: BTreeSet<_> =
        keys.filter_map(|key| records::shared_filter_of(&key).map(str::to_owned)).collect();
    let mut names: Vec<_> = filters.iter().take(NAMED_MAX).cloned().collect();
    if filters.len() > NAMED_MAX {
        names.push(format!("and {} more", filters.len() - NAMED_MAX));
    }
    (!names.is_empty()).then(|| {
        format!(
            "This release has no shared MQTT subscriptions. These are dropped, with the messages that wait for \
             them: {}. Let their workers subscribe to ordinary filters.",
            names.join(", ")
        )
    })
}

impl Devices {
    /// Reads all keys of the broker, including the message log. Requires an administrator's permissions.
    ///
    /// # Errors
    /// Fails if the read fails.
    pub async fn read(client: &Router, options: ReadOptions) -> Result<Self, Error> {
        let items = Listing::new(client, Get::system(records::all_keys()), options).all().await?;
        // Pass dummy values for the prefix and the revision, because they matter only to a mirror that follows a feed.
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
    /// Returns a placeholder for a user that has no session, because it has never connected or its sessions have ended.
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
            lost_at: None,
            may_have_lost: false,
        }
    }

    /// Returns the client id, or `None` for the placeholder of a user without a session.
    #[must_use]
    pub fn client_id(&self) -> Option<&str> {
        Some(self.id.client_id()).filter(|id| !id.is_empty())
    }

    fn of(mirror: &Mirror, id: &SessionId, session: &MqttSession) -> Self {
        let online = session.online.as_ref();
        let record = session.stored.as_ref().map(|stored| &stored.record);
        let ended =
            record.and_then(|it| if let End::At(time) = it.end { Some(time) } else { None });
        let waiting = mirror.waiting_for(id);
        let has_qos = session.subscriptions.iter().any(|(_, it)| it.qos != QoS::AtMostOnce);
        let uses_log = has_qos && session.progress.is_some();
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
            waiting_messages: waiting.len(),
            waiting_bytes: waiting.iter().map(|it| it.content.payload.len()).sum(),
            lost_at: session.lost.as_ref().map(|lost| lost.time),
            may_have_lost: session.has_lost() || (uses_log && is_behind_cut),
        }
    }

    /// Returns the session as JSON. Times are milliseconds since 1970. `expiry_s` is null if the session never expires.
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
            lost_at_ms: self.lost_at.map(|time| time.0),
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
    lost_at_ms: Option<u64>,
    may_have_lost: bool,
}

#[derive(Serialize)]
struct SubscriptionJson<'a> {
    filter: &'a str,
    qos: u8,
}
