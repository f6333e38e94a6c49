//! Tests of shared subscriptions.

use std::collections::BTreeSet;

use quorate_harness::mqtt_client::{Client, clean};
use quorate_mqtt::core::Version::{V3, V5};
use rmqtt_codec::types::QoS;
use rmqtt_codec::v5::{Packet, SubscribeAckReason};

use super::brokers::Brokers;
use super::stored::Stored;

const GROUP: &str = "$share/workers/jobs/#";

#[tokio::test]
async fn a_group_shares_its_messages_and_takes_over_those_of_a_member_whose_gateway_dies() {
    let mut brokers = Brokers::start(3);
    let stored = Stored::of(&brokers.fleet).await;
    let mut stays = Client::connect(&brokers.addresses[0], V5, clean("stays")).await;
    let mut dies = Client::connect(&brokers.addresses[1], V3, clean("dies")).await;
    for member in [&mut stays, &mut dies] {
        assert_eq!(
            member.subscribe(GROUP, QoS::ExactlyOnce).await,
            SubscribeAckReason::GrantedQos1
        );
    }
    let mut source = Client::connect(&brokers.addresses[2], V5, clean("source")).await;
    for job in 0..20 {
        source.publish("jobs/new", [job], false).await;
    }
    // Nothing has been acknowledged yet, so each member has half of the jobs.
    let mut taken = BTreeSet::new();
    for _ in 0..10 {
        let Some(Packet::Publish(job)) = dies.next().await else { panic!("no job came") };
        taken.insert(job.payload[0]);
    }
    for _ in 0..10 {
        assert!(!taken.contains(&stays.message().await.payload[0]));
    }
    brokers.fleet.kill(1);
    while !taken.is_empty() {
        assert!(taken.remove(&stays.message().await.payload[0]));
    }
    stored.wait_until("the log is empty", |mirror| mirror.log_size() == (0, 0)).await;
}
