//! The parameters that several requests share.

use std::fmt;

use axum::http::Uri;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use bytes::Bytes;
use quorate_client::router::command::Lifetime;
use quorate_client::router::{Level, ReadOptions};
use quorate_client::{Key, LeaseId};
use serde::Deserialize;

use crate::caller::HttpCaller;
use crate::input::{Time, number, path_rest};
use crate::problem::{Code, Problem};

/// Returns the key of a request, from its path or from its parameter `key`.
pub(super) fn key_of(uri: &Uri, parameter: Option<Bytes>) -> Result<Key, Problem> {
    match (path_rest(uri), parameter) {
        (Some(key), None) | (None, Some(key)) => Ok(key.into()),
        (Some(_), Some(_)) => Err(Problem::new(
            Code::Invalid,
            "specify the key either in the path or with ?key=, not both",
        )),
        (None, None) => Err(Problem::new(
            Code::Invalid,
            "the key is missing; add /KEY to the path, or use ?key=KEY",
        )),
    }
}

/// Returns the lifetime of a key that is written with these parameters.
pub(super) fn lifetime_of(
    ttl: Option<Time>,
    lease: Option<&LeaseName>,
) -> Result<Lifetime, Problem> {
    match (ttl, lease) {
        (ttl, None) => Ok(Lifetime::of_ttl(ttl.map(Time::ttl).transpose()?)),
        (None, Some(lease)) => Ok(Lifetime::Lease(lease.id)),
        (Some(_), Some(_)) => {
            Err(Problem::new(Code::Invalid, "specify only one of `ttl` and `lease`"))
        }
    }
}

/// The consistency level of a read. A `stale` read may miss recent writes, but works without a
/// majority.
#[derive(Clone, Copy, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
#[cfg_attr(test, schema(as = Level))]
pub(super) enum Consistency {
    Linearizable,
    Stale,
}

pub(super) fn read_options(
    caller: &HttpCaller,
    level: Option<Consistency>,
) -> Result<ReadOptions, Problem> {
    Ok(ReadOptions::default().level(match level {
        None | Some(Consistency::Linearizable) => {
            caller.check_majority()?;
            Level::Linearizable
        }
        Some(Consistency::Stale) => Level::Stale,
    }))
}

/// The id of a lease, as returned by `POST /v1/leases`.
#[derive(Clone, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct LeaseName {
    pub(super) id: LeaseId,
    /// A key of the shard that stores the lease. `None` means the first shard.
    pub(super) key: Option<Key>,
}

impl TryFrom<String> for LeaseName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let parse = || {
            let (id, key) = match text.split_once('.') {
                Some((id, key)) => (id, Some(BASE64.decode(key).ok()?.into())),
                None => (text.as_str(), None),
            };
            let digits = id.strip_prefix('l').filter(|digits| !digits.starts_with('0'))?;
            Some(Self { id: LeaseId(number(digits)?), key })
        };
        parse().ok_or_else(|| format!("'{text}' is not a lease id; get one with POST /v1/leases"))
    }
}

impl fmt::Display for LeaseName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.key {
            Some(key) => write!(f, "{}.{}", self.id, BASE64.encode(key)),
            None => self.id.fmt(f),
        }
    }
}
