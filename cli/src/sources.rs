//! Reads a state from any place that holds one: a machine, its retired data, a data directory, or a backup.
//! `archive` reads an archive.

use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_admin::backup::{AsOf, BackupReader, SavedKey, list_missing};
use quorate_admin::import::bad_backup;
use quorate_cli_io::address::server_address;
use quorate_cli_io::args::ConnectArgs;
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::data::backup_file::open;
use quorate_cli_io::data::time;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::{print_message, progress};
use quorate_node::checkpoint::check_version;
use quorate_node::shell::offline::{self, DataFiles, LocalFiles, SavedState};
use quorate_protocol::command::STATE_MACHINE_VERSION;
use quorate_protocol::lineage::SavedPosition;
use quorate_protocol::rpc::recovery::{FileList, MachineSurvey, StateSummary};
use quorate_protocol::time::Timestamp;
use quorate_protocol::units::size;
use quorate_store::Store;
use quorate_transport::dial::keeper::{KeeperClient, keeper_at};
use quorate_transport::dial::stub::{RpcError, unwrap_error, within};
use quorate_transport::{CallError, ConnectError, Credentials};
use serde::Serialize;
use tokio::runtime::Handle;

/// The timeout of a call to a keeper. A survey waits for machines that are silent.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of attempts to read files that a running node may replace meanwhile.
const READ_ATTEMPTS: u32 = 3;

/// The time that an observer has to save its state.
const SAVE_TIMEOUT: Duration = Duration::from_secs(300);
const SAVE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Separates an address from the name of retired data.
pub(crate) const RETIRED: &str = "/retired/";

/// The files of a node or an observer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    Remote { address: String, data: String, is_observer: bool },
    Directory(PathBuf),
}

/// A source in the output of `--json`.
#[derive(Serialize)]
pub(crate) struct SourceJson<'a> {
    source: &'a str,
    cluster: String,
    keys: u64,
    revision: u64,
    last_write_ms: Option<u64>,
    intact: bool,
}

impl<'a> SourceJson<'a> {
    pub(crate) fn of(source: &'a str, state: &StateSummary) -> Self {
        Self {
            source,
            cluster: state.end.cluster.to_string(),
            keys: state.keys,
            revision: state.end.revision.0,
            last_write_ms: state.last_write.map(|time| time.0),
            intact: state.is_intact,
        }
    }
}

/// Returns the result of a call to a keeper, or the reason why there is none.
pub(crate) fn answer<T>(outcome: Result<Result<T, String>, RpcError>) -> Result<T, String> {
    outcome.map_err(|error| unwrap_error::<CallError>(error).to_string())?
}

pub(crate) async fn survey(
    address: &str,
    credentials: &Credentials,
) -> Result<MachineSurvey, String> {
    let ask = async |reads_observer| {
        let keeper = keeper_at(address, &Credentials { reads_observer, ..credentials.clone() });
        keeper.survey(within(CALL_TIMEOUT)).await.map_err(unwrap_error::<CallError>)
    };
    match ask(false).await {
        // With the certificate of an observer, a process cannot claim any other role.
        Err(CallError::Rejected(ConnectError::NotServed { .. })) => {
            let found = ask(true).await.map_err(|error| error.to_string())??;
            Ok(MachineSurvey { server: None, node: None, ..*found })
        }
        found => Ok(*found.map_err(|error| error.to_string())??),
    }
}

pub(crate) fn is_observer(survey: &MachineSurvey) -> bool {
    survey.server.is_none() && survey.node.is_none()
}

/// Returns whether this argument names a backup, and not the files of a machine.
pub(crate) fn is_backup(name: &str) -> bool {
    name == "-" || Path::new(name).metadata().is_ok_and(|it| !it.is_dir())
}

/// Reads the files of the node or the observer that an argument names.
pub(crate) async fn read_named(name: &str, connect: &ConnectArgs) -> Result<SavedState, Failure> {
    if is_backup(name) {
        return Err(Failure::usage(format!(
            "{name} is a file; name a data directory or an address"
        )));
    }
    let credentials = ClusterTarget::with_login(connect)?.credentials;
    Place::named(name, &credentials).await?.expect_state(name, &credentials).await
}

impl Place {
    /// Parses a directory, `ADDRESS` or `ADDRESS/retired/NAME`.
    pub(crate) async fn named(name: &str, credentials: &Credentials) -> Result<Self, Failure> {
        let path = Path::new(name);
        if path.is_dir() {
            quorate_node::shell::check_release(path).map_err(Failure::refused)?;
            let of_machine = Some(path.join("node")).filter(|it| it.is_dir());
            return Ok(Self::Directory(of_machine.unwrap_or_else(|| path.to_owned())));
        }
        let missing = |why: String| {
            Failure::usage(format!(
                "{name} is no file or directory, and no machine that answers: {why}"
            ))
        };
        let (address, retired) =
            name.split_once(RETIRED).map_or((name, None), |(at, data)| (at, Some(data)));
        let address = server_address(address).map_err(|why| missing(why.to_string()))?;
        let found = survey(&address, credentials).await.map_err(missing)?;
        let data = retired.map_or_else(|| found.disk.name(), str::to_owned);
        Ok(Self::Remote { address, data, is_observer: is_observer(&found) })
    }

