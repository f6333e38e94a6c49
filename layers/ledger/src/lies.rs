//! Machines that lie, for the simulator and for `quorate ledger up --lie`.
//!
//! A [`Liar`] wraps an honest machine, and rewrites the messages that the machine sends. The liar has the machine's
//! key, so its lies carry valid signatures.

use std::collections::VecDeque;
use std::fmt;
use std::str::FromStr;

use quorate_protocol::command::{OperationResult, Txn};
use quorate_protocol::seeded::SeededRng;

use crate::core::Effect;
use crate::format::{
    Action, Block, Body, Decided, Executed, Found, Gossip, Hash, Header, Height, Message, Outcome,
    Outcomes, Proposal, PublicKey, Reply, Request, SecretKey, Signature, Statement, TreeHead, Vote,
    VoteKind, encode,
};
use crate::state::State;

/// The number of blocks, requests and answers that a liar remembers.
const MEMORY: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lie {
    Garbage,
    DropVotes,
    Zero,
    Equivocate,
    Censor,
    Forge,
    Replay,
    Silent,
    FalseAnswers,
    OldAnswers,
    FalseBlocks,
    Flood,
}

impl Lie {
    /// All lies, each with its name and description.
    pub const ALL: [(Self, &str, &str); 12] = [
        (Self::Garbage, "garbage", "puts garbage into the hash chain"),
        (Self::DropVotes, "drop-votes", "sends no votes"),
        (Self::Zero, "zero", "sets its sequence numbers to zero"),
        (
            Self::Equivocate,
            "equivocate",
            "sends conflicting proposals and votes to different machines",
        ),
        (Self::Censor, "censor", "leaves requests out of its blocks"),
        (Self::Forge, "forge", "changes requests, and keeps their signatures"),
        (Self::Replay, "replay", "proposes old requests again"),
        (Self::Silent, "silent", "never proposes, and never responds"),
        (Self::FalseAnswers, "false-answers", "responds with values that nobody wrote"),
        (Self::OldAnswers, "old-answers", "responds with outdated results"),
        (Self::FalseBlocks, "false-blocks", "sends false blocks to machines that are catching up"),
        (Self::Flood, "flood", "sends votes for rounds and heights far ahead"),
    ];

    #[must_use]
    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }
}

impl FromStr for Lie {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.iter().find(|(_, name, _)| *name == text).map(|(lie, ..)| *lie);
        found.ok_or_else(|| {
            format!("the available faults are {}", Self::ALL.map(|(_, name, _)| name).join(", "))
        })
    }
}

impl fmt::Display for Lie {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[derive(Debug)]
pub struct Liar {
    lie: Lie,
    key: SecretKey,
    rng: SeededRng,
    /// The false blocks that this liar has sent in place of true blocks. Each entry records the receiving machine and
    /// the two block hashes. Votes sent to that machine are rewritten to match the false block.
    shown: VecDeque<(PublicKey, Hash, Hash)>,
    requests: VecDeque<Request>,
    answers: VecDeque<Reply>,
}

impl Liar {
    #[must_use]
    pub fn new(lie: Lie, key: SecretKey, seed: u64) -> Self {
        let (shown, requests, answers) = Default::default();
        Self { lie, key, rng: SeededRng::new(seed), shown, requests, answers }
    }

    /// Rewrites the effects of the machine whose state is `state`. Writes to the machine's own disk are left unchanged.
    pub fn falsify(&mut self, state: &State, effects: Vec<Effect>) -> Vec<Effect> {
        let mut falsified = Vec::new();
        for effect in effects {
            match effect {
                Effect::Send { to, message } => {
                    let messages = self.falsify_message(state, &to, message);
                    falsified
                        .extend(messages.into_iter().map(|message| Effect::Send { to, message }));
                }
                Effect::Reply { call, reply } => {
                    falsified.push(Effect::Reply { call, reply: self.falsify_reply(state, reply) });
                }
                effect => {
                    if let Effect::Keep(decided) = &effect
                        && let Some(request) = decided.block.requests().first()
                    {
                        remember(&mut self.requests, request.clone());
                    }
                    falsified.push(effect);
                }
            }
        }
        falsified
    }

