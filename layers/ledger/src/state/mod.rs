//! The state that results from applying the blocks. The machines and the audit run this same code, which does no I/O.
//!
//! The code is divided as follows:
//! * This file: validates the next block, and records the necessary data about earlier blocks.
//! * `actions`: executes one action.
//! * `motions`: executes one motion of the administrators.
//! * `turns`: chooses the proposers.
//! * `queries`: answers read-only questions, which are not ordered.
//!
//! All of this module is part of the ledger's protocol. Any change in behaviour, even to a limit, makes old blocks fail
//! the audit.

mod actions;
mod motions;
mod turns;
mod queries;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_protocol::command::Command;
use quorate_protocol::exact;
use quorate_store::{Loading, Store};
use serde::{Deserialize, Serialize};

use crate::format::{
    Anchor, BLOCK_BYTES_MAX, BLOCK_REQUESTS_MAX, Block, Decided, Frontier, Growth, Hash, Header,
    Height, LastMotion, LedgerFile, PublicKey, Refusal, Request, Seat, TreeHead, Writer, encode,
    leaf,
};
use turns::Turns;

/// The limits of the ledger's state machine. Simulations use small values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// The number of blocks for which a request stays valid, counted from its anchor block.
    pub window_blocks: u64,
    /// The number of blocks between two anchor blocks. Anchors are sparse, so that machines at slightly different
    /// heights report the same anchor.
    pub anchor_blocks: u64,
    /// The number of blocks for which a proposer that missed its turn is skipped.
    pub pass_over_blocks: u64,
    /// The maximum size of all keys and values. Beyond it, only reads and deletes succeed.
    pub state_bytes: u64,
    /// The maximum size of the changes in the history. Those of the last block are always kept.
    pub history_bytes: u64,
    /// The maximum size of the recent answers that are kept for retries.
    pub answers_bytes: u64,
}

impl Limits {
    pub const REAL: Self = Self {
        window_blocks: 10_000,
        anchor_blocks: 256,
        pass_over_blocks: 256,
        state_bytes: 1 << 30,
        history_bytes: 64 << 20,
        answers_bytes: 32 << 20,
    };
}

/// The memory overhead that is assumed for a new key, and counted for each request in the stored answers.
const RECORD_BYTES: u64 = 256;

#[derive(Debug)]
pub struct State {
    store: Store,
    chain: Chain,
}

/// The part of the state that is not in the store.
#[derive(Debug, Serialize, Deserialize)]
struct Chain {
    limits: Limits,
    file: LedgerFile,
    /// The file under which the last block was decided, if that block has retired a key.
    outgoing: Option<LedgerFile>,
    /// The last block.
    tip: Anchor,
    tree: Frontier,
    turns: Turns,
    /// All writers, including the administrators.
    writers: BTreeMap<PublicKey, Writer>,
    last_motion: LastMotion,
    anchors: VecDeque<Anchor>,
    /// The requests applied in the last `window_blocks` blocks, by id. `seen_in` lists the same requests by block.
    seen: BTreeMap<u128, Height>,
    seen_in: VecDeque<Vec<u128>>,
    /// The answers of the most recent consecutive blocks.
    applied: VecDeque<Applied>,
    applied_bytes: u64,
    bytes: u64,
}

/// The answers of one block.
#[derive(Debug, Serialize, Deserialize)]
pub struct Applied {
    pub height: Height,
    /// The id of each request, and its encoded outcomes.
    pub answers: Vec<(Hash, Bytes)>,
    pub growth: Growth,
}

impl Applied {
    fn bytes(&self) -> u64 {
        let answers = self.answers.iter().map(|(_, it)| it.len() as u64 + RECORD_BYTES);
        // The tree's peaks take about as much memory as four requests.
        answers.sum::<u64>() + 4 * RECORD_BYTES
    }
}

/// Whether a request is eligible for the next block. The signature is checked separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eligibility {
    /// The request is eligible, if the writer's requests in the block total at most `quota_left` bytes.
    Open {
        quota_left: u64,
    },
    Applied(Height),
    /// The request refers to a block that this state has not reached.
    Early,
    Refused(Refusal),
}

/// The reason why a block is not valid as the next block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    #[error("it does not have the signatures of enough machines")]
    Uncertified,
    #[error("it does not link to the previous block")]
    OtherChain,
    #[error("its root hash does not match the results of the previous blocks")]
    OtherRoot,
    #[error("it is empty or too large")]
    Size,
    #[error(
        "it contains a request that was already applied, has expired, or exceeds its writer's \
         permissions"
    )]
    Request,
    #[error("it contains a request that its writer has not signed")]
    Forged,
}

