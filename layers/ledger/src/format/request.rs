//! What a client signs, and who may.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::access::Name;
use quorate_protocol::command::Txn;
use quorate_protocol::record::Key;
use quorate_protocol::{exact, list};
use serde::{Deserialize, Serialize};

use super::file::Replacement;
use super::hash::{Hash, encode};
use super::ids::Height;
use super::keys::{PublicKey, SecretKey, Signature};
use super::statement::Statement;

/// The limit of the encoded actions of a request.
pub const REQUEST_BYTES_MAX: usize = 2 << 20;
pub const ACTIONS_MAX: usize = 4_096;

pub const WRITERS_MAX: usize = 4_096;

/// The most prefixes of one writer.
pub const PREFIXES_MAX: usize = 16;

/// What a request counts besides its actions: enough for a block of its own, with the certificate of four machines.
const OVERHEAD_BYTES: usize = 512;

/// A recent block. A request that names it cannot be used much later, nor on another side of a fork.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Anchor {
    pub height: Height,
    pub hash: Hash,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Body {
    pub writer: PublicKey,
    /// The writer's [`Writer::since`]. So a refusal is final: no later `Allow` revives the request.
    pub since: Height,
    pub anchor: Anchor,
    pub nonce: u128,
    /// An encoded list of [`Action`]s. It is decoded only when it is applied.
    pub actions: Bytes,
}

/// One command of a request. Each is applied on its own, in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    Txn(Txn),
    /// For the administrator, as are the next two: sets all rights of a key.
    Allow(PublicKey, Rights),
    Revoke(PublicKey),
    Replace(Replacement),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    /// What the history calls this writer.
    pub name: Name,
    /// It may change the keys that begin with one of these.
    #[serde(deserialize_with = "list::at_most::<_, _, PREFIXES_MAX>")]
    pub prefixes: Vec<Key>,
    /// How much its requests may add to the blocks, for ever.
    pub quota_bytes: u64,
}

/// A key that may sign requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writer {
    pub rights: Rights,
    /// The block that set its rights.
    pub since: Height,
    pub used_bytes: u64,
}

/// A body with a signature, which may be false. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "(Body, Signature)", into = "(Body, Signature)")]
pub struct Request(Arc<(Body, Signature, Hash)>);

impl Request {
    #[must_use]
    pub fn sign(body: Body, ledger: &Hash, key: &SecretKey) -> Self {
        let id = Hash::of(&[&encode(&body)]);
        Self(Arc::new((body, Statement::Request(id).sign(ledger, key), id)))
    }

    /// The hash of its body.
    #[must_use]
    pub fn id(&self) -> &Hash {
        &self.0.2
    }

    #[must_use]
    pub fn signature(&self) -> &Signature {
        &self.0.1
    }

    #[must_use]
    pub fn is_signed(&self, ledger: &Hash) -> bool {
        Statement::Request(*self.id()).is_signed(ledger, &self.writer, self.signature())
    }

    /// What it counts towards a quota and a block.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.actions.len() + OVERHEAD_BYTES
    }

    /// `None` if they are malformed.
    #[must_use]
    pub fn decode_actions(&self) -> Option<Vec<Action>> {
        #[derive(Deserialize)]
        struct List(#[serde(deserialize_with = "list::at_most::<_, _, ACTIONS_MAX>")] Vec<Action>);
        exact::decode(&self.actions).map(|List(actions)| actions)
    }
}

impl Deref for Request {
    type Target = Body;

    fn deref(&self) -> &Body {
        &self.0.0
    }
}

impl TryFrom<(Body, Signature)> for Request {
    type Error = &'static str;

    fn try_from((body, signature): (Body, Signature)) -> Result<Self, Self::Error> {
        if body.actions.len() > REQUEST_BYTES_MAX {
            return Err("a request is too long");
        }
        let id = Hash::of(&[&encode(&body)]);
        Ok(Self(Arc::new((body, signature, id))))
    }
}

impl From<Request> for (Body, Signature) {
    fn from(request: Request) -> Self {
        ((*request).clone(), *request.signature())
    }
}
