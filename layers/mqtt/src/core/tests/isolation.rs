//! Tests in which one user takes a count to its limit, and a neighbour must not notice. While its inbox is that busy, the
//! user's own devices must still get no message twice.

use std::num::NonZeroU16;

use quorate_protocol::command::{Command, Operation, Put, Range, Txn};
use rmqtt_codec::types::QoS;
use rmqtt_codec::v5::{Subscribe, SubscriptionOptions};

use super::rig::Rig;
use crate::core::{ConnectionId, Request};

/// Runs script commands, and returns their output.
fn run(rig: &mut Rig, commands: &str) -> String {
    goldenscript::generate(rig, &format!("{commands}\n---\n")).unwrap()
}

/// Starts a gateway with the users `bad` and `good`. The device `good` is subscribed to its own topic.
fn two_users() -> Rig {
    let mut rig = Rig::default();
    run(&mut rig, "users bad good\nallow bad bad\nallow good good\nstart g1");
    run(&mut rig, "connect good g1 user=good\nsubscribe good good qos=1");
    rig
}

/// Like `two_users`, with so many subscribers of `bad/#` that the inbox of `bad` empties slowly.
fn large_fan_out() -> Rig {
    let mut rig = two_users();
    for number in 0..500 {
        run(&mut rig, &format!("connect b{number} g1 user=bad\nsubscribe b{number} \"bad/#\""));
    }
    rig
}

/// Runs a command, and then only as many steps as it takes to print a line that contains `text`.
fn run_until(rig: &mut Rig, command: &str, text: &str) {
    run(rig, &format!("{command} later="));
    while !rig.output.iter().any(|it| it.contains(text)) {
        assert!(rig.step() > 0, "{command} has not led to {text}");
    }
    assert!(!rig.output.iter().any(|it| it.contains("bad/last")), "the inbox is already empty");
}

/// Sends one SUBSCRIBE from the device that connected last.
fn subscribe_all(rig: &mut Rig, filters: impl Iterator<Item = String>) {
    let options = SubscriptionOptions { qos: QoS::AtLeastOnce, ..Default::default() };
    let topic_filters = filters.map(|filter| (filter.into(), options)).collect();
    let packet_id = NonZeroU16::MIN;
    let packet = Subscribe { packet_id, id: None, user_properties: Vec::new(), topic_filters };
    rig.send(ConnectionId(rig.devices.len() as u64 - 1), packet.into());
}

fn put_all(rig: &mut Rig, topics: impl Iterator<Item = String>) {
    let puts: Vec<_> =
        topics.map(|it| Operation::Put(Put::of(format!("mqtt/{it}").into(), "!".into()))).collect();
    for chunk in puts.chunks(1_000) {
        rig.command(Command::Txn(Txn::of(chunk.to_vec())));
    }
}

/// Makes the neighbour publish to itself. Returns the number of steps until the message arrives, and the number of
/// steps that the gateway stays busy after that.
fn race(rig: &mut Rig) -> (usize, usize) {
    rig.step();
    rig.output.clear();
    run(rig, "publish good good 1 qos=1 later=");
    let has_arrived = |rig: &Rig| rig.output.iter().any(|it| it.starts_with("good: PUBLISH"));
    let until_arrival = (0..1_000).take_while(|_| rig.step() > 0 && !has_arrived(rig)).count();
    assert!(has_arrived(rig));
    (until_arrival, (0..100_000).take_while(|_| rig.step() > 0).count())
}

#[test]
fn resuming_many_filters_over_many_topics_is_linear_and_sliced() {
    let mut rig = two_users();
    run(
        &mut rig,
        "connect holder g1 user=bad expiry=600\nsubscribe holder \"bad/#\" qos=1\ndrop holder",
    );
    run(&mut rig, "connect bad g1 user=bad expiry=600");
    subscribe_all(&mut rig, (0..4_000).map(|it| format!("+/x{it}")));
    run(&mut rig, "wait 1000\ndrop bad");
    put_all(&mut rig, (0..10_000).map(|it| format!("bad/{it}")));
    run(&mut rig, "wait 1000\nconnect bad g1 user=bad expiry=600 later=");
    let (until_arrival, afterwards) = race(&mut rig);
    assert!(until_arrival <= 3, "{until_arrival}");
    // Comparing each filter with each topic would take thousands of steps.
    assert!((3..40).contains(&afterwards), "{afterwards}");
}

#[test]
fn a_large_fan_out_delays_only_its_own_user() {
    let mut rig = large_fan_out();
    put_all(&mut rig, (0..200).map(|it| format!("bad/{it}")));
    let (until_arrival, afterwards) = race(&mut rig);
    assert!(until_arrival <= 3 && afterwards > 20, "{until_arrival} {afterwards}");
}

