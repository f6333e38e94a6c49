//! The data directory of a process as a whole: its live data, its retired data, and the orders of `quorate init` and
//! `quorate recover`.
//!
//! ```text
//! DIR/retired/CLUSTER-DISK/           data that was set aside, laid out like DIR
//! DIR/retired/CLUSTER-DISK/summary    a description of that data
//! DIR/retired/CLUSTER-DISK/applied    the last revision that its node knew to be committed
//! DIR/retired/CLUSTER-DISK.partial/   the order to retire the live data
//! DIR/retired/servers                 the servers to look for, until the process belongs to a cluster again
//! DIR/retired/state-CLUSTER           the staged first state of a new cluster
//! DIR/retired/founding                the order to found that cluster
//! DIR/node/archive                    the address of the node's last archive
//! ```
//!
//! A running process only records an order, and then starts again. It carries out the order before it opens its files,
//! and continues after a crash.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_disk::RETIRED;
use quorate_node::shell::offline::{self, DataFiles as _, LocalFiles, SavedState};
use quorate_node::shell::{NODE, free_bytes, saved_news};
use quorate_protocol::access::encode;
use quorate_protocol::exact;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::rpc::recovery::{AppliedRevision, Disk, Founder, Founding, Retired};
use quorate_protocol::rpc::source::News;
use quorate_protocol::settings::Settings;
use quorate_protocol::since::{PROTOCOL_VERSION_OF_FILES, with_protocol_version};
use quorate_protocol::units::size;
use quorate_server::member::record::Record;
use quorate_server::shell::state_file::{self, StateFile};

const PARTIAL: &str = ".partial";
const SUMMARY: &str = "summary";
const APPLIED: &str = "applied";
const SERVERS: &str = "servers";
const STAGED: &str = "state-";
const FOUNDING: &str = "founding";

/// The file in the node's directory with the address of its last archive.
const ARCHIVE: &str = "archive";

/// The roles whose data a directory holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Layout {
    /// The folders `server` and, except on a witness, `node`.
    Machine,
    Server,
    /// A node or an observer.
    Node,
}

#[derive(Clone, Debug)]
pub(crate) struct Home {
    pub(crate) dir: PathBuf,
    pub(crate) layout: Layout,
}

impl Home {
    pub(super) fn node_dir(&self) -> PathBuf {
        if self.layout == Layout::Machine { self.dir.join("node") } else { self.dir.clone() }
    }

    fn server_dir(&self) -> PathBuf {
        if self.layout == Layout::Machine { self.dir.join("server") } else { self.dir.clone() }
    }

    /// Returns whether another process runs in this directory.
    pub(super) fn is_in_use(&self) -> bool {
        NODE.runs_in(&self.node_dir()) || state_file::OWNER.runs_in(&self.server_dir())
    }

    fn retired_dir(&self) -> PathBuf {
        self.dir.join(RETIRED)
    }

    fn at(&self, dir: PathBuf) -> Self {
        Self { dir, layout: self.layout }
    }

    pub(super) fn record(&self) -> Option<Record> {
        state_file::read(&self.server_dir()).ok().flatten()
    }

    pub(super) fn news(&self) -> Option<News> {
        saved_news(&self.node_dir())
    }

    pub(super) fn disk(&self) -> Disk {
        let record = self.record();
        let cluster =
            record.as_ref().and_then(Record::state).map(|state| state.cluster).unwrap_or_default();
        match offline::disk_in(&self.node_dir()) {
            Some(disk) if disk.cluster != ClusterId::default() => disk,
            Some(disk) => Disk { cluster, ..disk },
            None => Disk { cluster, id: record.map(|it| it.disk_id).unwrap_or_default() },
        }
    }

    /// Returns whether there is no live data, or only that of a `quorate init` whose registry has had no leader.
    pub(super) fn is_empty(&self) -> bool {
        let has_node =
            offline::disk_in(&self.node_dir()).is_some_and(|it| it.cluster != ClusterId::default());
        let is_first_state = || {
            let saved = offline::read(Arc::new(LocalFiles(self.node_dir()))).ok().flatten();
            saved.is_some_and(|SavedState { summary, .. }| {
                summary.end.entry == Founding::FIRST_ENTRY
                    && summary.is_intact
                    && !summary.has_writes
            })
        };
        // A node learns of the other nodes when it registers. Only before that is its state worth reading.
        let has_registered = || self.news().is_none_or(|news| !news.nodes.is_empty());
        self.record().is_none_or(|record| record.is_empty())
            && (!has_node || (!has_registered() && is_first_state()))
    }

