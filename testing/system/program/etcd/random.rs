//! Random requests for keys, transactions and leases.

use quorate_etcd::pb;
use quorate_etcd::pb::{compare, request_op};
use quorate_protocol::seeded::SeededRng;

/// The number of lease ids in use.
pub(crate) const LEASES: i64 = 3;

/// Generates random requests. There are few keys, so that requests interact.
pub(crate) struct RandomRequests(pub(crate) SeededRng);

impl RandomRequests {
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.0.next_u64() % end
    }

    pub(crate) fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub(crate) fn key(&mut self) -> Vec<u8> {
        let keys: [&[u8]; 7] = [b"a", b"a/1", b"a/2", b"b", b"\xff\0", b"c", b"a\0"];
        keys[self.below(7) as usize].to_vec()
    }

    pub(crate) fn end(&mut self, key: &[u8]) -> Vec<u8> {
        match self.below(6) {
            0 => vec![0],
            1 => self.key(),
            2 => [key, &[0xff]].concat(),
            _ => Vec::new(),
        }
    }

    /// A limit for a filter by revision. Zero is no limit.
    pub(crate) fn revision_limit(&mut self, newest: i64) -> i64 {
        if self.one_in(3) { (newest - self.below(12) as i64).max(0) } else { 0 }
    }

    pub(crate) fn range(&mut self, newest: i64) -> pb::RangeRequest {
        let key = if self.one_in(30) { Vec::new() } else { self.key() };
        let limit = if self.one_in(3) { self.below(4) as i64 } else { 0 };
        pb::RangeRequest {
            range_end: self.end(&key),
            key,
            limit,
            revision: if self.one_in(4) { (newest + 1 - self.below(9) as i64).max(0) } else { 0 },
            sort_order: self.below(3) as i32,
            // Sort by other fields only without a limit. Ties can come in any order, so a limit could cut off different
            // keys in etcd and Quorate.
            sort_target: if limit == 0 && self.one_in(2) { self.below(5) as i32 } else { 0 },
            serializable: self.one_in(4),
            keys_only: self.one_in(4),
            count_only: self.one_in(6),
            min_mod_revision: self.revision_limit(newest),
            max_mod_revision: self.revision_limit(newest),
            min_create_revision: self.revision_limit(newest),
            max_create_revision: self.revision_limit(newest),
        }
    }

    pub(crate) fn put(&mut self) -> pb::PutRequest {
        let ignore_value = self.one_in(8);
        let ignore_lease = self.one_in(8);
        let value = format!("v{}", self.below(5)).into_bytes();
        pb::PutRequest {
            key: self.key(),
            value: if ignore_value && !self.one_in(5) { Vec::new() } else { value },
            lease: if self.one_in(4) { self.below(LEASES as u64 + 1) as i64 } else { 0 },
            prev_kv: self.one_in(2),
            ignore_value,
            ignore_lease,
        }
    }

    pub(crate) fn delete(&mut self) -> pb::DeleteRangeRequest {
        let key = self.key();
        pb::DeleteRangeRequest { range_end: self.end(&key), key, prev_kv: self.one_in(2) }
    }

    pub(crate) fn txn(&mut self, newest: i64, depth: u32) -> pb::TxnRequest {
        let compares = (0..self.below(3)).map(|_| self.compare(newest)).collect();
        let success = self.branch(newest, depth);
        let failure = self.branch(newest, depth);
        pb::TxnRequest { compare: compares, success, failure }
    }

    /// Generates one branch of a transaction. etcd 3.4 fails to detect that a put overlaps an open-ended delete, or a
    /// delete in a later nested transaction. Such a delete is therefore alone in its branch, and a branch has at most
    /// one nested transaction.
    fn branch(&mut self, newest: i64, depth: u32) -> Vec<pb::RequestOp> {
        let count = if self.one_in(2) { 1 } else { self.below(4) };
        let mut may_nest = depth < 2;
        let mut operation = || match self.below(5) {
            0 if std::mem::take(&mut may_nest) => {
                request_op::Request::RequestTxn(self.txn(newest, depth + 1))
            }
            0 | 1 => request_op::Request::RequestRange(self.range(newest)),
            2 | 3 => request_op::Request::RequestPut(self.put()),
            _ => {
                let mut delete = self.delete();
                if delete.range_end == [0] && (count > 1 || depth > 0) {
                    delete.range_end = b"\xff\x01".to_vec();
                }
                request_op::Request::RequestDeleteRange(delete)
            }
        };
        (0..count).map(|_| pb::RequestOp { request: Some(operation()) }).collect()
    }

    pub(crate) fn compare(&mut self, newest: i64) -> pb::Compare {
        use compare::TargetUnion;
        let number = if self.one_in(3) { 0 } else { (newest - self.below(6) as i64).max(0) };
        let target = self.below(5) as i32;
        let union = match target {
            0 => TargetUnion::Version(self.below(4) as i64),
            1 => TargetUnion::CreateRevision(number),
            2 => TargetUnion::ModRevision(number),
            3 => TargetUnion::Value(format!("v{}", self.below(5)).into_bytes()),
            _ => TargetUnion::Lease(self.below(LEASES as u64 + 1) as i64),
        };
        let key = self.key();
        pb::Compare {
            result: self.below(4) as i32,
            target,
            range_end: if self.one_in(4) { self.end(&key) } else { Vec::new() },
            key,
            target_union: Some(union),
        }
    }
}