impl State {
    /// Returns the state at block 0. `file` can be any version of the ledger file.
    #[must_use]
    pub fn new(file: &LedgerFile, limits: Limits) -> Self {
        let tip = Anchor { height: Height(0), hash: *file.id() };
        let chain = Chain {
            limits,
            file: file.first(),
            outgoing: None,
            tip,
            tree: Frontier::default(),
            turns: Turns::default(),
            writers: BTreeMap::new(),
            last_motion: LastMotion { id: *file.id(), request: *file.id(), has_failed: false },
            anchors: VecDeque::from([tip]),
            seen: BTreeMap::new(),
            seen_in: VecDeque::new(),
            applied: VecDeque::new(),
            applied_bytes: 0,
            bytes: 0,
        };
        let mut state = Self { store: Store::new(), chain };
        state.refill_administrators(Height(0));
        state
    }

    /// Returns the ledger file in effect for the next block.
    #[must_use]
    pub fn file(&self) -> &LedgerFile {
        &self.chain.file
    }

    /// Returns whether the last block has retired a key. The new machines then decide one more block, even an empty one.
    ///
    /// Whoever has the retired key may have forged the blocks so far, and copied the replacement into them. Only a block
    /// under the new file proves that this is the real chain (INV-22).
    #[must_use]
    pub fn needs_confirmation(&self) -> bool {
        self.chain.outgoing.is_some()
    }

    /// Returns the newest ledger file whose machines are known to follow this chain.
    #[must_use]
    pub fn confirmed_file(&self) -> &LedgerFile {
        self.chain.outgoing.as_ref().unwrap_or(&self.chain.file)
    }

    /// The last block.
    #[must_use]
    pub fn tip(&self) -> Anchor {
        self.chain.tip
    }

    #[must_use]
    pub fn next_height(&self) -> Height {
        self.chain.tip.height.next()
    }

    #[must_use]
    pub fn head(&self) -> TreeHead {
        self.chain.tree.head()
    }

    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    #[must_use]
    pub fn writers(&self) -> &BTreeMap<PublicKey, Writer> {
        &self.chain.writers
    }

    #[must_use]
    pub fn last_motion(&self) -> LastMotion {
        self.chain.last_motion
    }

    /// Returns the total size of all requests so far.
    #[must_use]
    pub fn chain_bytes(&self) -> u64 {
        self.chain.bytes
    }

    /// Returns the proposers for the rounds of the next block, in order. After the last proposer, the order repeats.
    #[must_use]
    pub fn proposers(&self) -> Vec<Seat> {
        self.chain.turns.order(self.file())
    }

    /// The header of a block that is first proposed in this round.
    #[must_use]
    pub fn header(&self, round: u32) -> Header {
        let previous = self.chain.tip.hash;
        Header { height: self.next_height(), previous, tree: self.head(), round }
    }

    /// The answers of a block, if they are still kept.
    #[must_use]
    pub fn applied(&self, height: Height) -> Option<&Applied> {
        let kept = &self.chain.applied;
        let at = height.0.checked_sub(kept.front()?.height.0)?;
        kept.get(usize::try_from(at).ok()?)
    }

    #[must_use]
    pub fn eligibility(&self, request: &Request) -> Eligibility {
        let Chain { limits, tip, writers, anchors, seen, .. } = &self.chain;
        if let Some(height) = seen.get(&request.id().short()) {
            return Eligibility::Applied(*height);
        }
        if request.anchor.height.max(request.since) > tip.height {
            return Eligibility::Early;
        }
        if request.anchor.height.plus(limits.window_blocks) < self.next_height() {
            return Eligibility::Refused(Refusal::Expired);
        }
        if !anchors.iter().rev().any(|anchor| *anchor == request.anchor) {
            return Eligibility::Refused(Refusal::Invalid);
        }
        let Some(writer) = writers.get(&request.writer).filter(|it| it.since == request.since)
        else {
            return Eligibility::Refused(Refusal::Outdated);
        };
        if self.file().is_administrator(&request.writer) && request.motion().is_none() {
            return Eligibility::Refused(Refusal::Administrator);
        }
        match writer.permissions.quota_bytes.saturating_sub(writer.used_bytes) {
            quota_left if quota_left >= request.bytes() as u64 => Eligibility::Open { quota_left },
            _ => Eligibility::Refused(Refusal::OverQuota),
        }
    }

