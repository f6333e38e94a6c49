//! The results of successful requests.

use quorate_protocol::command::{Answer, TxnResult};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::NodeId;
use quorate_protocol::record::Value;
use quorate_protocol::rpc::kv::Agreement;

/// The log entry of a command, the command's result, and the node that replied.
pub type Applied = (EntryId, Answer, NodeId);

/// The result of a transaction that only reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryResult {
    /// The result of each read operation.
    pub result: TxnResult,
    /// The last entry that the answering node had applied.
    pub applied: EntryId,
    /// The node that answered.
    pub by: NodeId,
    /// For a stale read, the milliseconds since the answering node heard from its coordinator, or from a majority if it
    /// is the coordinator. An observer that has not caught up since it started reports
    /// [`AGE_UNKNOWN`](quorate_protocol::rpc::kv::AGE_UNKNOWN). `None` for the other consistency levels.
    pub heard_ms_ago: Option<u64>,
    /// The members that confirmed the read. Empty for a stale read.
    pub agreement: Agreement,
}

impl QueryResult {
    /// The value that the first operation read, if it read a key that exists.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        self.result.item().map(|item| &item.value)
    }
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The entry of the transaction.
    pub entry_id: EntryId,
    /// Whether the transaction's conditions held, and the result of each operation.
    pub result: TxnResult,
    /// The node that answered.
    pub by: NodeId,
}
