//! Converts between etcd's messages and the store's commands.

use std::cmp::Ordering;

use quorate_client::router::command::{
    Compare, Delete, Get, GetResult, Item, Lifetime, OPERATIONS_MAX, Operation, OperationResult,
    Put, Range, Relation, Target, Txn,
};
use quorate_client::{Key, LeaseId, Revision, Value};
use quorate_protocol::record::Headers;

use crate::errors;
use crate::pb::range_request::{SortOrder, SortTarget};
use crate::pb::{self, compare, request_op, response_op};
use crate::status::Status;

/// The range end that means "up to the last key".
const TO_THE_END: &[u8] = &[0];

/// Converts a number to etcd's signed integer type, saturating at `i64::MAX`. Real values never come near that limit.
pub(crate) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

pub(crate) fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}

/// Converts an etcd lease id, preserving its bits.
pub(crate) fn lease(id: i64) -> LeaseId {
    LeaseId(id.cast_unsigned())
}

/// The inverse of [`lease`].
pub(crate) fn lease_number(lease: LeaseId) -> i64 {
    lease.0.cast_signed()
}

/// Converts a key and an etcd range end into a range.
pub(crate) fn range(key: &[u8], end: &[u8]) -> Result<Range, Status> {
    match end {
        _ if key.is_empty() => Err(errors::empty_key()),
        [] => Ok(Range::Key(Key::from(key))),
        TO_THE_END => Ok(Range::Span(Key::from(key), None)),
        end => Ok(Range::Span(Key::from(key), Some(Key::from(end)))),
    }
}

/// Returns whether the gateway must sort or filter the result. In that case the store cannot apply the limit.
pub(crate) fn needs_postprocessing(request: &pb::RangeRequest) -> bool {
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    request.sort_target() != SortTarget::Key || filters.iter().any(|filter| *filter != 0)
}

pub(crate) fn get(request: &pb::RangeRequest) -> Result<Get, Status> {
    let limit = u32::try_from(request.limit).ok().filter(|limit| *limit > 0);
    let by_value = request.sort_target() == SortTarget::Value;
    let is_final = !needs_postprocessing(request);
    let limit = if request.count_only { Some(0) } else { limit.filter(|_| is_final) };
    Ok(Get {
        at: (request.revision > 0).then(|| Revision(unsigned(request.revision))),
        limit,
        reverse: request.sort_order() == SortOrder::Descend && is_final,
        keys_only: request.keys_only && !by_value,
        // Without a limit, the result contains all keys, so the store need not count them.
        count: limit.is_some(),
        ..Get::of(range(&request.key, &request.range_end)?)
    })
}

/// Whether an item passes the filters of a request.
pub(crate) fn passes(request: &pb::RangeRequest, item: &Item) -> bool {
    let within = |revision: Revision, least: i64, most: i64| {
        let revision = signed(revision.0);
        (least == 0 || revision >= least) && (most == 0 || revision <= most)
    };
    within(item.modified, request.min_mod_revision, request.max_mod_revision)
        && within(item.created, request.min_create_revision, request.max_create_revision)
}

/// Sorts and filters the items read for a request, applies the request's limit, and fills in the count.
pub(crate) fn arrange(request: &pb::RangeRequest, got: &mut GetResult) {
    let GetResult { items, more, count, .. } = got;
    count.get_or_insert(items.len() as u64);
    if request.count_only {
        *items = Vec::new();
        *more = false;
    } else if needs_postprocessing(request) {
        items.retain(|item| passes(request, item));
        let compare = |a: &Item, b: &Item| -> Ordering {
            match request.sort_target() {
                SortTarget::Key => a.key.cmp(&b.key),
                SortTarget::Version => a.changes.cmp(&b.changes),
                SortTarget::Create => a.created.cmp(&b.created),
                SortTarget::Mod => a.modified.cmp(&b.modified),
                SortTarget::Value => a.value.as_bytes().cmp(b.value.as_bytes()),
            }
        };
        match request.sort_order() {
            SortOrder::Descend => items.sort_by(|a, b| compare(b, a)),
            _ => items.sort_by(compare),
        }
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
        *more = limit.is_some_and(|limit| items.len() > limit);
        items.truncate(limit.unwrap_or(usize::MAX));
        if request.keys_only {
            items.iter_mut().for_each(|item| item.value = Value::default());
        }
    }
}

/// The response to a range request, without its header.
pub(crate) fn got(request: &pb::RangeRequest, mut got: GetResult) -> pb::RangeResponse {
    arrange(request, &mut got);
    let count = signed(got.count.unwrap_or(0));
    pb::RangeResponse { more: got.more, count, ..page(got.items) }
}

/// Returns a range response that contains only these keys.
pub(crate) fn page(items: Vec<Item>) -> pb::RangeResponse {
    pb::RangeResponse { kvs: items.into_iter().map(key_value).collect(), ..Default::default() }
}

pub(crate) fn put(request: pb::PutRequest) -> Result<Put, Status> {
    if request.key.is_empty() {
        return Err(errors::empty_key());
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(errors::value_provided());
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(errors::lease_provided());
    }
    Ok(Put {
        key: Key::from(request.key),
        value: (!request.ignore_value).then(|| Value::from(request.value)),
        headers: Headers::default(),
        lifetime: match request.ignore_lease {
            true => Lifetime::Unchanged,
            false => Lifetime::Lease(lease(request.lease)),
        },
        previous: request.prev_kv,
    })
}

