//! Checks that, once the system is idle, the message log is empty and the store holds exactly the sessions of the
//! connected devices.

use quorate_mqtt::core::Mirror;

use super::Verdict;
use super::history::History;
use crate::mqtt::plan::Kind;

pub(super) fn nothing_is_left(history: &History, state: &Mirror) -> Verdict {
    let (messages, _) = state.log_size();
    if messages > 0 {
        return Err(format!("the log still has {messages} messages"));
    }
    for (id, session) in state.sessions() {
        let socket = session.online.as_ref().map(|online| online.record.connection);
        let Some((_, seen)) = history.online().find(|(_, seen)| seen.socket == socket) else {
            return Err(format!("{id:?} is not connected, and has keys: {session:?}"));
        };
        let Some(progress) = &session.progress else { continue };
        // Check only stored sessions. A device that starts a clean session forgets its packet ids, but a delayed
        // CONNECT can restore them in the broker.
        let has_open_ids = !progress.sent.is_empty() || !progress.received.is_empty();
        if seen.traits.kind == Kind::Stored && has_open_ids {
            return Err(format!("{id:?} has open ids: {progress:?}"));
        }
    }
    let sessions = state.sessions().count();
    let online = history.online().count();
    if sessions != online {
        return Err(format!("{online} devices are connected, and the store has {sessions}"));
    }
    Ok(())
}
