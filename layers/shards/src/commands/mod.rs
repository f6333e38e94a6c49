//! `quorate shard`: see `docs/guides/shards.md`.
//!
//! These commands keep no state. They inspect the shards, refuse operations that would fail, and send orders that the
//! shards then carry out by themselves. Each command can therefore be interrupted and repeated.
//!
//! The submodules are:
//! * `args`: the command line.
//! * `list`, `add`, `moves`, `remove`, `resume`: the commands.
//! * `save`: saves the keys that `resume` deletes.
//! * `measure`: counts keys, bytes and requests.
//! * `shards`: finds the shards, and queries their coordinators.
//! * `ranges`: sets of ranges.

mod args;
mod list;
mod add;
mod remove;
mod resume;
mod succeed;
mod save;
mod moves;
mod measure;
mod shards;
mod ranges;

use quorate_transport::boxed;

use quorate_cli_io::args::{Format, OperatorArgs};
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{CommandOutput, print_data, print_message};
use resume::Resume;
use shards::Shards;

pub use add::{Entered, enter};
pub use args::{EXAMPLES, MovedKeys, ShardCommand, parse_id};

/// Runs a subcommand of `quorate shard`.
#[boxed(?Send)]
pub async fn run(
    command: ShardCommand,
    args: &OperatorArgs,
    format: Format,
) -> Result<Code, Failure> {
    let target = ClusterTarget::with_login(&args.connect)?;
    let open = || Shards::open(&target, args.timeout);
    let output: CommandOutput = match command {
        ShardCommand::List => list::list(&open().await?).await?,
        ShardCommand::Of { key } => list::of(&open().await?, &key.into()).await?,
        ShardCommand::Add { addresses, replaces: None, .. } => {
            add::add(&target, &addresses, args.timeout).await?
        }
        ShardCommand::Add { addresses, replaces: Some(gone), yes } => {
            add::replace_first(&target, &addresses, gone, yes, args.timeout).await?
        }
        ShardCommand::Move { shard, keys } => {
            let range = ranges::parse(keys)?;
            moves::move_command(&open().await?, &range, shard).await?
        }
        ShardCommand::Cancel { shard } => moves::cancel(&open().await?, shard).await?,
        ShardCommand::Remove { shard, into } => remove::remove(&open().await?, shard, into).await?,
        ShardCommand::Resume { shard, replaces, save, drop_outdated, yes } => {
            let timeout = args.timeout;
            Resume {
                target: &target,
                timeout,
                id: shard,
                gone: replaces,
                drops_outdated: drop_outdated,
            }
            .run(save, yes)
            .await?
        }
    };
    if let Some(data) = output.for_command(format) {
        print_data(data)?;
    }
    if format == Format::Text && !output.note.is_empty() {
        print_message(&output.note);
    }
    Ok(output.code)
}
