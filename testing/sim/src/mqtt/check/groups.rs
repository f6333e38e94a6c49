//! Checks the shared subscriptions. Every message of QoS 1 or 2 must reach at least one member of each group that has
//! had members ever since the message was published, unless the broker has counted that message as lost.
//! A message of QoS 0 reaches at most one member.

use quorate_mqtt::core::topic;
use quorate_protocol::ids::Revision;
use rmqtt_codec::types::QoS;

use super::Verdict;
use super::history::{History, name_of};
use crate::mqtt::plan::{GROUPS, PARENT};

pub(super) fn delivered(history: &mut History, group: usize, name: &str, qos: QoS) -> Verdict {
    let count = history.groups[group].received.entry(name.to_owned()).or_default();
    *count += 1;
    match qos {
        QoS::ExactlyOnce => Err(format!("{} got {name} at QoS 2", GROUPS[group])),
        QoS::AtMostOnce if *count > 1 && !name.is_empty() && !has_changed_users(history) => {
            Err(format!("{} got {name} twice at QoS 0", GROUPS[group]))
        }
        _ => Ok(()),
    }
}

/// Returns whether permissions have changed. Gateways learn of that at different times, and can pick different members.
fn has_changed_users(history: &History) -> bool {
    history.devices.iter().any(|seen| seen.user_changed > Revision(0))
}

/// Returns the number of messages that were due for a group.
pub(super) fn complete(history: &History) -> Result<usize, String> {
    let mut count = 0;
    let cut: Vec<_> = history.losses.cut.iter().map(|payload| name_of(payload)).collect();
    for (name, group) in GROUPS.iter().zip(&history.groups).filter(|it| !it.1.members.is_empty()) {
        let filter = topic::shared_filter(name).expect("the names are valid");
        for commit in history.commits.iter().filter(|it| it.revision > group.since) {
            if cut.contains(&commit.name)
                || history.losses.gaps.iter().any(|it| it.contains(&commit.revision))
            {
                continue;
            }
            // A group drops these messages if at some point none of its members may read them.
            let is_steady = |(device, joined): (&usize, &Revision)| {
                let seen = &history.devices[*device];
                seen.unable_to_read.is_none() && seen.user_changed.max(*joined) < commit.revision
            };
            if commit.topic == PARENT
                && has_changed_users(history)
                && !group.members.iter().any(is_steady)
            {
                continue;
            }
            let is_due = commit.qos != QoS::AtMostOnce && topic::matches(filter, &commit.topic);
            if is_due && !group.received.contains_key(&commit.name) {
                return Err(format!("no member of {name} got {}", commit.name));
            }
            count += usize::from(is_due);
        }
    }
    Ok(count)
}
