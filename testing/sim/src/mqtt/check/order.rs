//! Checks that the first deliveries of messages to each device follow the order of the store. Only QoS 0 messages may
//! overtake others.

use quorate_protocol::ids::Revision;
use rmqtt_codec::types::QoS;

use super::Verdict;
use super::history::History;

pub(super) fn delivered(history: &mut History, device: usize, name: &str, qos: QoS) -> Verdict {
    let seen = &history.devices[device];
    // A message that was skipped for lack of permission may arrive after the session resumes, if the permission has
    // been restored by then.
    if seen.received.contains_key(name) || seen.user_changed > Revision(0) {
        return Ok(());
    }
    let class = usize::from(qos != QoS::AtMostOnce);
    // A QoS 1 message may be in the store several times. Choosing the earliest matching copy constrains later messages
    // the least.
    match history.indexes(name).iter().find(|index| **index >= seen.next_index[class]).copied() {
        Some(index) => {
            history.devices[device].next_index[class] = index + 1;
            Ok(())
        }
        None => Err(format!("d{device} got {name} after a later message, or before its commit")),
    }
}
