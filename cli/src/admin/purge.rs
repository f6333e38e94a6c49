//! `quorate purge`: drops the history, and waits until every node has rewritten its files.

use std::time::{Duration, Instant};

use quorate_admin::Operator;
use quorate_cli_io::connect::{ClusterTarget, STATUS_TIMEOUT};
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{confirm, print_message, progress};
use quorate_client::router::command::{Answer, Command, CommandError, CursorError, Purge};
use quorate_client::router::{ChangeOptions, Router};
use quorate_client::{Error, Revision};
use quorate_protocol::ids::NodeId;
use tokio::time::sleep;

use crate::args;

/// The time for watchers to receive the changes that are about to be dropped.
const WATCHERS_DELAY: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

const OUT_OF_REACH: &str = "a purge does not reach current values, backups, the archive, exports, sinks, snapshots of disks, or \
    files that were set aside in a data directory; an observer rewrites its files when it has caught up. \
    Treat a secret as leaked, and replace it";

pub(crate) async fn purge(args: &args::Purge) -> Result<Code, Failure> {
    let timeout = args.operator.timeout;
    let client = ClusterTarget::with_login(&args.operator.connect)?.connect(timeout).await?;
    confirm(
        args.yes,
        "Drop the history of all keys? `history`, `undo` and `--at` cannot reach it afterwards.",
    )?;
    let mut shards: Vec<_> = client.shards(timeout).await?.into_iter().map(|it| it.1).collect();
    if shards.is_empty() {
        shards.push(client);
    }
    let mut unfinished = Vec::new();
    for shard in &shards {
        let revision = drop_history(shard, args).await?;
        unfinished.extend(wait_for_nodes(shard, revision, args.wait).await);
    }
    print_message(OUT_OF_REACH);
    if unfinished.is_empty() {
        print_message("dropped the history; every node has rewritten its files");
        return Ok(Code::Done);
    }
    Err(Failure::new(
        Code::Degraded,
        format!(
            "the history was dropped, but old values may remain on {}; each node rewrites its files \
             when it has caught up, and another `quorate purge` then succeeds. With an archive, its \
             --wait must exceed the machines' --archive-interval",
            unfinished.join(", ")
        ),
    ))
}

/// Returns the revision of the purge.
async fn drop_history(shard: &Router, args: &args::Purge) -> Result<Revision, Failure> {
    let run = async |step| {
        let options = ChangeOptions::default().timeout(args.operator.timeout);
        match shard.command(Command::Purge(step), options).await?.1 {
            Answer::Txn(result) => Ok(result.revision),
            other => Err(Error::Unavailable { why: format!("unexpected response: {other:?}") }),
        }
    };
    let deadline = Instant::now() + args.wait;
    let through = run(Purge::Begin).await?;
    loop {
        sleep(WATCHERS_DELAY).await;
        let is_late = Instant::now() >= deadline;
        let outcome = run(Purge::Finish { through, force: args.force && is_late }).await;
        let Err(Error::Failed(CommandError::Cursor(name, CursorError::Behind))) = outcome else {
            progress("");
            return Ok(outcome?);
        };
        progress(&format!("waiting for the reader of the cursor {name}"));
        if is_late {
            progress("");
            return Err(Failure::refused(format!(
                "the purge is incomplete, because the cursor {name} still needs the history; start its \
                 reader, and try again. With --force, that reader loses the changes that it has not read"
            )));
        }
    }
}

/// Returns the nodes that have not rewritten their files, because they are down or need longer.
async fn wait_for_nodes(shard: &Router, revision: Revision, wait: Duration) -> Vec<String> {
    let deadline = Instant::now() + wait;
    loop {
        let mut nodes = Operator::new(shard).status(STATUS_TIMEOUT).await.nodes;
        let has_found_any = !nodes.is_empty();
        nodes.retain(|it| !it.node.is_some_and(NodeId::is_observer));
        nodes.retain(|it| !it.status.as_ref().is_ok_and(|status| status.purged >= revision));
        let names: Vec<_> =
            nodes.iter().map(|it| format!("{} at {}", it.name(), it.address)).collect();
        let is_working = nodes.iter().any(|it| it.status.is_ok());
        if !is_working || Instant::now() >= deadline {
            progress("");
            return if has_found_any { names } else { vec!["every node".to_owned()] };
        }
        progress(&format!("rewriting the files of {}", names.join(", ")));
        sleep(POLL_INTERVAL).await;
    }
}
