//! Finds the sources of a recovery, and reads them.

use quorate_cli_common::exit::Failure;
use quorate_cli_common::output::print_message;
use quorate_node::shell::offline::SavedState;
use quorate_protocol::rpc::recovery::StateSummary;
use quorate_server::recovery::{Choice, Findings, Source};
use quorate_store::Store;
use quorate_transport::Credentials;

use super::machines::{Machine, Machines};
use crate::sources::{Place, RETIRED, is_backup, read_backup};

/// The operator's choice.
#[derive(Clone, Copy)]
enum Wanted {
    Best,
    Nothing,
    Source(usize),
}

pub(super) struct Survey {
    pub(super) findings: Findings,
    /// The place of each source. `None` for a backup.
    places: Vec<Option<Place>>,
    /// The state of the backup, until it is loaded. Standard input cannot be read twice.
    backup: Option<Store>,
    wanted: Wanted,
    /// Whether some data could not be read.
    has_unread: bool,
    credentials: Credentials,
}

impl Survey {
    /// Reads all data of the machines, and the source that `from` names.
    pub(super) async fn take(machines: &Machines, from: Option<&str>) -> Result<Self, Failure> {
        let mut survey = Self {
            findings: Findings { machines: machines.surveys(), sources: Vec::new() },
            places: Vec::new(),
            backup: None,
            wanted: Wanted::Best,
            has_unread: false,
            credentials: machines.credentials.clone(),
        };
        for machine in machines.all() {
            survey.read_machine(machine).await;
        }
        survey.wanted = match from {
            None => Wanted::Best,
            Some("nothing") => Wanted::Nothing,
            Some(name) => Wanted::Source(survey.read_other(name).await?),
        };
        Ok(survey)
    }

    fn add(&mut self, source: Source, place: Option<Place>) -> usize {
        self.findings.sources.push(source);
        self.places.push(place);
        self.places.len() - 1
    }

    async fn read_machine(&mut self, machine: &Machine) {
        let Machine { address, survey, .. } = machine;
        let is_observer = machine.is_observer();
        let remote = |data| Place::Remote { address: address.clone(), data, is_observer };
        let place = remote(survey.disk.name());
        if let Some(SavedState { summary, settings, .. }) = self.try_read(address, &place).await {
            let state = summary.knowing(survey.applied);
            let live = Some(survey.disk.id).filter(|_| !is_observer);
            self.add(Source { name: address.clone(), live, state, settings }, Some(place));
        }
        for retired in &survey.retired {
            let (name, place) =
                (format!("{address}{RETIRED}{}", retired.name), remote(retired.name.clone()));
            let state = match retired.state {
                None => self.try_read(&name, &place).await.map(|saved| saved.summary),
                known => known,
            };
            if let Some(state) = state {
                let settings = retired.settings.clone();
                self.add(Source { name, live: None, state, settings }, Some(place));
            }
        }
    }

    async fn try_read(&mut self, name: &str, place: &Place) -> Option<SavedState> {
        place.read(&self.credentials).await.unwrap_or_else(|why| {
            self.has_unread = true;
            print_message(&format!("warning: cannot read the data of {name}: {why}"));
            None
        })
    }

    async fn read_other(&mut self, name: &str) -> Result<usize, Failure> {
        let source = |SavedState { summary, settings, .. }: &SavedState| Source {
            name: name.to_owned(),
            live: None,
            state: *summary,
            settings: settings.clone(),
        };
        if is_backup(name) {
            if self.findings.is_of_shard() {
                return Err(Failure::refused(
                    "these machines belong to a shard, and a backup has no shard map",
                )
                .hint("see docs/runbooks/shard-lost.md"));
            }
            let saved = read_backup(name)?;
            let index = self.add(source(&saved), None);
            self.backup = Some(saved.store);
            return Ok(index);
        }
        let place = Place::named(name, &self.credentials).await?;
        if let Some(index) = self.places.iter().position(|known| known.as_ref() == Some(&place)) {
            return Ok(index);
        }
        let saved = place.expect_state(name, &self.credentials).await?;
        Ok(self.add(source(&saved), Some(place)))
    }

    /// Returns the index of the source to keep, or `None` to start empty.
    pub(super) fn choose(&self) -> Result<Option<usize>, Failure> {
        let why = match (self.wanted, self.findings.choose()) {
            (Wanted::Nothing, _) => return Ok(None),
            (Wanted::Source(index), _) => return Ok(Some(index)),
            (Wanted::Best, _) if self.has_unread => {
                "some data could not be read, and may have later writes"
            }
            (Wanted::Best, Choice::Best(index)) => return Ok(Some(index)),
            (Wanted::Best, Choice::Nothing) => "the machines that have answered have no data",
            (Wanted::Best, Choice::Ambiguous) => "each source lacks writes that another may have",
        };
        Err(Failure::usage(format!("a source must be chosen: {why}")).hint(
            "add --from with a source from the list, a backup, a data directory, the address of an observer, or `nothing`",
        ))
    }

    /// Returns the summary of each source.
    pub(super) fn states(&self) -> Vec<StateSummary> {
        self.findings.sources.iter().map(|it| it.state).collect()
    }

    /// Reads the whole state of a source.
    pub(super) async fn load(&mut self, kept: Option<usize>) -> Result<Store, Failure> {
        let Some(index) = kept else { return Ok(Store::new()) };
        let Some(place) = &self.places[index] else {
            return Ok(self.backup.take().expect("a backup does not change, so it is loaded once"));
        };
        let source = &mut self.findings.sources[index];
        let SavedState { store, summary, damage, .. } =
            place.expect_state(&source.name, &self.credentials).await?;
        if let Some(why) = damage {
            print_message(&format!("warning: {}: {why}", source.name));
        }
        source.state =
            StateSummary { committed: summary.committed.max(source.state.committed), ..summary };
        Ok(store)
    }

    /// Replaces the live data of the machines with what they have retired. It can no longer change.
    pub(super) fn note_retired(&mut self, before: &Machines, after: &Machines) {
        for (before, after) in before.founders().zip(after.founders()) {
            let is_own = |it: &Source| it.live == Some(before.survey.disk.id);
            let Some(index) = self.findings.sources.iter().position(is_own) else { continue };
            let mut new =
                after.survey.retired.iter().filter(|it| !before.survey.retired.contains(it));
            let Some((retired, state)) = new.find_map(|it| Some((it, it.state?))) else { continue };
            let source = &mut self.findings.sources[index];
            source.state = state;
            source.settings.clone_from(&retired.settings);
            self.places[index] = Some(Place::Remote {
                is_observer: false,
                address: after.address.clone(),
                data: retired.name.clone(),
            });
        }
    }
}
