//! Checks that a QoS 2 message enters the store only once, and reaches a QoS 2 subscriber only once.

use rmqtt_codec::types::QoS;

use super::Verdict;
use super::history::History;

pub(super) fn published(history: &History, name: &str) -> Verdict {
    match history.indexes(name) {
        [first, _, ..] if history.commits[*first].qos != QoS::AtLeastOnce => {
            Err(format!("{name} is in the store twice"))
        }
        _ => Ok(()),
    }
}

pub(super) fn delivered(history: &History, device: usize, name: &str, qos: QoS) -> Verdict {
    if qos == QoS::ExactlyOnce && history.devices[device].received.contains_key(name) {
        return Err(format!("d{device} got {name} twice at QoS 2"));
    }
    Ok(())
}
