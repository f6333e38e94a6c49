//! Arguments of `quorate shard`.

use clap::{Args, Subcommand, ValueEnum};
use quorate_client::router::ShardId;

/// The end of `quorate shard --help`.
pub const EXAMPLES: &str = "Examples:
  quorate shard add 10.0.0.4,10.0.0.5,10.0.0.6
  quorate shard move 2 --prefix orders/
  quorate shard list
  quorate shard balance

To try it on this machine: quorate up --shards 3";

#[derive(Debug, Subcommand)]
pub enum ShardCommand {
    /// Show each shard with its ranges, keys, bytes and load
    #[command(alias = "ls")]
    List,
    /// Make an empty cluster a shard, or update the addresses of a shard
    ///
    /// First start it with `quorate serve`, with a --cluster list of its own and certificates of the same authority. It
    /// owns no keys until you move some there.
    #[command(after_help = "Example:\n  quorate shard add 10.0.0.4,10.0.0.5,10.0.0.6")]
    Add {
        /// Its machines, as in its --cluster list
        #[arg(value_name = "ADDR,...", value_delimiter = ',', required = true)]
        addresses: Vec<String>,
    },
    /// Move a range of keys to a shard, while they are in use
    ///
    /// Keys that are written in the range later go there too. Ctrl-C stops the move after the slice under way, and the
    /// same command continues it.
    #[command(
        after_help = "Examples:\n  quorate shard move 2 --prefix orders/\n  quorate shard move 3 --from users/m --to users/t"
    )]
    Move {
        /// The shard that gets them
        #[arg(value_parser = parse_id)]
        shard: ShardId,
        #[command(flatten)]
        keys: MovedKeys,
    },
    /// Stop moves after the slice under way. What has moved stays where it is
    Cancel {
        /// Only the moves from or to this shard
        #[arg(value_parser = parse_id)]
        shard: Option<ShardId>,
    },
    /// Print the moves that would even out the shards, and carry them out if you agree
    #[command(
        after_help = "Examples:\n  quorate shard balance\n  quorate shard balance --by load --yes"
    )]
    Balance {
        /// What to even out
        #[arg(long, env = "QUORATE_BY", value_name = "WHAT", default_value = "size")]
        by: Measure,
        /// Carry out the plan without asking
        #[arg(long)]
        yes: bool,
    },
    /// Move all keys off a shard, and take it out of the map
    Remove {
        /// Its number
        #[arg(value_parser = parse_id)]
        shard: ShardId,
        /// The shard that gets its keys [default: the one with the most room]
        #[arg(long, value_name = "SHARD", value_parser = parse_id)]
        into: Option<ShardId>,
    },
    /// Print the number of the shard that owns a key
    Of {
        /// The key; it need not exist
        key: String,
    },
    /// Let a shard serve again after it has lost data
    ///
    /// After `abandon-data` or `rebuild`, a shard may have forgotten a move, so it serves no key. This gives it the
    /// ranges that no other shard owns. All other shards must answer.
    #[command(
        after_help = "Examples:\n  quorate shard resume 2\n  quorate shard resume 4 --replaces 2"
    )]
    Resume {
        /// Its number
        #[arg(value_parser = parse_id)]
        shard: ShardId,
        /// A shard that is gone for good, with all its disks. It leaves the map, and its keys are lost
        #[arg(long, value_name = "SHARD", value_parser = parse_id)]
        replaces: Option<ShardId>,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct MovedKeys {
    /// The keys with this prefix
    #[arg(long, conflicts_with_all = ["from", "to"])]
    pub prefix: Option<String>,
    /// The keys from this one on
    #[arg(long, value_name = "KEY")]
    pub from: Option<String>,
    /// The keys before this one
    #[arg(long, value_name = "KEY")]
    pub to: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Measure {
    /// The memory that the keys take
    Size,
    /// Requests per second, assuming that all keys of a shard get as many
    Load,
}

/// Parses the number of a shard.
pub fn parse_id(text: &str) -> Result<ShardId, &'static str> {
    let number = text.parse().ok().filter(|number| *number > 0);
    number.map(ShardId).ok_or("write the number of a shard, such as 2")
}
