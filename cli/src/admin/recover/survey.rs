//! Finds the sources of a recovery, and reads them.

use std::collections::BTreeSet;

use quorate_archive::core::{Folder, Until};
use quorate_archive::layer::{Address, KeyArgs};
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::print_message;
use quorate_node::shell::offline::SavedState;
use quorate_protocol::ids::ShardId;
use quorate_protocol::rpc::recovery::StateSummary;
use quorate_server::recovery::{Choice, Findings, RecoverySource};
use quorate_store::Store;
use quorate_transport::Credentials;

use super::machines::{Machines, SurveyedMachine};
use crate::archive::{self, Reader};
use crate::args::Recover;
use crate::sources::{Place, RETIRED, is_backup, read_backup};

/// The operator's choice.
#[derive(Clone, Copy)]
enum Wanted {
    Best,
    Nothing,
    Source(usize),
}

/// Where the state of a source is.
enum Origin {
    Files(Place),
    /// A backup or an archive, which is read only once. `None` once the state is taken, or if it cannot be chosen.
    Read(Option<Box<Store>>),
}

pub(super) struct Survey {
    pub(super) findings: Findings,
    /// The shards of the machines and of their archive, without that of `--from`.
    pub(super) shards: BTreeSet<ShardId>,
    origins: Vec<Origin>,
    wanted: Wanted,
    /// Whether some data could not be read.
    has_unread: bool,
    /// Whether several histories in the archive may be the current one.
    has_rivals: bool,
    credentials: Credentials,
}

impl Survey {
    /// Reads all data of the machines, their archive, and the source that `--from` and `--at` name.
    pub(super) async fn take(machines: &Machines, args: &Recover) -> Result<Self, Failure> {
        let until = archive::until(args.at)?;
        let archives: BTreeSet<_> =
            machines.all().filter_map(|it| it.survey.archive.as_deref()).collect();
        let from = args
            .from
            .as_deref()
            .or(archives.first().copied().filter(|_| args.at.is_some() && archives.len() == 1));
        if args.at.is_some() && !from.is_some_and(Address::is_meant) {
            return Err(archive::needs_archive());
        }
        let mut survey = Self {
            findings: Findings { machines: machines.surveys(), ..Findings::default() },
            shards: BTreeSet::new(),
            origins: Vec::new(),
            wanted: Wanted::Best,
            has_unread: false,
            has_rivals: false,
            credentials: machines.credentials.clone(),
        };
        for machine in machines.all() {
            survey.read_machine(machine).await;
        }
        for address in archives {
            if let Err(why) = survey.read_archive(address, &args.key).await {
                survey.has_unread = true;
                print_message(&format!("warning: cannot read the archive of the machines: {why}"));
            }
        }
        survey.shards = survey.findings.shards();
        survey.wanted = match from {
            None => Wanted::Best,
            Some("nothing") => Wanted::Nothing,
            Some(name) if Address::is_meant(name) => {
                Wanted::Source(survey.read_named_archive(name, &args.key, until).await?)
            }
            Some(name) => Wanted::Source(survey.read_other(name, args.all_shards_lost).await?),
        };
        Ok(survey)
    }

    fn add(&mut self, source: RecoverySource, origin: Origin) -> usize {
        self.findings.sources.push(source);
        self.origins.push(origin);
        self.origins.len() - 1
    }

    fn add_read(&mut self, name: String, saved: SavedState) -> usize {
        let SavedState { store, summary, settings, .. } = saved;
        self.add(
            RecoverySource { name, live: None, state: summary, settings, saved_at: None },
            Origin::Read(Some(Box::new(store))),
        )
    }

    /// Adds the last state of each cluster in the archive that may be the current one.
    async fn read_archive(&mut self, address: &str, key: &KeyArgs) -> Result<(), Failure> {
        let reader = Reader::open(address, key).await?;
        self.findings.archived.extend(reader.ends());
        if reader.is_empty() {
            return Ok(());
        }
        let current = reader.current(Until::End).await?;
        self.has_rivals |= current.len() > 1;
        for folder in current {
            if !self.findings.may_upload(folder.cluster) && reader.is_growing(&folder).await? {
                self.findings.uploading.push(folder.cluster);
            }
            self.read_folder(&reader, &folder).await?;
        }
        Ok(())
    }

    /// Adds the last state of a folder, unless it is a source already.
    async fn read_folder(&mut self, reader: &Reader, folder: &Folder) -> Result<usize, Failure> {
        let name = reader.name_of(folder);
        if let Some(index) = self.findings.sources.iter().position(|it| it.name == name) {
            return Ok(index);
        }
        let saved = reader.restore(folder, Until::End).await?;
        self.has_rivals |= saved.damage.is_some();
        Ok(self.add_read(name, saved))
    }

    /// Adds the wanted state of an archive. Its last state becomes a source too, because it shows what is given up.
    async fn read_named_archive(
        &mut self,
        address: &str,
        key: &KeyArgs,
        until: Until,
    ) -> Result<usize, Failure> {
        let reader = Reader::open(address, key).await?;
        self.findings.archived.extend(reader.ends());
        let folder = reader.only(until).await?;
        if until == Until::End {
            return self.read_folder(&reader, &folder).await;
        }
        for given_up in reader.current(Until::End).await?.iter().chain([&folder]) {
            match self.read_folder(&reader, given_up).await {
                Ok(index) => self.origins[index] = Origin::Read(None),
                Err(why) => print_message(&format!(
                    "warning: cannot read the later writes, which are lost: {why}"
                )),
            }
        }
        let name = reader.name_of(&folder);
        let saved = reader.restore(&folder, until).await?;
        Ok(self.add_read(format!("{name} --at {}", saved.store.revision()), saved))
    }