    /// Fully validates a block (INV-19). `is_known` returns whether a request's signature has already been verified.
    pub fn check(
        &self,
        block: &Block,
        is_known: impl Fn(&Request) -> bool,
    ) -> Result<(), BlockError> {
        self.check_header(block)?;
        let count = block.requests().len();
        let count_min = usize::from(!self.needs_confirmation());
        if !(count_min..=BLOCK_REQUESTS_MAX).contains(&count) || block.bytes() > BLOCK_BYTES_MAX {
            return Err(BlockError::Size);
        }
        let mut ids = BTreeSet::new();
        let mut used = BTreeMap::new();
        for request in block.requests() {
            let used = used.entry(request.writer).or_insert(0);
            *used += request.bytes() as u64;
            let is_new = ids.insert(request.id().short());
            match self.eligibility(request) {
                Eligibility::Open { quota_left } if is_new && *used <= quota_left => {}
                _ => return Err(BlockError::Request),
            }
        }
        let is_signed = |it: &Request| is_known(it) || it.is_signed(self.file().id());
        if block.requests().iter().all(is_signed) { Ok(()) } else { Err(BlockError::Forged) }
    }

    /// Validates a block that other machines have decided. Its requests need no check, because `f + 1` honest machines
    /// have checked them.
    pub fn check_decided(&self, decided: &Decided) -> Result<(), BlockError> {
        if decided.block.height != self.next_height() || !decided.is_certified(self.file()) {
            return Err(BlockError::Uncertified);
        }
        self.check_header(&decided.block)
    }

    fn check_header(&self, block: &Block) -> Result<(), BlockError> {
        let ours = self.header(block.round);
        if (block.height, block.previous) != (ours.height, ours.previous) {
            return Err(BlockError::OtherChain);
        }
        if block.tree == ours.tree { Ok(()) } else { Err(BlockError::OtherRoot) }
    }

    /// Applies the next block, which must have been decided.
    pub fn apply(&mut self, block: &Block) -> &Applied {
        assert_eq!(self.check_header(block), Ok(()), "blocks are checked before they are applied");
        let limits = self.chain.limits;
        let height = block.height;
        let revision_before = self.store.revision();
        self.chain.turns.advance(&self.chain.file, block, limits.pass_over_blocks);
        let file_before = self.chain.file.clone();
        let answers = self.run(block);
        self.chain.outgoing = Some(file_before).filter(|it| it.has_retired_keys(self.file()));
        let growth = self.chain.tree.grow(answers.iter().map(|(id, it)| leaf(height, id, it)));
        self.remember(block);

        // Only changes take space in the history, so requests that fail push nothing out of it.
        let revision = self.store.oldest_within(limits.history_bytes).min(revision_before);
        if revision > self.store.oldest() {
            self.command(None, Command::Compact { revision });
        }
        self.store.free_history();

        let new = Applied { height, answers, growth };
        let Chain { applied, applied_bytes, .. } = &mut self.chain;
        *applied_bytes += new.bytes();
        while let Some(old) = applied.pop_front_if(|_| *applied_bytes > limits.answers_bytes) {
            *applied_bytes -= old.bytes();
        }
        applied.push_back(new);
        self.applied(height).expect("the last block stays")
    }

    /// Advances the window of anchors and seen requests.
    fn remember(&mut self, block: &Block) {
        let Chain { limits, tip, anchors, seen, seen_in, bytes, .. } = &mut self.chain;
        *tip = Anchor { height: block.height, hash: *block.hash() };
        *bytes += block.bytes() as u64;
        if tip.height.0.is_multiple_of(limits.anchor_blocks) {
            anchors.push_back(*tip);
        }
        anchors.pop_front_if(|it| it.height.plus(limits.window_blocks) <= tip.height);
        let ids: Vec<_> = block.requests().iter().map(|it| it.id().short()).collect();
        seen.extend(ids.iter().map(|id| (*id, tip.height)));
        seen_in.push_back(ids);
        if seen_in.len() as u64 > limits.window_blocks {
            for id in seen_in.pop_front().unwrap_or_default() {
                seen.remove(&id);
            }
        }
    }

    /// Serializes the whole state, for a fast restart. The result is never sent to another machine.
    pub fn save(&mut self) -> Vec<u8> {
        let chain = encode(&self.chain);
        let mut bytes = [&(chain.len() as u64).to_le_bytes()[..], &chain].concat();
        let snapshot = self.store.snapshot().expect("no entry is under way");
        while let Some(part) = self.store.part(snapshot, 1 << 20) {
            part.encode(&mut bytes);
        }
        self.store.close_snapshot(snapshot);
        bytes
    }

    /// Restores a saved state. Returns `None` if the bytes are malformed.
    #[must_use]
    pub fn load(bytes: &[u8]) -> Option<Self> {
        let (length, rest) = bytes.split_first_chunk()?;
        let (chain, store) = rest.split_at_checked(u64::from_le_bytes(*length).try_into().ok()?)?;
        let mut loading = Loading::default();
        store.chunks(1 << 20).try_for_each(|chunk| loading.take(chunk)).ok()?;
        Some(Self { store: loading.finish().ok()?, chain: exact::decode(chain)? })
    }
}
