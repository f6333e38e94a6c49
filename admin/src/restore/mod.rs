//! Writes a backup or an export to a cluster.
//!
//! * `source`: reads the keys of a file.
//! * `setup`: restores settings, revoked certificates, users and roles.

mod source;
mod setup;

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_client::router::command::{Command, Compare, Get, Operation, Put, Range, Txn};
use quorate_client::router::{ChangeOptions, ReadOptions, Refused, Router};
use quorate_client::{Error, Revision};
use quorate_protocol::jump;
use quorate_protocol::metrics::now_ms;
use quorate_protocol::time::Timestamp;
use quorate_transport::boxed;

use crate::backup::{BackupSetup, left_out};
use crate::{AdminError, ErrorKind, Progress, shards};
use setup::Setup;

pub use source::Source;

/// The size of a transaction of `restore`, in keys and approximate bytes.
pub const BATCH_KEYS: u64 = 500;
pub const BATCH_BYTES: usize = 512 << 10;

/// How long a raised limit may take to reach the coordinator, and the pause between two attempts until then.
pub const SETTINGS_DELAY: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Makes the revision of one cluster or shard [jump], beyond its own and beyond `old`. This drops its history.
pub async fn jump_past(
    shard: &Router,
    old: Revision,
    timeout: Duration,
    progress: &dyn Progress,
) -> Result<(), Error> {
    let own = shard.query(Txn::default(), ReadOptions::default().timeout(timeout)).await?;
    let old = old.max(own.result.revision);
    let revision = jump::by_clock(old, Timestamp(now_ms())).unwrap_or_else(|| {
        progress.message(&format!(
            "warning: the clock of this machine is wrong, or revision {old} is ahead of it; a second \
             recovery from the same data may repeat revisions"
        ));
        Revision(old.0.saturating_add(jump::REVISION_GAP))
    });
    let options = ChangeOptions::default().timeout(timeout);
    shard.command(Command::SkipTo { revision }, options).await.map(drop)
}

/// The destination and the options of a restore.
pub struct Restore<'a> {
    pub client: &'a Router,
    /// The time for each request.
    pub timeout: Duration,
    /// Whether the cluster may have keys already.
    pub merge: bool,
    /// Whether a merge also restores users and settings.
    pub all: bool,
    /// How many keys of the file an earlier attempt has written.
    pub skip: u64,
    /// Every write requires these conditions: the locks that the caller holds.
    pub fence: Vec<Compare>,
    pub progress: &'a dyn Progress,
}

impl Restore<'_> {
    /// Checks the whole file, and then writes it to the cluster. Messages call it `file`.
    #[boxed(?Send)]
    pub async fn run(&self, opened: &File, file: &Path) -> Result<(), AdminError> {
        let (mut checked, mut all) = (Source::new(opened, file)?, 0);
        while checked.next_key(file)?.is_some() {
            all += 1;
        }
        self.check_empty().await?;
        if let Source::Backup(reader) = &checked
            && !self.merge
        {
            match self.skip_past(reader.as_of().highest()).await {
                Err(Error::Refused(Refused::Denied(_))) => self.progress.message(
                    "warning: revisions will be lower than in the backup; only root may raise them",
                ),
                outcome => outcome?,
            }
        }
        let (done, found) = match checked {
            Source::Backup(reader) => {
                (format!("{all} keys as of {} are restored", reader.as_of()), reader.into_setup())
            }
            Source::Plain(_, expiring) => {
                (format!("{all} keys are imported{}", left_out(expiring)), BackupSetup::default())
            }
        };
        let has_setup = !found.settings.is_empty() || !found.access.is_empty();
        let wants_setup = has_setup && (self.all || !self.merge);
        let setup =
            wants_setup.then(|| Setup::new(self.client, found, self.timeout, self.progress));
        let resume = if wants_setup { "--merge --all" } else { "--merge" };
        let mut limits_hold = Instant::now();
        if let Some(setup) = &setup
            && setup.raise_limits().await
        {
            limits_hold = Instant::now() + SETTINGS_DELAY;
        }
        let write = async |puts, done| {
            let hint = format!("{done} keys are written; go on with {resume} --skip {done}");
            self.write_batch(puts, limits_hold, &hint).await
        };
        Source::new(opened, file)?
            .write_batches(file, self.skip, all, self.progress, write)
            .await?;
        self.progress.message(&done);
        match setup {
            Some(setup) => setup.finish().await.map_err(|error| {
                error.hint(format!(
                    "the keys are restored; for the rest, run it again with {resume} --skip {all}"
                ))
            })?,
            None if has_setup => {
                self.progress
                    .message("its users and settings are left out; --all restores those too");
            }
            None => {}
        }
        Ok(())
    }

    /// Refuses a cluster that has keys, unless this is a merge.
    pub async fn check_empty(&self) -> Result<(), AdminError> {
        let first = Get { limit: Some(1), keys_only: true, ..Get::of(Range::all()) };
        let options = ReadOptions::default().timeout(self.timeout);
        let found = self.client.query(Txn::of([Operation::Get(first)]), options).await?;
        if found.result.item().is_some() && !self.merge {
            return Err(AdminError::refused(
                "this cluster has keys already, so nothing was written\nadd --merge to overwrite those of \
                 the same name and keep the others, or use an empty store",
            ));
        }
        Ok(())
    }

    /// Makes every shard continue far above a revision of another cluster. A client that remembers one from there is told
    /// that it is compacted, and reads again.
    pub async fn skip_past(&self, old: Revision) -> Result<(), Error> {
        for (_, shard) in shards::each(self.client, self.timeout).await? {
            jump_past(&shard, old, self.timeout, self.progress).await?;
        }
        Ok(())
    }

    /// Writes keys in one transaction. A refusal before `limits_hold` is retried. `resume` says how to continue after an
    /// error.
    pub async fn write_batch(
        &self,
        puts: Vec<Put>,
        limits_hold: Instant,
        resume: &str,
    ) -> Result<(), AdminError> {
        let puts: Vec<_> = puts.into_iter().map(Operation::Put).collect();
        let txn = Txn { compares: self.fence.clone(), ..Txn::of(puts) };
        let options = ChangeOptions::default().timeout(self.timeout);
        let outcome = loop {
            match self.client.txn_with(txn.clone(), options.clone()).await {
                Err(Error::Refused(_)) if Instant::now() < limits_hold => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                outcome => break outcome,
            }
        };
        let committed = outcome.map_err(|error| AdminError::from(error).hint(resume))?;
        match committed.result.succeeded {
            true => Ok(()),
            false => Err(ErrorKind::LockLost.into()),
        }
    }
}
