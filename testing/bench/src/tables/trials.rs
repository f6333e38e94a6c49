//! The tables of the trials.

use std::fmt::Write;

use anyhow::Result;

use super::count;
use crate::data::{KEYS, VALUE_BYTES};
use crate::results::Results;
use crate::rows::ROWS;
use crate::sample::{Sample, Spread};
use crate::trials::checkpoint::Checkpoints;
use crate::trials::failover::Failover;
use crate::trials::pair::Pair;

pub(super) fn write(text: &mut String, results: &Results) -> Result<()> {
    gaps(
        text,
        results,
        &results.failovers,
        "`kill -9` of the leader, with one writer",
        "The longest time between two answers. Default settings. The killed process is started \
         again, and the next round begins when the cluster is healthy.",
    )?;
    gaps(
        text,
        results,
        &results.hand_overs,
        "SIGTERM to the leader, with one writer",
        "The same for a planned hand-over, from the signal until the process has ended and a \
         hundred more writes are answered. Gaps a little over 300 ms come from the writer's own \
         timeout, for clients that do not retry by themselves.",
    )?;
    gaps(
        text,
        results,
        &results.hangs,
        "SIGSTOP to the leader, with one writer",
        "The same for a leader that hangs with its connections open. It resumes after a hundred \
         more writes are answered.",
    )?;
    catch_up(text, results)?;
    memory(text, results)?;
    nodes(text, results)?;
    checkpoints(text, results)?;
    restarts(text, results)?;
    if let Some(tls) = &results.tls {
        pair(text, tls, "TLS", "none")?;
    }
    if let Some(keys) = &results.keys {
        let many = format!("{} keys", count(keys.other.keys as f64));
        pair(text, keys, &many, &count(keys.usual.keys as f64))?;
    }
    Ok(())
}

/// The display name of a store.
fn display_name<'a>(results: &'a Results, name: &'a str) -> &'a str {
    let known = results.stores.iter().find(|facts| facts.name == name);
    known.map_or(name, |facts| &facts.store)
}

fn gaps(
    text: &mut String,
    results: &Results,
    all: &[Failover],
    title: &str,
    about: &str,
) -> Result<()> {
    if all.is_empty() {
        return Ok(());
    }
    writeln!(text, "### {title}\n\n{about}\n")?;
    writeln!(
        text,
        "| store | rounds | median ms | worst ms | best ms | until healthy again: median, worst ms \
         | the process ended after, median ms |"
    )?;
    writeln!(text, "| --- | --- | --- | --- | --- | --- | --- |")?;
    for failover in all {
        let Some(gaps) = Spread::of(failover.gaps_ms.iter().copied()) else { continue };
        let ended = Spread::of(failover.ended_ms.iter().copied());
        let ended = ended.map_or_else(String::new, |ended| format!("{:.0}", ended.median));
        let healthy = Spread::of(failover.with_return_ms.iter().copied());
        let healthy = healthy
            .map_or_else(String::new, |gaps| format!("{:.0}, {:.0}", gaps.median, gaps.most));
        let store = display_name(results, &failover.store);
        let rounds = failover.gaps_ms.len();
        let Spread { median, least, most } = gaps;
        writeln!(
            text,
            "| {store} | {rounds} | {median:.0} | {most:.0} | {least:.0} | {healthy} | {ended} |"
        )?;
    }
    writeln!(text)?;
    Ok(())
}

