//! The parameters of a run, drawn from its seed.

use quorate_ledger::format::{Administrators, LedgerFile, Member, Seat, SecretKey, Setup};
use quorate_ledger::lies::Lie;
use quorate_ledger::state::Limits;
use quorate_protocol::seeded::SeededRng;

use crate::rng::RngExt;

/// The behaviour of the owner of a machine's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Conduct {
    Honest,
    Lies(Lie),
    /// Runs two honest machines with the same key, one on each side of every partition.
    Twins,
    /// Runs an honest machine, but restores old copies of its disk.
    RollsBack,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scenario {
    Ordinary,
    /// The run has `f + 1` pairs of twins and one permanent partition, and must fork.
    Fork,
    /// `f + 1` honest machines are replaced, and their keys leak.
    Leak,
    /// At least `2f + 1` machines are rolled back.
    Rollback,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) file: LedgerFile,
    pub(super) scenario: Scenario,
    pub(super) administrators: Vec<SecretKey>,
    /// The founding machines, followed by the spare machines.
    pub(super) machines: Vec<(SecretKey, Conduct)>,
    pub(super) limits: Limits,
    pub(super) writers: Vec<SecretKey>,
    /// The seats that the spare machines take, in order.
    pub(super) replacements: Vec<(Seat, Member)>,
    /// Whether the liars stop when the network heals, so that the honest machines must make progress alone.
    pub(super) liars_leave: bool,
    pub(super) faults_ms: u64,
    /// The longest pause of a client between two requests.
    pub(super) think_ms: u64,
}

impl Plan {
    pub(super) fn new(rng: &mut SeededRng) -> Self {
        let liars_max = if rng.percent(75) { 1 } else { 2 };
        let count = 3 * liars_max + 1;
        let scenario = match rng.below(100) {
            ..5 => Scenario::Fork,
            5..20 => Scenario::Leak,
            20..30 => Scenario::Rollback,
            _ => Scenario::Ordinary,
        };
        let conducts = conducts(rng, scenario, liars_max);
        let mut machines: Vec<_> = conducts.into_iter().map(|it| (key(rng), it)).collect();
        let founders = machines.iter().map(|(key, _)| member(key)).collect();
        let honest = (1..).zip(&machines).filter(|(_, (_, it))| *it == Conduct::Honest);
        let seats: Vec<u8> = match scenario {
            Scenario::Leak => honest.map(|(seat, _)| seat).take(liars_max + 1).collect(),
            Scenario::Ordinary if rng.percent(25) => vec![rng.between(1, count as u64) as u8],
            _ => Vec::new(),
        };
        let mut replacements = Vec::new();
        for seat in seats {
            let spare = key(rng);
            replacements.push((Seat(seat), member(&spare)));
            machines.push((spare, Conduct::Honest));
        }
        let administrators: Vec<_> = (0..rng.between(1, 3)).map(|_| key(rng)).collect();
        let threshold = rng.between(1, administrators.len() as u64) as u8;
        let keys = administrators.iter().map(SecretKey::public).collect();
        let setup =
            Setup { machines: founders, administrators: Administrators { threshold, keys } };
        let limits = Limits {
            window_blocks: rng.one_of(&[12, 10_000, 10_000]),
            anchor_blocks: 4,
            pass_over_blocks: rng.one_of(&[3, 20]),
            history_bytes: rng.one_of(&[4_000, 1 << 20]),
            answers_bytes: rng.one_of(&[8_000, 1 << 20, 1 << 20]),
            ..Limits::REAL
        };
        Self {
            file: LedgerFile::found("simulated", setup).expect("it is valid"),
            scenario,
            administrators,
            machines,
            limits,
            writers: (0..rng.between(2, 3)).map(|_| key(rng)).collect(),
            replacements,
            liars_leave: rng.percent(50),
            faults_ms: rng.between(2_000, 7_000),
            think_ms: rng.one_of(&[30, 150, 400]),
        }
    }
}

fn conducts(rng: &mut SeededRng, scenario: Scenario, liars_max: usize) -> Vec<Conduct> {
    let mut conducts = vec![Conduct::Honest; 3 * liars_max + 1];
    let liars = match scenario {
        Scenario::Fork => liars_max + 1,
        Scenario::Rollback => 0,
        Scenario::Ordinary if rng.percent(15) => liars_max - 1,
        Scenario::Ordinary | Scenario::Leak => liars_max,
    };
    let shared = conduct(rng);
    while conducts.iter().filter(|it| **it != Conduct::Honest).count() < liars {
        let at = rng.below(conducts.len() as u64) as usize;
        conducts[at] = match scenario {
            Scenario::Fork => Conduct::Twins,
            Scenario::Leak => Conduct::Lies(rng.one_of(&[Lie::Censor, Lie::Equivocate])),
            _ if rng.percent(50) => shared,
            _ => conduct(rng),
        };
    }
    conducts
}

fn conduct(rng: &mut SeededRng) -> Conduct {
    match rng.below(100) {
        ..20 => Conduct::Twins,
        20..40 => Conduct::Lies(Lie::Equivocate),
        40..50 => Conduct::RollsBack,
        _ => Conduct::Lies(rng.one_of(&Lie::ALL).0),
    }
}

fn key(rng: &mut SeededRng) -> SecretKey {
    SecretKey::from_seed(std::array::from_fn(|_| rng.next_u64() as u8))
}

fn member(key: &SecretKey) -> Member {
    Member { key: key.public(), address: format!("{:?}", key.public()) }
}
