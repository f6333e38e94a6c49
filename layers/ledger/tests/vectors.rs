//! Tests the ledger's formats and state machine. The files in `vectors` were written once: if a test here fails,
//! deployed ledgers would fail their audit. `UPDATE_GOLDENFILES=1` writes missing files, and never changes an existing
//! one.

#![allow(clippy::unwrap_used, reason = "test helpers may panic, like tests")]

use std::cell::{Cell, RefCell};
use std::fs;
use std::path::Path;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_ledger::audit::{self, Audit, AuditPlan};
use quorate_ledger::core::{Config, LedgerMachine, ROUND_TIMEOUT, Recovered, Voted};
use quorate_ledger::format::{
    Action, AdminAction, Administrators, Ask, BLOCKS_AT_ONCE_MAX, BadReceipt, Block, Body,
    Certificate, Claim, Decided, Failure, FileError, Height, LedgerFile, Member, Motion, Outcome,
    Outcomes, PublicKey, Receipt, Refusal, Reply, Request, Seat, SecretKey, Setup, Signature,
    SignedMotion, Statement, Vote, VoteKind, WriterPermissions, encode, use_toy_signatures,
};
use quorate_ledger::state::{BlockError, Eligibility, Limits, State};
use quorate_ledger::survey::Machines;
use quorate_protocol::command::{Compare, Get, Operation, Put, Range, Txn};
use quorate_protocol::exact;
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::time::Moment;

/// A motion needs two of these three keys.
const ADMINISTRATORS: [u8; 3] = [6, 7, ADMINISTRATOR];
const ADMINISTRATOR: u8 = 8;
const ALICE: u8 = 9;

fn key(number: u8) -> SecretKey {
    SecretKey::from_seed([number; 32])
}

fn member(number: u8) -> Member {
    Member { key: key(number).public(), address: format!("n{number}.example:4800") }
}

fn administrators(threshold: u8, numbers: &[u8]) -> Administrators {
    Administrators { threshold, keys: numbers.iter().map(|it| key(*it).public()).collect() }
}

fn found(name: &str, machines: &[u8]) -> Result<LedgerFile, FileError> {
    let machines = machines.iter().copied().map(member).collect();
    let administrators = administrators(2, &ADMINISTRATORS);
    LedgerFile::found(name, Setup { machines, administrators })
}

fn first_file() -> LedgerFile {
    found("vectors", &[1, 2, 3, 4]).unwrap()
}

fn approve(file: &LedgerFile, motion: Motion, by: &[u8]) -> SignedMotion {
    by.iter().fold(SignedMotion::new(motion), |it, number| it.approved_by(file.id(), &key(*number)))
}

fn motion(state: &State, action: AdminAction, by: &[u8]) -> Action {
    let motion = Motion { file: state.file().digest(), after: state.last_motion().request, action };
    Action::Administer(approve(state.file(), motion, by))
}

/// Replaces a machine in a file, without any block.
fn replace(file: &LedgerFile, seat: u8, number: u8, by: &[u8]) -> Result<LedgerFile, FileError> {
    let action = AdminAction::Replace { seat: Seat(seat), member: member(number) };
    let motion = Motion { file: file.digest(), after: *file.id(), action };
    file.clone().with(approve(file, motion, by))
}

fn allow(key: PublicKey, prefix: &str, quota_bytes: u64) -> AdminAction {
    let name = format!("w{key:.4}").parse().unwrap();
    AdminAction::Allow(key, WriterPermissions { name, prefixes: vec![prefix.into()], quota_bytes })
}

/// Applies a block with one request, and returns its outcomes.
fn run(state: &mut State, by: u8, actions: &[Action]) -> Vec<Outcome> {
    let block = Block::new(state.header(0), vec![request(state, by, actions)]);
    state.check(&block, |_| true).unwrap();
    exact::decode::<Outcomes>(&state.apply(&block).answers[0].1).unwrap().0
}

