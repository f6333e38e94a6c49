//! Freezes the ledger's formats and state machine. The files in `vectors` were written once: if a test here fails,
//! deployed ledgers would fail their audit. `UPDATE_GOLDENFILES=1` writes missing files, and never changes an existing
//! one.

#![allow(clippy::unwrap_used, reason = "test helpers may panic, like tests")]

use std::fs;
use std::path::Path;

use quorate_ledger::audit::{Audit, Claim};
use quorate_ledger::format::{
    Action, BadReceipt, Block, Body, Certificate, Decided, FileError, Height, LedgerFile, Member,
    Receipt, Request, Rights, Seat, SecretKey, Signature, Statement, Vote, VoteKind, encode,
};
use quorate_ledger::state::{BlockError, Limits, State};
use quorate_protocol::command::{Compare, Get, Operation, Put, Range, Txn};
use quorate_protocol::exact;
use quorate_protocol::ids::{LeaseId, Revision};

const ADMINISTRATOR: u8 = 8;
const ALICE: u8 = 9;

fn key(number: u8) -> SecretKey {
    SecretKey::from_seed([number; 32])
}

fn member(number: u8) -> Member {
    Member { key: key(number).public(), address: format!("n{number}.example:4800") }
}

fn first_file() -> LedgerFile {
    LedgerFile::found("vectors", &key(ADMINISTRATOR), (1..=4).map(member).collect()).unwrap()
}

fn request(state: &State, by: u8, actions: &[Action]) -> Request {
    let writer = key(by).public();
    let anchor = State::new(state.file(), Limits::REAL).tip();
    let since = state.writers()[&writer].since;
    let nonce = state.head().size.into();
    Request::sign(
        Body { writer, since, anchor, nonce, actions: encode(&actions).into() },
        state.file().id(),
        &key(by),
    )
}

/// The first three seats, with the numbers of their keys.
fn signers(state: &State) -> impl Iterator<Item = (Seat, u8)> {
    (1..=5)
        .filter_map(|number| Some((state.file().seat_of(&key(number).public())?, number)))
        .filter(|(seat, _)| seat.0 < 4)
}

fn decide(state: &State, requests: Vec<Request>) -> Decided {
    let block = Block::new(state.header(0), requests);
    let precommit = |(seat, number)| {
        let kind = VoteKind::Precommit;
        let signature = Signature([0; 64]);
        let vote = Vote { seat, round: 0, kind, block: Some(*block.hash()), signature };
        (seat, vote.sign(block.height, state.file().id(), &key(number)).signature)
    };
    let mut signatures: Vec<_> = signers(state).map(precommit).collect();
    signatures.sort();
    Decided { precommits: Certificate { round: 0, signatures }, block }
}

/// Builds blocks that cover every action and every common outcome, and a receipt for the last request.
fn history() -> (Vec<Decided>, Receipt) {
    let mut state = State::new(&first_file(), Limits::REAL);
    let rights = Rights {
        name: "alice".parse().unwrap(),
        prefixes: vec!["a/".into()],
        quota_bytes: 1 << 20,
    };
    let leased = Put { lease: Some(LeaseId(7)), ..Put::of("a/3".into(), "x".into()) };
    let unchanged = vec![Compare::unchanged(Range::all(), Revision(1))];
    let listing = vec![Operation::Get(Get { count: true, ..Get::of(Range::all()) })];
    let txns = [
        Txn::put("a/1", "one"),
        Txn::put("b/1", "denied"),
        Txn::of([Operation::Put(leased)]),
        Txn::of([Operation::Put(Put::touch("a/4".into()))]),
        Txn { compares: unchanged, otherwise: listing, ..Txn::put("a/2", "two") },
        Txn::publish("a/event", "e"),
        Txn::delete("a/1"),
    ];
    let replacement = state.file().replacement(Seat(2), member(5), &key(ADMINISTRATOR));
    let alice = key(ALICE).public();
    let steps = [
        (ADMINISTRATOR, vec![Action::Allow(alice, rights)]),
        (ALICE, txns.map(Action::Txn).to_vec()),
        (ALICE, vec![Action::Revoke(alice)]),
        (
            ADMINISTRATOR,
            vec![
                Action::Replace(replacement.clone()),
                Action::Replace(replacement),
                Action::Revoke(alice),
            ],
        ),
        (ADMINISTRATOR, vec![Action::Txn(Txn::put("releases/1.0", "sha256:9f86d0"))]),
    ];
    let mut blocks = Vec::new();
    for (by, actions) in steps {
        blocks.push(decide(&state, vec![request(&state, by, &actions)]));
        state.apply(&blocks[blocks.len() - 1].block);
    }
    let file = state.file().clone();
    let applied = state.applied(state.tip().height).unwrap();
    let index = applied.growth.first;
    let head = applied.growth.head;
    let sign = |(seat, number)| (seat, Statement::TreeHead(head).sign(file.id(), &key(number)));
    let mut signatures: Vec<_> = signers(&state).map(sign).collect();
    signatures.sort();
    let request = blocks[4].block.requests()[0].clone();
    let outcomes = applied.answers[0].1.clone();
    let proof = applied.growth.prove(index);
    (blocks, Receipt { file, height: Height(5), request, outcomes, index, proof, head, signatures })
}

/// Asserts that `made` equals the stored test vector, and returns the vector.
fn frozen(name: &str, made: impl AsRef<[u8]>) -> Vec<u8> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vectors").join(name);
    if !path.exists() && std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(&path, &made).unwrap();
    }
    let kept = fs::read(&path).unwrap();
    assert!(kept == made.as_ref(), "the format of {name} has changed");
    kept
}

