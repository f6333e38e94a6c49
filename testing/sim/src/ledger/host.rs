//! A machine, the liar around it, and its disk.

use std::collections::BTreeMap;

use quorate_ledger::core::{CallId, Config, Effect, Input, Machine, ROUND_TIMEOUT, Recovered};
use quorate_ledger::format::{Decided, Evidence, Height, PublicKey, SecretKey};
use quorate_ledger::lies::Liar;
use quorate_ledger::state::State;
use quorate_protocol::time::Moment;

use super::plan::{Conduct, Plan};

/// Who waits for the reply to a call.
#[derive(Clone, Copy, Debug)]
pub(super) enum Asker {
    /// A client's call, and the question of it.
    Caller { caller: usize, call: u128, question: u32 },
    /// A machine that fetches blocks, and the number of that fetch.
    Host { host: usize, fetch: u64 },
}

#[derive(Debug)]
pub(super) struct Host {
    pub(super) key: SecretKey,
    pub(super) conduct: Conduct,
    /// `None` while it is down.
    pub(super) machine: Option<Machine>,
    pub(super) liar: Option<Liar>,
    /// Only those on the same side of a partition reach it.
    pub(super) side: u8,
    pub(super) calls: BTreeMap<CallId, Asker>,
    /// Its fetches under way.
    pub(super) fetches: BTreeMap<u64, PublicKey>,
    /// When its next wake-up is queued for.
    pub(super) wake_at: Option<Moment>,
    pub(super) blocks: Vec<Decided>,
    log: Vec<(Height, Input)>,
    /// How much of the log is durable.
    synced: usize,
    evidence: Vec<Evidence>,
    pub(super) checkpoint: Option<Vec<u8>>,
}

impl Host {
    pub(super) fn new(key: &SecretKey, conduct: Conduct, seed: u64) -> Self {
        let lie = if let Conduct::Lies(lie) = conduct { Some(lie) } else { None };
        Self {
            key: key.clone(),
            conduct,
            machine: None,
            liar: lie.map(|lie| Liar::new(lie, key.clone(), seed)),
            side: 0,
            calls: BTreeMap::new(),
            fetches: BTreeMap::new(),
            wake_at: None,
            blocks: Vec::new(),
            log: Vec::new(),
            synced: 0,
            evidence: Vec::new(),
            checkpoint: None,
        }
    }

    pub(super) fn start(&mut self, now: Moment, plan: &Plan) {
        let saved =
            self.checkpoint.as_deref().map(|bytes| State::load(bytes).expect("it is whole"));
        let mut state = saved.unwrap_or_else(|| State::new(&plan.file, plan.limits));
        for decided in &self.blocks[state.tip().height.0 as usize..] {
            state.apply(&decided.block);
        }
        self.synced = self.log.len();
        let recovered = Recovered { state, log: self.log.clone(), evidence: self.evidence.clone() };
        let config =
            Config { key: self.key.clone(), file: plan.file.clone(), round_timeout: ROUND_TIMEOUT };
        self.machine = Some(Machine::new(now, config, recovered));
    }

    /// Ends the process. With a power cut, only a part of what was not synced stays.
    pub(super) fn stop(&mut self, unsynced_percent_kept: u64) {
        let unsynced = (self.log.len() - self.synced) as u64;
        self.log.truncate(self.synced + (unsynced * unsynced_percent_kept / 100) as usize);
        self.machine = None;
        self.wake_at = None;
        self.calls.clear();
        self.fetches.clear();
    }

    /// Does the writes of a batch in the shell's order, but at most so many steps. Returns whether that was all.
    pub(super) fn write(&mut self, effects: &[Effect], steps: usize) -> bool {
        let rank = |effect: &Effect| match effect {
            Effect::Keep(_) | Effect::Accuse(_) => Some(0),
            Effect::Log(..) => Some(1),
            Effect::Sync => Some(2),
            _ => None,
        };
        let mut writes: Vec<_> = effects.iter().filter(|it| rank(it).is_some()).collect();
        writes.sort_by_key(|it| rank(it));
        for effect in writes.iter().take(steps) {
            match effect {
                Effect::Keep(decided) => {
                    self.blocks.push(decided.clone());
                    self.log.retain(|(height, _)| *height > decided.block.height);
                    self.synced = self.synced.min(self.log.len());
                }
                Effect::Accuse(evidence) => self.evidence.push(evidence.clone()),
                Effect::Log(height, input) if height.0 > self.blocks.len() as u64 => {
                    self.log.push((*height, input.clone()));
                }
                Effect::Sync => self.synced = self.log.len(),
                _ => {}
            }
        }
        writes.len() <= steps
    }
}
