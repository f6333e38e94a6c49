//! A client of a running etcd.
//!
//! The modules are:
//! * `endpoint`: the address of etcd, and the certificates for it.
//! * `grpc`: one connection, and the calls on it.
//! * `error`: the error type.

mod error;
mod endpoint;
mod grpc;

use std::time::Duration;

use prost::Message;
use quorate_admin::AdminError;
use quorate_client::router::command::Range;
use quorate_client::{Key, LeaseId, Revision};
use quorate_transport::boxed;
use quorate_transport::sync::Mutex;

pub use self::endpoint::{Certificates, Endpoint};
use self::error::EtcdError;
use self::grpc::Channel;
use crate::convert::{lease_number, unsigned};
use crate::pb;

/// The target size of a page. etcd can limit only the number of keys, so that number is estimated from the previous
/// page.
const PAGE_BYTES: usize = 8 << 20;

/// The number of keys in the first page. The page fits the size limit even if every value has etcd's default maximum
/// size.
const PAGE_KEYS_FIRST: usize = 16;

/// The bounds on the maximum number of keys in a page. Within these bounds, the maximum is a hundredth of all keys.
/// Small pages protect etcd's memory when large values follow small values. However, many small pages are slow, because
/// etcd counts all remaining keys for each page.
const PAGE_KEYS_MAX: (usize, usize) = (500, 10_000);
const PAGES_WANTED: usize = 100;

/// The factor by which the number of keys per page is reduced after a page was too large.
const PAGE_SHRINKS_BY: usize = 8;

/// A connection to an etcd.
pub struct Etcd {
    channel: Channel,
    login: Option<pb::AuthenticateRequest>,
    /// The token from the last login, or an empty string.
    token: Mutex<String>,
}

impl Etcd {
    /// Connects, and logs in if a name and password are given. `timeout` limits each wait for etcd.
    #[boxed]
    pub async fn connect(
        endpoint: &Endpoint,
        login: Option<(String, String)>,
        timeout: Duration,
    ) -> Result<Self, AdminError> {
        let login = login.map(|(name, password)| pb::AuthenticateRequest { name, password });
        let explain = |error: EtcdError| error.explain(&endpoint.to_string());
        let channel = Channel::open(endpoint, timeout).await.map_err(explain)?;
        let etcd = Self { channel, login, token: Mutex::default() };
        etcd.log_in().await.map_err(explain)?;
        Ok(etcd)
    }

    /// Lists the keys with a prefix, all as of the revision of the first page.
    #[must_use]
    pub(super) fn list(&self, prefix: &Key) -> Pages<'_> {
        // In etcd, a single zero byte means both the first key and the end of the key space.
        let edge = || Key::from(&[0][..]);
        let Range::Span(from, end) = Range::prefix(prefix) else {
            unreachable!("a prefix is a span")
        };
        Pages {
            etcd: self,
            from: Some(if from.is_empty() { edge() } else { from }),
            end: end.unwrap_or_else(edge),
            limit: PAGE_KEYS_FIRST,
            revision: 0,
            count: 0,
            cluster_id: 0,
        }
    }

    /// Returns the TTL that a lease was granted with, or `None` if it has expired or was revoked.
    pub(super) async fn lease_ttl(&self, lease: LeaseId) -> Result<Option<Duration>, AdminError> {
        let request = pb::LeaseTimeToLiveRequest { id: lease_number(lease), keys: false };
        let found: pb::LeaseTimeToLiveResponse =
            self.ask("/etcdserverpb.Lease/LeaseTimeToLive", &request).await?;
        Ok((found.ttl >= 0).then(|| Duration::from_secs(unsigned(found.granted_ttl))))
    }

    /// Revokes a lease, unless it has just expired.
    pub(super) async fn revoke(&self, lease: LeaseId) -> Result<(), AdminError> {
        let request = pb::LeaseRevokeRequest { id: lease_number(lease) };
        match self
            .call::<pb::LeaseRevokeResponse>("/etcdserverpb.Lease/LeaseRevoke", &request)
            .await
        {
            Err(error) if !error.says("lease not found") => Err(error.explain(&self.channel.url)),
            _ => Ok(()),
        }
    }

    pub(super) async fn ask<Response: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<Response, AdminError> {
        self.call(method, request).await.map_err(|error| error.explain(&self.channel.url))
    }

    async fn log_in(&self) -> Result<(), EtcdError> {
        let Some(login) = &self.login else { return Ok(()) };
        let answer = self.channel.call("/etcdserverpb.Auth/Authenticate", "", login).await;
        let token = match answer {
            Ok(pb::AuthenticateResponse { token, .. }) => token,
            // Continue without a token, as etcdctl does.
            Err(error) if error.says("authentication is not enabled") => String::new(),
            Err(error) => return Err(error),
        };
        *self.token.lock() = token;
        Ok(())
    }

    /// Calls a method, and logs in again if the token has expired.
    async fn call<Response: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<Response, EtcdError> {
        let token = || self.token.lock().clone();
        match self.channel.call(method, &token(), request).await {
            Err(error) if error.says("invalid auth token") => {
                self.log_in().await?;
                self.channel.call(method, &token(), request).await
            }
            answer => answer,
        }
    }
}

