//! Finds the sources of a recovery, and reads them.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use quorate_archive::core::{Folder, Until};
use quorate_archive::layer::{Address, KeyArgs};
use quorate_cli_io::address::server_address;
use quorate_cli_io::data::time;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::print_message;
use quorate_node::shell::offline::SavedState;
use quorate_protocol::ids::ShardId;
use quorate_protocol::lineage::SavedPosition;
use quorate_protocol::rpc::recovery::StateSummary;
use quorate_protocol::settings::Settings;
use quorate_server::recovery::{Choice, Findings, RecoverySource};
use quorate_store::Store;
use quorate_transport::Credentials;

use super::machines::{Machines, SurveyedMachine};
use super::memory;
use super::users::AccessRecords;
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
    Archive(Rc<Reader>, Folder, Until),
    /// A backup may come from standard input, so it is read only once: last, and only to be kept.
    Backup,
}

pub(super) struct Survey {
    pub(super) findings: Findings,
    /// The shards of the machines and of their archive, without that of `--from`.
    pub(super) shards: BTreeSet<ShardId>,
    /// The sources that are observers which the operator has not named. They are less trusted, so they are never
    /// proposed, and their settings count only for revocations.
    unnamed: BTreeSet<usize>,
    /// Describes each earlier cluster in the archive of the machines.
    pub(super) earlier: Vec<String>,
    /// Whether that archive belongs to a cluster on other machines.
    pub(super) has_foreign_archive: bool,
    /// The users and roles of each source that was read.
    pub(super) access: BTreeMap<usize, AccessRecords>,
    origins: Vec<Origin>,
    /// The state that was read last, and its source. No other state is in memory.
    last: Option<(usize, Store)>,
    wanted: Wanted,
    /// Whether some data could not be read.
    has_unread: bool,
    /// Whether several histories in the archive may be the current one.
    has_rivals: bool,
    credentials: Credentials,
}

