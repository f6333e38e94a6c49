//! Handles the calls of clients.

use super::LedgerMachine;
use super::event::{CallId, Effect};
use crate::format::{
    Ask, Block, Decided, Executed, Hash, Height, Query, Refusal, Reply, Request, Signature,
    Statement, Status, TreeHead,
};
use crate::state::Eligibility;

/// The number of round timeouts without a new block after which the status reports a stall.
const STALL_TIMEOUTS: u64 = 8;

impl LedgerMachine {
    pub(super) fn answer(&mut self, call: CallId, ask: Ask) {
        let reply = match ask {
            Ask::Submit { file, .. } | Ask::Query { file, .. }
                if let Some(reply) = self.refuse_file(file) =>
            {
                Some(reply)
            }
            Ask::Submit { request, .. } => self.submit(call, &request),
            Ask::Query { query, .. } => self.query(call, query),
            Ask::Status => Some(Reply::Status(Box::new(self.status()))),
            // The shell converts these calls into other events. They reach this branch only if an unauthenticated
            // client pretends to be a machine.
            Ask::Tell(_) | Ask::Blocks { .. } | Ask::TreeHead { .. } => Some(Reply::Later),
        };
        self.effects.extend(reply.map(|reply| Effect::Reply { call, reply }));
    }

    pub(super) fn answer_with_blocks(&mut self, call: CallId, ask: &Ask, blocks: Vec<Decided>) {
        let confirmed = self.state.confirmed_file().amendments();
        let reply = match *ask {
            Ask::Blocks { replacement, .. } if confirmed.include(replacement) => {
                Reply::Blocks(blocks)
            }
            Ask::TreeHead { replacement, height } if confirmed.include(replacement) => {
                // Each block has the tree of its predecessor, which this machine has checked.
                let newest = (height == self.state.tip().height).then(|| self.state.head());
                let head = newest.or_else(|| blocks.first().map(|next| next.block.tree));
                head.map_or(Reply::Later, |head| Reply::TreeHead(head, self.sign_head(head)))
            }
            _ => Reply::Later,
        };
        self.reply(call, reply);
    }

    pub(super) fn reply(&mut self, call: CallId, reply: Reply) {
        self.effects.push(Effect::Reply { call, reply });
    }

    /// Returns a refusal unless the caller's ledger file is the current one and lists this machine. This ensures that
    /// any two quorums are drawn from the same set of machines.
    fn refuse_file(&self, theirs: Hash) -> Option<Reply> {
        let ours = self.state.confirmed_file();
        if ours.follows(theirs) {
            return Some(Reply::NewerFile(ours.amendments().clone()));
        }
        let is_member = ours.seat_of(&self.config.key.public()).is_some();
        let is_current = theirs == ours.digest() && !self.state.needs_confirmation();
        (!is_current || !is_member).then_some(Reply::Later)
    }

    fn submit(&mut self, call: CallId, request: &Request) -> Option<Reply> {
        if let Err(reply) = self.admit(request) {
            return Some(*reply);
        }
        if let Some(displaced) = self.pool.attach(request.id(), call) {
            self.reply(displaced, Reply::Later);
        }
        None
    }

    /// Adds a request to the pool, or returns the reply that rejects it.
    pub(super) fn admit(&mut self, request: &Request) -> Result<(), Box<Reply>> {
        if let Some(reply) = self.settled(request) {
            return Err(reply.into());
        }
        if self.pool.has(request) {
            return Ok(());
        }
        if !self.pool.has_room_for(request) {
            return Err(Reply::Later.into());
        }
        if !request.is_signed(self.state.file().id()) {
            return Err(Reply::Refused(Refusal::Invalid).into());
        }
        self.pool.insert(self.now, request);
        self.progress += 1;
        Ok(())
    }

    /// Returns the reply for a request that is not eligible for the next block, or `None` if it is eligible.
    fn settled(&mut self, request: &Request) -> Option<Reply> {
        match self.state.eligibility(request) {
            Eligibility::Open { .. } => None,
            Eligibility::Early => Some(Reply::Later),
            Eligibility::Refused(why) => Some(Reply::Refused(why)),
            Eligibility::Applied(height) => {
                let mut answers = self.state.applied(height).into_iter().flat_map(|it| &it.answers);
                Some(match answers.position(|(id, _)| id == request.id()) {
                    Some(at) => self.executed(height, at),
                    None => Reply::Refused(Refusal::Forgotten(height)),
                })
            }
        }
    }