pub(crate) fn delete(request: &pb::DeleteRangeRequest) -> Result<Delete, Status> {
    Ok(Delete { range: range(&request.key, &request.range_end)?, previous: request.prev_kv })
}

pub(crate) fn txn(request: pb::TxnRequest) -> Result<Txn, Status> {
    let operations = |list: Vec<pb::RequestOp>| {
        let list = list.into_iter().filter_map(|operation| operation.request);
        list.map(operation).collect::<Result<Vec<_>, _>>()
    };
    let txn = Txn {
        compares: request.compare.into_iter().map(compare_of).collect::<Result<_, _>>()?,
        then: operations(request.success)?,
        otherwise: operations(request.failure)?,
    };
    if txn.count() > OPERATIONS_MAX { Err(errors::too_many_operations()) } else { Ok(txn) }
}

fn operation(request: request_op::Request) -> Result<Operation, Status> {
    Ok(match request {
        request_op::Request::RequestRange(request) => Operation::Get(get(&request)?),
        request_op::Request::RequestPut(request) => Operation::Put(put(request)?),
        request_op::Request::RequestDeleteRange(request) => Operation::Delete(delete(&request)?),
        request_op::Request::RequestTxn(request) => Operation::Txn(Box::new(txn(request)?)),
    })
}

fn compare_of(request: pb::Compare) -> Result<Compare, Status> {
    use compare::{CompareResult, CompareTarget, TargetUnion};
    let relation = match request.result() {
        CompareResult::Equal => Relation::Equal,
        CompareResult::NotEqual => Relation::NotEqual,
        CompareResult::Less => Relation::Less,
        CompareResult::Greater => Relation::Greater,
    };
    let target = request.target();
    let given = request.target_union;
    // A missing number is zero, and a missing value is empty.
    let number = match &given {
        Some(
            TargetUnion::Version(it)
            | TargetUnion::CreateRevision(it)
            | TargetUnion::ModRevision(it)
            | TargetUnion::Lease(it),
        ) => *it,
        _ => 0,
    };
    let target = match target {
        CompareTarget::Version => Target::Changes(unsigned(number)),
        CompareTarget::Create => Target::Created(Revision(unsigned(number))),
        CompareTarget::Mod => Target::Modified(Revision(unsigned(number))),
        CompareTarget::Lease => Target::Lease(lease(number)),
        CompareTarget::Value => Target::Value(match given {
            Some(TargetUnion::Value(value)) => Value::from(value),
            _ => Value::from(Vec::new()),
        }),
    };
    Ok(Compare { range: range(&request.key, &request.range_end)?, relation, target })
}

/// The response to a transaction. `request` says how to sort and filter its ranges.
pub(crate) fn result(
    request: &pb::TxnRequest,
    succeeded: bool,
    results: Vec<OperationResult>,
    header: &pb::ResponseHeader,
) -> pb::TxnResponse {
    let asked = if succeeded { &request.success } else { &request.failure };
    let asked = asked.iter().filter_map(|operation| operation.request.as_ref());
    let responses = asked.zip(results).map(|(asked, done)| {
        let nested_header = header;
        let header = Some(*header);
        let response = match (asked, done) {
            (request_op::Request::RequestRange(request), OperationResult::Get(it)) => {
                response_op::Response::ResponseRange(pb::RangeResponse {
                    header,
                    ..got(request, it)
                })
            }
            (
                request_op::Request::RequestTxn(request),
                OperationResult::Txn { succeeded, results },
            ) => {
                let nested = result(request, succeeded, results, nested_header);
                response_op::Response::ResponseTxn(nested)
            }
            (_, OperationResult::Delete { count, previous }) => {
                response_op::Response::ResponseDeleteRange(deleted(count, previous, header))
            }
            (_, OperationResult::Put { previous }) => {
                let prev_kv = previous.map(|item| key_value(*item));
                response_op::Response::ResponsePut(pb::PutResponse { header, prev_kv })
            }
            // Unreachable: each result has the same kind as its operation.
            _ => {
                return pb::ResponseOp { response: None };
            }
        };
        pb::ResponseOp { response: Some(response) }
    });
    pb::TxnResponse { header: Some(*header), succeeded, responses: responses.collect() }
}

pub(crate) fn deleted(
    count: u64,
    previous: Vec<Item>,
    header: Option<pb::ResponseHeader>,
) -> pb::DeleteRangeResponse {
    let prev_kvs = previous.into_iter().map(key_value).collect();
    pb::DeleteRangeResponse { header, deleted: signed(count), prev_kvs }
}

#[expect(clippy::needless_pass_by_value, reason = "the signature must fit `map`")]
pub(crate) fn key_value(item: Item) -> pb::KeyValue {
    pb::KeyValue {
        key: item.key.as_bytes().to_vec(),
        create_revision: signed(item.created.0),
        mod_revision: signed(item.modified.0),
        version: signed(item.changes),
        value: item.value.as_bytes().to_vec(),
        lease: lease_number(item.lease),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ends_of_ranges_mean_what_they_do_in_etcd() {
        let key = |text: &str| Key::from(text);
        assert_eq!(range(b"a", b"").unwrap(), Range::Key(key("a")));
        assert_eq!(range(b"a", b"b").unwrap(), Range::Span(key("a"), Some(key("b"))));
        assert_eq!(range(b"a", b"\0").unwrap(), Range::Span(key("a"), None));
        assert_eq!(range(b"", b"b").unwrap_err().code, crate::status::Code::InvalidArgument);
    }
}
