//! A simulated ledger machine, with its disk and its optional Byzantine wrapper (the liar).

use std::collections::BTreeMap;

use quorate_ledger::core::{CallId, Config, Effect, Input, Machine, ROUND_TIMEOUT, Recovered};
use quorate_ledger::format::{Decided, Evidence, Height, PublicKey, SecretKey};
use quorate_ledger::lies::Liar;
use quorate_ledger::state::State;
use quorate_protocol::time::Moment;

use super::plan::{Conduct, Plan};

/// The party that waits for the reply to a call.
#[derive(Clone, Copy, Debug)]
pub(super) enum Asker {
    /// A client, with the id of its call and the number of the question within that call.
    Caller { caller: usize, call: u128, question: u32 },
    /// A machine that fetches blocks, and the number of that fetch.
    Host { host: usize, fetch: u64 },
}

#[derive(Debug)]
pub(super) struct Host {
    pub(super) key: SecretKey,
    pub(super) conduct: Conduct,
    /// The running machine, or `None` while the host is down.
    pub(super) machine: Option<Machine>,
    pub(super) liar: Option<Liar>,
    /// The host's side of a partition. Only hosts and clients on the same side can reach it.
    pub(super) side: u8,
    pub(super) calls: BTreeMap<CallId, Asker>,
    /// The host's block fetches in progress.
    pub(super) fetches: BTreeMap<u64, PublicKey>,
    /// The time of the host's next scheduled wake-up.
    pub(super) wake_at: Option<Moment>,
    pub(super) blocks: Vec<Decided>,
    log: Vec<(Height, Input)>,
    /// The number of log records that are durable.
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

    /// Stops the process. Only the given percentage of the unsynced log survives, which simulates a power cut.
    pub(super) fn stop(&mut self, unsynced_percent_kept: u64) {
        let unsynced = (self.log.len() - self.synced) as u64;
        self.log.truncate(self.synced + (unsynced * unsynced_percent_kept / 100) as usize);
        self.machine = None;
        self.wake_at = None;
        self.calls.clear();
        self.fetches.clear();
    }

    /// Performs the writes of a batch in the same order as the real shell, but stops after `steps` steps. Returns
    /// whether all writes completed.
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
