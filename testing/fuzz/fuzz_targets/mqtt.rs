//! Fuzzes the packets of MQTT connections. Each CONNECT opens a new connection, and the earlier ones stay open.
//!
//! Decoded packets go to a broker whose store is a plain map. All of the broker's responses must be encodable, and each
//! message must survive an encoding round trip.

#![no_main]

use std::collections::BTreeMap;

use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;
use quorate_mqtt::codec::{Codec, packet_length};
use quorate_mqtt::core::{
    Broker, Clock, ConnectionId, Counts, Effect, Hello, Input, Limits, Mirror, PACKET_BYTES_MAX,
    Reply, Request,
};
use quorate_protocol::access::{Permissions, Principal};
use quorate_protocol::command::{
    GetResult, Item, KeyChange, Lifetime, Operation, Range, Target, Txn,
};
use quorate_protocol::ids::{LeaseId, NodeId, Revision};
use quorate_protocol::record::{Headers, Key, Value};
use quorate_protocol::rpc::kv::PermissionsReply;
use quorate_protocol::time::{Millis, Moment, Timestamp};
use quorate_transport::admission::budget::Budget;
use rmqtt_codec::v5::Packet;

/// The time between two packets.
const STEP_MS: u64 = 300;

struct Gateway {
    broker: Broker,
    codecs: BTreeMap<ConnectionId, Codec>,
    clock: Clock,
    items: BTreeMap<Key, Item>,
    revision: Revision,
}

impl Gateway {
    fn new() -> Self {
        let revision = Revision(1);
        let mirror = Mirror::load("mqtt/".to_owned(), &[], revision);
        // The limits are small, so that an input can reach both.
        let log_keep = Millis(20 * STEP_MS);
        let limits = Limits {
            log_bytes_max: 4 << 10,
            log_keep,
            user_bytes_max: 1 << 20,
            queued_bytes_max: 64 << 20,
        };
        let broker = Broker::new(NodeId(1), LeaseId(1), mirror, limits, Counts::default());
        let clock = Clock::default();
        Self { broker, codecs: BTreeMap::new(), clock, items: BTreeMap::new(), revision }
    }

    /// Passes an input to the broker, and executes all resulting effects.
    fn step(&mut self, input: Input) {
        let now_ms = self.clock.now.0 + STEP_MS;
        self.clock = Clock { now: Moment(now_ms), time: Timestamp(now_ms) };
        let mut inputs = vec![input];
        while !inputs.is_empty() {
            for input in inputs.drain(..) {
                self.broker.take(self.clock, input);
            }
            for effect in self.broker.advance(self.clock) {
                match effect {
                    Effect::Send(id, packet) => {
                        check(self.codecs.get_mut(&id).expect("it has connected"), packet);
                        inputs.push(Input::Drained(id));
                    }
                    Effect::Call(call) => {
                        let reply = self.answer(call.request, &mut inputs);
                        inputs.push(Input::Reply(call.caller, Ok(reply)));
                    }
                    Effect::Close(_) | Effect::Abort(_) | Effect::Resume(_) | Effect::Audit(..) => {
                    }
                }
            }
        }
    }

    fn answer(&mut self, request: Request, inputs: &mut Vec<Input>) -> Reply {
        let revision = self.revision;
        match request {
            Request::Change { txn, .. } => {
                let succeeded = self.holds(&txn);
                if succeeded {
                    let changes = self.apply(txn);
                    let through = self.revision;
                    let access_changed = Revision(0);
                    inputs.push(Input::Changes { changes, through, access_changed });
                }
                Reply::Done { revision: self.revision, succeeded }
            }
            Request::Revision => Reply::Done { revision, succeeded: true },
            Request::Read(get) => {
                Reply::Page(GetResult { items: self.read(&get.range), ..GetResult::default() })
            }
            Request::Permissions(users) => {
                let permissions = users.iter().map(|_| Ok(Permissions::All)).collect();
                Reply::Permissions(PermissionsReply { revision, permissions })
            }
        }
    }

    fn read(&self, range: &Range) -> Vec<Item> {
        self.items.values().filter(|item| range.contains(&item.key)).cloned().collect()
    }

    /// Evaluates the comparisons of a transaction. The broker only ever checks whether a key is unchanged.
    fn holds(&self, txn: &Txn) -> bool {
        txn.compares.iter().all(|compare| {
            let found = self.items.get(compare.range.first());
            compare.target == Target::Modified(found.map_or(Revision(0), |item| item.modified))
        })
    }

    fn apply(&mut self, txn: Txn) -> Vec<KeyChange> {
        self.revision.0 += 1;
        let revision = self.revision;
        let time = self.clock.time;
        let item = |key: &Key, value: Value, headers: Headers, lease| Item {
            key: key.clone(),
            value,
            headers,
            created: revision,
            modified: revision,
            changes: 1,
            lease,
            ttl: None,
            time,
        };
        let mut changes = Vec::new();
        let mut note = |key, item, is_event| {
            let user = None;
            let previous = None;
            changes.push(KeyChange { revision, time, user, key, item, previous, is_event });
        };
        for operation in txn.then {
            match operation {
                Operation::Put(put) => {
                    let value = put.value.unwrap_or_default();
                    let lease =
                        (put.lifetime != Lifetime::Unchanged).then_some(put.lifetime.lease());
                    let item = item(&put.key, value, put.headers, lease.unwrap_or(LeaseId(0)));
                    self.items.insert(put.key.clone(), item.clone());
                    note(put.key, Some(item), false);
                }
                Operation::Publish(event) => {
                    let item = item(&event.key, event.value, event.headers, LeaseId(0));
                    note(event.key, Some(item), true);
                }
                Operation::Delete(delete) => {
                    for Item { key, .. } in self.read(&delete.range) {
                        self.items.remove(&key);
                        note(key, None, false);
                    }
                }
                _ => {}
            }
        }
        changes
    }
}

fn check(codec: &mut Codec, packet: Packet) {
    let mut bytes = BytesMut::new();
    let payload = codec.encode(packet.clone(), &mut bytes);
    bytes.extend_from_slice(&payload.unwrap_or_default());
    if matches!(packet, Packet::Publish(_)) {
        assert_eq!(packet_length(&bytes, usize::MAX), Ok(Some(bytes.len())));
        assert_eq!(Codec::new(codec.version()).decode(&bytes), Ok(packet));
    }
}

fuzz_target!(|data: &[u8]| {
    let mut gateway = Gateway::new();
    let mut rest = data;
    let mut id = ConnectionId(0);
    // A codec must not decode after an error.
    let mut is_open = false;
    while let Ok(Some(length)) = packet_length(rest, PACKET_BYTES_MAX)
        && let Some((packet, behind)) = rest.split_at_checked(length)
    {
        rest = behind;
        if let Ok((codec, connect)) = Codec::connect(packet) {
            id.0 += 1;
            is_open = true;
            let who = Principal::Unknown;
            let address = ([127, 0, 0, 1], 1).into();
            let version = codec.version();
            let limits = Default::default();
            let subscription_memory = Budget::new(64 << 20).into();
            let hello = Hello { who, address, version, connect, limits, subscription_memory };
            gateway.codecs.insert(id, codec);
            gateway.step(Input::Connected(id, Box::new(hello)));
        } else if let Some(codec) = gateway.codecs.get_mut(&id).filter(|_| is_open) {
            let decoded = codec.decode(packet);
            is_open = decoded.is_ok();
            gateway.step(match decoded {
                Ok(packet) => Input::Packet(id, packet),
                Err(reason) => Input::Closed(id, Some(reason)),
            });
        }
    }
});