/// The keys of a range, page by page.
pub(super) struct Pages<'a> {
    etcd: &'a Etcd,
    /// The first key of the next page, or `None` after the last page.
    from: Option<Key>,
    end: Key,
    /// The number of keys to request for the next page.
    limit: usize,
    /// The revision to read at. Before the first page it is zero, which etcd interprets as the newest revision.
    revision: i64,
    count: usize,
    pub(super) cluster_id: u64,
}

impl Pages<'_> {
    /// Returns the next keys in order, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<pb::KeyValue>>, AdminError> {
        self.try_next().await.map_err(|error| error.explain(&self.etcd.channel.url))
    }

    async fn try_next(&mut self) -> Result<Option<Vec<pb::KeyValue>>, EtcdError> {
        let Some(from) = self.from.clone() else { return Ok(None) };
        let page = loop {
            match self.ask(&from).await {
                Err(EtcdError::TooLarge) if self.limit > 1 => {
                    self.limit = self.limit.div_ceil(PAGE_SHRINKS_BY);
                }
                Err(error) if error.says("required revision has been compacted") => {
                    return Err(EtcdError::Compacted { revision: self.revision() });
                }
                page => break page?,
            }
        };
        if self.revision == 0 {
            self.revision = page.header.map_or(0, |header| header.revision);
            self.cluster_id = page.header.map_or(0, |header| header.cluster_id);
            self.count = usize::try_from(page.count).unwrap_or(0);
        }
        self.limit = next_limit(page.kvs.len(), page.encoded_len(), self.count);
        self.from = match page.kvs.last().map(|it| Key::from(&it.key[..])) {
            _ if !page.more => None,
            Some(last) if last >= from => Some(last.successor()),
            _ => {
                return Err(EtcdError::NotEtcd(
                    "paging through the keys makes no progress".to_owned(),
                ));
            }
        };
        Ok(Some(page.kvs))
    }

    /// Returns the revision at which all pages are read. Valid after the first page.
    #[must_use]
    pub(super) fn revision(&self) -> Revision {
        Revision(u64::try_from(self.revision).unwrap_or(0))
    }

    /// Returns the total number of keys. Valid after the first page.
    #[must_use]
    pub(super) fn count(&self) -> u64 {
        self.count as u64
    }

    async fn ask(&self, from: &Key) -> Result<pb::RangeResponse, EtcdError> {
        let request = pb::RangeRequest {
            key: field(from),
            range_end: field(&self.end),
            limit: self.limit as i64,
            revision: self.revision,
            ..Default::default()
        };
        self.etcd.call("/etcdserverpb.KV/Range", &request).await
    }
}

/// Converts a key into a protobuf field.
fn field<T: From<Vec<u8>>>(key: &Key) -> T {
    key.as_bytes().to_vec().into()
}

/// Returns the number of keys to request next, given the `keys` and `bytes` of the previous page and the total `count`
/// of keys.
fn next_limit(keys: usize, bytes: usize, count: usize) -> usize {
    let fitting = PAGE_BYTES * keys / bytes.max(1);
    let most = (count / PAGES_WANTED).clamp(PAGE_KEYS_MAX.0, PAGE_KEYS_MAX.1);
    fitting.min(keys * 2).clamp(1, most)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_grow_for_small_values_and_shrink_for_large_ones() {
        for (keys, bytes, count, next) in [
            (16, 1_000, 1_000, 32),
            (400, 40_000, 1_000, 500),
            (8_000, 800_000, 5_000_000, 10_000),
            (40, 40 << 20, 1_000, 8),
            (1, 12 << 20, 1_000, 1),
            (0, 0, 0, 1),
        ] {
            assert_eq!(next_limit(keys, bytes, count), next, "{keys} keys, {bytes} bytes");
        }
    }
}
