//! The seed inputs of the `ledger` fuzz target. The first byte selects the decoder.

use quorate_fuzz::ledger::{WRITER, block, file, key, motion, state};
use quorate_ledger::audit::Audit;
use quorate_ledger::core::Input;
use quorate_ledger::format::{
    Action, AdminAction, Ask, Certificate, Decided, Gossip, Height, Member, Message, Polka,
    Proposal, Query, Receipt, Reply, Seat, Signature, Statement, Vote, VoteKind, encode,
    use_toy_signatures,
};
use quorate_ledger::state::Limits;
use quorate_protocol::command::Txn;

use crate::Seeds;

pub(crate) fn all(seeds: &Seeds) {
    use_toy_signatures(true);
    let file = file();
    let height = Height(2);
    let mut state = state();
    let member = Member { key: key(1).public(), address: "other:1".to_owned() };
    let replacement = motion(&state, AdminAction::Replace { seat: Seat(1), member });
    let amended = file.clone().with(replacement.clone()).expect("the motion is approved");
    let administration = encode(&vec![Action::Administer(replacement.clone())]);
    let txns = [Txn::put("a", "1"), Txn::get("a"), Txn::delete("a")];
    let actions = encode(&Vec::from(txns.map(Action::Txn)));
    let block = block(&state, WRITER, &actions);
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
        (0, encode(&Ask::Submit { file: file.digest(), request })),
        (
            0,
            encode(&Ask::Query {
                file: file.digest(),
                query: Query::WeakRead(Txn::get("a"), None),
            }),
        ),
        (1, encode(&Reply::Blocks(vec![decided.clone()]))),
        (1, encode(&Reply::NewerFile(amended.amendments().clone()))),
        (2, actions),
        (9, administration),
        (8, replacement.to_text().into_bytes()),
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
