//! Counts the operations of a transaction before decoding it, because two bytes of a request can expand to hundreds of
//! bytes in memory.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use quorate_client::router::command::TXN_DEPTH_MAX;

/// The field numbers of the operation lists in a `TxnRequest`, and of the nested transaction in a `RequestOp`.
const BRANCHES: [u32; 2] = [2, 3];
const NESTED: u32 = 4;

/// Returns the number of conditions and operations in an encoded `TxnRequest`. A malformed request is reported later,
/// when it is decoded.
pub(crate) fn count(txn: &[u8]) -> usize {
    count_within(txn, TXN_DEPTH_MAX)
}

fn count_within(txn: &[u8], depth_left: u32) -> usize {
    let nested = |(tag, operation): (u32, &[u8])| {
        let fields =
            messages(operation).filter(|(inner, _)| BRANCHES.contains(&tag) && *inner == NESTED);
        // Beyond the depth limit, count one operation for each byte, which is an upper bound. A transaction that is
        // nested so deeply is refused later.
        fields
            .map(|(_, txn)| {
                depth_left.checked_sub(1).map_or(txn.len(), |left| count_within(txn, left))
            })
            .sum::<usize>()
    };
    messages(txn).map(|field| 1 + nested(field)).sum()
}

/// Returns the length-delimited fields of a message, each with its tag. Only these fields can contain nested messages.
fn messages(mut rest: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        loop {
            let (tag, kind) = decode_key(&mut rest).ok()?;
            if kind == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                return Some((tag, rest.split_off(..length)?));
            }
            skip_field(kind, tag, &mut rest, DecodeContext::default()).ok()?;
        }
    })
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use crate::pb::request_op::Request;
    use crate::pb::{Compare, RequestOp, TxnRequest};

    #[test]
    fn nested_operations_count() {
        let compare = vec![Compare::default(); 2];
        let failure = vec![RequestOp::default(); 5];
        let inner = TxnRequest { compare, failure, success: Vec::new() };
        let success = vec![RequestOp { request: Some(Request::RequestTxn(inner.clone())) }];
        assert_eq!(super::count(&TxnRequest { success, ..inner }.encode_to_vec()), 15);
    }
}
