//! Checks that the will of a dead connection is published exactly once: after the will delay, and never after the
//! device has reconnected.

use quorate_protocol::command::KeyChange;

use super::Verdict;
use super::history::{History, will_name};
use crate::mqtt::plan::Kind;

pub(super) fn published(history: &History, name: &str, change: &KeyChange) -> Verdict {
    let Some(socket) = name.strip_prefix("will-").and_then(|it| it.parse().ok()) else {
        return Ok(());
    };
    let wrong = |what| Err(format!("{name} was published {what}"));
    let Some(connection) = history.connections.get(&socket) else {
        return wrong("without a connection");
    };
    let Some(ended) = connection.ended else { return wrong("while its connection lives") };
    let seen = &history.devices[connection.device];
    let newest = seen.newest.filter(|newest| *newest != socket);
    let due = ended.0 + u64::from(seen.traits.will_delay_s) * 1_000;
    if history.indexes(name).len() > 1 {
        wrong("twice")
    } else if newest.is_some_and(|it| history.connections[&it].generation < change.revision) {
        wrong("after the device has come back")
    } else if connection.has_said_goodbye && connection.has_ended_in_order {
        wrong("after a normal DISCONNECT")
    } else if seen.traits.kind == Kind::Stored && change.time.0 + history.skew_ms < due {
        wrong("before its delay was over")
    } else {
        Ok(())
    }
}

pub(super) fn complete(history: &History) -> Verdict {
    for (socket, connection) in &history.connections {
        let seen = &history.devices[connection.device];
        let may_be_refused = history.may_be_full || seen.user_changed > connection.generation;
        if seen.traits.status_qos.is_none() || may_be_refused {
            continue;
        }
        let device = connection.device;
        if seen.socket == Some(*socket) {
            let status = history.retained.get(&format!("status/d{device}"));
            let status = status.map(|index| history.commits[*index].name.as_str());
            if status.is_none_or(|name| name.starts_with("will-")) {
                return Err(format!("d{device} is online, and its status is {status:?}"));
            }
            continue;
        }
        let may_be_cancelled = seen.traits.will_delay_s > 0 && seen.newest != Some(*socket);
        let is_due = !connection.has_said_goodbye && !may_be_cancelled;
        if is_due && history.indexes(&will_name(*socket)).is_empty() {
            return Err(format!("{} of d{device} was never published", will_name(*socket)));
        }
    }
    Ok(())
}
