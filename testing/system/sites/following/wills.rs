//! A thief with an observer's key forges the MQTT broker's records, so that a machine publishes a will for it.

use std::time::Duration;

use quorate_client::router::ReadOptions;
use quorate_harness::mqtt_client::{clean, will};
use quorate_harness::{TIMEOUT, free_address, wait_until};
use quorate_mqtt::core::records::{End, SessionId, SessionPart, SessionRecord, all_keys};
use quorate_protocol::access::{Name, Principal, Via, encode};
use quorate_protocol::command::{Command, Get, Range, Txn};
use quorate_protocol::exact;
use quorate_protocol::record::{Key, Value};
use quorate_protocol::rpc::kv::{ChangeReply, KvResponse};
use rmqtt_codec::v5;

use super::attacks::Thief;
use super::gateways::accepted;
use super::secured::Secured;

async fn plant(thief: &Thief<'_>, key: Key, value: Value) {
    let command = Command::Layer { txn: Txn::put(key, value), needs_room: false };
    let answer = thief.forward(Principal::Machine, Via::Gateway, thief.change(command).await).await;
    assert!(matches!(answer, KvResponse::Change(ChangeReply::Applied { .. })), "{answer:?}");
}

async fn record_of(thief: &Thief<'_>, session: &SessionId) -> Option<SessionRecord> {
    let get = Get::system(Range::Key(session.key(&SessionPart::Record)));
    let (found, _) = thief.client.router().get(get, ReadOptions::default()).await.unwrap();
    exact::decode(found.items.first()?.value.as_bytes())
}

async fn wait_until_removed(thief: &Thief<'_>, session: &SessionId) {
    let removed = async {
        while record_of(thief, session).await.is_some() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, removed).await.expect("the session is removed");
}

fn login(user: &str, client_id: &str) -> v5::Connect {
    let last_will = v5::LastWill { retain: true, ..will(&format!("{user}/state"), "gone") };
    v5::Connect {
        username: Some(user.into()),
        password: Some("secret".into()),
        last_will: Some(last_will),
        ..clean(client_id)
    }
}

/// Returns a copy of `model` whose will has another topic and author.
fn forged(model: &SessionRecord, topic: &str, who: Principal) -> SessionRecord {
    let mut record = model.clone();
    let will = record.will.as_mut().unwrap();
    will.content.topic = topic.into();
    will.who = who;
    record
}

#[tokio::test]
async fn an_observers_key_cannot_plant_a_will_for_an_administrator() {
    let mqtt = free_address();
    let secured = Secured::start(&["--mqtt", &mqtt]);
    secured.add_users();
    secured.set_password("root", "secret");
    let thief = Thief::of(&secured).await;
    let exists = |key: &str| secured.run("machine", &format!("read {key}")).status.success();
    let _device = accepted(&mqtt, login("root", "panel")).await;
    let panel = SessionId::new(Some(&Name::root()), "panel");
    let model = record_of(&thief, &panel).await.unwrap();

    // The router publishes the will of a session that is offline, at once or after a delay.
    let session = SessionId::new(Some(&Name::root()), "forged");
    for who in [Principal::Machine, thief.user("root"), thief.user("admin")] {
        for delay_s in [0, 1] {
            let mut record = forged(&model, "stolen", who.clone());
            record.expiry_s = delay_s;
            record.will.as_mut().unwrap().delay_s = delay_s;
            plant(&thief, session.key(&SessionPart::Record), encode(&record)).await;
            wait_until_removed(&thief, &session).await;
            assert!(!exists("mqtt/stolen"), "{who}, after {delay_s} s");
        }
    }

    // A new connection publishes the will of the connection that it replaces, with its own permissions.
    let record = forged(&model, "stolen", thief.user("alice"));
    plant(&thief, panel.key(&SessionPart::Record), encode(&record)).await;
    let device = accepted(&mqtt, login("root", "panel")).await;
    assert!(!exists("mqtt/stolen"));
    drop(device);
    wait_until("root's own will is published", || exists("mqtt/root/state"));

    // The thief can act for an ordinary user anyway, but cannot move the topics to other keys.
    let prefix = [all_keys().first().as_bytes(), b"prefix"].concat();
    plant(&thief, prefix.into(), encode(&"")).await;
    let record =
        SessionRecord { end: End::Now, ..forged(&model, "alice/state", thief.user("alice")) };
    plant(&thief, session.key(&SessionPart::Record), encode(&record)).await;
    wait_until_removed(&thief, &session).await;
    assert_eq!((exists("mqtt/alice/state"), exists("alice/state")), (true, false));
}