#[test]
fn the_formats_and_the_answers_are_those_of_the_vectors() {
    let (blocks, receipt) = history();
    let file = String::from_utf8(frozen("ledger.json", receipt.file.to_json())).unwrap();
    let file = LedgerFile::from_json(&file).unwrap();
    let text = String::from_utf8(frozen("receipt", receipt.to_text())).unwrap();
    let mut audit = Audit::new(&file, Limits::REAL);
    Claim::of(&Receipt::verify(&text).unwrap()).into_iter().for_each(|claim| audit.compare(claim));
    for decided in exact::decode::<Vec<Decided>>(&frozen("blocks", encode(&blocks))).unwrap() {
        audit.take(&decided).unwrap();
    }
    assert_eq!(audit.confirmed().count(), 3);
    assert_eq!(Audit::load(&audit.save()).unwrap().state().head(), receipt.head);
}

#[test]
fn a_receipt_with_any_changed_byte_fails() {
    let text = history().1.to_text().into_bytes();
    for at in 0..text.len() {
        for bit in [1, 2, 32] {
            let mut changed = text.clone();
            changed[at] ^= bit;
            assert!(
                Receipt::verify(&String::from_utf8_lossy(&changed)).is_err(),
                "byte {at}, bit {bit}"
            );
        }
    }
}

#[test]
fn a_receipt_counts_only_machines_that_the_reader_knows() {
    let receipt = history().1;
    assert_eq!(receipt.signers(&receipt.file), Ok([1, 2, 3].map(Seat).to_vec()));
    assert_eq!(receipt.signers(&first_file()), Ok([1, 3].map(Seat).to_vec()));

    let replace = |file: LedgerFile, seat| {
        file.with(file.replacement(Seat(seat), member(10 + seat), &key(ADMINISTRATOR))).unwrap()
    };
    let later = replace(receipt.file.clone(), 1);
    assert_eq!((receipt.retired(&later), receipt.stands_alone(&later)), (vec![Seat(1)], true));
    assert!(!receipt.stands_alone(&replace(later, 2)));

    // Forge a receipt: the administrator alone replaces every signer with a key that it controls, and signs with those
    // keys.
    let mut forged = receipt.clone();
    for (seat, signature) in &mut forged.signatures {
        let replacement = forged.file.replacement(*seat, member(20 + seat.0), &key(ADMINISTRATOR));
        forged.file = forged.file.with(replacement).unwrap();
        *signature = Statement::TreeHead(receipt.head).sign(receipt.file.id(), &key(20 + seat.0));
    }
    assert_eq!(
        Receipt::verify(&forged.to_text()).unwrap().signers(&receipt.file),
        Err(BadReceipt::TooFew)
    );

    let other =
        LedgerFile::found("other", &key(ADMINISTRATOR), (1..=4).map(member).collect()).unwrap();
    assert_eq!(receipt.signers(&other), Err(BadReceipt::OtherLedger));
    let twice = Receipt { signatures: vec![receipt.signatures[0]; 3], ..receipt };
    assert_eq!(Receipt::verify(&twice.to_text()), Err(BadReceipt::Malformed));
}

#[test]
fn a_file_is_refused_unless_it_is_sound() {
    let found = |numbers: &[u8]| {
        LedgerFile::found("x", &key(ADMINISTRATOR), numbers.iter().copied().map(member).collect())
    };
    assert_eq!(found(&[1, 2, 3, 4, 5]), Err(FileError::Count(5)));
    assert_eq!(found(&[1]), Err(FileError::Count(1)));
    assert_eq!(found(&[1, 2, 3, 3]), Err(FileError::KeyTwice(key(3).public())));
    assert_eq!(
        found(&[1, 2, 3, ADMINISTRATOR]),
        Err(FileError::KeyTwice(key(ADMINISTRATOR).public()))
    );
    let file = history().1.file;
    for (from, to) in
        [("n1.example", "n9.example"), ("n5.example", "n9.example"), ("vectors", "victors")]
    {
        assert_eq!(
            LedgerFile::from_json(&file.to_json().replace(from, to)),
            Err(FileError::Signature),
            "{from}"
        );
    }
    let by = |number| file.replacement(Seat(2), member(2), &key(number));
    assert_eq!(
        file.with(by(ADMINISTRATOR)),
        Err(FileError::KeyTwice(key(2).public())),
        "a retired key"
    );
    assert_eq!(
        file.with(file.replacement(Seat(2), member(6), &key(ALICE))),
        Err(FileError::Signature)
    );
}

#[test]
fn the_audit_checks_what_a_certificate_vouches_for() {
    let state = State::new(&first_file(), Limits::REAL);
    let real = request(&state, ADMINISTRATOR, &[Action::Txn(Txn::put("a", "1"))]);
    let forged =
        Request::try_from((Body { nonce: 99, ..(*real).clone() }, *real.signature())).unwrap();
    let mut short = decide(&state, vec![real.clone()]);
    short.precommits.signatures[2] = short.precommits.signatures[1];
    for (decided, validation_error) in [
        (decide(&state, vec![forged]), BlockError::Forged),
        (decide(&state, vec![real.clone(), real]), BlockError::Request),
        (decide(&state, Vec::new()), BlockError::Size),
        (short, BlockError::Uncertified),
    ] {
        assert_eq!(Audit::new(&first_file(), Limits::REAL).take(&decided), Err(validation_error));
    }
}
