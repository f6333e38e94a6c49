//! Idempotency tokens, which make it safe to repeat a change.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use quorate_protocol::command::{ShardCommand, TxnResult};
use quorate_protocol::entry::{self, TokenId};
use quorate_protocol::exact;
use quorate_protocol::ids::ShardId;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Identifies one change through all its attempts, so that it is applied at most once.
///
/// A token comes from [`Client::token`](crate::Client::token) or from an [`Error::Unknown`](crate::Error::Unknown). It
/// serializes with serde as one string, and another process of the same user can use it. The token of a cross-shard
/// transaction contains that transaction's keys and values.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    wire: entry::Token,
    commit: Option<Arc<SentCommit>>,
}

/// The commit step of a cross-shard transaction, with the results of the participants. They are kept here because the
/// deciding shard remembers only its own results.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SentCommit {
    pub(crate) command: ShardCommand,
    pub(crate) deciding_shard: ShardId,
    /// For each operation, the shards that run a piece of it.
    pub(crate) places: Vec<Vec<ShardId>>,
    pub(crate) results: BTreeMap<ShardId, TxnResult>,
}

impl Token {
    /// Returns the id under which the change appears in traces.
    #[must_use]
    pub fn id(&self) -> TokenId {
        self.wire.id()
    }

    /// Returns the shard for which the token was issued. Zero means the cluster at the addresses that the user gave.
    pub(crate) fn shard(&self) -> ShardId {
        ShardId(self.wire.client.0 as u32 & ShardId::LAST.0)
    }

    pub(crate) fn commit(&self) -> Option<&SentCommit> {
        self.commit.as_deref()
    }

    pub(crate) fn with_commit(self, commit: SentCommit) -> Self {
        Self { commit: Some(Arc::new(commit)), ..self }
    }
}

impl From<entry::Token> for Token {
    fn from(wire: entry::Token) -> Self {
        Self { wire, commit: None }
    }
}

impl From<&Token> for entry::Token {
    fn from(token: &Token) -> Self {
        token.wire
    }
}

// The wire types can be deserialized only from their own binary encoding, so wrap that encoding in a string.
impl Serialize for Token {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let bytes = postcard::to_vec(&(self.wire, self.commit()));
        let bytes = bytes.expect("encoding into memory cannot fail");
        to.serialize_str(&BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl<'de> Deserialize<'de> for Token {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(String::deserialize(from)?).ok();
        let parts = bytes.and_then(|it| exact::decode::<(entry::Token, Option<SentCommit>)>(&it));
        let (wire, commit) =
            parts.ok_or_else(|| D::Error::custom("this is not a valid saved token"))?;
        Ok(Self { wire, commit: commit.map(Arc::new) })
    }
}

impl fmt::Debug for Token {
    /// Leaves out the keys and values of a transaction.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({})", self.id())
    }
}