    /// Returns the newest saved settings of the cluster that the data belongs to.
    pub(super) fn settings(&self) -> Option<Settings> {
        let cluster = self.disk().cluster;
        let of_server = self
            .record()
            .and_then(|it| it.accepted)
            .map(|it| (it.state.cluster, it.state.settings));
        let of_node = self.news().map(|news| (news.cluster, news.settings));
        let own = of_server.into_iter().chain(of_node).filter(|(of, _)| *of == cluster);
        own.map(|(_, settings)| settings).max_by_key(|settings| settings.version)
    }

    /// Returns the size of the node's files.
    pub(super) fn node_bytes(&self) -> u64 {
        let files = LocalFiles(self.node_dir()).list().unwrap_or_default();
        files.0.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Returns the file that records the node's archive, and its contents.
    pub(super) fn last_archive(&self) -> (PathBuf, Option<String>) {
        let file = self.node_dir().join(ARCHIVE);
        let address = fs::read_to_string(&file).ok();
        (file, address)
    }

    pub(super) fn remember_archive(&self, address: &str) -> io::Result<()> {
        quorate_disk::replace(&self.node_dir(), ARCHIVE, address.as_bytes())
    }

    /// Returns the names in the folder of retired data, sorted.
    fn retired_names(&self) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(self.retired_dir()) {
            Err(_) if !self.retired_dir().is_dir() => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut names = Vec::new();
        for entry in entries {
            names.extend(entry?.file_name().into_string());
        }
        names.sort();
        Ok(names)
    }

    pub(super) fn retired(&self) -> io::Result<Vec<Retired>> {
        let mut names = self.retired_names()?;
        names.retain(|name| !name.ends_with(PARTIAL) && self.retired_dir().join(name).is_dir());
        let describe = |name: String| {
            let data = self.at(self.retired_dir().join(&name));
            let saved = fs::read(data.dir.join(SUMMARY)).ok();
            let saved = with_protocol_version(PROTOCOL_VERSION_OF_FILES, || exact::decode(&saved?));
            Retired { name, ..saved.unwrap_or_else(|| data.describe()) }
        };
        Ok(names.into_iter().map(describe).collect())
    }

    /// Reads all data to describe it. The result has no name.
    fn describe(&self) -> Retired {
        let saved = offline::read(Arc::new(LocalFiles(self.node_dir())));
        let is_unreadable = saved.is_err();
        let saved = saved.ok().flatten();
        let applied = fs::read(self.dir.join(APPLIED)).ok().and_then(|bytes| exact::decode(&bytes));
        let (state, of_node) =
            saved.map(|it| (it.summary.knowing(applied.unwrap_or_default()), it.settings)).unzip();
        // Of two copies with one version, the node's may have more revocations.
        let copies = self.settings().into_iter().chain(of_node.flatten());
        let settings = copies.max_by_key(|it| it.version);
        Retired {
            name: String::new(),
            cluster: self.disk().cluster,
            state,
            is_unreadable,
            settings,
            lacking: None,
        }
    }

    /// Returns the live or retired data with this name.
    pub(super) fn find(&self, name: &str) -> io::Result<Self> {
        if name == self.disk().name() {
            return Ok(self.clone());
        }
        match self.retired_names()?.iter().any(|known| known == name) {
            true => Ok(self.at(self.retired_dir().join(name))),
            false => Err(io::Error::other(format!("there is no data named {name}"))),
        }
    }

    pub(super) fn delete(&self, name: &str) -> io::Result<()> {
        if self.retired()?.iter().any(|it| it.name == name) {
            fs::remove_dir_all(self.retired_dir().join(name))?;
        }
        Ok(())
    }

    /// Saves the newest list of servers, because the `configured` one may predate the replacement of a machine.
    pub(super) fn remember_servers(
        &self,
        configured: &[String],
        servers: &[String],
    ) -> io::Result<()> {
        quorate_disk::make(&self.retired_dir())?;
        quorate_disk::replace(
            &self.retired_dir(),
            SERVERS,
            encode(&(configured, servers)).as_bytes(),
        )
    }

    /// Returns the saved servers, unless the operator has changed the `configured` ones since.
    pub(super) fn remembered_servers(&self, configured: &[String]) -> Vec<String> {
        let bytes = fs::read(self.retired_dir().join(SERVERS)).unwrap_or_default();
        let (then, servers): (Vec<String>, _) = exact::decode(&bytes).unwrap_or_default();
        if then == configured { servers } else { Vec::new() }
    }

    pub(super) fn order_retirement(&self, applied: AppliedRevision) -> io::Result<()> {
        let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
        let needed = self.node_bytes();
        if device(&self.node_dir()) != device(&self.dir)
            && free_bytes(&self.dir).is_some_and(|free| free < 2 * needed)
        {
            return Err(io::Error::other(format!(
                "its node has a file system of its own, so the data must be copied; make room for {} in {}",
                size(2 * needed),
                self.dir.display()
            )));
        }
        // A disk that was put back from a copy can be retired twice.
        let name = self.disk().name();
        let names =
            [name.clone()].into_iter().chain((2..).map(|number| format!("{name}-{number}")));
        let mut free = names.filter(|name| !self.retired_dir().join(name).exists());
        let name = free.next().expect("there is a free number");
        let partial = self.retired_dir().join(format!("{name}{PARTIAL}"));
        quorate_disk::make(&partial)?;
        // The disk may be full. Without this file, a plan only dates the loss earlier.
        drop(quorate_disk::replace(&partial, APPLIED, encode(&applied).as_bytes()));
        quorate_disk::sync(&self.retired_dir())?;
        quorate_disk::sync(&self.dir)
    }

    fn staged(&self, cluster: ClusterId) -> PathBuf {
        self.retired_dir().join(format!("{STAGED}{cluster}"))
    }

    pub(super) fn stage(&self, cluster: ClusterId, offset: u64, bytes: &[u8]) -> io::Result<()> {
        quorate_disk::make(&self.retired_dir())?;
        let path = self.staged(cluster);
        let mut file = match offset {
            0 => quorate_disk::create(&path)?,
            _ => File::options().append(true).open(&path)?,
        };
        if file.metadata()?.len() != offset {
            return Err(io::Error::other("a part of the new state is missing"));
        }
        file.write_all(bytes)
    }

    pub(super) fn order_founding(&self, founder: &Founder, founding: &Founding) -> io::Result<()> {
        if founder.node.is_some() {
            let file = File::open(self.staged(founding.cluster))?;
            let store = quorate_node::checkpoint::load_parts("the new state", &file)
                .map_err(io::Error::other)?;
            if store.applied() != founding.first {
                return Err(io::Error::other("the new state belongs to another founding"));
            }
            file.sync_all()?;
        }
        let order =
            with_protocol_version(PROTOCOL_VERSION_OF_FILES, || encode(&(founder, founding)));
        quorate_disk::make(&self.retired_dir())?;
        quorate_disk::replace(&self.retired_dir(), FOUNDING, order.as_bytes())?;
        quorate_disk::sync(&self.dir)
    }

    /// Carries out the recorded orders. Call this before any role opens the directory.
    pub(super) fn finish_orders(&self, log_segment_bytes: u64) -> io::Result<()> {
        self.finish_retirement()?;
        let path = self.retired_dir().join(FOUNDING);
        if path.is_file() {
            let bytes = fs::read(&path)?;
            let order = with_protocol_version(PROTOCOL_VERSION_OF_FILES, || exact::decode(&bytes));
            // Without the order, the machine waits for another one, or joins as an empty machine.
            if let Some((founder, founding)) = order {
                self.found(&founder, &founding, log_segment_bytes)?;
            }
            fs::remove_file(&path)?;
            quorate_disk::sync(&self.retired_dir())?;
        }
        let has_cluster = self.disk().cluster != ClusterId::default();
        let is_spent = |name: &String| name.starts_with(STAGED) || (has_cluster && name == SERVERS);
        let mut spent = self.retired_names()?.into_iter().filter(is_spent);
        spent.try_for_each(|name| fs::remove_file(self.retired_dir().join(name)))?;
        // This fails unless the folder is empty.
        drop(fs::remove_dir(self.retired_dir()));
        Ok(())
    }

    /// Returns the paths of the live files and folders.
    fn live(&self) -> io::Result<Vec<PathBuf>> {
        if self.layout == Layout::Machine {
            return Ok([self.server_dir(), self.node_dir()]
                .into_iter()
                .filter(|it| it.exists())
                .collect());
        }
        Ok(entries(&self.dir)?.into_iter().filter(|path| *path != self.retired_dir()).collect())
    }

    /// Returns whether a live path is a directory. Only a role's whole directory may be a link to one.
    fn is_folder(&self, path: &Path) -> bool {
        if self.layout == Layout::Machine { path.is_dir() } else { is_real_dir(path) }
    }

    fn finish_retirement(&self) -> io::Result<()> {
        for partial in self.retired_names()? {
            let Some(name) = partial.strip_suffix(PARTIAL) else { continue };
            let to = self.retired_dir().join(&partial);
            for path in self.live()? {
                move_into(&path, self.is_folder(&path), &to)?;
            }
            quorate_disk::sync(&to)?;
            quorate_disk::sync(&self.dir)?;
            let retired = self.at(to.clone()).describe();
            let summary = with_protocol_version(PROTOCOL_VERSION_OF_FILES, || encode(&retired));
            quorate_disk::replace(&to, SUMMARY, summary.as_bytes())?;
            fs::rename(&to, self.retired_dir().join(name))?;
            quorate_disk::sync(&self.retired_dir())?;
            tracing::warn!(to = %self.retired_dir().join(name).display(), "retired the data");
        }
        Ok(())
    }

    fn found(
        &self,
        founder: &Founder,
        founding: &Founding,
        log_segment_bytes: u64,
    ) -> io::Result<()> {
        // The live files are those of an empty process, or of an interrupted attempt.
        if !self.is_empty() && self.disk().cluster != founding.cluster {
            self.order_retirement(AppliedRevision::default())?;
            self.finish_retirement()?;
        }
        self.live()?.iter().try_for_each(|path| remove(path, self.is_folder(path)))?;
        if let Some((_, disk_id, node)) = founder.node {
            let settings = founding.settings.clone();
            let news = News { cluster: founding.cluster, node, settings, ..News::default() };
            offline::install(
                &self.node_dir(),
                (disk_id, node),
                &news,
                &self.staged(founding.cluster),
                log_segment_bytes,
            )?;
        }
        if let Some((_, disk_id)) = founder.server {
            let (file, _) = StateFile::open(&self.server_dir()).map_err(io::Error::other)?;
            file.save(&Record::founded(disk_id, founding)).map_err(io::Error::other)?;
        }
        tracing::info!(cluster = %founding.cluster, "founded the cluster");
        quorate_disk::sync(&self.dir)
    }
}

fn is_real_dir(path: &Path) -> bool {
    path.is_dir() && !path.is_symlink()
}

/// Moves a file or a folder into `dir`, also from another file system. A folder that is a mount point or a link stays
/// behind, empty. An interrupted move can be repeated.
fn move_into(path: &Path, is_folder: bool, dir: &Path) -> io::Result<()> {
    let to = dir.join(path.file_name().unwrap_or_default());
    let is_linked_folder = is_folder && path.is_symlink();
    if !is_linked_folder && fs::rename(path, &to).is_ok() {
        return Ok(());
    }
    if is_folder {
        quorate_disk::make(&to)?;
        entries(path)?.iter().try_for_each(|entry| move_into(entry, is_real_dir(entry), &to))?;
        quorate_disk::sync(&to)?;
    } else if path.is_symlink() {
        drop(fs::remove_file(&to));
        symlink(fs::read_link(path)?, &to)?;
    } else {
        fs::copy(path, &to)?;
        File::open(&to)?.sync_all()?;
    }
    quorate_disk::sync(dir)?;
    remove(path, is_folder)
}

/// Deletes a file or a folder. A folder that is a mount point or a link stays behind, empty.
fn remove(path: &Path, is_folder: bool) -> io::Result<()> {
    if !is_folder {
        return fs::remove_file(path);
    }
    entries(path)?.iter().try_for_each(|entry| remove(entry, is_real_dir(entry)))?;
    quorate_disk::sync(path)?;
    drop(fs::remove_dir(path));
    Ok(())
}

/// Lists a directory, without the folder that a file system keeps for itself.
fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths =
        fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| !path.ends_with("lost+found"));
    Ok(paths)
}
