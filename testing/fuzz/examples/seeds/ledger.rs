//! The seed inputs of the `ledger` fuzz target. The first byte selects the decoder.

use quorate_fuzz::ledger::{block, file, key};
use quorate_ledger::audit::Audit;
use quorate_ledger::core::Input;
use quorate_ledger::format::{
    Action, Ask, Certificate, Decided, Gossip, Height, Member, Message, Polka, Proposal, Query,
    Receipt, Reply, Rights, Seat, Signature, Statement, Vote, VoteKind, encode, use_toy_signatures,
};
use quorate_ledger::state::{Limits, State};
use quorate_protocol::command::Txn;

use crate::Seeds;

pub(crate) fn all(seeds: &Seeds) {
    use_toy_signatures(true);
    let file = file();
    let height = Height(1);
    let rights = Rights {
        name: "alice".parse().expect("a name"),
        prefixes: vec!["a".into()],
        quota_bytes: 1_000,
    };
    let moved = Member { key: key(1).public(), address: "other:1".to_owned() };
    let actions = encode(&vec![
        Action::Txn(Txn::put("a", "1")),
        Action::Txn(Txn::get("a")),
        Action::Txn(Txn::delete("a")),
        Action::Allow(key(3).public(), rights),
        Action::Replace(file.replacement(Seat(1), moved, &key(0))),
    ]);
    let mut state = State::new(&file, Limits::REAL);
    let block = block(&state, &actions);
    let vote = |kind, seat| {
        let vote = Vote {
            seat: Seat(seat),
            round: 0,
            kind,
            block: Some(*block.hash()),
            signature: Signature([0; 64]),
        };
        vote.sign(height, file.id(), &key(seat))
    };
    let certificate = |kind| Certificate {
        round: 0,
        signatures: [1, 3, 4].map(|it| (Seat(it), vote(kind, it).signature)).into(),
    };
    let polka = Polka { block: *block.hash(), prevotes: certificate(VoteKind::Prevote) };
    let proposal = Proposal::sign(block.clone(), (0, None), file.id(), &key(1));
    let decided = Decided { block: block.clone(), precommits: certificate(VoteKind::Precommit) };
    let request = block.requests()[0].clone();
    let tell = |gossip| encode(&Ask::Tell(Message { height, gossip }));
    let applied = state.apply(&block);
    let outcomes = applied.answers[0].1.clone();
    let head = applied.growth.head;
    let signatures =
        [1, 2].map(|it| (Seat(it), Statement::TreeHead(head).sign(file.id(), &key(it)))).into();
    let receipt = Receipt {
        file: file.clone(),
        height,
        request: request.clone(),
        outcomes,
        index: 0,
        proof: Vec::new(),
        head,
        signatures,
    };
    let all = [
        (0, tell(Gossip::Proposal(proposal.clone(), Some(polka.clone())))),
        (0, tell(Gossip::Votes(vec![vote(VoteKind::Precommit, 1)], Some(polka)))),
        (0, tell(Gossip::Requests(vec![request.clone()]))),
        (0, encode(&Ask::Submit { file: 1, request })),
        (0, encode(&Ask::Query { file: 1, query: Query::WeakRead(Txn::get("a"), None) })),
        (1, encode(&Reply::Blocks(vec![decided.clone()]))),
        (1, encode(&Reply::NewerFile(state.file().clone()))),
        (2, actions),
        (3, receipt.outcomes.to_vec()),
        (4, encode(&decided)),
        (4, encode(&(height, Input::Proposal { proposal, is_valid: true }))),
        (5, state.save()),
        (5, Audit::new(&file, Limits::REAL).save()),
        (6, file.to_json().into_bytes()),
        (7, receipt.to_text().into_bytes()),
        (8, key(1).to_text().into_bytes()),
    ];
    for (number, (choice, bytes)) in all.iter().enumerate() {
        seeds.put("ledger", &number.to_string(), &[&[*choice], bytes]);
    }
}