    async fn read_machine(&mut self, machine: &SurveyedMachine) {
        let SurveyedMachine { address, survey, .. } = machine;
        let is_observer = machine.is_observer();
        let remote = |data| Place::Remote { address: address.clone(), data, is_observer };
        let place = remote(survey.disk.name());
        if let Some(SavedState { summary, settings, .. }) = self.try_read(address, &place).await {
            let state = summary.knowing(survey.applied);
            let live = Some(survey.disk.id).filter(|_| !is_observer);
            self.add(
                RecoverySource { name: address.clone(), live, state, settings, saved_at: None },
                Origin::Files(place),
            );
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
                self.add(
                    RecoverySource { name, live: None, state, settings, saved_at: None },
                    Origin::Files(place),
                );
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

    async fn read_other(&mut self, name: &str, all_shards_lost: bool) -> Result<usize, Failure> {
        if is_backup(name) {
            if !self.shards.is_empty() {
                return Err(Failure::refused(
                    "these machines belong to a shard, and a backup has no shard map",
                )
                .hint("see docs/runbooks/shard-lost.md"));
            }
            let (saved, saved_at) = read_backup(name, all_shards_lost)?;
            let index = self.add_read(name.to_owned(), saved);
            self.findings.sources[index].saved_at = saved_at;
            return Ok(index);
        }
        let place = Place::named(name, &self.credentials).await?;
        if let Some(index) =
            self.origins.iter().position(|it| matches!(it, Origin::Files(known) if *known == place))
        {
            return Ok(index);
        }
        let SavedState { summary, settings, .. } =
            place.expect_state(name, &self.credentials).await?;
        Ok(self.add(
            RecoverySource {
                name: name.to_owned(),
                live: None,
                state: summary,
                settings,
                saved_at: None,
            },
            Origin::Files(place),
        ))
    }

    /// Returns the index of the source to keep, or `None` to start empty.
    pub(super) fn choose(&self) -> Result<Option<usize>, Failure> {
        let why = match (self.wanted, self.findings.choose()) {
            (Wanted::Nothing, _) => return Ok(None),
            (Wanted::Source(index), _) => return Ok(Some(index)),
            (Wanted::Best, _) if self.has_unread => {
                return Err(Failure::usage("a source must be chosen: some data could not be read, and may have later writes").hint(
                    "fix the cause of the warning above, and run the command again. Only to give up that data, choose \
                     other data with --from",
                ));
            }
            (Wanted::Best, _) if self.has_rivals => {
                "several clusters, or copies of one, have written to the archive side by side"
            }
            (Wanted::Best, Choice::Best(index)) if self.has_gap(index) => {
                "the archive has later writes, which a gap makes unreadable"
            }
            (Wanted::Best, Choice::Best(index)) => return Ok(Some(index)),
            (Wanted::Best, Choice::Nothing) => "the machines that have answered have no data",
            (Wanted::Best, Choice::Ambiguous) => "each source lacks writes that another may have",
        };
        Err(Failure::usage(format!("a source must be chosen: {why}")).hint(
            "add --from with a source from the list, a backup, an archive, a data directory, the address of an observer, or `nothing`",
        ))
    }

    fn has_gap(&self, index: usize) -> bool {
        matches!(self.origins[index], Origin::Read(_))
            && !self.findings.sources[index].state.is_intact
    }

    /// Returns the summary of each source.
    pub(super) fn states(&self) -> Vec<StateSummary> {
        self.findings.sources.iter().map(|it| it.state).collect()
    }

    /// Reads the whole state of a source. With TLS, an empty state gets root, also if damage has emptied it.
    pub(super) async fn load(&mut self, kept: Option<usize>) -> Result<Store, Failure> {
        let mut store = match kept {
            Some(index) => self.load_source(index).await?,
            None => Store::new(),
        };
        if self.credentials.tls.is_some()
            && store.is_new()
            && store.is_empty()
            && !store.access_is_on()
        {
            store.add_root();
        }
        Ok(store)
    }

    async fn load_source(&mut self, index: usize) -> Result<Store, Failure> {
        let place = match &mut self.origins[index] {
            Origin::Files(place) => place,
            Origin::Read(store) => {
                return Ok(*store
                    .take()
                    .expect("this state does not change, so it is loaded once"));
            }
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
            let is_own = |it: &RecoverySource| it.live == Some(before.survey.disk.id);
            let Some(index) = self.findings.sources.iter().position(is_own) else { continue };
            let mut new =
                after.survey.retired.iter().filter(|it| !before.survey.retired.contains(it));
            let Some((retired, state)) = new.find_map(|it| Some((it, it.state?))) else { continue };
            let source = &mut self.findings.sources[index];
            source.state = state;
            source.settings.clone_from(&retired.settings);
            self.origins[index] = Origin::Files(Place::Remote {
                is_observer: false,
                address: after.address.clone(),
                data: retired.name.clone(),
            });
        }
    }
}