fn catch_up(text: &mut String, results: &Results) -> Result<()> {
    let Some(measured) = &results.catch_up else { return Ok(()) };
    writeln!(text, "### Catching up\n")?;
    let way = match measured.was_copied {
        true => "copied the state",
        false => "caught up from the log",
    };
    writeln!(
        text,
        "One of three nodes, not the coordinator, is killed and misses {} writes of {VALUE_BYTES} \
         bytes over {} keys (one connection, 256 requests in flight). Then it is started again \
         under the same load. It has caught up when it is a member and its log holds what the \
         coordinator's held at that time. Nodes keep `log_tail_bytes` of log for those that lag, \
         by default 64 MiB; a node that lags more copies the state. This one {way}.\n",
        count(measured.missed_writes as f64),
        count(KEYS as f64),
    )?;
    writeln!(text, "| | |\n| --- | --- |")?;
    writeln!(text, "| entries it missed | {} |", count(measured.missed_entries as f64))?;
    writeln!(text, "| a member again after | {:.2} s |", measured.member_seconds)?;
    writeln!(text, "| **caught up after** | {:.2} s |", measured.back_seconds)?;
    writeln!(text, "| writes/s before | {} |", count(measured.with_three))?;
    writeln!(text, "| writes/s without it | {} |", count(measured.with_two))?;
    writeln!(text, "| writes/s while it caught up | {} |", count(measured.meanwhile))?;
    let of_two = measured.kept() * 100.0;
    let of_three = measured.meanwhile / measured.with_three * 100.0;
    writeln!(text, "| **relative to the rate without it** | {of_two:.0}% |")?;
    writeln!(text, "| relative to the rate before | {of_three:.0}% |")?;
    writeln!(text, "| longest time without an answer meanwhile | {:.0} ms |", measured.silence_ms)?;
    writeln!(text, "| writes/s after | {} |", count(measured.after))?;
    writeln!(text, "| errors | {} |\n", measured.errors)?;
    Ok(())
}

fn memory(text: &mut String, results: &Results) -> Result<()> {
    let Some(first) = results.many_keys.first() else { return Ok(()) };
    writeln!(text, "### Memory with {} keys\n", count(f64::from(first.keys)))?;
    writeln!(
        text,
        "Resident memory in MB. Every key is written once, in order, over one connection with 256 \
         requests in flight. \"Idle\" is 10 s later. \"Anonymous\" \
         excludes mapped files, such as the database of etcd.\n"
    )?;
    writeln!(
        text,
        "| store | filled in s | filled: largest process, anonymous | idle: largest process, \
         anonymous | idle: all processes |"
    )?;
    writeln!(text, "| --- | --- | --- | --- | --- |")?;
    for many in &results.many_keys {
        let largest = many.largest_mb;
        let own = many.largest_own_mb;
        writeln!(
            text,
            "| {} | {:.0} | {:.0}, {:.0} | {:.0}, {:.0} | {:.0} |",
            display_name(results, &many.store),
            many.fill_seconds,
            largest[0],
            own[0],
            largest[1],
            own[1],
            many.total_mb[1],
        )?;
    }
    writeln!(text)?;
    Ok(())
}

fn nodes(text: &mut String, results: &Results) -> Result<()> {
    if results.nodes.is_empty() {
        return Ok(());
    }
    let mut sizes: Vec<_> = results.nodes.iter().map(|measured| measured.nodes).collect();
    sizes.sort_unstable();
    sizes.dedup();
    writeln!(text, "### A write with more nodes\n")?;
    writeln!(
        text,
        "64 clients with a connection each. Processor time is the sum of all processes.\n"
    )?;
    writeln!(text, "| nodes | writes/s | p50 us | p99 us | server CPU us/write | errors |")?;
    writeln!(text, "| --- | --- | --- | --- | --- | --- |")?;
    for nodes in sizes {
        let of = |figure: fn(&Sample) -> f64| {
            let mine = results.nodes.iter().filter(|measured| measured.nodes == nodes);
            Spread::of(mine.map(|measured| figure(&measured.sample))).unwrap_or(Spread::one(0.0))
        };
        let cost = of(|sample| sample.servers_us_per_operation);
        writeln!(
            text,
            "| {nodes} | {} | {} | {} | {:.1} ({:.1} to {:.1}) | {} |",
            count(of(|sample| sample.per_second).median),
            count(of(|sample| sample.p50_us).median),
            count(of(|sample| sample.p99_us).median),
            cost.median,
            cost.least,
            cost.most,
            of(|sample| sample.errors as f64).most,
        )?;
    }
    writeln!(text)?;
    Ok(())
}

