//! The bounded lists in the calls for quotas, cursors and permissions.

use serde::{Deserialize, Serialize};

use crate::access::{Denial, Principal, Rights};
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

/// The answer to a request for cursors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursors(
    #[serde(deserialize_with = "list::at_most::<_, _, { 2 * CURSORS_MAX }>")] pub Vec<CursorInfo>,
);

/// The maximum number of users in a request for permissions.
pub const PRINCIPALS_MAX: usize = 256;

/// The principals whose permissions a gateway requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Principals(
    #[serde(deserialize_with = "list::at_most::<_, _, PRINCIPALS_MAX>")] pub Vec<Principal>,
);

/// The response to a request for permissions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RightsReply {
    /// The revision of the state from which the permissions were read.
    pub revision: Revision,
    /// The permissions of each principal, in the order of the request.
    #[serde(deserialize_with = "list::at_most::<_, _, PRINCIPALS_MAX>")]
    pub rights: Vec<Result<Rights, Denial>>,
}
