//! The parameters of a run, drawn from its seed.

use quorate_ledger::format::{LedgerFile, Member, SecretKey};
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
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) file: LedgerFile,
    pub(super) administrator: SecretKey,
    /// The founding machines, followed by a spare machine that can replace one of them.
    pub(super) machines: Vec<(SecretKey, Conduct)>,
    pub(super) limits: Limits,
    pub(super) writers: Vec<SecretKey>,
    /// Whether the run must fork. It then has `f + 1` pairs of twins, and one permanent partition.
    pub(super) forks: bool,
    pub(super) replaces: bool,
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
        let forks = rng.percent(5);
        let mut conducts = vec![Conduct::Honest; count];
        let liars = match forks {
            true => liars_max + 1,
            false if rng.percent(85) => liars_max,
            false => liars_max - 1,
        };
        let shared = conduct(rng);
        while conducts.iter().filter(|it| **it != Conduct::Honest).count() < liars {
            let own = if rng.percent(50) { shared } else { conduct(rng) };
            conducts[rng.below(count as u64) as usize] = if forks { Conduct::Twins } else { own };
        }
        conducts.push(Conduct::Honest);
        let machines: Vec<_> = conducts.into_iter().map(|conduct| (key(rng), conduct)).collect();
        let administrator = key(rng);
        let founders = machines[..count].iter().map(|(key, _)| member(key)).collect();
        let limits = Limits {
            window_blocks: rng.one_of(&[12, 10_000, 10_000]),
            anchor_blocks: 4,
            pass_over_blocks: rng.one_of(&[3, 20]),
            history_bytes: rng.one_of(&[4_000, 1 << 20]),
            answers_bytes: rng.one_of(&[8_000, 1 << 20, 1 << 20]),
            ..Limits::REAL
        };
        Self {
            file: LedgerFile::found("simulated", &administrator, founders).expect("it is valid"),
            administrator,
            machines,
            limits,
            writers: (0..rng.between(2, 3)).map(|_| key(rng)).collect(),
            forks,
            replaces: !forks && rng.percent(25),
            liars_leave: rng.percent(50),
            faults_ms: rng.between(2_000, 7_000),
            think_ms: rng.one_of(&[30, 150, 400]),
        }
    }
}

fn conduct(rng: &mut SeededRng) -> Conduct {
    match rng.below(100) {
        ..20 => Conduct::Twins,
        20..40 => Conduct::Lies(Lie::Equivocate),
        _ => Conduct::Lies(rng.one_of(&Lie::ALL).0),
    }
}

fn key(rng: &mut SeededRng) -> SecretKey {
    SecretKey::from_seed(std::array::from_fn(|_| rng.next_u64() as u8))
}

pub(super) fn member(key: &SecretKey) -> Member {
    Member { key: key.public(), address: format!("{:?}", key.public()) }
}
