//! Compares two `quorate` programs through their etcd port, and optionally etcd itself.
//!
//! Each program runs as a cluster of three. The clusters are put under load in short, alternating turns, because the
//! speed of a virtual machine varies. Connections are distributed over the three endpoints round-robin.
//!
//! * `cluster`: a program and its cluster; `watches`: many watches on it.
//! * `turns`: the rows that are measured in turns; `kubernetes`: the load of one of them; `idle`: the row with idle watches.
//! * `floor`, `large`, `disks`: the rows with an empty service, with many keys, and with slow disks.
//! * `table`: the figures, and their ratios.

mod cluster;
mod watches;
mod kubernetes;
mod turns;
mod idle;
pub(crate) mod floor;
mod large;
mod disks;
mod table;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::builder::PossibleValuesParser;
use clap::{Args, value_parser};

use self::cluster::Program;
use self::table::Table;
use self::turns::Row;
use crate::load::Times;
use crate::machine::Machine;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The `quorate` program to compare with
    #[arg(long)]
    before: PathBuf,
    /// The `quorate` program to evaluate
    #[arg(long)]
    after: PathBuf,
    /// The `etcd` program, for a third column
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// The directory for the clusters' data; must be on a disk
    #[arg(long)]
    scratch: PathBuf,
    /// The number of turns that each cluster gets in each row
    #[arg(long, default_value_t = 6, value_parser = value_parser!(u32).range(1..=50))]
    rounds: u32,
    /// The measured duration of a turn
    #[arg(long, default_value_t = 0.8, value_parser = crate::seconds)]
    seconds: f64,
    /// The number of streams that the 1,000 watchers share, each on its own connection (row "events")
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u16).range(1..=1_000))]
    streams: u16,
    /// The number of idle watches (row "idle")
    #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u32).range(1_000..=1_000_000))]
    watches: u32,
    /// The number of keys (rows "keys-16" and "keys-60")
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u32).range(1_000..=10_000_000))]
    keys: u32,
    /// The duration of a sync, in milliseconds (row "slow-disks")
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u64).range(1..=2_000))]
    sync_ms: u64,
    /// Run only these rows
    #[arg(value_parser = PossibleValuesParser::new(row_names()))]
    rows: Vec<String>,
}

fn row_names() -> impl Iterator<Item = &'static str> {
    let others = [idle::NAME, floor::NAME, disks::HUNG, disks::SLOW];
    Row::ALL.iter().map(|row| row.name).chain(others).chain(large::ROWS.map(|(name, _)| name))
}

/// Runs the measurements, and prints the table. A row that fails for one program continues for the others.
pub(crate) async fn run(options: Options) -> Result<()> {
    let scratch = &options.scratch;
    let mut programs = vec![
        Program::new(table::BEFORE, &options.before, scratch)?,
        Program::new(table::AFTER, &options.after, scratch)?,
    ];
    if let Some(etcd) = &options.etcd {
        programs.push(Program::new(cluster::ETCD, etcd, scratch)?);
    }
    let is_in_memory = Machine::describe(scratch)?.filesystem.starts_with("tmpfs");
    ensure!(!is_in_memory, "{} is in memory; give a --scratch on a disk", scratch.display());

    let wants = |name: &str| options.rows.is_empty() || options.rows.iter().any(|row| row == name);
    let window = Duration::from_secs_f64(options.seconds);
    let times = Times { warm: window / 4, window };
    let mut table = Table::new(programs.iter().map(|program| program.name).collect());
    let rows: Vec<_> = Row::ALL.iter().filter(|row| wants(row.name)).collect();
    if !rows.is_empty() {
        let plan = turns::Plan { rounds: options.rounds, times, streams: options.streams.into() };
        turns::measure(&programs, &rows, plan, &mut table).await?;
    }
    for row in row_names().skip(Row::ALL.len()).filter(|row| wants(row)) {
        for program in &programs {
            if let Err(error) = measure_alone(row, program, (&options, times), &mut table).await {
                table.fail(row, program.name, &error);
            }
        }
        eprintln!("{row} is done");
    }
    print!("{table}");
    Ok(())
}

/// Measures a row that needs clusters of its own.
async fn measure_alone(
    row: &'static str,
    program: &Program,
    (options, times): (&Options, Times),
    table: &mut Table,
) -> Result<()> {
    let rounds = options.rounds;
    match row {
        idle::NAME => {
            let watches = usize::try_from(options.watches)?;
            idle::measure(program, idle::Plan { rounds, times, watches }, table).await
        }
        floor::NAME => floor::measure(program, (rounds, times), table).await,
        disks::HUNG => {
            for _ in 0..rounds {
                disks::hung(program, table).await?;
            }
            Ok(())
        }
        disks::SLOW => disks::slow(program, Duration::from_millis(options.sync_ms), table).await,
        _ => {
            let row = large::ROWS.into_iter().find(|it| it.0 == row).context("no such row")?;
            large::measure(program, row, usize::try_from(options.keys)?, table).await
        }
    }
}
