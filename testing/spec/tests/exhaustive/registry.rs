//! Checks the specification of the registry with three founders and one further server.

use std::hash::{Hash, Hasher};

use quorate_spec::registry::{Action, EMPTY, Rule, Servers};
use quorate_spec::{Reason, Set};

use crate::search::{Bounded, violation};

const FOUNDERS: usize = 3;
const SERVERS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq)]
struct Bounds {
    /// The number of leaders, including the founder.
    ballots: u64,
    /// The number of states that leaders create, besides those that they adopt.
    writes: usize,
    without: Option<Rule>,
}

const WRITES: Bounds = Bounds { ballots: 2, writes: 3, without: None };
const LEADERS: Bounds = Bounds { ballots: 3, writes: 2, without: None };

#[test]
fn no_decided_state_is_forgotten() {
    for bounds in [WRITES, LEADERS] {
        assert_eq!(violation(bounds), None, "{bounds:?}");
    }
}

#[test]
fn each_rule_is_needed() {
    let table = [
        (Rule::MajorityOfNewestState, WRITES),
        (Rule::WriteBeforeLeading, LEADERS),
        (Rule::OneStepAtATime, WRITES),
        (Rule::OneMemberAtATime, WRITES),
        (Rule::DiskIdentity, WRITES),
    ];
    for (rule, bounds) in table {
        let found = violation(Bounds { without: Some(rule), ..bounds });
        assert!(found.is_some(), "the protocol is correct without {rule:?}");
    }
}

impl Bounded for Bounds {
    type State = Servers;
    type Move = Action;

    fn start(&self) -> Servers {
        let disks = vec![Default::default(); SERVERS];
        let mut servers = Servers { disks, without: self.without, ..Servers::default() };
        let ballot = (1, 0);
        let founders = 0..FOUNDERS;
        let promises = founders.clone().map(|server| Action::Promise { server, ballot });
        let lead = Action::Lead { ballot, from: EMPTY, members: founders.clone().collect() };
        let writes = founders.map(|server| Action::Accept { server, step: (ballot, 0) });
        for action in promises.chain([lead]).chain(writes) {
            servers.step(action).expect("a registry may be founded");
        }
        servers
    }

    fn moves(&self, servers: &Servers, moves: &mut Vec<Action>) {
        let ballots = (2..=self.ballots).map(|number| (number, 0));
        for ballot in ballots.clone() {
            for (from, state) in &servers.states {
                moves.push(Action::Lead { ballot, from: *from, members: state.members });
            }
        }
        for server in 0..SERVERS {
            moves.push(Action::Forget { server });
            moves.extend(ballots.clone().map(|ballot| Action::Promise { server, ballot }));
            moves.extend(servers.states.keys().map(|&step| Action::Accept { server, step }));
        }
        for (ballot, number) in servers.states.keys().filter(|_| writes(servers) < self.writes) {
            let step = (*ballot, number + 1);
            let lists = Set::subsets(SERVERS).filter(|members| *members != Set::EMPTY);
            moves.extend(lists.map(|members| Action::Write { step, members }));
        }
    }

    fn play(servers: &Servers, action: &Action) -> Option<Servers> {
        servers.allows(*action).ok()?;
        let mut next = servers.clone();
        next.step(*action).ok()?;
        Some(next)
    }

    fn machines(_: &Servers) -> usize {
        SERVERS
    }

    fn hash_globals(servers: &Servers, hasher: &mut impl Hasher) {
        servers.states.iter().for_each(|(step, state)| (step, state.parent).hash(hasher));
    }

    fn hash_machine(servers: &Servers, server: usize, hasher: &mut impl Hasher) {
        servers.disks[server].hash(hasher);
        for state in servers.states.values() {
            (state.members.contains(server), state.holders.contains(server)).hash(hasher);
        }
        for ((ballot, _), step) in servers.promises.iter().filter(|((_, by), _)| *by == server) {
            (ballot, step).hash(hasher);
        }
    }

    fn check(servers: &Servers) -> Result<(), Reason> {
        servers.check()
    }

    fn is_at_bounds(&self, servers: &Servers) -> bool {
        let decided = servers.states.values().filter(|state| state.is_decided()).count();
        decided == self.ballots as usize + self.writes
    }
}

fn writes(servers: &Servers) -> usize {
    servers.states.keys().filter(|(_, number)| *number > 0).count()
}
