//! The last phase of some runs: the keys of replaced machines leak, or most machines are rolled back.

use quorate_ledger::format::{
    Action, Block, Body, Certificate, Decided, LedgerFile, Request, SecretKey, Signature, Vote,
    VoteKind, encode,
};
use quorate_ledger::state::State;
use quorate_protocol::command::Txn;
use quorate_protocol::time::Millis;

use super::plan::Conduct;
use super::world::World;
use crate::rng::RngExt;

/// The side of a partition that no client is on.
pub(super) const AWAY: u8 = u8::MAX;

/// A round that no real block reaches.
const FORGED_ROUND: u32 = 99;

impl World {
    /// Gives the keys of the replaced machines to the liars. Returns all keys that the liars now have.
    pub(super) fn leak_retired_keys(&mut self) -> Vec<SecretKey> {
        let file = self.checks.file.clone();
        let mut keys = Vec::new();
        for host in &mut self.hosts {
            let is_member = file.seat_of(&host.key.public()).is_some();
            host.side = if is_member { 0 } else { AWAY };
            if !is_member || host.conduct != Conduct::Honest {
                self.touched.insert(host.key.public());
                keys.push(host.key.clone());
            }
        }
        self.figures.fault("leaked retired keys");
        keys
    }

    /// Lets the liars forge the ledger's first blocks, and offer them to an honest machine that has lost its blocks.
    pub(super) fn plant_history(&mut self, keys: &[SecretKey]) {
        let forged = self.forge(keys);
        for host in self.hosts.iter_mut().filter(|host| host.conduct != Conduct::Honest) {
            host.forged = Some(forged.clone());
        }
        let victim = self.rng.one_of(&self.untouched_hosts());
        self.lose_blocks(victim);
    }

    fn untouched_hosts(&self) -> Vec<usize> {
        let is_untouched = |at: &usize| !self.touched.contains(&self.hosts[*at].key.public());
        (0..self.hosts.len()).filter(is_untouched).collect()
    }

    fn lose_blocks(&mut self, at: usize) {
        self.crash(at, 100, 100);
        self.hosts[at].lose_blocks(self.checks.file.clone());
    }

    /// Puts an honest founder on a forged chain, as if it had missed the replacements, and had then listened to the liars.
    /// The liars follow that chain for a while, so that `f + 1` current machines have it. No client, machine or audit may
    /// believe them, and the audit must not blame the founder.
    pub(super) fn mislead_founder(&mut self, mut keys: Vec<SecretKey>) {
        let mut others = self.untouched_hosts();
        let founder = others.remove(0);
        // The founder would vote for the forged blocks.
        keys.push(self.hosts[founder].key.clone());
        let (forged, certified) = self.forge_without_some_writes(&keys);
        self.checks.note_misled(&self.hosts[founder].key.public());
        self.crash(founder, 100, 100);
        self.hosts[founder].replace_blocks(&forged[..certified], &self.plan.file);
        let is_liar = |at: &usize| self.hosts[*at].conduct != Conduct::Honest;
        let liars = Vec::from_iter((0..self.hosts.len()).filter(is_liar));
        for at in &liars {
            self.crash(*at, 100, 100);
            self.hosts[*at].copy_disk();
            self.hosts[*at].replace_blocks(&forged, &self.plan.file);
        }
        if self.rng.percent(50) {
            let victim = self.rng.one_of(&others);
            self.lose_blocks(victim);
        }
        for caller in &mut self.callers {
            caller.session.adopt(&self.checks.file);
            caller.calls_left = None;
        }
        self.wake_callers();
        self.run_for(Millis(5_000));
        self.audit(&[]);
        for at in liars {
            self.crash(at, 100, 100);
            self.hosts[at].restore_copy();
        }
        self.run_for(Millis(2_000));
        self.figures.fault("misled machine");
        if self.audit(&[]).is_some() {
            self.figures.count("audit beside a misled machine");
        }
    }

