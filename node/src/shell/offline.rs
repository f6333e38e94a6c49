//! Reads the state from the files of a node or an observer without changing them, and creates the files of a founder.
//!
//! The files may be on another machine, and may be in use. A read then fails if a file is replaced meanwhile.

use std::fs::{self, File};
use std::io::{self, Read, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::command::STATE_MACHINE_VERSION;
use quorate_protocol::ids::{ClusterId, DiskId, NodeId};
use quorate_protocol::rpc::recovery::{CHUNK_BYTES, Disk, FileList, StateSummary};
use quorate_protocol::rpc::source::News;
use quorate_protocol::settings::{REVOKED_MAX, Settings};
use quorate_store::Store;
use quorate_transport::sync::Mutex;

use super::directory::{DataDirectory, NEWS, NODE, OBSERVER, REVOKED, decode_news};
use super::identity::{is_of_other_format, parse};
use super::open;
use crate::checkpoint::{self, Writer};
use crate::log::error::OpenError;
use crate::log::files::{Files, LogFile};
use crate::log::recover::owner_of_segment;

/// The start of the names of the log's files.
const LOG: &str = "log/";

/// The files of a data directory.
pub trait DataFiles: Send + Sync {
    fn list(&self) -> io::Result<FileList>;

    /// Reads [`CHUNK_BYTES`], or less at the end of the file.
    fn read(&self, file: &str, offset: u64) -> io::Result<Bytes>;
}

/// A data directory on this machine.
#[derive(Debug)]
pub struct LocalFiles(pub PathBuf);

impl DataFiles for LocalFiles {
    fn list(&self) -> io::Result<FileList> {
        let mut names =
            [NODE.file, OBSERVER.file, NEWS, REVOKED, checkpoint::NAME].map(String::from).to_vec();
        if self.0.join(LOG).is_dir() {
            for entry in fs::read_dir(self.0.join(LOG))? {
                names.extend(entry?.file_name().to_str().map(|name| format!("{LOG}{name}")));
            }
        }
        let mut files = Vec::new();
        for name in names {
            match self.0.join(&name).metadata() {
                Ok(found) => files.extend(found.is_file().then_some((name, found.len()))),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(FileList(files))
    }

    fn read(&self, file: &str, offset: u64) -> io::Result<Bytes> {
        let name = file.strip_prefix(LOG).unwrap_or(file);
        if name.contains('/') || name.starts_with('.') {
            return Err(io::ErrorKind::NotFound.into());
        }
        let mut opened = File::open(self.0.join(file))?;
        opened.seek(SeekFrom::Start(offset))?;
        let mut bytes = Vec::new();
        opened.take(CHUNK_BYTES as u64).read_to_end(&mut bytes)?;
        Ok(bytes.into())
    }
}

/// The state in a data directory, with every entry of its log.
#[derive(Debug)]
pub struct SavedState {
    pub store: Store,
    pub summary: StateSummary,
    pub settings: Option<Settings>,
    /// Why a file is unusable, if the other files have made up for it.
    pub damage: Option<String>,
}

/// Returns the disk of the node or the observer in this directory, or `None` if its identity cannot be read.
#[must_use]
pub fn disk_in(dir: &Path) -> Option<Disk> {
    let texts = [NODE.file, OBSERVER.file].map(|file| fs::read_to_string(dir.join(file)));
    disk_of(&texts.into_iter().find_map(Result::ok)?).ok()
}

fn disk_of(identity: &str) -> Result<Disk, String> {
    let (id, registered) = parse(identity)?;
    Ok(Disk { cluster: registered.map(|(cluster, _)| cluster).unwrap_or_default(), id })
}

/// Reads the state. Returns `None` if the directory has never belonged to a cluster.
///
/// # Errors
/// Fails with a sentence for the operator if the files cannot be read, or hold no usable state.
pub fn read(files: Arc<dyn DataFiles>) -> Result<Option<SavedState>, String> {
    let list = files.list().map_err(|error| error.to_string())?;
    let files = Reader(Arc::new(ReaderInner { files, list, last: Mutex::default() }));
    let identity = [NODE.file, OBSERVER.file].into_iter().find(|it| files.file(it).is_some());
    let is_node = identity != Some(OBSERVER.file);
    let text =
        String::from_utf8_lossy(&files.contents(identity.unwrap_or(NODE.file))?).into_owned();
    let (disk, identity_damage) = match disk_of(&text) {
        Ok(disk) => (disk, None),
        Err(_) if identity.is_none() && files.file(NEWS).is_none() => return Ok(None),
        Err(why) => {
            let why = format!("the identity file is unusable: {why}");
            let disk = files.disk_by_other_files().filter(|_| !is_of_other_format(&text));
            (disk.ok_or(&why)?, Some(why))
        }
    };
    if disk.cluster == ClusterId::default() {
        return Ok(None);
    }
    let loaded = files.file(checkpoint::NAME).map(|file| checkpoint::load_from(file, disk.id));
    // Without the checkpoint, the log may still have all entries.
    let (mut store, damage) = match loaded.transpose() {
        Ok(store) => (store.unwrap_or_default(), None),
        Err(OpenError::Damaged(why)) if is_node => (Store::new(), Some(why)),
        Err(error) => return Err(error.to_string()),
    };
    let committed = store.revision();
    checkpoint::check_version(store.state_machine_version(), STATE_MACHINE_VERSION)?;
    let is_intact =
        !is_node || checkpoint::replay(&mut store, files.clone(), disk.id, STATE_MACHINE_VERSION)?;
    if let Some(why) = damage.clone().filter(|_| !is_intact) {
        return Err(why);
    }
    let mut settings = decode_news(&files.contents(NEWS)?).map(|it| it.settings);
    let news_damage = (settings.is_none() && files.file(NEWS).is_some())
        .then(|| format!("the file `{NEWS}` with the settings is damaged"));
    // A node saves a revocation at once, and the other settings later.
    for serial in String::from_utf8_lossy(&files.contents(REVOKED)?).lines().flat_map(str::parse) {
        let revoked = &mut settings.get_or_insert_default().revoked;
        if !revoked.contains(&serial) && revoked.len() < REVOKED_MAX {
            revoked.push(serial);
        }
    }
    let summary = StateSummary { committed, is_intact, ..store.summary(disk.cluster) };
    Ok(Some(SavedState {
        store,
        summary,
        settings,
        damage: damage.or(identity_damage).or(news_damage),
    }))
}

/// Creates the directory of a node that has the state in the file `snapshot`, and is a member of the first view.
///
/// # Errors
/// Fails if the directory cannot be written.
pub fn install(
    dir: &Path,
    (disk_id, node): (DiskId, NodeId),
    news: &News,
    snapshot: &Path,
    segment_bytes: u64,
) -> io::Result<()> {
    let directory = DataDirectory::open(NODE, dir, disk_id).map_err(io::Error::other)?;
    let mut writer = Writer::begin(dir, disk_id)?;
    let mut from = File::open(snapshot)?;
    let mut chunk = Vec::new();
    while (&mut from).take(CHUNK_BYTES as u64).read_to_end(&mut chunk)? > 0 {
        writer.write_copied(&chunk)?;
        chunk.clear();
    }
    drop(writer.end()?);
    // Opening creates a log that starts after the checkpoint. A node with an id must have a log.
    let opened = open::open(directory, segment_bytes).map_err(io::Error::other)?;
    let mut directory = opened.directory;
    directory.save_news(news).map_err(io::Error::other)?;
    directory.identify(news.cluster, node).map_err(io::Error::other)
}

/// Reads files through a cache of one chunk.
#[derive(Clone)]
struct Reader(Arc<ReaderInner>);

struct ReaderInner {
    files: Arc<dyn DataFiles>,
    list: FileList,
    /// The file, the offset and the bytes of the last chunk.
    last: Mutex<(String, u64, Bytes)>,
}

struct OpenFile {
    reader: Reader,
    name: String,
    bytes: u64,
    /// The offset of the next sequential read.
    offset: u64,
}

impl Reader {
    /// Reads a small file. A missing one is empty.
    fn contents(&self, name: &str) -> Result<Vec<u8>, String> {
        let mut bytes = Vec::new();
        let read = self.file(name).map(|mut it| it.read_to_end(&mut bytes)).transpose();
        read.map(|_| bytes).map_err(|error| error.to_string())
    }

    /// Finds the disk without the identity file. The news name the cluster, and each segment and checkpoint its disk.
    fn disk_by_other_files(&self) -> Option<Disk> {
        let cluster = decode_news(&self.contents(NEWS).ok()?)?.cluster;
        let id = self.0.list.0.iter().find_map(|(name, _)| {
            let start = self.0.files.read(name, 0).ok()?;
            owner_of_segment(&start).or_else(|| checkpoint::owner_of(&start))
        })?;
        Some(Disk { cluster, id })
    }

    fn file(&self, name: &str) -> Option<OpenFile> {
        let (name, bytes) = self.0.list.0.iter().find(|(known, _)| known == name)?.clone();
        Some(OpenFile { reader: self.clone(), name, bytes, offset: 0 })
    }
}

impl OpenFile {
    fn read_some(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let ReaderInner { files, last, .. } = &*self.reader.0;
        let mut last = last.lock();
        let start = offset - offset % CHUNK_BYTES as u64;
        if last.0 != self.name || last.1 != start {
            *last = (self.name.clone(), start, files.read(&self.name, start)?);
        }
        last.2.get((offset - start) as usize..).unwrap_or_default().read(buffer)
    }
}

impl Read for OpenFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.read_some(self.offset, buffer)?;
        self.offset += read as u64;
        Ok(read)
    }
}

fn read_only<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl LogFile for OpenFile {
    fn bytes(&self) -> io::Result<u64> {
        Ok(self.bytes)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut from = Self {
            reader: self.reader.clone(),
            name: self.name.clone(),
            bytes: self.bytes,
            offset,
        };
        from.read_exact(buffer)
    }

    fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
        read_only()
    }

    fn sync(&self) -> io::Result<()> {
        read_only()
    }
}

impl Files for Reader {
    type File = OpenFile;

    fn place(&self) -> String {
        "the log".to_owned()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self
            .0
            .list
            .0
            .iter()
            .filter_map(|(name, _)| name.strip_prefix(LOG))
            .map(String::from)
            .collect())
    }

    fn open(&self, name: &str) -> io::Result<OpenFile> {
        self.file(&format!("{LOG}{name}")).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn create(&self, _: &str, _: u64) -> io::Result<OpenFile> {
        read_only()
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        read_only()
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        read_only()
    }

    fn sync_names(&self) -> io::Result<()> {
        read_only()
    }
}
