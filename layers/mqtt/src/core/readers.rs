//! The read permissions of the users that have stored sessions, whether or not those sessions are online.
//!
//! These permissions decide which messages a full log keeps. They never decide whether a message may be sent: each
//! connection checks that with the permissions of its own login.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::access::{Name, Permissions, Principal, Proof, Serial};
use quorate_protocol::command::Range;
use quorate_protocol::ids::Revision;
use quorate_protocol::rpc::kv::{PRINCIPALS_MAX, PermissionsReply};
use quorate_protocol::time::Timestamp;

use super::io::{Call, Request, Requester};
use super::records::SessionId;

#[derive(Debug, Default)]
pub(crate) struct Readers {
    /// The permissions of each user, and the revision at which they were read. Clients without a user have the empty
    /// name.
    known: BTreeMap<String, (Permissions, Revision)>,
    wanted: BTreeSet<String>,
    is_fetching: bool,
    /// No user or role has changed between this revision and that of the mirror.
    pub(crate) access_changed: Revision,
}

/// Whether a user may read a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Allowed,
    Denied,
    /// The user's current permissions have been requested.
    Unknown,
}

impl Readers {
    /// Returns whether the user of a session may read a key.
    pub(crate) fn verdict(&mut self, session: &SessionId, key: &Range) -> Verdict {
        let user = session.user().unwrap_or_default();
        let current = self.known.get(user).filter(|(_, at)| *at >= self.access_changed);
        if let Some((permissions, _)) = current {
            return if permissions.may_read(key) { Verdict::Allowed } else { Verdict::Denied };
        }
        if !self.wanted.contains(user) {
            self.wanted.insert(user.to_owned());
        }
        Verdict::Unknown
    }

    /// Returns the call that fetches the requested permissions, unless such a call is in flight.
    pub(crate) fn fetch(&mut self) -> Option<Call> {
        if self.is_fetching || self.wanted.is_empty() {
            return None;
        }
        self.is_fetching = true;
        let names = self.wanted.iter().take(PRINCIPALS_MAX).map(|name| name.parse().ok());
        let users: Vec<Option<Name>> = names.collect();
        let request = Request::Permissions(users.iter().cloned().map(principal_of).collect());
        Some(Call { caller: Requester::Readers(users), request })
    }

    /// Handles the end of the call. After a failure, the permissions are requested again.
    pub(crate) fn fetched(&mut self, users: &[Option<Name>], reply: Option<PermissionsReply>) {
        self.is_fetching = false;
        let Some(PermissionsReply { revision, permissions }) = reply else { return };
        for (user, permissions) in users.iter().zip(permissions) {
            let name = user.as_ref().map_or("", Name::as_str);
            let permissions = permissions.unwrap_or(Permissions::Granted(Vec::new()));
            if revision >= self.access_changed {
                self.wanted.remove(name);
            }
            self.known.insert(name.to_owned(), (permissions, revision));
        }
    }
}

/// Returns a principal for asking what a user may do, regardless of any login. The store wants a credential, and no
/// revocation applies to a certificate from the end of time. This principal is never used to act.
fn principal_of(user: Option<Name>) -> Principal {
    let proof = Proof::Certificate(Serial::new(Timestamp(u64::MAX), [0; 16]));
    user.map_or(Principal::Unknown, |name| Principal::user(name, proof))
}
