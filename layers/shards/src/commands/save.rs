//! Saves the keys that `shard resume` would otherwise destroy, in the format of `quorate export`.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_admin::backup::AsOf;
use quorate_admin::json::item_json;
use quorate_client::router::command::{Item, Range};
use quorate_client::router::{Level, ShardId};
use quorate_client::{Error, Revision};
use quorate_protocol::rpc::shard_recovery::{NextStep, RecoveryQuery, RecoveryReply, ShardStatus};
use quorate_protocol::shard::is_of_each_shard;
use quorate_transport::dial::stub::within;

use super::ranges;
use super::shards::Shard;
use quorate_cli_io::data::backup_file::BackupFile;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::print_message;

/// A file that is created only when its first key arrives.
struct KeyFile<'a> {
    path: &'a Path,
    file: Option<BackupFile<'a>>,
    keys: u64,
}

impl<'a> KeyFile<'a> {
    fn new(path: &'a Path) -> Self {
        Self { path, file: None, keys: 0 }
    }

    fn write(&mut self, items: &[Item]) -> Result<(), Failure> {
        let mut lines = String::new();
        for item in items.iter().filter(|item| !is_of_each_shard(&item.key)) {
            self.keys += 1;
            let _ = writeln!(lines, "{}", item_json(item, Some(&item.value)));
        }
        if lines.is_empty() {
            return Ok(());
        }
        let file = match &mut self.file {
            Some(file) => file,
            None => self.file.insert(BackupFile::create(self.path, false)?),
        };
        file.write(lines.as_bytes(), self.keys)
    }

    /// Returns the path if the file was created.
    fn finish(self, what: &str, revision: Revision) -> Result<Option<PathBuf>, Failure> {
        let Some(file) = self.file else { return Ok(None) };
        print_message(&format!("saving {what} to {}", self.path.display()));
        file.finish(self.keys, &AsOf::Revision(revision), 0)?;
        Ok(Some(self.path.to_owned()))
    }
}

fn file_name(shard: ShardId, what: &str) -> PathBuf {
    let time = jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ");
    format!("quorate-shard-{}-{what}-{time}.jsonl", shard.0).into()
}

async fn ask(
    shard: &Shard,
    query: RecoveryQuery,
    timeout: Duration,
) -> Result<RecoveryReply, Error> {
    let reply =
        shard.client.calls(Level::Linearizable).shard_recovery(within(timeout), query).await?;
    reply.map_err(Error::Refused)
}

fn mismatch() -> Failure {
    Failure::unavailable("the response does not match the request")
}

/// Saves all keys of a suspended shard that are outside the ranges in `kept`.
pub(super) async fn dropped(
    (shard, status): (&Shard, &ShardStatus),
    kept: &[Range],
    path: Option<PathBuf>,
    timeout: Duration,
) -> Result<Option<PathBuf>, Failure> {
    let mut left = ranges::without(&Range::all(), kept);
    if !status.is_suspended {
        return Ok(None);
    }
    let path = path.unwrap_or_else(|| file_name(shard.id, "dropped"));
    let mut file = KeyFile::new(&path);
    left.reverse();
    while let Some(range) = left.pop() {
        let query = RecoveryQuery::Held(range.clone());
        let RecoveryReply::Held(page) = ask(shard, query, timeout).await? else {
            return Err(mismatch());
        };
        left.extend(page.next.map(|next| range.remaining(next, false)));
        file.write(&page.items)?;
    }
    file.finish(&format!("the keys that {} deletes", shard.id), status.revision)
}

/// Saves the slice that a shard has handed over to a lost shard. The source discards it once the target has left the
/// map.
pub(super) async fn in_transit(
    source: &Shard,
    timeout: Duration,
) -> Result<Option<PathBuf>, Failure> {
    let RecoveryReply::Next(next) = ask(source, RecoveryQuery::Plan, timeout).await? else {
        return Err(mismatch());
    };
    let NextStep::Deliver(slice) = next else { return Ok(None) };
    let path = file_name(source.id, "in-transit");
    let mut file = KeyFile::new(&path);
    file.write(&slice.items)?;
    file.finish(&format!("the keys that were on their way to {}", slice.to), slice.revision)
}