    /// Returns a copy of the real chain that has all motions, but lacks some writes. Also returns the number of its blocks
    /// that `keys` could certify.
    fn forge_without_some_writes(&mut self, keys: &[SecretKey]) -> (Vec<Decided>, usize) {
        let mut state = State::new(&self.plan.file, self.plan.limits);
        let mut blocks = Vec::new();
        let mut certified = 0;
        for real in &self.checks.blocks {
            let mut requests = real.block.requests().to_vec();
            requests.retain(|it| it.motion().is_some() || self.rng.percent(50));
            let decided =
                certify(state.file(), Block::new(state.header(FORGED_ROUND), requests), keys);
            certified += usize::from(state.check_decided(&decided).is_ok());
            state.apply(&decided.block);
            blocks.push(decided);
        }
        assert_eq!(*state.file(), self.checks.file, "the forgery has the real replacements");
        (blocks, certified)
    }

    /// Returns a chain that `keys` have certified under the first ledger file. Its first block is either a real request
    /// in a block that was never decided, or a request that nobody has signed.
    fn forge(&mut self, keys: &[SecretKey]) -> Vec<Decided> {
        let file = &self.plan.file;
        let mut state = State::new(file, self.plan.limits);
        let real = self.checks.blocks[0].block.requests()[0].clone();
        let mut blocks = Vec::new();
        for nonce in 0..self.rng.between(1, 5) {
            let actions = encode(&vec![Action::Txn(Txn::put("k0", "forged"))]).into();
            let body = Body { nonce: nonce.into(), actions, ..(*real).clone() };
            let unsigned = Request::try_from((body, *real.signature())).expect("it is short");
            let request = if nonce == 0 && self.rng.percent(50) { real.clone() } else { unsigned };
            let decided =
                certify(file, Block::new(state.header(FORGED_ROUND), vec![request]), keys);
            assert_eq!(state.check_decided(&decided), Ok(()), "the forgery is convincing");
            state.apply(&decided.block);
            blocks.push(decided);
        }
        blocks
    }

    /// Restores the disk copies of at least `2f + 1` machines, and lets the clients continue. The audit must then fail,
    /// unless the ledger has recovered the history that the last audit saw.
    pub(super) fn roll_back_most(&mut self) {
        let Some(before) = self.audit(&[]) else { return };
        let tip = before.audit.state().tip();
        self.checks.is_on = false;
        let file = self.plan.file.clone();
        let spared = self.rng.below(file.liars_max() as u64 + 1) as usize;
        let first = self.rng.below(file.machines() as u64) as usize;
        for turn in 0..file.machines() {
            let at = (first + turn) % file.machines();
            if turn >= spared {
                self.roll_back(at);
            } else if self.rng.percent(70) {
                self.hosts[at].side = AWAY;
            }
        }
        self.callers.iter_mut().for_each(|caller| caller.calls_left = None);
        self.wake_callers();
        let busy = Millis(self.rng.between(200, 4_000));
        self.run_for(busy);
        self.heal();
        self.run_for(Millis(500));
        let is_passed = self.audit(&[]).is_some_and(|report| !report.is_broken());
        let last = (tip.height.0 as usize).checked_sub(1);
        let has_tip = |blocks: &[Decided]| {
            last.is_none_or(|at| blocks.get(at).is_some_and(|it| *it.block.hash() == tip.hash))
        };
        let holders = self.hosts.iter().filter(|host| has_tip(&host.disk.blocks)).count();
        self.checks.unless(!is_passed || holders >= file.strong_quorum(), "audit", || {
            format!("it passes, although only {holders} machines have block {}", tip.height)
        });
        self.figures.count(if is_passed { "rollback repaired" } else { "rollback noticed" });
    }

    pub(super) fn roll_back(&mut self, at: usize) {
        self.crash(at, 100, 200);
        self.hosts[at].restore_copy();
        self.touched.insert(self.hosts[at].key.public());
        self.figures.fault("rollback");
    }
}

/// Signs a block with those of `keys` that `file` lists.
fn certify(file: &LedgerFile, block: Block, keys: &[SecretKey]) -> Decided {
    let round = FORGED_ROUND;
    let precommit = |key: &SecretKey| {
        let seat = file.seat_of(&key.public())?;
        let kind = VoteKind::Precommit;
        let signature = Signature([0; 64]);
        let vote = Vote { seat, round, kind, block: Some(*block.hash()), signature };
        Some((seat, vote.sign(block.height, file.id(), key).signature))
    };
    let mut signatures: Vec<_> = keys.iter().filter_map(precommit).collect();
    signatures.sort();
    Decided { block, precommits: Certificate { round, signatures } }
}
