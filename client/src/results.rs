//! The results of successful requests.

use quorate_protocol::command::{Answer, TxnResult};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{NodeId, Revision};
use quorate_protocol::record::Value;
use quorate_protocol::rpc::kv::Agreement;

/// The answer to a command, its entry, and the node that replied.
pub type Applied = (EntryId, Answer, NodeId);

/// The result of a transaction that only reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryResult {
    /// What was read.
    pub result: TxnResult,
    /// The last entry that the answering node had applied.
    pub applied: EntryId,
    /// The node that answered.
    pub by: NodeId,
    /// For a weak read: the milliseconds since the answering node heard from its coordinator, or, if it
    /// is the coordinator, from a majority. [`AGE_UNKNOWN`](crate::AGE_UNKNOWN) from an observer that has not caught
    /// up since it started. `None` for the other levels.
    pub heard_ms_ago: Option<u64>,
    /// The members that confirmed the read. Empty for a weak read.
    pub agreement: Agreement,
}

/// The result of reading one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reading {
    /// The value; `None` if there is no such key.
    pub value: Option<Value>,
    /// The revision of its last change; zero if there is no such key.
    pub revision: Revision,
    /// The newest revision of the answering node. [`Client::changes`](crate::Client::changes) returns
    /// what happens after it.
    pub as_of: Revision,
    /// The last entry that the answering node had applied.
    pub applied: EntryId,
    /// The node that answered.
    pub by: NodeId,
    /// As in [`QueryResult`].
    pub heard_ms_ago: Option<u64>,
}

impl Reading {
    pub(crate) fn of(found: QueryResult) -> Self {
        let QueryResult { result, applied, by, heard_ms_ago, .. } = found;
        let item = result.item();
        Self {
            value: item.map(|item| item.value.clone()),
            revision: item.map(|item| item.modified).unwrap_or_default(),
            as_of: result.revision,
            applied,
            by,
            heard_ms_ago,
        }
    }
}

/// The result of a write or a delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Changed {
    /// The entry of the request.
    pub entry_id: EntryId,
    /// The revision of the store after it.
    pub revision: Revision,
    /// `false` if a delete found no such key.
    pub found: bool,
    /// The node that answered.
    pub by: NodeId,
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The entry of the transaction.
    pub entry_id: EntryId,
    /// Whether its conditions held, and the result of each operation.
    pub result: TxnResult,
    /// The node that answered.
    pub by: NodeId,
}