fn administer(state: &mut State, action: AdminAction, by: &[u8]) -> Outcome {
    let motion = motion(state, action, by);
    run(state, ADMINISTRATOR, &[motion]).remove(0)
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
    let leased = Put::of("a/3".into(), "x".into()).with_lease(LeaseId(7));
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
    let motions = [
        allow(key(ALICE).public(), "a/", 1 << 20),
        AdminAction::Revoke(key(20).public()),
        AdminAction::Replace { seat: Seat(2), member: member(5) },
        AdminAction::SetAdministrators(administrators(2, &[7, 8])),
        AdminAction::Cancel,
    ];
    let mut blocks = Vec::new();
    let mut add = |state: &mut State, by, actions: &[Action]| {
        blocks.push(decide(state, vec![request(state, by, actions)]));
        state.apply(&blocks[blocks.len() - 1].block);
    };
    for action in motions {
        let motion = motion(&state, action, &[7, 8]);
        add(&mut state, ADMINISTRATOR, &[motion]);
    }
    add(&mut state, ALICE, &txns.map(Action::Txn));
    add(&mut state, ALICE, &[Action::Txn(Txn::put("a/release", "sha256:9f86d0"))]);
    let file = state.file().clone();
    let applied = state.applied(state.tip().height).unwrap();
    let index = applied.growth.first;
    let head = applied.growth.head;
    let sign = |(seat, number)| (seat, Statement::TreeHead(head).sign(file.id(), &key(number)));
    let mut signatures: Vec<_> = signers(&state).map(sign).collect();
    signatures.sort();
    let request = blocks[6].block.requests()[0].clone();
    let outcomes = applied.answers[0].1.clone();
    let proof = applied.growth.prove(index);
    (blocks, Receipt { file, height: Height(7), request, outcomes, index, proof, head, signatures })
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

    let later = replace(&receipt.file, 1, 11, &[7, 8]).unwrap();
    assert_eq!((receipt.retired(&later), receipt.stands_alone(&later)), (vec![Seat(1)], false));
    assert!(receipt.stands_alone(&replace(&receipt.file, 4, 12, &[7, 8]).unwrap()));
    // Dropping the retired key's signature does not help.
    let weak = Receipt { signatures: receipt.signatures[1..].to_vec(), ..receipt.clone() };
    assert!(!weak.stands_alone(&later));

    // Forge a receipt: the administrators alone replace every signer with a key that they control, and sign with those
    // keys.
    let mut forged = receipt.clone();
    for (seat, signature) in &mut forged.signatures {
        forged.file = replace(&forged.file, seat.0, 20 + seat.0, &[7, 8]).unwrap();
        *signature = Statement::TreeHead(receipt.head).sign(receipt.file.id(), &key(20 + seat.0));
    }
    assert_eq!(
        Receipt::verify(&forged.to_text()).unwrap().signers(&receipt.file),
        Err(BadReceipt::UnknownSigners)
    );

    let other = found("other", &[1, 2, 3, 4]).unwrap();
    assert_eq!(receipt.signers(&other), Err(BadReceipt::OtherLedger));
    let twice = Receipt { signatures: vec![receipt.signatures[0]; 3], ..receipt };
    assert_eq!(Receipt::verify(&twice.to_text()), Err(BadReceipt::Malformed));
}

