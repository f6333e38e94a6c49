//! `shard list` and `shard of`.

use std::fmt::Write as _;
use std::time::Duration;

use futures::future::join_all;
use quorate_client::Key;
use quorate_client::router::ShardId;
use quorate_client::router::command::{Range, ShardError};
use serde::Serialize;
use serde_json::Value as Json;

use super::measure::{self, Load};
use super::ranges;
use super::shards::{Report, Shard, ShardReports, Shards};
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::{CommandOutput, size, table};

/// The duration of the load measurement.
const LOAD_WINDOW: Duration = Duration::from_millis(200);

/// One shard of the list.
struct Row<'a> {
    shard: &'a Shard,
    report: Option<&'a Report>,
    load: Option<Load>,
    /// The ranges that the shard owns. If the shard cannot report them, these are its ranges in the map.
    ranges: Vec<Range>,
    /// Warnings for the operator.
    notes: Vec<String>,
}

#[derive(Serialize)]
struct ListJson<'a> {
    sharded: bool,
    shards: Vec<RowJson<'a>>,
}

pub(super) async fn list(shards: &Shards) -> Result<CommandOutput, Failure> {
    let loads = join_all(shards.iter().map(|shard| measure::load(shard, LOAD_WINDOW)));
    let (survey, loads) = futures::join!(shards.survey_once(), loads);
    let rows = shards.iter().zip(loads).map(|(shard, load)| Row::new(shards, &survey, shard, load));
    let rows: Vec<_> = rows.collect();
    let head =
        ["shard", "state", "keys", "size", "limit", "reads/s", "writes/s", "ranges", "addresses"];
    let mut lines = vec![head.map(String::from)];
    rows.iter().for_each(|row| lines.extend(row.lines()));
    let mut text = table(&lines);
    for note in rows.iter().flat_map(|row| &row.notes) {
        let _ = write!(text, "\n{note}");
    }
    let all: Vec<_> = rows.iter().map(Row::json).collect();
    let json = ListJson { sharded: shards.is_sharded(), shards: all };
    let mut output = CommandOutput::text(text.trim_end(), json);
    if !shards.is_sharded() {
        output.note = ShardError::NotSharded.to_string();
    }
    Ok(output)
}

#[derive(Serialize)]
struct MoveJson {
    range: Json,
    to: u32,
}

#[derive(Serialize)]
struct RowJson<'a> {
    id: u32,
    state: &'static str,
    addresses: &'a [String],
    ranges: Json,
    keys: Option<u64>,
    bytes: Option<u64>,
    bytes_max: Option<u64>,
    reads_per_s: Option<u64>,
    writes_per_s: Option<u64>,
    #[serde(rename = "move")]
    moving: Option<MoveJson>,
    failure: Option<&'a String>,
    notes: &'a [String],
}

impl<'a> Row<'a> {
    fn new(
        shards: &Shards,
        survey: &'a ShardReports,
        shard: &'a Shard,
        load: Option<Load>,
    ) -> Self {
        let id = shard.id;
        let report = survey.reports.get(&id);
        let mut notes: Vec<_> = survey.silent.get(&id).iter().map(ToString::to_string).collect();
        let mut mapped = shards.map.split(&Range::all());
        mapped.retain(|(_, owner)| *owner == id);
        let mut ranges: Vec<_> = mapped.into_iter().map(|(range, _)| range).collect();
        if let Some(report) = report.filter(|_| shards.is_sharded()) {
            match report.expect_ready() {
                Ok(()) => ranges.clone_from(&report.status.owned),
                Err(failure) => notes.push(failure.to_string()),
            }
            if let Some((range, to)) = report.moving() {
                notes.push(format!("{id} is moving {} to {to}", ranges::show(range)));
            }
            if let Some(why) = &report.status.failure {
                notes.push(format!("{id} aborted its last move: {why}"));
            }
            if report.status.is_retired {
                notes.push(format!(
                    "{id} is only partly removed; run `quorate shard remove {}`",
                    id.0
                ));
            }
        }
        Self { shard, report, load, ranges, notes }
    }

    fn state(&self) -> &'static str {
        match self.report {
            None => "down",
            Some(it) if it.status.is_suspended => "suspended",
            Some(it) if it.status.is_retired => "retired",
            Some(it) if !it.has_joined() && it.status.owned.is_empty() => "joining",
            Some(it) if it.moving().is_some() => "moving",
            Some(it) if it.room() == 0 => "full",
            Some(_) => "serves",
        }
    }

    /// One line for each range.
    fn lines(&self) -> Vec<[String; 9]> {
        let node = self.report.map(|it| &it.node);
        let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
        let mut ranges = self.ranges.iter().map(ranges::show);
        let mut lines = vec![[
            self.shard.id.0.to_string(),
            self.state().to_owned(),
            or_dash(node.map(|it| it.keys.to_string())),
            or_dash(node.map(|it| size(it.live_bytes))),
            or_dash(node.map(|it| size(it.state_bytes_max))),
            or_dash(self.load.map(|it| it.reads.to_string())),
            or_dash(self.load.map(|it| it.writes.to_string())),
            or_dash(ranges.next()),
            self.shard.addresses.join(","),
        ]];
        for range in ranges {
            let mut line: [String; 9] = Default::default();
            line[7] = range;
            lines.push(line);
        }
        lines
    }

    fn json(&self) -> RowJson<'_> {
        let node = self.report.map(|it| &it.node);
        let moving = self.report.and_then(Report::moving);
        RowJson {
            id: self.shard.id.0,
            state: self.state(),
            addresses: &self.shard.addresses,
            ranges: ranges::json_all(&self.ranges),
            keys: node.map(|it| it.keys),
            bytes: node.map(|it| it.live_bytes),
            bytes_max: node.map(|it| it.state_bytes_max),
            reads_per_s: self.load.map(|it| it.reads),
            writes_per_s: self.load.map(|it| it.writes),
            moving: moving.map(|(range, to)| MoveJson { range: ranges::json(range), to: to.0 }),
            failure: self.report.and_then(|it| it.status.failure.as_ref()),
            notes: &self.notes,
        }
    }
}

#[derive(Serialize)]
struct OwnerJson<'a> {
    shard: u32,
    addresses: Option<&'a Vec<String>>,
}

/// Finds the shard that owns a key. The map may lag behind a move, so it is used only if no shard reports owning the
/// key.
pub(super) async fn of(shards: &Shards, key: &Key) -> Result<CommandOutput, Failure> {
    let survey = shards.survey_once().await;
    let owner = |report: &Report| -> Option<ShardId> {
        let status = &report.status;
        let outgoing = status.outgoing.as_ref().filter(|(range, _)| range.contains(key));
        let owns = !status.is_suspended && status.owned.iter().any(|range| range.contains(key));
        owns.then_some(status.id).or(outgoing.map(|(_, to)| *to))
    };
    let id = survey.reports.values().find_map(owner).unwrap_or(shards.map.shard_of(key));
    let addresses = shards.iter().find(|it| it.id == id).map(|it| &it.addresses);
    Ok(CommandOutput::text(id.0.to_string(), OwnerJson { shard: id.0, addresses }))
}
