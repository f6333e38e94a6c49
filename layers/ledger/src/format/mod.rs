//! Plain data: everything that is hashed, signed, stored or sent. `docs/internals/ledger-protocol.md` describes the bytes, and the
//! vectors in `layers/ledger/tests/vectors` freeze them.
//!
//! The submodules are:
//! * `hash`: SHA-256.
//! * `ids`: heights and seats.
//! * `tree`: the Merkle tree of RFC 6962.
//! * `keys`: Ed25519.
//! * `statement`: everything that a key can sign, and the evidence that a key has lied.
//! * `motion`: administrative actions, and their approvals.
//! * `file`: the ledger file, which lists the machines and the administrators.
//! * `request`, `answer`: signed requests, and their outcomes.
//! * `block`: blocks, votes and certificates.
//! * `receipt`: the file format of an answer with its proof.
//! * `message`: the network messages.

mod hash;
mod ids;
mod tree;
mod keys;
mod statement;
mod motion;
mod file;
mod request;
mod answer;
mod block;
mod receipt;
mod claim;
mod message;

pub use answer::{Failure, Outcome, Outcomes, leaf};
pub use block::{
    BLOCK_BYTES_MAX, BLOCK_REQUESTS_MAX, Block, Certificate, Decided, Header, Polka, Proposal, Vote,
};
pub use claim::Claim;
pub use file::{Amendments, FileError, LedgerFile, MACHINES_MAX, Setup};
pub use hash::{Hash, encode};
pub use ids::{Height, Seat};
#[cfg(feature = "simulation")]
pub use keys::use_toy_signatures;
pub use keys::{PublicKey, SecretKey, Signature};
pub use message::{
    Ask, BLOCKS_AT_ONCE_BYTES, BLOCKS_AT_ONCE_MAX, Denial, Executed, FORWARDED_MAX, Found, Gossip,
    Message, PAGE_BYTES, Permissions, Query, Refusal, Reply, Status, WatchQuery,
};
pub use motion::{
    ADMINISTRATORS_MAX, AdminAction, Administrators, Approval, LastMotion, MOTION_MARK, Member,
    Motion, PREFIX_BYTES_MAX, PREFIXES_MAX, SignedMotion, WriterPermissions,
};
pub use receipt::{BadReceipt, RECEIPT_MARK, Receipt};
pub use request::{
    ACTIONS_MAX, Action, Anchor, Body, REQUEST_BYTES_MAX, Request, WRITERS_MAX, Writer,
};
pub use statement::{Evidence, Signed, Statement, VoteKind};
pub use tree::{Frontier, Growth, TreeHead};