    /// Reads the state. Returns `None` if the files have never belonged to a cluster.
    ///
    /// A running observer saves its state only now and then. This waits until its files have all that it has applied.
    pub(crate) async fn read(
        &self,
        credentials: &Credentials,
    ) -> Result<Option<SavedState>, String> {
        let Self::Remote { address, data, is_observer: true } = self else {
            return self.read_files(credentials).await;
        };
        let running = survey(address, credentials).await?;
        let applied = (running.disk.name() == *data).then_some(running.applied.revision);
        let deadline = Instant::now() + SAVE_TIMEOUT;
        loop {
            let saved = self.read_files(credentials).await?;
            let Some(revision) = saved.as_ref().map(|it| it.summary.end.revision) else {
                return Ok(None);
            };
            match applied.filter(|applied| *applied > revision) {
                None => return Ok(saved),
                Some(applied) if Instant::now() >= deadline => {
                    print_message(&format!(
                        "warning: {address} has revision {applied} in memory, but has saved only revision {revision}"
                    ));
                    return Ok(saved);
                }
                Some(_) => progress(&format!("waiting for {address} to save its state")),
            }
            tokio::time::sleep(SAVE_POLL_INTERVAL).await;
        }
    }

    async fn read_files(&self, credentials: &Credentials) -> Result<Option<SavedState>, String> {
        let files: Arc<dyn DataFiles> = match self.clone() {
            Self::Directory(dir) => Arc::new(LocalFiles(dir)),
            Self::Remote { address, data, is_observer } => {
                let credentials =
                    Credentials { reads_observer: is_observer, ..credentials.clone() };
                let keeper = keeper_at(&address, &credentials);
                Arc::new(RemoteFiles { keeper, address, data, runtime: Handle::current() })
            }
        };
        let reading = tokio::task::spawn_blocking(move || {
            let mut attempts = (1..READ_ATTEMPTS).map(|_| offline::read(Arc::clone(&files)));
            attempts.find(Result::is_ok).unwrap_or_else(|| offline::read(Arc::clone(&files)))
        });
        let read = reading.await.map_err(|error| error.to_string());
        progress("");
        read?
    }

    pub(crate) async fn expect_state(
        &self,
        name: &str,
        credentials: &Credentials,
    ) -> Result<SavedState, Failure> {
        let read = self.read(credentials).await;
        read.map_err(|why| Failure::refused(format!("cannot read {name}: {why}")))?.ok_or_else(|| {
            Failure::refused(format!("{name} has no data of a cluster"))
                .hint("`quorate recover --dry-run` lists the data of the machines, including retired data")
        })
    }
}

/// Files on another machine. The methods block, so they must run outside the runtime's own thread.
struct RemoteFiles {
    keeper: KeeperClient,
    address: String,
    data: String,
    runtime: Handle,
}

impl DataFiles for RemoteFiles {
    fn list(&self) -> io::Result<FileList> {
        let call = self.keeper.list(within(CALL_TIMEOUT), self.data.clone());
        answer(self.runtime.block_on(call)).map_err(io::Error::other)
    }

    fn read(&self, file: &str, offset: u64) -> io::Result<Bytes> {
        progress(&format!("reading {file} at {}: {}", self.address, size(offset)));
        let call =
            self.keeper.read(within(CALL_TIMEOUT), self.data.clone(), file.to_owned(), offset);
        answer(self.runtime.block_on(call)).map_err(io::Error::other)
    }
}

/// Reads a whole backup as the state of a cluster. Of several shards, it keeps only the users and the settings, and only
/// if `all_shards_lost`. Also returns when the backup was made.
pub(crate) fn read_backup(
    name: &str,
    all_shards_lost: bool,
) -> Result<(SavedState, Option<Timestamp>), Failure> {
    let (opened, file) = open(Path::new(name))?;
    let mut reader = BackupReader::new(BufReader::new(&opened));
    io::Seek::rewind(&mut &opened).map_err(Failure::cannot("read the backup"))?;
    let mut store = Store::new();
    let mut has_users = false;
    while let Some(SavedKey { item, lease_ttl }) =
        reader.next_key().map_err(|why| bad_backup(file, &why))?
    {
        has_users |= item.key.is_system();
        if item.key.is_system() || matches!(reader.as_of(), AsOf::Revision(_)) {
            store.insert_saved(item, lease_ttl);
        }
    }
    check_version(store.state_machine_version(), STATE_MACHINE_VERSION)
        .map_err(Failure::refused)?;
    let shown = file.display();
    let refused = |why: String| {
        Failure::refused(format!("{shown} {why}, so it cannot become a cluster")).hint(
            "use a complete backup that root has made, or load its keys with `quorate import`",
        )
    };
    if !reader.missing().is_empty() {
        return Err(refused(format!("lacks the keys {}", list_missing(reader.missing()))));
    }
    if !has_users && reader.settings().is_none() {
        return Err(refused("has no users and no settings".to_owned()));
    }
    if matches!(reader.as_of(), AsOf::Shards(_)) {
        if !all_shards_lost {
            return Err(Failure::refused(format!(
                "nothing was changed: {shown} is a backup of several shards, and a cluster made from it would answer \
                 for the keys of all of them"
            ))
            .hint(
                "to repair one shard, see docs/runbooks/shard-lost.md. Only if no other shard will run again, or in a \
                 test, add --all-shards-lost",
            ));
        }
        print_message(&format!(
            "{shown} is a backup of several shards, so the new cluster starts WITHOUT its keys. Add the other \
             shards afterwards, and run `quorate import {shown}`."
        ));
    }
    let saved_at = Some(reader.provenance().time).filter(|it| it.0 > 0);
    if let Some(at) = saved_at {
        print_message(&format!("{shown} was made at {}", time::local(at)));
    }
    let revision = reader.as_of().highest();
    let end = SavedPosition {
        cluster: reader.provenance().cluster,
        revision,
        ..SavedPosition::default()
    };
    let summary = StateSummary {
        end,
        committed: revision,
        has_writes: true,
        last_write: None,
        ..store.summary(end.cluster)
    };
    Ok((SavedState { store, summary, settings: reader.settings(), damage: None }, saved_at))
}
