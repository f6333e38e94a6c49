//! Tests of the ledger's client library.

use std::time::Duration;

use futures::future::join_all;
use quorate_client::Revision;
use quorate_client::router::command::{Get, Operation, Range, Txn};
use quorate_harness::{TIMEOUT, wait_until};
use quorate_ledger::format::{Action, AdminAction, Failure, Outcome};
use quorate_ledger::{Committed, Error, Ledger, LedgerFile, Options, Receipt};

use super::load::{STRONG, block_on};
use super::parties::Parties;

#[test]
fn concurrent_writers_each_get_their_own_receipt() {
    let parties = Parties::start();
    let ledger = parties.ledger();
    let txns: Vec<_> = (0..20).map(|number| Txn::put(format!("key/{number}"), "x")).collect();
    let all = block_on(join_all(txns.iter().map(|txn| ledger.txn(txn.clone(), STRONG))));
    for (txn, committed) in txns.into_iter().zip(all) {
        let Committed { result, receipt } = committed.unwrap();
        let receipt = Receipt::verify(&receipt.to_text()).unwrap();
        assert_eq!(receipt.request.decode_actions(), Some(vec![Action::Txn(txn)]));
        assert_eq!(receipt.decode_outcomes(), [Outcome::Txn(result)]);
    }
}

#[test]
fn an_unknown_outcome_stays_unknown_until_a_resend_is_answered_and_is_applied_once() {
    let mut parties = Parties::start();
    (2..=3).for_each(|number| parties.kill(number));
    // Three machines answer, so the request is signed and sent. Only two vote, so no block is decided.
    parties.serve(2, &["--lie", "drop-votes"]);
    wait_until("three answer", || parties.status()["serves"] == true);
    let ledger = parties.ledger();
    let brief = Options::strong(Duration::from_secs(2));
    block_on(async {
        let first = ledger.write("a", "1", brief).await;
        let Err(Error::Unknown { request, .. }) = first else { panic!("{first:?}") };
        let other =
            LedgerFile::found("other", ledger.file().setup_after(&AdminAction::Cancel).unwrap());
        let other = other.unwrap();
        for client in [&ledger, &Ledger::new(other, None)] {
            let again = client.resend(request.clone(), brief).await;
            assert!(
                matches!(&again, Err(Error::Unknown { request: same, .. }) if *same == request),
                "{again:?}"
            );
        }

        parties.serve(3, &[]);
        let without_identity = Ledger::new(ledger.file(), None);
        for client in [&ledger, &ledger, &without_identity] {
            let receipt = client.resend(request.clone(), STRONG).await.unwrap();
            assert_eq!(receipt.request, request);
            assert_eq!(Committed::try_from(receipt).unwrap().result.revision, Revision(2));
        }
        assert_eq!(ledger.write("b", "1", STRONG).await.unwrap().result.revision, Revision(3));
    });
}

#[test]
fn batches_refusals_pages_and_histories() {
    let parties = Parties::start();
    let ledger = parties.ledger();
    block_on(async {
        let batch = [Txn::put("a", "1"), Txn::put("", "empty key"), Txn::get("a")].map(Action::Txn);
        let outcomes = ledger.submit(batch.into(), STRONG).await.unwrap().decode_outcomes();
        assert!(
            matches!(&outcomes[..], [Outcome::Txn(_), Outcome::Failed(_), Outcome::Txn(read)] if read.item().is_some())
        );
        let future = Get { at: Some(Revision(99)), ..Get::of(Range::all()) };
        let refused = ledger.txn(Txn::of([Operation::Get(future)]), STRONG).await;
        assert!(
            matches!(refused, Err(Error::Failed { failure: Failure::Store(_), .. })),
            "{refused:?}"
        );

        ledger.write("b", "2", STRONG).await.unwrap();
        let mut listing = ledger.list(Get { bytes_max: Some(1), ..Get::of(Range::all()) }, STRONG);
        let mut keys = Vec::new();
        while let Some(page) = listing.next().await.unwrap() {
            keys.extend(page.iter().map(|item| item.key.to_string()));
            // Later pages are read at the same revision as the first.
            ledger.write("c", "3", STRONG).await.unwrap();
        }
        assert_eq!(keys, ["a", "b"]);

        let mut changes = ledger.changes(Range::all(), Revision(1));
        for revision in [2, 3].map(Revision) {
            let next = changes.next_until(revision, TIMEOUT).await.unwrap().unwrap();
            assert_eq!(next.iter().map(|it| it.revision).collect::<Vec<_>>(), [revision]);
            assert_eq!(changes.next_until(revision, TIMEOUT).await, Ok(None));
        }
    });
}