#[test]
fn a_file_is_refused_unless_it_is_sound() {
    let found = |numbers: &[u8]| found("x", numbers);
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
    assert_eq!(replace(&file, 2, 2, &[7, 8]), Err(FileError::KeyTwice(key(2).public())), "retired");
    for by in [&[8][..], &[8, ALICE], &[6, 8]] {
        assert_eq!(replace(&file, 2, 12, by), Err(FileError::Signature), "{by:?}");
    }
    assert_eq!(first_file().extended_by(file.amendments()), Some(file.clone()));
    assert_eq!(found(&[1, 2, 3, 4]).unwrap().extended_by(file.amendments()), None);
    assert_eq!(LedgerFile::from_json(r#"{"format": 1}"#), Err(FileError::Format(1)));
}

#[test]
fn a_motion_needs_enough_administrators_who_can_do_nothing_else() {
    let mut state = State::new(&first_file(), Limits::REAL);
    let alice = allow(key(ALICE).public(), "", 1 << 20);
    let failed = Outcome::Failed;
    for by in [&[8][..], &[8, ALICE]] {
        assert_eq!(administer(&mut state, alice.clone(), by), failed(Failure::NotApproved));
    }
    let Action::Administer(mut twice) = motion(&state, alice.clone(), &[8]) else { panic!() };
    twice.approvals.push(twice.approvals[0]);
    assert_eq!(run(&mut state, 8, &[Action::Administer(twice)]), [failed(Failure::NotApproved)]);
    let write = request(&state, ADMINISTRATOR, &[Action::Txn(Txn::put("a", "1"))]);
    assert_eq!(state.eligibility(&write), Eligibility::Refused(Refusal::Administrator));

    // The identity element has order one, so anybody can sign for it.
    let weak = PublicKey(std::array::from_fn(|at| u8::from(at == 0)));
    assert!(weak.to_string().parse::<PublicKey>().is_err());
    for key in [weak, PublicKey([2; 32]), key(6).public()] {
        assert_eq!(administer(&mut state, allow(key, "", 1), &[6, 7]), failed(Failure::BadWriter));
    }
    assert_eq!(administer(&mut state, alice, &[6, 7]), Outcome::Done);
    let set = |numbers: &[u8]| AdminAction::SetAdministrators(administrators(1, numbers));
    assert_eq!(administer(&mut state, set(&[ALICE]), &[6, 7]), failed(Failure::BadWriter));
    assert_eq!(administer(&mut state, set(&[8]), &[6, 7]), Outcome::Done);
    assert_eq!(administer(&mut state, AdminAction::Cancel, &[6, 7]), failed(Failure::NotApproved));
    assert!(!state.writers().contains_key(&key(6).public()));
}

#[test]
fn refused_writes_push_nothing_out_of_the_history() {
    let mut state = State::new(&first_file(), Limits { history_bytes: 10_000, ..Limits::REAL });
    administer(&mut state, allow(key(ALICE).public(), "a/", 1 << 20), &[6, 7]);
    let write = |state: &mut State, key, bytes| {
        run(state, ALICE, &[Action::Txn(Txn::put(key, vec![0; bytes]))]);
        state.store().oldest()
    };
    let oldest = write(&mut state, "a/1", 10);
    assert!((0..5).all(|_| write(&mut state, "b/1", 9_000) == oldest));
    assert!((0..5).any(|_| write(&mut state, "a/1", 9_000) > oldest));
}

#[test]
fn a_quota_pays_for_memory_and_for_scans() {
    let mut state = State::new(&first_file(), Limits::REAL);
    let alice = key(ALICE).public();
    administer(&mut state, allow(alice, "", 2 << 20), &[6, 7]);
    let used = |state: &State| state.writers()[&alice].used_bytes;
    let tiny = |first: u32| {
        let put = |number: u32| Operation::Put(Put::of(number.to_string().into(), "".into()));
        Action::Txn(Txn::of(Vec::from_iter((first..first + 1_000).map(put))))
    };
    run(&mut state, ALICE, &[tiny(0)]);
    assert!(used(&state) > state.store().live_bytes() as u64);

    let before = used(&state);
    let count = Operation::Get(Get { count: true, limit: Some(0), ..Get::of(Range::all()) });
    run(&mut state, ALICE, &[Action::Txn(Txn::of(vec![count; 100]))]);
    assert!(used(&state) - before > 100_000, "{}", used(&state) - before);

    let outcomes = run(&mut state, ALICE, &Vec::from_iter((1..40).map(|it| tiny(it * 1_000))));
    assert_eq!(outcomes.last(), Some(&Outcome::Failed(Failure::OverQuota)));
    assert!(state.store().live_bytes() < 3 << 20);
}

#[test]
fn the_audit_checks_what_a_certificate_vouches_for() {
    let state = State::new(&first_file(), Limits::REAL);
    let real = request(&state, ADMINISTRATOR, &[motion(&state, AdminAction::Cancel, &[7, 8])]);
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

#[test]
fn nobody_can_collect_approvals_for_the_successor_of_a_future_motion() {
    let mut state = State::new(&first_file(), Limits::REAL);
    let file = state.file().clone();
    let after = state.last_motion().request;
    let future = Motion { file: file.digest(), after, action: AdminAction::Cancel };
    let action = allow(key(ALICE).public(), "", 1 << 20);
    let early = approve(&file, Motion { after: future.id(), action, ..future }, &[7, 8]);
    assert_eq!(administer(&mut state, AdminAction::Cancel, &[7, 8]), Outcome::Done);
    let outcomes = run(&mut state, ADMINISTRATOR, &[Action::Administer(early)]);
    assert_eq!(outcomes, [Outcome::Failed(Failure::Superseded)]);
}

/// Four machines with the same blocks. The first claims more, and takes nine seconds for each full batch.
struct WithSlowMachine {
    machines: RefCell<Vec<LedgerMachine>>,
    blocks: Vec<Decided>,
    now: Cell<Duration>,
}

impl Machines for WithSlowMachine {
    async fn call(&self, to: &Member, ask: Ask) -> Result<Reply, String> {
        let at = (1..=4).position(|number| member(number) == *to).unwrap();
        let mut status = self.machines.borrow_mut()[at].status();
        Ok(match ask {
            Ask::Status => {
                status.height = if at == 0 { Height(u64::MAX) } else { status.height };
                Reply::Status(Box::new(status))
            }
            Ask::TreeHead { .. } => Reply::TreeHead(status.head, status.signature),
            Ask::Blocks { first, .. } => {
                let later = self.blocks.iter().skip(first.0 as usize - 1);
                if at == 0 && later.len() >= BLOCKS_AT_ONCE_MAX {
                    self.now.set(self.now() + Duration::from_secs(9));
                }
                Reply::Blocks(later.take(BLOCKS_AT_ONCE_MAX).cloned().collect())
            }
            _ => Reply::Later,
        })
    }

    fn now(&self) -> Duration {
        self.now.get()
    }

    async fn pause(&self) {}
}

#[test]
fn the_audit_turns_away_from_a_slow_machine() {
    use_toy_signatures(true);
    let file = first_file();
    let mut state = State::new(&file, Limits::REAL);
    let mut blocks = Vec::new();
    for _ in 0..3 * BLOCKS_AT_ONCE_MAX {
        let cancel = motion(&state, AdminAction::Cancel, &[7, 8]);
        blocks.push(decide(&state, vec![request(&state, ADMINISTRATOR, &[cancel])]));
        state.apply(&blocks[blocks.len() - 1].block);
    }
    let machine = |number| {
        let config = Config { key: key(number), file: file.clone(), round_timeout: ROUND_TIMEOUT };
        let state = State::load(&state.save()).unwrap();
        let recovered = Recovered { state, log: vec![], voted: Voted::default(), evidence: vec![] };
        LedgerMachine::new(Moment(0), config, recovered)
    };
    let machines = RefCell::new((1..=4).map(machine).collect());
    let machines = WithSlowMachine { machines, blocks, now: Cell::default() };
    let plan = AuditPlan { earlier: None, starts_over: false, receipts: &[], limits: Limits::REAL };
    let report = audit::run(&machines, &file, plan, drop).now_or_never().unwrap().unwrap();
    assert_eq!((report.findings, machines.now.take().as_secs()), (vec![], 9));

    // An earlier audit has seen another first block, so this audit replays the blocks twice.
    let mut earlier = Audit::new(&file, Limits::REAL);
    let other = motion(earlier.state(), allow(key(ALICE).public(), "", 1), &[7, 8]);
    let other = request(earlier.state(), ADMINISTRATOR, &[other]);
    earlier.take(&decide(earlier.state(), vec![other])).unwrap();
    let plan = AuditPlan {
        earlier: Some(earlier),
        starts_over: true,
        receipts: &[],
        limits: Limits::REAL,
    };
    let report = audit::run(&machines, &file, plan, drop).now_or_never().unwrap().unwrap();
    assert_eq!((report.is_broken(), machines.now().as_secs()), (true, 18));
}
