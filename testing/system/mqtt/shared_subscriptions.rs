//! The broker refuses shared subscriptions, and drops those of earlier releases.

use quorate_client::router::ChangeOptions;
use quorate_client::router::command::{Command, Get, Operation, Put, Txn};
use quorate_client::router::{Listing, ReadOptions};
use quorate_harness::mqtt_client::{Client, clean, persistent, subscribe};
use quorate_harness::until;
use quorate_mqtt::core::Version::{V3, V5};
use quorate_mqtt::core::records::{SessionId, SessionPart, all_keys};
use quorate_protocol::record::Key;
use rmqtt_codec::types::QoS;
use rmqtt_codec::v5::{Packet, SubscribeAckReason as Reason};

use super::brokers::Brokers;
use super::stored::Stored;

const SHARED: &str = "$share/workers/jobs/#";

#[tokio::test]
async fn a_shared_subscription_is_refused_and_the_others_of_its_packet_are_granted() {
    let brokers = Brokers::start(1);
    for (version, refusal) in
        [(V5, Reason::SharedSubscriptionNotSupported), (V3, Reason::UnspecifiedError)]
    {
        let mut worker = Client::dial(&brokers.addresses[0], version).await.unwrap();
        let connected = worker.greet(clean("worker")).await.unwrap();
        assert!(version == V3 || !connected.shared_subscription_available);
        let mut both = subscribe(SHARED, QoS::AtLeastOnce);
        both.topic_filters.extend(subscribe("own", QoS::AtLeastOnce).topic_filters);
        let Some(Packet::SubscribeAck(ack)) = worker.ask(both.into()).await else {
            panic!("the broker has not answered with SUBACK")
        };
        assert_eq!(ack.status, [refusal, Reason::GrantedQos1]);
        brokers.fleet.run_ok(&["publish", "mqtt/jobs/new", "never"]);
        brokers.fleet.run_ok(&["publish", "mqtt/own", "arrives"]);
        assert_eq!(worker.message().await.payload, "arrives");
    }
}

#[tokio::test]
async fn a_recovery_drops_the_shared_subscriptions_of_an_older_backup_and_says_so() {
    let old = Brokers::start(1);
    let mut worker = Client::connect(&old.addresses[0], V5, persistent("worker")).await;
    worker.subscribe("own", QoS::AtLeastOnce).await;
    worker.disconnect().await;
    // These are the keys of a group in release 2.0.0-rc.1.
    let session = SessionId::new(None, "worker");
    let of_broker = |path: &str| Key::from([Key::LAYER_PREFIX, b"mqtt/", path.as_bytes()].concat());
    let obsolete = [
        session.key(&SessionPart::Subscription(SHARED)),
        of_broker(&format!("group/{SHARED}")),
        of_broker(&format!("position/{SHARED}")),
        of_broker("assigned/\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02"),
    ];
    let stored = Stored::of(&old.fleet).await;
    let own = session.key(&SessionPart::Subscription("own"));
    let items = Listing::new(stored.0.router(), Get::system(all_keys()), ReadOptions::default());
    let items = items.all().await.unwrap();
    let value = &items.iter().find(|it| it.key == own).unwrap().value;
    let puts = obsolete.clone().map(|key| Operation::Put(Put::of(key, value.clone())));
    let write = Command::Layer { txn: Txn::of(puts), needs_room: false };
    stored.0.router().command(write, ChangeOptions::default()).await.unwrap();
    old.fleet.run_ok(&["backup", "backup"]);

    let new = Brokers::start(1);
    let backup = old.fleet.dir().join("backup");
    let plan = new.fleet.run_ok(&["recover", "--yes", "--from", backup.to_str().unwrap()]);
    assert!(plan.contains(&format!("wait for them: {SHARED}.")), "{plan}");
    let mut worker = Client::connect(&new.addresses[0], V5, persistent("worker")).await;
    assert!(new.fleet.log(0).contains(SHARED));
    new.fleet.run_ok(&["publish", "mqtt/own", "arrives"]);
    assert_eq!(worker.message().await.payload, "arrives");
    let stored = Stored::of(&new.fleet).await;
    until("the keys are deleted", async || {
        let all = Listing::new(stored.0.router(), Get::system(all_keys()), ReadOptions::default());
        match all.all().await.unwrap().into_iter().find(|it| obsolete.contains(&it.key)) {
            Some(left) => Err(left.key.to_string()),
            None => Ok(()),
        }
    })
    .await;
}
