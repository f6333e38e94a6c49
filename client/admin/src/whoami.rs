//! The JSON form of a caller's description, for the command line and the HTTP API.

use quorate_protocol::access::{Grant, Name, Permissions};
use quorate_protocol::rpc::kv::WhoAmI;
use serde::Serialize;
use serde_json::Value as Json;

use crate::json::{RangeFields, to_json};

/// A permission for a range of keys.
#[derive(Debug, Serialize)]
pub struct GrantJson<'a> {
    read: bool,
    write: bool,
    #[serde(flatten)]
    keys: RangeFields<'a>,
}

impl<'a> From<&'a Grant> for GrantJson<'a> {
    fn from(grant: &'a Grant) -> Self {
        Self { read: grant.read, write: grant.write, keys: RangeFields::of(&grant.keys) }
    }
}

#[derive(Serialize)]
struct QuotaJson<'a> {
    prefix: &'a str,
    bytes: u64,
    bytes_max: u64,
}

#[derive(Serialize)]
struct WhoAmIJson<'a> {
    user: Option<&'a str>,
    all_permissions: bool,
    roles: Vec<&'a str>,
    grants: Vec<GrantJson<'a>>,
    quotas: Vec<QuotaJson<'a>>,
}

#[must_use]
pub fn json(me: &WhoAmI) -> Json {
    let grants = match &me.permissions {
        Permissions::All => Vec::new(),
        Permissions::Granted(grants) => grants.iter().map(GrantJson::from).collect(),
    };
    let quotas = me.quotas.0.iter().map(|it| QuotaJson {
        prefix: &it.prefix,
        bytes: it.bytes,
        bytes_max: it.bytes_max,
    });
    to_json(WhoAmIJson {
        user: me.user.as_ref().map(Name::as_str),
        all_permissions: me.permissions == Permissions::All,
        roles: me.roles.iter().map(Name::as_str).collect(),
        grants,
        quotas: quotas.collect(),
    })
}