    fn falsify_message(&mut self, state: &State, to: &PublicKey, message: Message) -> Vec<Message> {
        let Message { mut height, gossip } = message;
        let ledger = state.file().id();
        let gossip = match (self.lie, gossip) {
            (Lie::DropVotes, Gossip::Votes(..))
            | (Lie::Silent, Gossip::Proposal(..))
            | (Lie::Censor, Gossip::Requests(_)) => return Vec::new(),
            (Lie::Flood, gossip @ Gossip::Heartbeat { .. }) => {
                let mut flood: Vec<_> = (0..4).filter_map(|_| self.future_votes(state)).collect();
                flood.push(Message { height, gossip });
                return flood;
            }
            (Lie::FalseBlocks, gossip @ Gossip::Heartbeat { .. }) => {
                height = height.plus(5);
                gossip
            }
            (_, Gossip::Proposal(proposal, polka)) if self.is_own(ledger, &proposal) => {
                let Some(block) = self.falsify_block(&proposal.block) else { return Vec::new() };
                remember(&mut self.shown, (*to, *proposal.block.hash(), *block.hash()));
                let polka = polka.filter(|polka| polka.block == *block.hash());
                let rounds = (proposal.round, proposal.polka_round.filter(|_| polka.is_some()));
                Gossip::Proposal(Proposal::sign(block, rounds, ledger, &self.key), polka)
            }
            (_, Gossip::Votes(votes, polka)) => {
                let votes = votes.into_iter().map(|it| self.falsify_vote(state, to, height, it));
                Gossip::Votes(votes.collect(), polka.filter(|_| self.lie != Lie::Equivocate))
            }
            (_, gossip) => gossip,
        };
        if self.lie == Lie::Zero && self.rng.below(2) == 0 {
            height = Height(0);
        }
        vec![Message { height, gossip }]
    }

    fn is_own(&self, ledger: &Hash, proposal: &Proposal) -> bool {
        proposal.signed().statement.is_signed(ledger, &self.key.public(), &proposal.signature)
    }

    /// Returns the block to propose instead of `block`, or `None` to propose nothing.
    fn falsify_block(&mut self, block: &Block) -> Option<Block> {
        let mut header = **block;
        let mut requests = block.requests().to_vec();
        match self.lie {
            Lie::Garbage => header.previous = self.garbage(),
            Lie::Zero => header.height = Height(0),
            Lie::Equivocate if self.rng.below(2) == 0 => match requests.len() {
                0 | 1 => header.round += 1,
                _ => requests.rotate_left(1),
            },
            Lie::Censor => requests.retain(|request| request.writer.0[0] % 4 == 0),
            Lie::Forge if !requests.is_empty() => requests[0] = forged(&requests[0]),
            Lie::Replay => requests.extend(self.requests.back().cloned()),
            _ => {}
        }
        let is_censored = requests.is_empty() && !block.requests().is_empty();
        (!is_censored).then(|| Block::new(header, requests))
    }

    fn falsify_vote(&mut self, state: &State, to: &PublicKey, height: Height, vote: Vote) -> Vote {
        if state.file().seat_of(&self.key.public()) != Some(vote.seat) {
            return vote;
        }
        let shown = self.shown.iter().find(|(its, real, _)| its == to && Some(*real) == vote.block);
        let block = match (self.lie, shown.map(|(.., shown)| *shown).or(vote.block)) {
            (Lie::Garbage, _) => Some(self.garbage()),
            (Lie::Equivocate, _) if self.rng.below(2) == 0 => None,
            (_, block) => block,
        };
        Vote { block, ..vote }.sign(height, state.file().id(), &self.key)
    }

    fn future_votes(&mut self, state: &State) -> Option<Message> {
        let seat = state.file().seat_of(&self.key.public())?;
        let height = state.next_height().plus(self.rng.below(2) * self.rng.below(1_000));
        let votes = (0..4).map(|_| {
            let round = (self.rng.next_u64() as u32 >> self.rng.below(32)).max(1);
            let kind = VoteKind::Prevote;
            let signature = Signature([0; 64]);
            let vote = Vote { seat, round, kind, block: Some(self.garbage()), signature };
            vote.sign(height, state.file().id(), &self.key)
        });
        Some(Message { height, gossip: Gossip::Votes(votes.collect(), None) })
    }

