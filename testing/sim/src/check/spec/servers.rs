//! Translates the records of the servers into actions.

use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::ids::DiskId;
use quorate_server::core::state::State;
use quorate_server::member::record::{Ballot, Record, Step};
use quorate_spec::Set;
use quorate_spec::registry::{self, Action, EMPTY};

#[derive(Debug, Default)]
pub(super) struct Servers {
    model: registry::Servers,
    pub(super) actions: u64,
    numbers: BTreeMap<DiskId, usize>,
    /// The contents of each step.
    states: BTreeMap<registry::Step, State>,
    /// The records that each server has had in memory, starting with the one on its disk.
    records: BTreeMap<DiskId, VecDeque<registry::Record>>,
}

fn ballot_of(ballot: Ballot) -> registry::Ballot {
    (ballot.number, ballot.member.0)
}

fn record_of(record: &Record) -> registry::Record {
    let Step { ballot, number } = record.step();
    registry::Record { promised: ballot_of(record.promised), accepted: (ballot_of(ballot), number) }
}

impl Servers {
    pub(super) fn recovered(step: Step, state: &State) -> Self {
        let step = (ballot_of(step.ballot), step.number);
        Self {
            model: registry::Servers::recovered(state.registry_members.len(), step),
            numbers: state.registry_members.keys().copied().zip(0..).collect(),
            states: BTreeMap::from([(step, state.clone())]),
            ..Self::default()
        }
    }

    fn step(&mut self, action: Action) -> Result<(), String> {
        self.actions += 1;
        let stepped = self.model.step(action);
        stepped.map_err(|why| format!("{action:?} is not allowed: {why}\n  {:?}", self.model))
    }

    fn number(&mut self, disk_id: DiskId) -> usize {
        *self.numbers.entry(disk_id).or_insert_with(|| {
            self.model.step(Action::Join).expect("a server may always join");
            self.model.disks.len() - 1
        })
    }

    pub(super) fn started(&mut self, record: &Record) {
        self.records.insert(record.disk_id, VecDeque::from([record_of(record)]));
    }

    /// Handles the record in a server's memory. A leader sends a new state to the others before its own write ends.
    pub(super) fn stepped(&mut self, record: &Record) -> Result<(), String> {
        let new = record_of(record);
        let records = self.records.entry(record.disk_id).or_default();
        if records.back() == Some(&new) {
            return Ok(());
        }
        records.push_back(new);
        let step = new.accepted;
        let is_own = record.step().ballot.member == record.disk_id;
        let Some(state) = record.state().filter(|it| is_own && self.states.get(&step) != Some(it))
        else {
            return Ok(());
        };
        let members: Set =
            state.registry_members.keys().map(|disk_id| self.number(*disk_id)).collect();
        let lead = |from| Action::Lead { ballot: step.0, from, members };
        let adopted = self.states.iter().filter(|(_, old)| *old == state);
        let mut leads = adopted.map(|(from, _)| lead(*from));
        let action = match step.1 {
            0 => leads.rfind(|it| self.model.allows(*it).is_ok()).unwrap_or(lead(EMPTY)),
            _ => Action::Write { step, members },
        };
        self.states.insert(step, state.clone());
        self.step(action)
    }

    /// Handles a durable record. It stands for all earlier records in memory, whose responses have waited for it.
    pub(super) fn saved(&mut self, record: &Record) -> Result<(), String> {
        let server = self.number(record.disk_id);
        let saved = record_of(record);
        while self.model.disks[server] != saved {
            let next = self.records.entry(record.disk_id).or_default().pop_front();
            let next = next.ok_or_else(|| format!("{saved:?} was never in memory"))?;
            if next.accepted != self.model.disks[server].accepted {
                self.step(Action::Accept { server, step: next.accepted })?;
            }
            if next.promised != self.model.disks[server].promised {
                self.step(Action::Promise { server, ballot: next.promised })?;
            }
        }
        Ok(())
    }
}
