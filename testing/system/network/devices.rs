//! MQTT devices that follow the standard. Each device keeps its session, resends unacknowledged packets, and tries the
//! next machine when its current machine stops responding.
//!
//! Each device publishes numbered messages, and subscribes to those of all devices. It panics if it sees a gap, a
//! duplicate QoS 2 message, or its own will while it is online.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::num::NonZeroU16;
use std::rc::Rc;
use std::time::Duration;

use quorate_harness::mqtt_client::{Client, ack, ack2, message, persistent, subscribe, will};
use quorate_mqtt::core::Version;
use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v5::{self, Packet};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::address::Host;

/// A device publishes [`BURST`] messages in each tick, and has at most [`WINDOW`] unacknowledged.
const TICK: Duration = Duration::from_millis(200);
const BURST: usize = 2;
const WINDOW: usize = 16;

/// One in every `RETAINED_EVERY` messages is retained, under its own topic.
pub(crate) const RETAINED_EVERY: u64 = 10;

/// The time without any packet from the broker after which a device tries the next machine.
const SILENCE_MAX: Duration = Duration::from_secs(3);

const KEEP_ALIVE_S: u16 = 4;

/// The packet id of the "online" status message. Numbered messages use the ids up to [`IDS`].
const ONLINE_ID: NonZeroU16 = NonZeroU16::new(60_000).unwrap();
const IDS: u64 = 100;

/// The configuration of a device. Its index among all devices serves as its name.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kind {
    /// The machine that the device prefers.
    pub(crate) home: Host,
    pub(crate) version: Version,
    /// The QoS of the device's messages and of its subscription.
    pub(crate) qos: QoS,
}

/// The state that a device shares with its scenario.
#[derive(Debug, Default)]
pub(crate) struct State {
    /// Set by the scenario.
    pub(crate) publishes: Cell<bool>,
    pub(crate) stays_away: Cell<bool>,
    pub(crate) goes_home: Cell<bool>,
    /// The host to which the device is connected, once it has received its own "online" message.
    pub(crate) online_at: Cell<Option<Host>>,
    pub(crate) connections: Cell<u64>,
    /// The number of messages that the device has published, and the number that were acknowledged.
    pub(crate) published: Cell<u64>,
    pub(crate) acknowledged: Cell<u64>,
    /// The number of messages received from each device.
    pub(crate) received: RefCell<BTreeMap<usize, u64>>,
    /// The received QoS 2 messages, in order of arrival.
    pub(crate) order: RefCell<Vec<(usize, u64)>>,
    /// The number of duplicate QoS 1 messages received.
    pub(crate) repeats: Cell<u64>,
    /// The number of wills received from the device's own earlier connections.
    pub(crate) wills: Cell<u64>,
}

pub(crate) struct Device {
    name: usize,
    kind: Kind,
    state: Rc<State>,
    is_subscribed: bool,
    /// The device's messages in flight, by number. The value is `true` once PUBREC has arrived.
    in_flight: BTreeMap<u64, bool>,
    /// The ids of received QoS 2 messages that have not been released yet.
    unreleased: BTreeSet<NonZeroU16>,
}

impl Device {
    pub(crate) fn new(name: usize, kind: Kind, state: Rc<State>) -> Self {
        let in_flight = BTreeMap::new();
        let unreleased = BTreeSet::new();
        Self { name, kind, state, is_subscribed: false, in_flight, unreleased }
    }

    pub(crate) async fn run(mut self, hosts: Vec<Host>) {
        let home = hosts.iter().position(|host| *host == self.kind.home).unwrap();
        let mut at = home;
        // Keep the previous connection open until the next connection is accepted. This simulates a network that lost
        // the packet that closes the connection.
        let mut abandoned = None;
        loop {
            while self.state.stays_away.get() {
                abandoned = None;
                sleep(TICK).await;
            }
            at = if self.state.goes_home.get() { home } else { at };
            match timeout(SILENCE_MAX, self.connect(hosts[at])).await {
                Ok(Ok(mut client)) => {
                    drop(abandoned.take());
                    let Err(_) = self.talk(&mut client, hosts[at]).await;
                    self.state.online_at.set(None);
                    abandoned = Some(client);
                }
                _ => sleep(TICK).await,
            }
            at = (at + 1) % hosts.len();
        }
    }

    async fn connect(&mut self, host: Host) -> io::Result<Client> {
        let mut client = Client::dial(&host.mqtt_address(), self.kind.version).await?;
        let mut last_will = will(&status_topic(self.name), "offline");
        // MQTT 3 has no will delay.
        last_will.will_delay_interval_sec = (self.kind.qos == QoS::ExactlyOnce).then_some(1);
        let connect = v5::Connect {
            keep_alive: KEEP_ALIVE_S,
            last_will: Some(last_will),
            ..persistent(&format!("device-{}", self.name))
        };
        let answer = client.greet(connect).await?;
        if answer.reason_code == v5::ConnectAckReason::ServerUnavailable {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        assert_eq!(answer.reason_code, v5::ConnectAckReason::Success);
        assert!(answer.session_present || !self.is_subscribed, "{} lost its session", self.name);
        self.state.connections.update(|count| count + 1);
        Ok(client)
    }

    /// Exchanges messages until the connection fails, and returns the error.
    async fn talk(&mut self, client: &mut Client, host: Host) -> io::Result<!> {
        if !self.is_subscribed {
            let mut both = subscribe("data/#", self.kind.qos);
            let status = subscribe(&status_topic(self.name), QoS::AtLeastOnce);
            both.topic_filters.extend(status.topic_filters);
            client.send(Packet::Subscribe(both)).await?;
        }
        for (&number, &is_received) in &self.in_flight {
            let again = match is_received {
                true => Packet::PublishRelease(ack2(id_of(number))),
                false => Packet::Publish(Box::new(Publish { dup: true, ..self.numbered(number) })),
            };
            client.send(again).await?;
        }
        let online = message(&status_topic(self.name), self.online(), QoS::AtLeastOnce);
        let online = Publish { retain: true, packet_id: Some(ONLINE_ID), ..online };
        client.send(Packet::Publish(Box::new(online))).await?;

        let mut ticks = interval(TICK);
        let mut heard_at = Instant::now();
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                packet = client.receive() => {
                    heard_at = Instant::now();
                    if let Some(answer) = self.take(packet?, host) {
                        client.send(answer).await?;
                    }
                }
                _ = ticks.tick() => {
                    let moves = self.state.goes_home.get() && host != self.kind.home;
                    if moves || self.state.stays_away.get() || heard_at.elapsed() > SILENCE_MAX {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                    client.send(Packet::PingRequest).await?;
                    self.publish(client).await?;
                }
            }
        }
    }

