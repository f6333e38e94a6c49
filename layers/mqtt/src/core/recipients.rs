//! Lists the sessions that get logged messages, by themselves or as members of groups.

use std::ops::Bound;
use std::sync::Arc;

use quorate_protocol::ids::Revision;

use super::mirror::Mirror;
use super::records::{GroupPosition, SessionId};
use super::work::Work;

/// A session that gets logged messages through some filter, by itself or as a member of a group.
#[derive(Clone, Debug)]
pub(crate) struct Recipient {
    group: Option<Arc<str>>,
    pub(crate) session: SessionId,
    /// The recipient needs the messages after this position and after this revision.
    pub(crate) position: GroupPosition,
    pub(crate) since: Revision,
}

/// Returns the filters of sessions and of groups that select the logged messages with this topic.
pub(crate) fn filters_of<'a>(mirror: &'a Mirror, topic: &str, work: &Work) -> Vec<&'a Arc<str>> {
    let of_sessions = mirror.subscribers.matching(topic, work).into_iter().map(|it| it.0);
    of_sessions
        .chain(mirror.groups.index.matching(topic, work).into_iter().map(|it| it.0))
        .collect()
}

/// Returns the recipient of a filter that follows `after`, or the first one. The members of groups come last.
pub(crate) fn next_recipient(
    mirror: &Mirror,
    filter: &str,
    after: Option<&Recipient>,
) -> Option<Recipient> {
    let mut name = after.and_then(|it| it.group.as_ref());
    let mut after = after.map(|it| &it.session);
    if name.is_none()
        && let Some(id) = mirror.subscribers.next_subscriber(filter, after)
    {
        let session = mirror.session(id).expect("it is in the index");
        let since = session.subscriptions.logged_since(filter).expect("it is in the index");
        return Some(Recipient {
            group: None,
            session: id.clone(),
            position: GroupPosition::at(session.position()),
            since,
        });
    }
    loop {
        let start = after.take().map_or(Bound::Unbounded, Bound::Excluded);
        if let Some(group) = name.and_then(|it| mirror.groups.get(it))
            && let Some(since) = group.since()
            && let Some(id) = group.members.range((start, Bound::Unbounded)).next()
        {
            return Some(Recipient {
                group: name.cloned(),
                session: id.clone(),
                position: group.position,
                since,
            });
        }
        name = Some(mirror.groups.index.next_subscriber(filter, name)?);
    }
}
