//! Reads a running etcd, for `quorate import --from-etcd`. Here we are the client.
//!
//! * `endpoint`: where that etcd is, and the certificates for it.
//! * `grpc`: one connection, and calls on it.
//! * `error`: why reading fails.

mod error;
mod endpoint;
mod grpc;

use std::time::Duration;

use prost::Message;
use quorate_client::router::command::Range;
use quorate_client::{Key, LeaseId, Revision, Value};
use quorate_transport::boxed;
use quorate_transport::sync::Mutex;

pub use self::endpoint::{Certificates, Endpoint};
pub use self::error::SourceError;
use self::grpc::Channel;
use crate::pb;

/// The size that pages aim at. etcd can only limit the number of keys, so we guess that from the page before.
const PAGE_BYTES: usize = 8 << 20;

/// The keys of the first page. Even the largest values that etcd takes by default fit.
const PAGE_KEYS_FIRST: usize = 16;

/// A page has at most a hundredth of all keys, within these bounds. Short pages spare etcd's memory if large values
/// follow small ones. But it counts all remaining keys for each page, so there must not be too many.
const PAGE_KEYS_MAX: (usize, usize) = (500, 10_000);
const PAGES_WANTED: usize = 100;

/// How much shorter the next attempt is, if a page was too large.
const PAGE_SHRINKS_BY: usize = 8;

/// A key of etcd.
#[derive(Debug)]
pub struct SourceKey {
    pub key: Key,
    pub value: Value,
    pub lease: LeaseId,
}

/// A connection to an etcd.
pub struct EtcdSource {
    channel: Channel,
    login: Option<pb::AuthenticateRequest>,
    /// Of the last login, or empty.
    token: Mutex<String>,
}

impl EtcdSource {
    /// Connects, and logs in with a name and a password if there are any. Nothing waits longer than `timeout` for etcd
    /// to go on.
    #[boxed]
    pub async fn connect(
        endpoint: &Endpoint,
        login: Option<(String, String)>,
        timeout: Duration,
    ) -> Result<Self, SourceError> {
        let login = login.map(|(name, password)| pb::AuthenticateRequest { name, password });
        let channel = Channel::open(endpoint, timeout).await?;
        let source = Self { channel, login, token: Mutex::default() };
        source.log_in().await?;
        Ok(source)
    }

    /// Lists the keys with a prefix, all as of the revision of the first page.
    #[must_use]
    pub fn list(&self, prefix: &Key) -> Pages<'_> {
        // For etcd, a zero byte is both the first key and the end of all keys.
        let edge = || Key::from(&[0][..]);
        let Range::Span(from, end) = Range::prefix(prefix) else {
            unreachable!("a prefix is a span")
        };
        Pages {
            source: self,
            from: Some(if from.is_empty() { edge() } else { from }),
            end: end.unwrap_or_else(edge),
            limit: PAGE_KEYS_FIRST,
            revision: 0,
            count: 0,
        }
    }

    /// The time that a lease was granted for. `None` if it has ended.
    #[boxed]
    pub async fn lease_ttl(&self, lease: LeaseId) -> Result<Option<Duration>, SourceError> {
        let request = pb::LeaseTimeToLiveRequest { id: lease.0.cast_signed(), keys: false };
        let found: pb::LeaseTimeToLiveResponse =
            self.call("/etcdserverpb.Lease/LeaseTimeToLive", &request).await?;
        let granted = u64::try_from(found.granted_ttl).ok().filter(|_| found.ttl >= 0);
        Ok(granted.map(Duration::from_secs))
    }

    async fn log_in(&self) -> Result<(), SourceError> {
        let Some(login) = &self.login else { return Ok(()) };
        let answer = self.channel.call("/etcdserverpb.Auth/Authenticate", "", login).await;
        let token = match answer {
            Ok(pb::AuthenticateResponse { token, .. }) => token,
            // As etcdctl does.
            Err(error) if error.says("authentication is not enabled") => String::new(),
            Err(error) => return Err(error),
        };
        *self.token.lock() = token;
        Ok(())
    }

    /// Logs in again if the token has expired.
    async fn call<Response: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<Response, SourceError> {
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
pub struct Pages<'a> {
    source: &'a EtcdSource,
    /// Where the next page begins; `None` after the last.
    from: Option<Key>,
    end: Key,
    /// How many keys to ask for next.
    limit: usize,
    /// Zero before the first page. To etcd, that means the newest.
    revision: i64,
    count: usize,
}

impl Pages<'_> {
    /// The next keys, in order; `None` at the end.
    #[boxed]
    pub async fn next(&mut self) -> Result<Option<Vec<SourceKey>>, SourceError> {
        let Some(from) = self.from.clone() else { return Ok(None) };
        let page = loop {
            match self.ask(&from).await {
                Err(SourceError::TooLarge) if self.limit > 1 => {
                    self.limit = self.limit.div_ceil(PAGE_SHRINKS_BY);
                }
                Err(error) if error.says("required revision has been compacted") => {
                    return Err(SourceError::Compacted { revision: self.revision() });
                }
                page => break page?,
            }
        };
        if self.revision == 0 {
            self.revision = page.header.map_or(0, |header| header.revision);
            self.count = usize::try_from(page.count).unwrap_or(0);
        }
        self.limit = next_limit(page.kvs.len(), page.encoded_len(), self.count);
        let keys = page.kvs.into_iter().map(|found| SourceKey {
            key: found.key.into(),
            value: found.value.into(),
            lease: LeaseId(found.lease.cast_unsigned()),
        });
        let keys: Vec<_> = keys.collect();
        self.from = match keys.last() {
            _ if !page.more => None,
            Some(last) if last.key >= from => Some(last.key.successor()),
            _ => {
                return Err(SourceError::NotEtcd(
                    "paging through the keys makes no progress".to_owned(),
                ));
            }
        };
        Ok(Some(keys))
    }

    /// The revision of all pages. It is known after the first.
    #[must_use]
    pub fn revision(&self) -> Revision {
        Revision(u64::try_from(self.revision).unwrap_or(0))
    }

    /// How many keys all pages have. It is known after the first.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count as u64
    }

    async fn ask(&self, from: &Key) -> Result<pb::RangeResponse, SourceError> {
        let request = pb::RangeRequest {
            key: field(from),
            range_end: field(&self.end),
            limit: self.limit as i64,
            revision: self.revision,
            ..Default::default()
        };
        self.source.call("/etcdserverpb.KV/Range", &request).await
    }
}

/// A key as a field of a message.
fn field<T: From<Vec<u8>>>(key: &Key) -> T {
    key.as_bytes().to_vec().into()
}

/// How many keys to ask for after a page of this many `keys` and `bytes`, of `count` keys in all.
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