    async fn publish(&mut self, client: &mut Client) -> io::Result<()> {
        for _ in 0..BURST {
            let number = self.state.published.get();
            let oldest = self.in_flight.keys().next().copied().unwrap_or(number);
            if !self.state.publishes.get() || number - oldest >= WINDOW as u64 {
                break;
            }
            self.in_flight.insert(number, false);
            self.state.published.set(number + 1);
            client.send(Packet::Publish(Box::new(self.numbered(number)))).await?;
        }
        Ok(())
    }

    fn numbered(&self, number: u64) -> Publish {
        let retain = number.is_multiple_of(RETAINED_EVERY);
        let topic = match retain {
            true => format!("data/{}/{number}", self.name),
            false => format!("data/{}", self.name),
        };
        let plain = message(&topic, format!("{} {number}", self.name), self.kind.qos);
        Publish { retain, packet_id: Some(id_of(number)), ..plain }
    }

    /// The payload that says that this connection is online.
    fn online(&self) -> String {
        format!("online {}", self.state.connections.get())
    }

    /// Handles a packet, and returns the response to send, if any.
    fn take(&mut self, packet: Packet, host: Host) -> Option<Packet> {
        match packet {
            Packet::Publish(publish) => return Some(self.take_message(&publish, host)),
            Packet::PublishRelease(release) => {
                self.unreleased.remove(&release.packet_id);
                return Some(Packet::PublishComplete(ack2(release.packet_id)));
            }
            Packet::PublishReceived(answer) => {
                assert_eq!(answer.reason_code, v5::PublishAckReason::Success);
                self.in_flight.insert(self.number_of(answer.packet_id), true);
                return Some(Packet::PublishRelease(ack2(answer.packet_id)));
            }
            Packet::PublishAck(answer) => {
                assert_eq!(answer.reason_code, v5::PublishAckReason::Success);
                if answer.packet_id != ONLINE_ID {
                    self.complete(answer.packet_id);
                }
            }
            Packet::PublishComplete(answer) => self.complete(answer.packet_id),
            Packet::SubscribeAck(_) => self.is_subscribed = true,
            Packet::PingResponse | Packet::Disconnect(_) => {}
            other => panic!("{} got {other:?}", self.name),
        }
        None
    }

    fn number_of(&self, id: NonZeroU16) -> u64 {
        let number = self.in_flight.keys().find(|number| id_of(**number) == id);
        *number.expect("only a message in flight is acknowledged")
    }

    fn complete(&mut self, id: NonZeroU16) {
        self.in_flight.remove(&self.number_of(id));
        self.state.acknowledged.update(|count| count + 1);
    }

    fn take_message(&mut self, publish: &Publish, host: Host) -> Packet {
        let id = publish.packet_id.expect("no message has QoS 0");
        if publish.qos == QoS::ExactlyOnce {
            if self.unreleased.insert(id) {
                self.check_numbered(publish);
            }
            return Packet::PublishReceived(ack(id));
        }
        if publish.topic.starts_with("data/") {
            self.check_numbered(publish);
        } else if publish.payload == self.online() {
            self.state.online_at.set(Some(host));
        } else {
            let is_online = self.state.online_at.get().is_some();
            assert!(!is_online, "{} is online, and its status is {:?}", self.name, publish.payload);
            self.state.wills.update(|count| count + u64::from(publish.payload == "offline"));
        }
        Packet::PublishAck(ack(id))
    }

    fn check_numbered(&self, publish: &Publish) {
        let name = self.name;
        let (from, number) = parse_numbered(publish);
        let mut received = self.state.received.borrow_mut();
        let next = received.entry(from).or_default();
        assert!(number <= *next, "{name} got message {number} of {from} before message {next}");
        if publish.qos == QoS::ExactlyOnce {
            assert_eq!(number, *next, "{name} got a message of {from} twice, with QoS 2");
            self.state.order.borrow_mut().push((from, number));
        }
        if number == *next {
            *next += 1;
        } else {
            self.state.repeats.update(|count| count + 1);
        }
    }
}

pub(crate) fn status_topic(name: usize) -> String {
    format!("status/{name}")
}

/// The publisher of a message, and its number.
pub(crate) fn parse_numbered(publish: &Publish) -> (usize, u64) {
    let (from, number) = str::from_utf8(&publish.payload).unwrap().split_once(' ').unwrap();
    (from.parse().unwrap(), number.parse().unwrap())
}

/// Returns the packet id for a message. Ids are reused quickly, so that a message is lost if the broker fails to
/// release an id.
fn id_of(number: u64) -> NonZeroU16 {
    NonZeroU16::MIN.saturating_add((number % IDS) as u16)
}
