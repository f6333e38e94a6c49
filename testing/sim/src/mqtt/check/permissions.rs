//! Checks that nothing is published without write permission. Once a device has lost read permission, it must receive
//! nothing that was published later, and nothing at all on a later connection.

use super::Verdict;
use super::history::History;
use crate::mqtt::plan::PUBLIC;

pub(super) fn published(history: &History, name: &str) -> Verdict {
    match history.authors.get(name) {
        Some(device) if history.devices[*device].unable_to_write.is_some() => {
            Err(format!("{name} was published, although d{device} may not write"))
        }
        _ => Ok(()),
    }
}

pub(super) fn delivered(history: &History, device: usize, name: &str, topic: &str) -> Verdict {
    let seen = &history.devices[device];
    let Some(lost) = seen.unable_to_read.filter(|_| !topic.starts_with(PUBLIC)) else {
        return Ok(());
    };
    let first = history.indexes(name).first().map(|index| history.commits[*index].revision);
    if seen.dialed_at >= lost || first.is_some_and(|revision| revision > lost) {
        return Err(format!("d{device} got {name:?} on {topic}, which it may not read"));
    }
    Ok(())
}