impl Survey {
    /// Reads all data of the machines, their archive, and the source that `--from` and `--at` name.
    pub(super) async fn take(
        machines: &Machines,
        observers: &Machines,
        args: &Recover,
    ) -> Result<Self, Failure> {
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
            unnamed: BTreeSet::new(),
            earlier: Vec::new(),
            has_foreign_archive: false,
            access: BTreeMap::new(),
            origins: Vec::new(),
            last: None,
            wanted: Wanted::Best,
            has_unread: false,
            has_rivals: false,
            credentials: machines.credentials.clone(),
        };
        for machine in machines.all() {
            survey.read_machine(machine).await;
        }
        let chosen = from.and_then(|it| server_address(it).ok());
        for observer in observers.all().filter(|it| Some(&it.address) != chosen.as_ref()) {
            survey.read_unnamed(observer).await;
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

    fn add_read(&mut self, name: String, saved: SavedState, origin: Origin) -> usize {
        let SavedState { store, summary, settings, .. } = saved;
        let source = RecoverySource { name, live: None, state: summary, settings, saved_at: None };
        let index = self.add(source, origin);
        self.access.insert(index, AccessRecords::of(&store));
        self.last = Some((index, store));
        index
    }

    /// Adds the last state of each cluster in the archive that may be the current one.
    async fn read_archive(&mut self, address: &str, key: &KeyArgs) -> Result<(), Failure> {
        let reader = Rc::new(Reader::open(address, key).await?);
        self.findings.archived.extend(reader.ends());
        if reader.is_empty() {
            return Ok(());
        }
        let current = reader.current(Until::End).await?;
        self.has_rivals |= current.len() > 1;
        self.earlier.extend(reader.describe_others(&current));
        let nodes = Vec::from_iter(self.findings.machines.iter().filter_map(|it| it.node.clone()));
        self.has_foreign_archive |= !reader.has_any_machine(&nodes).await;
        for folder in current {
            if !self.findings.may_upload(folder.cluster) && reader.is_growing(&folder).await? {
                self.findings.uploading.push(folder.cluster);
            }
            self.read_folder(&reader, &folder).await?;
        }
        Ok(())
    }

    /// Adds the last state of a folder, unless it is a source already.
    async fn read_folder(
        &mut self,
        reader: &Rc<Reader>,
        folder: &Folder,
    ) -> Result<usize, Failure> {
        let name = reader.name_of(folder);
        if let Some(index) = self.findings.sources.iter().position(|it| it.name == name) {
            return Ok(index);
        }
        self.last = None;
        let saved = reader.restore(folder, Until::End).await?;
        self.has_rivals |= saved.damage.is_some();
        Ok(self.add_read(
            name,
            saved,
            Origin::Archive(Rc::clone(reader), folder.clone(), Until::End),
        ))
    }

    /// Adds the wanted state of an archive. Its last state becomes a source too, because it shows what is given up.
    async fn read_named_archive(
        &mut self,
        address: &str,
        key: &KeyArgs,
        until: Until,
    ) -> Result<usize, Failure> {
        let reader = Rc::new(Reader::open(address, key).await?);
        self.findings.archived.extend(reader.ends());
        let folder = reader.only(until).await?;
        if until == Until::End {
            return self.read_folder(&reader, &folder).await;
        }
        for given_up in reader.current(Until::End).await?.iter().chain([&folder]) {
            if let Err(why) = self.read_folder(&reader, given_up).await {
                print_message(&format!(
                    "warning: cannot read the later writes, which are lost: {why}"
                ));
            }
        }
        self.last = None;
        let saved = reader.restore(&folder, until).await?;
        let revision = saved.store.revision();
        if matches!(until, Until::Time(_)) && revision >= folder.last_revision() {
            self.check_no_later_writes(&saved)?;
        }
        let name = format!("{} --at {revision}", reader.name_of(&folder));
        Ok(self.add_read(name, saved, Origin::Archive(reader, folder, until)))
    }

    /// Fails if a machine has writes after the end of the archive. They may be older than the wanted time.
    fn check_no_later_writes(&self, end: &SavedState) -> Result<(), Failure> {
        let SavedPosition { cluster, revision, .. } = end.summary.end;
        let is_later = |it: &&RecoverySource| {
            it.state.end.cluster == cluster && it.state.end.revision > revision
        };
        let Some(later) = self.findings.sources.iter().find(is_later) else {
            return Ok(());
        };
        let last = end.summary.last_write.map(|it| format!(" at {}", time::local(it)));
        Err(Failure::refused(format!(
            "nothing was changed: the archive ends before that time{}, and {} has later writes",
            last.unwrap_or_default(),
            later.name
        ))
        .hint(format!(
            "if the cluster still uploads, try again soon. To keep all writes, leave out --at. For the end of the archive, use --at {revision}"
        )))
    }

    async fn read_machine(&mut self, machine: &SurveyedMachine) {
        let SurveyedMachine { address, survey, .. } = machine;
        let is_observer = machine.is_observer();
        let remote = |data| Place::Remote { address: address.clone(), data, is_observer };
        let place = remote(survey.disk.name());
        if let Some(saved) = self.try_read(address, &place).await {
            let index = self.add_read(address.clone(), saved, Origin::Files(place));
            let source = &mut self.findings.sources[index];
            source.state = source.state.knowing(survey.applied);
            source.live = (!is_observer).then_some(survey.disk.id);
        }
        for retired in &survey.retired {
            let (name, place) =
                (format!("{address}{RETIRED}{}", retired.name), remote(retired.name.clone()));
            // Only with TLS can the data have revocations that no other source has.
            let may_revoke = retired.lacking.is_some() && self.credentials.tls.is_some();
            let saved = match retired.state.is_none() || may_revoke {
                true => self.try_read(&name, &place).await,
                false => None,
            };
            let index = match (saved, retired.state) {
                (Some(saved), _) => self.add_read(name, saved, Origin::Files(place)),
                (None, Some(_)) => self.add(
                    RecoverySource { name, ..RecoverySource::default() },
                    Origin::Files(place),
                ),
                (None, None) => continue,
            };
            let source = &mut self.findings.sources[index];
            source.state = retired.state.unwrap_or(source.state);
            source.settings.clone_from(&retired.settings);
        }
    }

    /// An observer that cannot be read is only a warning, because its owner must not be able to prevent a recovery.
    async fn read_unnamed(&mut self, observer: &SurveyedMachine) {
        let SurveyedMachine { address, survey, .. } = observer;
        let place =
            Place::Remote { address: address.clone(), data: survey.disk.name(), is_observer: true };
        self.last = None;
        let read = match memory::can_read(observer).await {
            true => place.read(&self.credentials).await,
            false => Err("this computer may lack the memory".to_owned()),
        };
        let read = read.inspect_err(|why| {
            print_message(&format!(
                "warning: the observer {address} may have later writes, but cannot be read: {why}"
            ));
        });
        if let Ok(Some(mut saved)) = read {
            saved.settings = saved.settings.map(|it| Settings {
                version: 0,
                revoked: it.revoked,
                ..Settings::default()
            });
            let index = self.add_read(address.clone(), saved, Origin::Files(place));
            self.unnamed.insert(index);
        }
    }

    async fn try_read(&mut self, name: &str, place: &Place) -> Option<SavedState> {
        self.last = None;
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
            self.last = None;
            let (saved, saved_at) = read_backup(name, all_shards_lost)?;
            let index = self.add_read(name.to_owned(), saved, Origin::Backup);
            self.findings.sources[index].saved_at = saved_at;
            return Ok(index);
        }
        let place = Place::named(name, &self.credentials).await?;
        if let Some(index) =
            self.origins.iter().position(|it| matches!(it, Origin::Files(known) if *known == place))
        {
            return Ok(index);
        }
        self.last = None;
        let saved = place.expect_state(name, &self.credentials).await?;
        Ok(self.add_read(name.to_owned(), saved, Origin::Files(place)))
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
            (Wanted::Best, Choice::Best(index)) if self.unnamed.contains(&index) => {
                let sources = &self.findings.sources;
                let is_equal = |it: &usize| {
                    !self.unnamed.contains(it)
                        && sources.iter().all(|other| sources[*it].lacks(other).is_none())
                };
                match (0..sources.len()).find(is_equal) {
                    Some(index) => return Ok(Some(index)),
                    None => "an observer that was not named has writes that the machines lack",
                }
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
        matches!(self.origins[index], Origin::Archive(..))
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
        self.last = None;
        if self.credentials.tls.is_some()
            && store.is_new()
            && store.is_empty()
            && !store.access_is_on()
        {
            store.add_root();
        }
        Ok(store)
    }

    /// Revokes in `store` the certificates that any source has revoked.
    pub(super) fn keep_revocations(&self, store: &mut Store) {
        self.access.values().for_each(|it| it.keep_revocations(store));
    }

    async fn load_source(&mut self, index: usize) -> Result<Store, Failure> {
        let last = self.last.take().filter(|(source, _)| *source == index);
        let place = match (&self.origins[index], last) {
            // Files are read again, because that also reports their damage.
            (Origin::Files(place), last) => {
                drop(last);
                place
            }
            (_, Some((_, store))) => return Ok(store),
            (Origin::Archive(reader, folder, until), None) => {
                return Ok(reader.restore(folder, *until).await?.store);
            }
            (Origin::Backup, None) => {
                unreachable!("a backup does not change, so it is loaded once")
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
        self.access.insert(index, AccessRecords::of(&store));
        Ok(store)
    }

    /// Replaces the live data of the machines with what they have retired. It can no longer change.
    pub(super) async fn note_retired(&mut self, before: &Machines, after: &Machines) {
        for (before, after) in before.founders().zip(after.founders()) {
            let is_own = |it: &RecoverySource| it.live == Some(before.survey.disk.id);
            let Some(index) = self.findings.sources.iter().position(is_own) else { continue };
            let mut new = after
                .survey
                .retired
                .iter()
                .filter(|it| before.survey.retired.iter().all(|old| old.name != it.name));
            let Some((retired, state)) = new.find_map(|it| Some((it, it.state?))) else { continue };
            let source = &mut self.findings.sources[index];
            let has_changed = source.state.end.revision != state.end.revision;
            source.state = state;
            source.settings.clone_from(&retired.settings);
            let place = Place::Remote {
                is_observer: false,
                address: after.address.clone(),
                data: retired.name.clone(),
            };
            // A certificate may have been revoked since the plan.
            if has_changed
                && self.credentials.tls.is_some()
                && let Some(saved) = self.try_read(&after.address, &place).await
            {
                self.access.insert(index, AccessRecords::of(&saved.store));
            }
            self.origins[index] = Origin::Files(place);
        }
    }
}
