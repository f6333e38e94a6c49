//! A Byzantine fault-tolerant store, for machines that may lie. An attacker may control any `f` of the `3f + 1`
//! machines. Those machines can slow the ledger down, but they cannot forge, change, roll back, hide or stop anything.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use quorate_ledger::{Committed, Error, Ledger, LedgerFile, Options, Receipt, SecretKey};
//!
//! let file = LedgerFile::from_json(&std::fs::read_to_string("ledger.json")?)?;
//! let identity = SecretKey::from_text(&std::fs::read_to_string("alice.key")?);
//! let ledger = Ledger::new(file, identity);
//! let options = Options::default();
//! let written: Committed = match ledger.write("releases/1.0", "sha256:9f86d0", options).await {
//!     // Sends the same signed request again. It is applied at most once.
//!     Err(Error::Unknown { request, .. }) => ledger.resend(request, options).await?.try_into()?,
//!     outcome => outcome?,
//! };
//!
//! let receipt = written.receipt.to_text();
//! let signers = Receipt::verify(&receipt)?.signers(&ledger.file())?;
//! assert!(signers.len() >= ledger.file().strong_quorum());
//! # Ok(()) }
//! ```
//!
//! A client signs its request and sends it to all machines. The machines order the request with Tendermint, apply it to
//! the same state machine that a cluster uses, and append it with its answer to a Merkle tree. Each machine signs the
//! tree's root, and the client counts equal answers. `docs/guides/ledger.md` describes the guarantees.
//!
//! These modules do no I/O, and the simulator runs them. In reading order:
//!
//! * [`mod@format`]: everything that is hashed, signed, stored or sent.
//! * [`state`]: the state that results from applying the blocks.
//! * `offers`: blocks from other machines, and when they can be trusted.
//! * [`core`]: one machine.
//! * [`caller`]: the client protocol.
//! * [`survey`]: the status of all machines.
//! * [`audit`]: replays blocks, and identifies lying machines.
//! * [`lies`]: wrappers that make an honest machine lie.
//!
//! These modules use sockets and files:
//!
//! * [`pinned`]: TLS with raw public keys instead of certificates.
//! * `links`: connections, with the keys of the ledger's file pinned.
//! * [`client`]: the client.
//! * [`shell`]: a machine as a process.
//!
//! The program `quorate-ledger` is a package of its own, in the folder `cli`.
//!
//! Some features are deliberately absent: leases and timestamps, because no machine's clock can be trusted;
//! confidentiality, because every machine reads everything; and any way to adopt another machine's state.

pub mod format;
pub mod state;
mod offers;
pub mod core;
pub mod caller;
pub mod survey;
pub mod audit;
pub mod lies;
pub mod pinned;
mod links;
pub mod client;
pub mod shell;

pub use caller::{CallError, Strength};
pub use client::{Committed, Error, Ledger, Options};
pub use format::{LedgerFile, PublicKey, Receipt, SecretKey};
