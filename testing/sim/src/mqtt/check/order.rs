//! Every device gets its messages for the first time in the order of the store. Only QoS 0 may overtake the others.

use quorate_protocol::ids::Revision;
use rmqtt_codec::types::QoS;

use super::Verdict;
use super::history::History;

pub(super) fn delivered(history: &mut History, device: usize, name: &str, qos: QoS) -> Verdict {
    let seen = &history.devices[device];
    // A message that was skipped for lack of the right may come after a resume, if the right is back by then.
    if seen.received.contains_key(name) || seen.user_changed > Revision(0) {
        return Ok(());
    }
    let class = usize::from(qos != QoS::AtMostOnce);
    // A message of QoS 1 may be in the store several times. The earliest copy that fits leaves most room.
    match history.indexes(name).iter().find(|index| **index >= seen.next_index[class]).copied() {
        Some(index) => {
            history.devices[device].next_index[class] = index + 1;
            Ok(())
        }
        None => Err(format!("d{device} got {name} after a later message, or before its commit")),
    }
}
