//! Signed requests, and the permissions of the writers that sign them.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use quorate_protocol::command::Txn;
use quorate_protocol::{exact, list};
use serde::{Deserialize, Serialize};

use super::hash::{Hash, encode};
use super::ids::Height;
use super::keys::{PublicKey, SecretKey, Signature};
use super::motion::{SignedMotion, WriterPermissions};
use super::statement::Statement;

/// The maximum size of a request's encoded actions.
pub const REQUEST_BYTES_MAX: usize = 2 << 20;
pub const ACTIONS_MAX: usize = 4_096;

pub const WRITERS_MAX: usize = 4_096;

/// The maximum size of an encoded motion with its approvals.
const MOTION_BYTES_MAX: usize = 16 << 10;

/// The fixed size charged for each request in addition to its actions. The size is enough to store a block that
/// contains only that request, with a certificate from four machines.
const OVERHEAD_BYTES: usize = 512;

/// A reference to a recent block. Every request includes an anchor, so that the request cannot be replayed much later,
/// or on another branch of a fork.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Anchor {
    pub height: Height,
    pub hash: Hash,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Body {
    pub writer: PublicKey,
    /// The writer's [`Writer::since`]. Including it makes a refusal final: no later `Allow` can make the request valid
    /// again.
    pub since: Height,
    pub anchor: Anchor,
    pub nonce: u128,
    /// An encoded list of [`Action`]s. It is decoded only when it is applied.
    pub actions: Bytes,
}

/// One command of a request. The actions of a request are applied separately, in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    Txn(Txn),
    /// Only an administrator may submit a motion, and only as the single action of a request.
    Administer(SignedMotion),
}

/// A key that is allowed to sign requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writer {
    pub permissions: WriterPermissions,
    /// The block that set the writer's permissions.
    pub since: Height,
    pub used_bytes: u64,
}

/// A request body with a signature, which has not necessarily been verified. Cheap to clone.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "(Body, Signature)", into = "(Body, Signature)")]
pub struct Request(Arc<(Body, Signature, OnceLock<Hash>)>);

impl Request {
    #[must_use]
    pub fn sign(body: Body, ledger: &Hash, key: &SecretKey) -> Self {
        let id = Hash::of(&[&encode(&body)]);
        Self(Arc::new((body, Statement::Request(id).sign(ledger, key), id.into())))
    }

    /// Returns the hash of the request's body. It is computed on first use, so that decoding stays cheap.
    #[must_use]
    pub fn id(&self) -> &Hash {
        self.0.2.get_or_init(|| Hash::of(&[&encode(&self.0.0)]))
    }

    #[must_use]
    pub fn signature(&self) -> &Signature {
        &self.0.1
    }

    #[must_use]
    pub fn is_signed(&self, ledger: &Hash) -> bool {
        Statement::Request(*self.id()).is_signed(ledger, &self.writer, self.signature())
    }

    /// Returns the size that the request counts towards a quota and a block.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.actions.len() + OVERHEAD_BYTES
    }

    /// Decodes the actions. Returns `None` if they are malformed.
    #[must_use]
    pub fn decode_actions(&self) -> Option<Vec<Action>> {
        #[derive(Deserialize)]
        struct List(#[serde(deserialize_with = "list::at_most::<_, _, ACTIONS_MAX>")] Vec<Action>);
        exact::decode(&self.actions).map(|List(actions)| actions)
    }

    /// Returns the motion, if that is the request's only action.
    #[must_use]
    pub fn motion(&self) -> Option<SignedMotion> {
        let is_short = self.actions.len() <= MOTION_BYTES_MAX;
        match <[_; 1]>::try_from(is_short.then(|| self.decode_actions())??) {
            Ok([Action::Administer(motion)]) => Some(motion),
            _ => None,
        }
    }
}

impl PartialEq for Request {
    fn eq(&self, other: &Self) -> bool {
        **self == **other && self.signature() == other.signature()
    }
}

impl Eq for Request {}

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
        Ok(Self(Arc::new((body, signature, OnceLock::new()))))
    }
}

impl From<Request> for (Body, Signature) {
    fn from(request: Request) -> Self {
        ((*request).clone(), *request.signature())
    }
}