/// The fan-out keeps messages in the inbox of `g1` after the device has received them from `g2`.
#[test]
fn a_resumed_session_gets_no_qos_0_message_from_before_its_connect() {
    let mut rig = large_fan_out();
    run(&mut rig, "start g2\nconnect mover g2 user=bad expiry=600\nsubscribe mover \"bad/#\"");
    run(&mut rig, "wait 1000\nhold g1 feed");
    put_all(&mut rig, (1..200).map(|it| format!("bad/{it}")).chain(["bad/last".to_owned()]));
    assert_eq!(run(&mut rig, "wait 1").matches("mover: PUBLISH").count(), 200);

    run(&mut rig, "release g1 feed later=");
    run_until(&mut rig, "connect mover g1 user=bad expiry=600", "mover: CONNACK");
    let output = run(&mut rig, "put \"mqtt/bad/new\" 1");
    let received: Vec<_> = output.lines().filter(|it| it.starts_with("mover: PUBLISH")).collect();
    assert_eq!(received, [r#"mover: PUBLISH bad/new "1" qos=0"#]);
}

/// The device gets its own message from the log, and changes the subscription, before the inbox offers that message.
/// By then, the only current subscription that matches it has QoS 0.
#[test]
fn a_qos_2_message_is_not_repeated_at_qos_0_after_its_subscription_changes() {
    for (change, ack) in [
        ("unsubscribe s \"bad/m/x\"", "s: UNSUBACK"),
        ("subscribe s \"bad/m/x\" qos=2 no_local=", "s: SUBACK"),
    ] {
        let mut rig = large_fan_out();
        run(&mut rig, "connect s g1 user=bad expiry=600 window=1");
        run(&mut rig, "subscribe s \"bad/m/+\"\nsubscribe s \"bad/m/x\" qos=2");
        // The second message waits for the window, so the session keeps searching the log by itself.
        run(&mut rig, "publish s \"bad/m/x\" 1 qos=1\npublish s \"bad/m/x\" 2 qos=1\nwait 1000");
        put_all(&mut rig, (1..400).map(|it| format!("bad/{it}")).chain(["bad/last".to_owned()]));
        run_until(&mut rig, "publish s \"bad/m/x\" 3 qos=2", "log 3");
        run_until(&mut rig, "puback s 1", r#"s: PUBLISH bad/m/x "2""#);
        run_until(&mut rig, "puback s 2", r#"s: PUBLISH bad/m/x "3""#);
        run_until(&mut rig, change, ack);
        run_until(&mut rig, "pubrec s 3", "s: PUBREL");
        // A PUBREL stores the session's progress at once.
        run_until(&mut rig, "pubcomp s 3 later=\npubrel s 1", "s: PUBCOMP");
        let output = run(&mut rig, "wait 1000");
        assert_eq!(output.lines().find(|it| it.starts_with("s: PUBLISH")), None, "{change}");
        assert!(output.contains("delete retired"), "{change}");
    }
}

#[test]
fn retained_messages_are_searched_only_where_the_user_may_read() {
    let mut rig = two_users();
    put_all(&mut rig, (0..10_000).map(|it| format!("device-{it}/state")));
    put_all(&mut rig, ["bad/state".to_owned()].into_iter());
    run(&mut rig, "connect bad g1 user=bad");
    let reads_before = rig.reads;
    let output = run(&mut rig, "subscribe bad \"+/state\"");
    assert_eq!((output.matches("PUBLISH").count(), rig.reads - reads_before), (1, 1));
}

#[test]
fn many_small_queues_of_one_user_cost_that_user_and_not_a_neighbour() {
    let mut rig = two_users();
    run(&mut rig, "connect source g1 user=bad");
    // The neighbour has the longest single queue throughout.
    run(&mut rig, "stall good\npublish good good x times=100000 qos=1 count=3");
    let mut output = String::new();
    for number in 0..2_300 {
        output += &run(
            &mut rig,
            &format!(
                "connect b{number} g1 user=bad window=1\nsubscribe b{number} bad{number} qos=1\n\
                 publish source bad{number} x qos=1\npublish source bad{number} x times=30000 qos=1"
            ),
        );
    }
    assert!(output.contains(": aborted") && !output.contains("good: aborted"));
    assert!(rig.gateways["g1"].broker.gauges().queued_bytes <= 64 << 20);
}

#[test]
fn a_user_cannot_queue_much_work_for_the_router() {
    let mut rig = two_users();
    run(&mut rig, "connect holder g1 user=bad expiry=600\nsubscribe holder bad qos=1\ndrop holder");
    run(&mut rig, "hold g1 router");
    let mut output = String::new();
    for number in 0..40 {
        let publish = format!("publish b{number} bad x times=300000 qos=1");
        output += &run(&mut rig, &format!("connect b{number} g1 user=bad\n{publish}"));
    }
    assert_eq!(output.matches("PUBACK").count(), 4);
    assert!(run(&mut rig, "publish good good 1 qos=1").contains("PUBACK"));
    assert_eq!(run(&mut rig, "release g1 router").matches("PUBACK").count(), 36);
}

#[test]
fn a_router_that_is_far_behind_stops_only_those_who_publish_much_even_if_they_reconnect() {
    let mut rig = two_users();
    run(
        &mut rig,
        "connect holder g1 user=bad expiry=600\nsubscribe holder \"bad/#\" qos=1\ndrop holder",
    );
    run(&mut rig, "hold g1 router");
    put_all(&mut rig, (0..22_000).map(|it| format!("bad/{it}")));
    let publish = "connect bad g1 user=bad\npublish bad \"bad/x\" x times=100000 qos=1\ndrop bad";
    assert_eq!([(); 2].map(|()| run(&mut rig, publish).contains("PUBACK")), [true, false]);
    assert!(run(&mut rig, "publish good good 1 qos=1").contains("PUBACK"));
}

#[test]
fn a_user_has_a_bounded_number_of_shapes() {
    let mut rig = Rig::default();
    run(&mut rig, "users bad\nallow bad \"\"\nstart g1");
    let mut granted = |name: &str, filters: Vec<String>| {
        run(&mut rig, &format!("connect {name} g1 user=bad"));
        subscribe_all(&mut rig, filters.into_iter());
        run(&mut rig, "wait 1").matches("Granted").count()
    };
    let shape = |pluses: u32| {
        let level = |at: u32| if pluses >> at & 1 == 1 { "+" } else { "a" };
        (0..8).map(level).collect::<Vec<_>>().join("/")
    };
    assert_eq!(granted("a", (1..=40).map(shape).collect()), 40);
    assert_eq!(granted("b", (31..=100).map(shape).collect()), 34);
    assert_eq!(granted("c", vec![format!("+{}", "/a".repeat(24))]), 0);
}

#[test]
fn receive_maximum_bounds_the_unreleased_messages() {
    let mut rig = Rig::default();
    let publishes = (1..=513).map(|id| format!("publish p a x qos=2 id={id} later=\n"));
    run(&mut rig, "start g1\nconnect p g1 expiry=60");
    let output = run(&mut rig, &(publishes.collect::<String>() + "wait 1"));
    assert_eq!(output.matches("PUBREC").count(), 512);
    assert!(output.contains("DISCONNECT ReceiveMaximumExceeded"), "{output}");
}

#[test]
fn sessions_that_end_together_cause_one_range_operation_at_a_time() {
    let mut rig = two_users();
    let mut drops = String::new();
    for number in 0..20 {
        run(&mut rig, &format!("connect b{number} g1 user=bad expiry={}", number % 2));
        subscribe_all(&mut rig, (0..10 * number).map(|it| format!("bad/{it}")));
        drops += &format!("drop b{number}\n");
    }
    run(&mut rig, &format!("wait 1\nhold g1 router\n{drops}wait 2000"));
    let has_range = |request: &Request| {
        let Request::Change { txn, .. } = request else { return false };
        txn.footprints().any(|it| matches!(*it.range, Range::Span(..)) && it.cursor.is_none())
    };
    assert_eq!(rig.gateways["g1"].calls.iter().filter(|(_, it)| has_range(it)).count(), 1);
    run(&mut rig, "release g1 router");
    assert_eq!(rig.gateways["g1"].broker.gauges().sessions, 1);
}

#[test]
fn a_user_cannot_change_subscriptions_faster_than_the_feed_applies_them() {
    let mut rig = two_users();
    run(&mut rig, "connect bad g1 user=bad expiry=600\nhold g1 feed");
    for _ in 0..20 {
        subscribe_all(&mut rig, (0..100).map(|it| format!("bad/{it}{}", "/".repeat(990))));
    }
    assert_eq!(run(&mut rig, "wait 1").matches("SUBACK").count(), 4);
    assert_eq!(run(&mut rig, "release g1 feed").matches("SUBACK").count(), 16);
}

#[test]
fn the_wills_of_one_user_neither_flood_the_router_nor_delay_those_of_others() {
    let mut rig = two_users();
    run(&mut rig, "connect holder g1 user=bad expiry=600");
    subscribe_all(&mut rig, ["bad".to_owned()].into_iter());
    run(&mut rig, "wait 1\ndrop holder\nconnect other g1 user=good will=good");
    let mut drops = String::new();
    for number in 0..100 {
        run(&mut rig, &format!("connect b{number} g1 user=bad will=bad times=2500"));
        drops += &format!("drop b{number} later=\n");
    }
    let mut output = run(&mut rig, &format!("hold g1 router\n{drops}drop other"));
    assert!(rig.gateways["g1"].calls.len() < 16);
    output += &run(&mut rig, "release g1 router");
    let before_neighbour = output.split_once("other is gone").unwrap().0;
    assert!(before_neighbour.matches("put mqtt/bad").count() < 20);
    assert_eq!(output.matches("put mqtt/bad").count(), 100);
}
