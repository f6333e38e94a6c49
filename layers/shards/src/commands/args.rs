//! Arguments of `quorate shard`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use quorate_client::router::ShardId;

/// The end of `quorate shard --help`.
pub const EXAMPLES: &str = "Examples:
  quorate shard add 10.0.0.4,10.0.0.5,10.0.0.6
  quorate shard move 2 --prefix orders/
  quorate shard list

To try it on this machine: quorate up --shards 3";

#[derive(Debug, Subcommand)]
pub enum ShardCommand {
    /// Show each shard with its ranges, keys, bytes and load
    #[command(alias = "ls")]
    List,
    /// Add an empty cluster as a shard, or update the addresses of a shard
    ///
    /// First start the new cluster with `quorate serve`, with its own --cluster list and with
    /// certificates from the same certificate authority, and found it with `quorate init`. The shard
    /// owns no keys until you move some to it.
    #[command(after_help = "Example:\n  quorate shard add 10.0.0.4,10.0.0.5,10.0.0.6")]
    Add {
        /// The addresses of the shard's machines, as in its --cluster list
        #[arg(value_name = "ADDR,...", value_delimiter = ',', required = true)]
        addresses: Vec<String>,
        /// With 1: make the cluster the first shard, because that shard is permanently lost or has
        /// moved. Set --server to another shard. For any other lost shard, see `shard resume`
        #[arg(long, value_name = "1", value_parser = parse_id)]
        replaces: Option<ShardId>,
        /// Do not ask for confirmation
        #[arg(long, requires = "replaces")]
        yes: bool,
    },
    /// Move a range of keys to a shard, without downtime
    ///
    /// Keys that are later written in the range also go to that shard. Keys move in slices. Ctrl-C
    /// stops the move after the current slice, and repeating the command continues it.
    #[command(
        after_help = "Examples:\n  quorate shard move 2 --prefix orders/\n  quorate shard move 3 --from users/m --to users/t"
    )]
    Move {
        /// The target shard
        #[arg(value_parser = parse_id)]
        shard: ShardId,
        #[command(flatten)]
        keys: MovedKeys,
    },
    /// Stop moves after the current slice. Keys that have already moved stay on the new shard
    Cancel {
        /// Stop only the moves from or to this shard
        #[arg(value_parser = parse_id)]
        shard: Option<ShardId>,
    },
    /// Move all keys off a shard, and remove it from the shard map
    Remove {
        /// The number of the shard
        #[arg(value_parser = parse_id)]
        shard: ShardId,
        /// The shard that receives the keys [default: the shard with the most free space]
        #[arg(long, value_name = "SHARD", value_parser = parse_id)]
        into: Option<ShardId>,
    },
    /// Print the number of the shard that owns a key
    Of {
        /// The key; it need not exist
        key: String,
    },
    /// Make a shard available again after it has lost data
    ///
    /// After `quorate recover`, a shard may have lost the record of a move, so it refuses
    /// all requests for keys. This command assigns it the ranges that no other shard owns or has a
    /// newer copy of. It shows what the shard will lose and delete, and saves the deleted keys to a
    /// file. All other shards must answer, except those in --replaces.
    #[command(
        after_help = "Examples:\n  quorate shard resume 2\n  quorate shard resume 4 --replaces 2\n  quorate shard resume 4 --replaces 2,3"
    )]
    Resume {
        /// The number of the shard
        #[arg(value_parser = parse_id)]
        shard: ShardId,
        /// The shards that are permanently lost, with all their disks. They are removed from the
        /// shard map, and their keys are lost
        #[arg(long, value_name = "SHARD,...", value_parser = parse_id, value_delimiter = ',')]
        replaces: Vec<ShardId>,
        /// The file for the keys that the shard deletes, if there are any [default:
        /// quorate-shard-N-dropped-TIME.jsonl]
        #[arg(long, value_name = "FILE")]
        save: Option<PathBuf>,
        /// Also save and delete the shard's outdated copies of ranges that another shard has lost.
        /// Use this if you have a backup from after those ranges were moved
        #[arg(long)]
        drop_outdated: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct MovedKeys {
    /// Move the keys with this prefix
    #[arg(long, conflicts_with_all = ["from", "to"])]
    pub prefix: Option<String>,
    /// The first key of the range (inclusive)
    #[arg(long, value_name = "KEY")]
    pub from: Option<String>,
    /// The end of the range (exclusive)
    #[arg(long, value_name = "KEY")]
    pub to: Option<String>,
}

/// Parses the number of a shard.
pub fn parse_id(text: &str) -> Result<ShardId, &'static str> {
    let number = text.parse().ok().filter(|number| *number > 0);
    number.map(ShardId).ok_or("use the number of a shard, such as 2")
}
