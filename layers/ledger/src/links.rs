//! Connections to machines, for clients and for other machines.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::access::Principal;
use quorate_protocol::command::{Operation, Txn};
use quorate_protocol::ids::ClusterId;
use quorate_traces::stamp::STAMP_BYTES_MAX;
use quorate_traces::{Fields, Level};
use quorate_transport::sync::Mutex;
use quorate_transport::wire::frame::FRAME_BYTES_MAX;
use quorate_transport::{Credentials, KnownCluster, Link, Service, Tls, Traced};

use crate::format::{
    Action, Ask, BLOCK_BYTES_MAX, BLOCKS_AT_ONCE_BYTES, Gossip, Hash, Member, PublicKey, Query,
    Reply, Request, SecretKey, VoteKind,
};
use crate::pinned;

/// The maximum length of a call, which is a block with its votes.
pub(crate) const ASK_BYTES_MAX: usize = BLOCK_BYTES_MAX + MARGIN_BYTES;

/// The space that a frame has for a trace stamp, and for headers and certificates.
const MARGIN_BYTES: usize = 512 << 10;
const SHORT_REPLY_BYTES_MAX: usize = STAMP_BYTES_MAX + 512;

/// A machine's only RPC service. The modules without I/O use only the `Ask` and `Reply` types, not the service.
#[tarpc::service]
pub(crate) trait Ledger {
    async fn ask(ask: Ask) -> Reply;
}

type LedgerLink = Link<LedgerRequest, LedgerResponse>;

#[derive(Debug)]
pub(crate) struct Links {
    ledger: Hash,
    key: SecretKey,
    /// The link to each machine, with the address that the link dials.
    links: Mutex<BTreeMap<PublicKey, (String, LedgerLink)>>,
}

impl Links {
    pub(crate) fn new(ledger: Hash, key: SecretKey) -> Self {
        Self { ledger, key, links: Mutex::default() }
    }

    /// Calls a machine. TLS ensures that the reply comes from the holder of `member`'s key. If there is no reply,
    /// returns the reason as the error.
    pub(crate) fn call(
        &self,
        member: &Member,
        ask: Ask,
        timeout: Duration,
    ) -> impl Future<Output = Result<Reply, String>> + Send + use<> {
        let mut links = self.links.lock();
        if links.get(&member.key).is_none_or(|(address, _)| *address != member.address) {
            let tls = pinned::tls(self.key.seed(), Some(member.key.0), |_: &_| {
                Principal::Unauthenticated
            });
            let link = Link::new(&member.address, Service::Extension, known(&self.ledger, tls));
            links.insert(member.key, (member.address.clone(), link));
        }
        let call = links[&member.key].1.call(LedgerRequest::Ask { ask }, timeout);
        async {
            call.await
                .map(|LedgerResponse::Ask(reply)| reply)
                .map_err(|error| printable(&error.to_string()))
        }
    }
}

/// Strips control characters from an error and truncates it, because the error may quote an untrusted machine.
fn printable(text: &str) -> String {
    text.chars().filter(|letter| !letter.is_control()).take(300).collect()
}

/// Returns the identity for the connection handshake, which sends the ledger's id in place of a cluster id.
pub(crate) fn known(ledger: &Hash, tls: Arc<Tls>) -> KnownCluster {
    let known =
        KnownCluster::with_credentials(Credentials { tls: Some(tls), ..Credentials::default() });
    known.set_id(ClusterId(ledger.short()));
    known
}

/// Returns whether the answer to a request can contain stored values. Assumes so for a long request.
fn returns_values(request: &Request) -> bool {
    fn has_reads(txn: &Txn) -> bool {
        txn.then.iter().chain(&txn.otherwise).any(|operation| match operation {
            Operation::Put(put) => put.previous,
            Operation::Delete(delete) => delete.previous,
            Operation::Txn(inner) => has_reads(inner),
            Operation::Get(_) => true,
            _ => false,
        })
    }
    let actions = (request.bytes() < 64 << 10).then(|| request.decode_actions()).flatten();
    actions.is_none_or(|all| all.iter().any(|it| matches!(it, Action::Txn(txn) if has_reads(txn))))
}

impl Traced for LedgerRequest {
    fn rpc(&self) -> &'static str {
        let Self::Ask { ask } = self;
        match ask {
            Ask::Tell(message) => match &message.gossip {
                Gossip::Heartbeat { .. } => "ledger.heartbeat",
                Gossip::Proposal(..) => "ledger.propose",
                Gossip::Requests(_) => "ledger.forward",
                Gossip::Votes(votes, _) => match votes[..] {
                    [vote] if vote.kind == VoteKind::Prevote => "ledger.prevote",
                    [_] => "ledger.precommit",
                    _ => "ledger.resend",
                },
            },
            Ask::Submit { .. } => "ledger.submit",
            Ask::Query { query: Query::StrongRead(_) | Query::WeakRead(..), .. } => "ledger.read",
            Ask::Query { query: Query::Changes(..), .. } => "ledger.watch",
            Ask::Query { query: Query::Terms(_) | Query::Permissions { .. }, .. } => {
                "ledger.writers"
            }
            Ask::Status => "ledger.status",
            Ask::Blocks { .. } => "ledger.blocks",
            Ask::TreeHead { .. } => "ledger.tree",
        }
    }

    fn level(&self) -> Level {
        let is_routine = matches!(self.rpc(), "ledger.heartbeat" | "ledger.status");
        if is_routine { Level::Trace } else { Level::Debug }
    }

    fn overhead(&self) -> usize {
        let Self::Ask { ask } = self;
        match ask {
            Ask::Query { query: Query::StrongRead(txn) | Query::WeakRead(txn, _), .. } => {
                txn.overhead()
            }
            _ => 0,
        }
    }

    fn response_bytes_max(&self) -> usize {
        let Self::Ask { ask } = self;
        match ask {
            Ask::Tell(_) | Ask::TreeHead { .. } => SHORT_REPLY_BYTES_MAX,
            Ask::Blocks { .. } => BLOCKS_AT_ONCE_BYTES + BLOCK_BYTES_MAX + MARGIN_BYTES,
            Ask::Status | Ask::Query { query: Query::Terms(_), .. } => 2 * MARGIN_BYTES,
            Ask::Submit { request, .. } if !returns_values(request) => {
                2 * MARGIN_BYTES + request.bytes()
            }
            Ask::Submit { .. } | Ask::Query { .. } => FRAME_BYTES_MAX,
        }
    }

    fn write_fields<'a, 'b>(&self, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
        let Self::Ask { ask } = self;
        match ask {
            Ask::Tell(message) => out.field("block", message.height.0),
            Ask::Blocks { first: height, .. } | Ask::TreeHead { height, .. } => {
                out.field("block", height.0)
            }
            _ => out,
        }
    }
}

impl Traced for LedgerResponse {}
