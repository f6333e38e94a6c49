//! The bounded lists in the calls for quotas, cursors and permissions.

use serde::{Deserialize, Serialize};

use crate::access::{Denial, Name, Permissions, Principal, ROLES_MAX};
use crate::command::{CURSORS_MAX, CursorInfo};
use crate::ids::Revision;
use crate::list;
use crate::metrics::QuotaUsage;

/// The maximum number of quotas in one response.
pub const QUOTA_PAGE_MAX: usize = 2_048;

/// Quotas with their usage, sorted by prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaPage(
    #[serde(deserialize_with = "list::at_most::<_, _, QUOTA_PAGE_MAX>")] pub Vec<QuotaUsage>,
);

/// A caller's description of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WhoAmI {
    /// `None` for a caller that is not a user.
    pub user: Option<Name>,
    #[serde(deserialize_with = "list::at_most::<_, _, ROLES_MAX>")]
    pub roles: Vec<Name>,
    pub permissions: Permissions,
    /// The first quotas on keys that the caller has a permission for, with their usage in this shard.
    pub quotas: QuotaPage,
}

/// The answer to a request for cursors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursors(
    #[serde(deserialize_with = "list::at_most::<_, _, { 2 * CURSORS_MAX }>")] pub Vec<CursorInfo>,
);

/// The numbers of cursors in a state, at most one second old. Names are omitted because listing them requires a login.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CursorCounts {
    pub all: u32,
    /// The number of cursors that retain more than half of the history size limit, but have not lost changes yet.
    pub far_behind: u32,
    /// The number of cursors that have lost changes.
    pub lost: u32,
}

impl CursorCounts {
    #[must_use]
    pub fn of(cursors: &[CursorInfo], history_bytes_max: u64) -> Self {
        let mut counts = Self::default();
        for cursor in cursors {
            counts.all += 1;
            counts.far_behind += u32::from(cursor.is_far_behind(history_bytes_max));
            counts.lost += u32::from(cursor.has_lost());
        }
        counts
    }
}

/// The maximum number of users in a request for permissions.
pub const PRINCIPALS_MAX: usize = 256;

/// The principals whose permissions a gateway requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Principals(
    #[serde(deserialize_with = "list::at_most::<_, _, PRINCIPALS_MAX>")] pub Vec<Principal>,
);

/// The response to a request for permissions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PermissionsReply {
    /// The revision of the state from which the permissions were read.
    pub revision: Revision,
    /// The permissions of each principal, in the order of the request.
    #[serde(deserialize_with = "list::at_most::<_, _, PRINCIPALS_MAX>")]
    pub permissions: Vec<Result<Permissions, Denial>>,
}