    fn falsify_reply(&mut self, state: &State, reply: Reply) -> Reply {
        match (self.lie, reply) {
            (Lie::Silent, _) => Reply::Later,
            (Lie::Zero, Reply::Executed(executed)) => {
                Reply::Executed(Executed { height: Height(0), index: 0, ..executed })
            }
            (Lie::Garbage | Lie::FalseAnswers, Reply::Executed(mut executed)) => {
                executed.outcomes = encode(&Outcomes(vec![Outcome::Done])).into();
                executed.head.root = self.garbage();
                let statement = Statement::TreeHead(executed.head);
                executed.signature = statement.sign(state.file().id(), &self.key);
                Reply::Executed(executed)
            }
            (Lie::Garbage, Reply::Status(mut status)) => {
                status.head.root = self.garbage();
                status.signature =
                    Statement::TreeHead(status.head).sign(state.file().id(), &self.key);
                Reply::Status(status)
            }
            (Lie::Garbage, Reply::TreeHead(head, _)) => {
                let head = TreeHead { root: self.garbage(), ..head };
                Reply::TreeHead(head, Statement::TreeHead(head).sign(state.file().id(), &self.key))
            }
            (Lie::FalseAnswers, Reply::Found { revision, found }) => {
                Reply::Found { revision, found: falsified(found) }
            }
            (Lie::OldAnswers, reply @ Reply::Found { .. }) => self.old_answer(reply),
            (Lie::FalseBlocks, Reply::Blocks(blocks)) => Reply::Blocks(self.false_blocks(blocks)),
            (_, reply) => reply,
        }
    }

    /// Returns an earlier answer of the same kind, which may belong to a different question.
    fn old_answer(&mut self, reply: Reply) -> Reply {
        let kind = |reply: &Reply| match reply {
            Reply::Found { found, .. } => Some(std::mem::discriminant(found)),
            _ => None,
        };
        let same: Vec<_> = self.answers.iter().filter(|it| kind(it) == kind(&reply)).collect();
        let old = self.rng.pick(&same).map(|it| (*it).clone());
        if old.is_none() || self.rng.below(4) == 0 {
            remember(&mut self.answers, reply.clone());
        }
        old.unwrap_or(reply)
    }

    /// Replaces the first block with one that would be valid but was never decided, and keeps the real block's
    /// certificate.
    fn false_blocks(&mut self, mut blocks: Vec<Decided>) -> Vec<Decided> {
        if let Some(Decided { block, .. }) = blocks.first_mut() {
            let header = Header { round: block.round + 1, ..**block };
            *block = Block::new(header, block.requests().to_vec());
        }
        blocks
    }

    fn garbage(&mut self) -> Hash {
        Hash::of(&[&self.rng.next_u64().to_le_bytes()])
    }
}

fn remember<T>(memory: &mut VecDeque<T>, item: T) {
    memory.push_back(item);
    if memory.len() > MEMORY {
        memory.pop_front();
    }
}

fn forged(request: &Request) -> Request {
    let actions = encode(&vec![Action::Txn(Txn::put("forged", "by a machine"))]).into();
    let body = Body { actions, ..(**request).clone() };
    Request::try_from((body, *request.signature())).expect("it is short")
}

fn falsified(mut found: Found) -> Found {
    let mut items = Vec::new();
    match &mut found {
        Found::Read(_, Ok(result)) => {
            for result in &mut result.results {
                if let OperationResult::Get(got) = result {
                    got.more = true;
                    items.extend(&mut got.items);
                }
            }
        }
        Found::Changes(changes, _) => {
            items.extend(changes.iter_mut().filter_map(|it| it.item.as_mut()));
        }
        Found::Terms { since, .. } => *since = None,
        _ => {}
    }
    items.into_iter().for_each(|item| item.value = "a lie".into());
    found
}