fn ms(us: f64) -> String {
    format!("{:.1} ms", us / 1_000.0)
}

fn checkpoints(text: &mut String, results: &Results) -> Result<()> {
    if results.checkpoints.is_empty() {
        return Ok(());
    }
    writeln!(
        text,
        "### Writes during a checkpoint\n\n\
         Each cell has the figure between checkpoints, then that while any node writes one, \
         or did so within the last two seconds.\n\n\
         | row | writes | writes/s | p50 | p99 | ratio of p99 | errors |\n\
         | --- | --- | --- | --- | --- | --- | --- |"
    )?;
    for Checkpoints { between, during } in &results.checkpoints {
        let both = |figure: fn(&Sample) -> String| [between, during].map(figure).join("; ");
        writeln!(
            text,
            "| {} | {} | {} | {} | {} | {:.2}x | {} |",
            between.row,
            both(|sample| count(sample.operations as f64)),
            both(|sample| count(sample.per_second)),
            both(|sample| ms(sample.p50_us)),
            both(|sample| ms(sample.p99_us)),
            during.p99_us / between.p99_us,
            between.errors + during.errors,
        )?;
    }
    Ok(writeln!(text)?)
}

fn restarts(text: &mut String, results: &Results) -> Result<()> {
    if results.restarts.is_empty() {
        return Ok(());
    }
    writeln!(
        text,
        "### A restart\n\n\
         A cluster of one machine is filled, killed and started again. The time runs until it \
         answers a majority read. All rounds start from the same files, which may be in the page \
         cache.\n\n\
         | keys | median s | best s | worst s |\n| --- | --- | --- | --- |"
    )?;
    for restarts in &results.restarts {
        if let Some(Spread { median, least, most }) = Spread::of(restarts.seconds.iter().copied()) {
            let keys = count(f64::from(restarts.keys));
            writeln!(text, "| {keys} | {median:.2} | {least:.2} | {most:.2} |")?;
        }
    }
    Ok(writeln!(text)?)
}

fn pair(text: &mut String, pair: &Pair, other: &str, usual: &str) -> Result<()> {
    let sides = [&pair.other, &pair.usual];
    writeln!(
        text,
        "### {other} against {usual}\n\n\
         Two clusters run all the time and are loaded in short turns. A turn begins when no \
         node writes a checkpoint. Figures are medians of the \
         rounds, with the lowest and the highest in brackets. At the end, the largest process had \
         {} MB of memory.\n\n\
         | row | operations/s | ratio | server CPU us/operation | ratio | errors |\n\
         | --- | --- | --- | --- | --- | --- |",
        sides.map(|side| count(side.largest_mb)).join(" against "),
    )?;
    for row in ROWS.iter().map(|row| row.name) {
        let cells = |figure: fn(&Sample) -> f64, show: fn(f64) -> String| {
            let [other, usual] = sides.map(|side| Spread::of(side.figures(row, figure)));
            let other = show(other?.median);
            let usual = show(usual?.median);
            let Spread { median, least, most } = pair.ratio(row, figure)?;
            Some(format!("{other} against {usual} | {median:.2}x ({least:.2} to {most:.2})"))
        };
        let errors = sides.iter().flat_map(|side| side.figures(row, |it| it.errors as f64));
        let rate = cells(|sample| sample.per_second, count);
        let cpu = cells(|sample| sample.servers_us_per_operation, |us| format!("{us:.1}"));
        if let Some((rate, cpu)) = rate.zip(cpu) {
            writeln!(text, "| {row} | {rate} | {cpu} | {} |", errors.sum::<f64>())?;
        }
    }
    Ok(writeln!(text)?)
}
