//! The replication of the registry among its servers: Paxos on a value that contains its own list of members.
//!
//! The contents of the registry do not matter here. Each state is identified by its [`Step`], and remembers the state
//! from which it was derived. The protocol is correct if no decided state is ever missing from a later state's ancestry.

use std::collections::BTreeMap;

use crate::{Reason, Set, require};

/// One attempt to lead. No two attempts have the same ballot.
pub type Ballot = (u64, u128);

/// The id of a state: the ballot of its leader, and its number among that leader's states.
pub type Step = (Ballot, u64);

/// The step of a server that has no state.
pub const EMPTY: Step = ((0, 0), 0);

/// The whole state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Servers {
    pub disks: Vec<Record>,
    /// The step that each server reported when it promised each ballot, until that ballot's candidate leads.
    pub promises: BTreeMap<(Ballot, usize), Step>,
    /// All states that a leader has created.
    pub states: BTreeMap<Step, State>,
    /// The rule that is switched off, to show that it is needed.
    pub without: Option<Rule>,
}

/// The durable state of a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Record {
    pub promised: Ballot,
    pub accepted: Step,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct State {
    pub parent: Step,
    pub members: Set,
    /// The members that have stored this state. Once they are a majority, all members count as holders.
    pub holders: Set,
}

/// A rule of the protocol. Without any one of them, the model checker finds a state that violates the invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Rule {
    /// † The promises come from a majority of the members that the newest state lists.
    MajorityOfNewestState,
    /// † A new leader writes the state that it adopted to a majority, before it changes anything.
    WriteBeforeLeading,
    /// † A leader writes one step at a time.
    OneStepAtATime,
    /// † The members change one at a time.
    OneMemberAtATime,
    /// † A server with an emptied disk has no vote.
    DiskIdentity,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// A server starts with a new disk.
    Join,
    /// A server's disk is emptied, but the server keeps its id. The protocol makes this impossible.
    Forget {
        server: usize,
    },
    Promise {
        server: usize,
        ballot: Ballot,
    },
    /// A candidate becomes the leader, and adopts the state `from`. For a new registry, that is [`EMPTY`].
    Lead {
        ballot: Ballot,
        from: Step,
        members: Set,
    },
    /// A leader creates its next state.
    Write {
        step: Step,
        members: Set,
    },
    Accept {
        server: usize,
        step: Step,
    },
}

impl State {
    pub fn is_decided(&self) -> bool {
        self.holders.size() >= self.members.majority()
    }
}

impl Servers {
    /// A registry that a recovery has founded. All servers have the same decided state.
    pub fn recovered(servers: usize, step: Step) -> Self {
        let members = (0..servers).collect();
        Self {
            disks: vec![Record { promised: step.0, accepted: step }; servers],
            states: BTreeMap::from([(step, State { parent: EMPTY, members, holders: members })]),
            ..Self::default()
        }
    }

    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Returns the first condition that prevents an action in this state.
    pub fn allows(&self, action: Action) -> Result<(), Reason> {
        match action {
            Action::Join => Ok(()),
            Action::Forget { .. } => {
                require(!self.has(Rule::DiskIdentity), "an emptied disk gets a new id")
            }
            Action::Promise { server, ballot } => {
                require(ballot > self.disks[server].promised, "promises only rise")
            }
            Action::Lead { ballot, from, members } => self.may_lead(ballot, from, members),
            Action::Write { step, members } => self.may_write(step, members),
            Action::Accept { server, step } => {
                let record = self.disks[server];
                require(self.states.contains_key(&step), "no leader has created the state")?;
                require(step.0 >= record.promised, "the server has promised a newer ballot")?;
                require(step > record.accepted, "the server has a newer state")
            }
        }
    }

    fn may_lead(&self, ballot: Ballot, from: Step, members: Set) -> Result<(), Reason> {
        require(!self.states.contains_key(&(ballot, 0)), "a ballot has only one leader")?;
        require(from.0 < ballot, "the state is from a later ballot")?;
        let is_covered =
            |server| self.promises.get(&(ballot, server)).is_some_and(|it| *it <= from);
        if from == EMPTY {
            return require(members.count(is_covered) >= members.majority(), "too few founders");
        }
        let newest = self.states.get(&from).ok_or("no leader has created the state")?;
        require(newest.members == members, "a new leader keeps the members")?;
        let has_majority =
            |state: &State| state.members.count(is_covered) >= state.members.majority();
        let is_elected = match self.has(Rule::MajorityOfNewestState) {
            true => has_majority(newest),
            false => self.states.range(..=from).any(|(_, older)| has_majority(older)),
        };
        require(is_elected, "too few members have promised")
    }

    fn may_write(&self, step: Step, members: Set) -> Result<(), Reason> {
        require(!self.states.contains_key(&step), "a step is written only once")?;
        let number = step.1.checked_sub(1).ok_or("a leader starts with the state it adopted")?;
        let last = self.states.get(&(step.0, number)).ok_or("the previous step is missing")?;
        let waits =
            self.has(if number == 0 { Rule::WriteBeforeLeading } else { Rule::OneStepAtATime });
        require(last.is_decided() || !waits, "the previous step has no majority")?;
        let changes = members.minus(last.members).size() + last.members.minus(members).size();
        require(changes <= 1 || !self.has(Rule::OneMemberAtATime), "several members change")
    }

    /// Performs an action, or returns the condition that prevents it.
    pub fn step(&mut self, action: Action) -> Result<(), Reason> {
        self.allows(action)?;
        match action {
            Action::Join => self.disks.push(Record::default()),
            Action::Forget { server } => self.disks[server] = Record::default(),
            Action::Promise { server, ballot } => {
                self.disks[server].promised = ballot;
                if !self.states.contains_key(&(ballot, 0)) {
                    self.promises.insert((ballot, server), self.disks[server].accepted);
                }
            }
            Action::Lead { ballot, from, members } => {
                self.promises.retain(|(promised, _), _| *promised != ballot);
                self.states
                    .insert((ballot, 0), State { parent: from, members, holders: Set::EMPTY });
            }
            Action::Write { step, members } => {
                let parent = (step.0, step.1 - 1);
                self.states.insert(step, State { parent, members, holders: Set::EMPTY });
            }
            Action::Accept { server, step } => {
                self.disks[server] = Record { promised: step.0, accepted: step };
                let state = self.states.get_mut(&step).expect("the action is allowed");
                if state.members.contains(server) {
                    state.holders = state.holders.with(server);
                }
                if state.is_decided() {
                    state.holders = state.members;
                }
            }
        }
        Ok(())
    }

    /// Checks that every state descends from all decided states that precede it. The registry then never issues an epoch
    /// twice (INV-1), and never forgets an activation (INV-8).
    pub fn check(&self) -> Result<(), Reason> {
        let decided = self.states.iter().filter(|(_, state)| state.is_decided());
        for (step, _) in decided {
            let mut later = self.states.range(step..).skip(1);
            // By induction, it is enough that no later state has an earlier parent.
            require(later.all(|(_, it)| it.parent >= *step), "a decided state is forgotten")?;
        }
        Ok(())
    }
}