    fn executed(&mut self, height: Height, at: usize) -> Reply {
        let applied = self.state.applied(height).expect("its answers are kept");
        let index = applied.growth.first + at as u64;
        let head = applied.growth.head;
        let outcomes = applied.answers[at].1.clone();
        let proof = applied.growth.prove(index);
        let signature = self.sign_head(head);
        Reply::Executed(Executed { height, outcomes, index, proof, head, signature })
    }

    fn sign_head(&mut self, head: TreeHead) -> Signature {
        self.signed_head.take_if(|(signed, _)| *signed != head);
        let sign =
            || (head, Statement::TreeHead(head).sign(self.state.file().id(), &self.config.key));
        self.signed_head.get_or_insert_with(sign).1
    }

    /// Replies to the calls that were waiting for this block. The block has already been applied.
    pub(super) fn settle_calls(&mut self, block: &Block, file_before: Hash) {
        if let Some(refusal) = self.refuse_file(file_before) {
            for call in self.pool.detach_all() {
                self.reply(call, refusal.clone());
            }
        }
        for (at, request) in block.requests().iter().enumerate() {
            for call in self.pool.remove(request.id()) {
                let reply = self.executed(block.height, at);
                self.reply(call, reply);
            }
        }
        for request in self.pool.closed(&self.state) {
            for call in self.pool.remove(request.id()) {
                let reply = self.settled(&request).expect("it is closed");
                self.reply(call, reply);
            }
        }
    }

    fn query(&mut self, call: CallId, query: Query) -> Option<Reply> {
        let revision = self.state.store().revision();
        let found = match query {
            Query::Terms(key) => Some(self.state.terms(&key)),
            Query::Permissions { with_usage } => Some(self.state.permissions(with_usage)),
            Query::StrongRead(_) if self.may_be_replaced() => return Some(Reply::Later),
            Query::StrongRead(txn) => self.state.read(&txn, None),
            Query::WeakRead(_, Some(at)) | Query::Changes(_, Some(at)) if at > revision => {
                return Some(Reply::Later);
            }
            Query::WeakRead(txn, at) => self.state.read(&txn, at),
            Query::Changes(query, Some(until)) => Some(self.state.changes(&query, Some(until))),
            Query::Changes(query, None) => Some(self.watch(call, query)?),
        };
        Some(
            found
                .map_or(Reply::Refused(Refusal::Invalid), |found| Reply::Found { revision, found }),
        )
    }

    /// Returns whether other machines might already be using a newer ledger file. If they are, their quorums might not
    /// intersect this machine's quorums (INV-20).
    fn may_be_replaced(&self) -> bool {
        self.voting.is_none() || self.precommitted_amendment().is_some()
    }

    /// Returns a request with an amendment from a block that this machine has precommitted.
    pub(super) fn precommitted_amendment(&self) -> Option<&Request> {
        let requests = self.voting.as_ref()?.precommitted().flat_map(Block::requests);
        let mut own = requests.filter(|it| self.state.file().is_administrator(&it.writer));
        own.find(|it| it.motion().is_some_and(|it| it.motion.action.amends_file()))
    }

    pub fn status(&mut self) -> Status {
        let head = self.state.head();
        let signature = self.sign_head(head);
        let state = &self.state;
        let store = self.state.store();
        let ahead = self.peers.beyond(self.now, state.next_height().next());
        let is_long_ago =
            |since| self.now.since(since) >= self.config.round_timeout.times(STALL_TIMEOUTS);
        let confirmed = state.confirmed_file();
        let incoming =
            state.file().members().find(|(seat, it)| confirmed.member(*seat) != Some(it));
        let evidence = self.evidence.values().filter(|it| confirmed.seat_of(&it.key).is_some());
        Status {
            amendments: confirmed.amendments().clone(),
            height: state.tip().height,
            head,
            signature,
            revision: store.revision(),
            keys: store.keys() as u64,
            state_bytes: store.live_bytes() as u64,
            chain_bytes: state.chain_bytes(),
            round: self.voting.as_ref().map(super::Voting::round),
            waiting: self.pool.len() as u64,
            hears: self.peers.heard(self.now, Height(0)).collect(),
            incoming: incoming.map(|(_, it)| it.clone()),
            is_behind: ahead >= state.file().weak_quorum(),
            is_stalled: !self.pool.is_empty() && self.busy_since.is_some_and(is_long_ago),
            has_seen_fork: self.has_seen_fork,
            evidence: evidence.cloned().collect(),
        }
    }
}
