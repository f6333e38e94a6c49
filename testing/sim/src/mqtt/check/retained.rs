//! Checks that the last value that a subscriber receives on a retained topic is the one in the store.

use super::Verdict;
use super::history::History;

pub(super) fn current(history: &History) -> Verdict {
    for (device, seen) in history.online().filter(|(_, seen)| !seen.has_reported_loss) {
        for (topic, index) in &history.retained {
            let commit = &history.commits[*index];
            // A subscriber is not notified of a removal that preceded its subscription.
            let is_due = seen.sure_of(commit).any(|it| {
                it.at > seen.user_changed && (!commit.name.is_empty() || it.at < commit.revision)
            });
            let last = seen.last_values.get(topic);
            if is_due && last != Some(&commit.name) {
                let stored = &commit.name;
                return Err(format!("d{device} has {last:?} for {topic}, the store {stored:?}"));
            }
        }
    }
    Ok(())
}
