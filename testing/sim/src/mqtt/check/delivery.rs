//! Checks that every acknowledged message is in the store, and that every message in the store reaches each subscriber.
//! If the message log drops a message because of its size or age limit, the loss must be recorded for each session that
//! misses it. If the router misses history, the log's head record must report that.

use quorate_mqtt::core::records::Head;

use super::Verdict;
use super::history::History;

pub(super) fn acknowledged(history: &History, device: usize, name: &str) -> Verdict {
    if name.is_empty() || !history.indexes(name).is_empty() {
        return Ok(());
    }
    Err(format!("{name} was acknowledged to d{device}, and is not in the store"))
}

pub(super) fn was_published(history: &History, name: &str, topic: &str) -> Verdict {
    if history.indexes(name).iter().any(|index| history.commits[*index].topic == topic) {
        return Ok(());
    }
    Err(format!("{name:?} was delivered on {topic}, but never published there"))
}

pub(super) fn complete(history: &History) -> Verdict {
    for (device, seen) in history.online().filter(|(_, seen)| !seen.has_reported_loss) {
        for commit in history.commits.iter().filter(|it| it.revision > seen.user_changed) {
            let is_due = seen.sure_of(commit).any(|it| it.at < commit.revision);
            if is_due && !commit.name.is_empty() && !seen.received.contains_key(&commit.name) {
                return Err(format!("d{device} never got {} on {}", commit.name, commit.topic));
            }
        }
    }
    Ok(())
}

pub(super) fn loss_has_a_cause(history: &History, head: &Head) -> Verdict {
    let is_cut_explained = head.cut == 0 || history.may_cut;
    let is_gap_explained = head.gaps == 0 || history.may_shrink;
    if is_cut_explained && is_gap_explained {
        return Ok(());
    }
    Err(format!("the head reports a loss that no limit explains: {head:?}"))
}
