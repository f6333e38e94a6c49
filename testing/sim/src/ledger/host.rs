//! A simulated ledger machine, with its disk and its optional Byzantine wrapper (the liar).

use std::collections::BTreeMap;

use quorate_ledger::core::{
    CallId, Config, Effect, Input, LedgerMachine, ROUND_TIMEOUT, Recovered, Voted,
};
use quorate_ledger::format::{Decided, Evidence, Height, LedgerFile, PublicKey, SecretKey};
use quorate_ledger::lies::Liar;
use quorate_ledger::state::State;
use quorate_protocol::time::Moment;

use super::plan::{Conduct, Plan};

/// The party that waits for the reply to a call.
#[derive(Clone, Copy, Debug)]
pub(super) enum Asker {
    /// A client, with the id of its call and the number of the question within that call.
    Caller {
        caller: usize,
        call: u128,
        question: u32,
    },
    /// A machine that fetches blocks, and the number of that fetch.
    Host {
        host: usize,
        fetch: u64,
    },
    Audit,
}

/// The files of a machine.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    pub(super) blocks: Vec<Decided>,
    log: Vec<(Height, Input)>,
    /// The number of log records that are durable.
    synced: usize,
    voted: Voted,
    evidence: Vec<Evidence>,
    pub(super) checkpoint: Option<Vec<u8>>,
}

#[derive(Debug)]
pub(super) struct Host {
    pub(super) key: SecretKey,
    pub(super) conduct: Conduct,
    /// The running machine, or `None` while the host is down.
    pub(super) machine: Option<LedgerMachine>,
    pub(super) liar: Option<Liar>,
    /// The host's side of a partition. Only hosts and clients on the same side can reach it.
    pub(super) side: u8,
    pub(super) calls: BTreeMap<CallId, Asker>,
    /// The host's block fetches in progress.
    pub(super) fetches: BTreeMap<u64, PublicKey>,
    /// The time of the host's next scheduled wake-up.
    pub(super) wake_at: Option<Moment>,
    pub(super) disk: Disk,
    /// An earlier copy of the disk.
    copy: Disk,
    /// The ledger file that the machine starts with.
    pub(super) file: LedgerFile,
    /// The blocks that this host sends instead of its own.
    pub(super) forged: Option<Vec<Decided>>,
}

impl Host {
    pub(super) fn new(key: &SecretKey, conduct: Conduct, file: &LedgerFile, seed: u64) -> Self {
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
            disk: Disk::default(),
            copy: Disk::default(),
            file: file.clone(),
            forged: None,
        }
    }

    pub(super) fn start(&mut self, now: Moment, plan: &Plan) {
        let saved =
            self.disk.checkpoint.as_deref().map(|bytes| State::load(bytes).expect("it is whole"));
        let mut state = saved.unwrap_or_else(|| State::new(&plan.file, plan.limits));
        for decided in &self.disk.blocks[state.tip().height.0 as usize..] {
            state.apply(&decided.block);
        }
        self.disk.synced = self.disk.log.len();
        let Disk { log, voted, evidence, .. } = &self.disk;
        let recovered =
            Recovered { state, log: log.clone(), voted: *voted, evidence: evidence.clone() };
        let config =
            Config { key: self.key.clone(), file: self.file.clone(), round_timeout: ROUND_TIMEOUT };
        self.machine = Some(LedgerMachine::new(now, config, recovered));
    }

    /// Stops the process. Only the given percentage of the unsynced log survives, which simulates a power cut.
    pub(super) fn stop(&mut self, unsynced_percent_kept: u64) {
        let unsynced = (self.disk.log.len() - self.disk.synced) as u64;
        self.disk
            .log
            .truncate(self.disk.synced + (unsynced * unsynced_percent_kept / 100) as usize);
        self.machine = None;
        self.wake_at = None;
        self.calls.clear();
        self.fetches.clear();
    }

    pub(super) fn copy_disk(&mut self) {
        self.copy = self.disk.clone();
    }

    pub(super) fn restore_copy(&mut self) {
        self.disk = self.copy.clone();
    }

    /// Damages the vote log of a stopped machine, so that only the given percentage of it can be read.
    pub(super) fn damage_votes(&mut self, percent_kept: u64) {
        let disk = &mut self.disk;
        disk.log.truncate(disk.log.len() * percent_kept as usize / 100);
        disk.synced = disk.synced.min(disk.log.len());
    }

    pub(super) fn has_lost_votes_for(&self, height: Height) -> bool {
        self.disk.voted.height == height && !self.disk.voted.is_covered_by(&self.disk.log)
    }

    /// Drops all blocks of a stopped machine, which has saved `file`.
    pub(super) fn lose_blocks(&mut self, file: LedgerFile) {
        self.disk.blocks.clear();
        self.disk.checkpoint = None;
        self.file = file;
    }

    /// Gives a stopped machine another chain, and the ledger file with which it starts.
    pub(super) fn replace_blocks(&mut self, blocks: &[Decided], file: &LedgerFile) {
        self.lose_blocks(file.clone());
        self.disk.blocks = blocks.to_vec();
        self.damage_votes(0);
    }

    /// Performs the writes of a batch in the same order as the real shell, but stops after `steps` steps. Returns
    /// whether all writes completed.
    pub(super) fn write(&mut self, effects: &[Effect], steps: usize) -> bool {
        let rank = |effect: &Effect| match effect {
            Effect::Keep(_) | Effect::Accuse(_) => Some(0),
            Effect::Log(..) => Some(1),
            Effect::Sync(_) => Some(2),
            _ => None,
        };
        let mut writes: Vec<_> = effects.iter().filter(|it| rank(it).is_some()).collect();
        writes.sort_by_key(|it| rank(it));
        let disk = &mut self.disk;
        let mut signed = None;
        for effect in writes.iter().take(steps) {
            match effect {
                Effect::Keep(decided) => disk.blocks.push(decided.clone()),
                Effect::Accuse(evidence) => disk.evidence.push(evidence.clone()),
                Effect::Log(height, input) => disk.log.push((*height, input.clone())),
                Effect::Sync(voted) => {
                    disk.synced = disk.log.len();
                    signed = Some(*voted);
                }
                _ => {}
            }
        }
        // The last step stores the place of the signature, and drops the inputs of earlier heights.
        let Some(voted) = signed else { return writes.len() <= steps };
        if writes.len() < steps {
            disk.voted = disk.voted.max(voted);
            disk.log.retain(|(height, _)| *height >= voted.height);
            disk.synced = disk.log.len();
        }
        writes.len() < steps
    }
}
