//! Encoding round trips, and the bounds on what is decoded.

use super::*;

fn nested(depth: u32) -> Txn {
    let mut txn = Txn::get("k");
    for _ in 0..depth {
        txn = Txn::of([Operation::Txn(Box::new(txn))]);
    }
    txn
}

fn round_trips(txn: &Txn) -> bool {
    let bytes = postcard::to_vec(txn).unwrap();
    postcard::from_bytes::<Txn>(&bytes).is_ok_and(|decoded| decoded == *txn)
}

#[test]
fn a_prefix_is_the_range_up_to_the_next_prefix() {
    for (prefix, end) in [("ab", Some("ac")), ("", None)] {
        assert_eq!(Range::prefix(&prefix.into()), Range::Span(prefix.into(), end.map(Key::from)));
    }
    let last = Range::prefix(&Key::from(vec![b'a', 255, 255]));
    assert!(last.contains(&Key::from(vec![b'a', 255, 255, 7])) && !last.contains(&"b".into()));
    assert_eq!(Range::prefix(&Key::from(vec![255])), Range::Span(vec![255].into(), None));
}

#[test]
fn nesting_too_deep_is_refused_and_the_counters_are_reset() {
    for _ in 0..2 {
        assert!(round_trips(&nested(TXN_DEPTH_MAX)));
        assert!(!round_trips(&nested(TXN_DEPTH_MAX + 1)));
        // Decoding this input to its full depth would overflow any stack.
        let deep = [0, 1, 3].repeat(1 << 20);
        assert!(postcard::from_bytes::<Txn>(&deep).is_err());
    }
}

#[test]
fn nested_operations_count_too() {
    let get = || Operation::Get(Get::of(Range::Key("k".into())));
    let many = |count| vec![get(); count];
    assert!(round_trips(&Txn::of(many(OPERATIONS_MAX))));
    assert!(!round_trips(&Txn::of(many(OPERATIONS_MAX + 1))));
    let half = || Operation::Txn(Box::new(Txn::of(many(OPERATIONS_MAX / 2))));
    assert!(!round_trips(&Txn::of([half(), half()])), "the transactions around them count as well");
    assert!(round_trips(&Txn::of([half()])));
    assert_eq!(Txn::of([half()]).count(), OPERATIONS_MAX / 2 + 1);
}

#[test]
fn a_range_whose_end_is_before_its_start_is_empty() {
    let range = Range::Span("b".into(), Some("a".into()));
    let map = std::collections::BTreeMap::from([(Key::from("a"), 1), (Key::from("b"), 2)]);
    assert_eq!(map.range::<Key, _>(range.bounds()).count(), 0);
    assert!(!range.contains(&"a".into()) && !range.contains(&"b".into()));
}

#[test]
fn footprints_cover_both_branches_and_nested_transactions_in_order() {
    let nested = Txn { otherwise: Txn::put("c", "value").then, ..Txn::delete("b") };
    let txn = Txn {
        otherwise: Txn::get("d").then,
        ..Txn::of([Txn::get("a").then.remove(0), Operation::Txn(Box::new(nested))])
    };
    let found = txn.footprints().map(|it| (it.range.to_string(), it.reads, it.writes, it.grows));
    let wanted = [
        ("a", true, false, false),
        ("b", false, true, false),
        ("c", false, true, true),
        ("d", true, false, false),
    ];
    assert!(found.eq(wanted.map(|(key, reads, writes, grows)| (
        key.to_owned(),
        reads,
        writes,
        grows
    ))));
    assert_eq!(txn.bytes(), "abcdvalue".len());
    assert!(txn.grows() && !Txn::delete("b").grows());
    assert!(!txn.is_read() && Txn::get("a").is_read());
}
