//! Formats the results as Markdown tables. A row that was not measured gets no table.

mod trials;

use std::fmt::Write;

use anyhow::Result;

use crate::data::{KEYS, VALUE_BYTES};
use crate::limit::Limit;
use crate::results::Results;
use crate::rows::{Memory, ROWS, Row};
use crate::sample::{Sample, Spread};
use crate::store::Facts;

pub(crate) fn markdown(results: &Results) -> Result<String> {
    let mut text = String::new();
    run(&mut text, results)?;
    stores(&mut text, results)?;
    limit(&mut text, results)?;
    for row in ROWS {
        if results.samples.iter().any(|sample| sample.row == row.name) {
            writeln!(text, "### {}\n", row.title)?;
            if row.is_paced() {
                paced(&mut text, results, row)?;
            } else {
                load(&mut text, results, row.name)?;
            }
        }
    }
    memory(&mut text, results)?;
    trials::write(&mut text, results)?;
    Ok(text)
}

fn run(text: &mut String, results: &Results) -> Result<()> {
    let machine = &results.machine;
    writeln!(text, "### The run\n")?;
    writeln!(text, "| | |\n| --- | --- |")?;
    let cores = machine.cores;
    let gb = machine.memory_gb;
    writeln!(text, "| machine | {cores} cores ({}), {gb} GB |", machine.processor)?;
    writeln!(text, "| kernel | {} |", machine.kernel)?;
    writeln!(text, "| disk | {}, on {} |", machine.filesystem, machine.disk)?;
    writeln!(
        text,
        "| rounds | {} interleaved; each row {} s, after a warm-up of {} s |",
        results.rounds, results.window_seconds, results.warm_seconds
    )?;
    writeln!(
        text,
        "| data | {} keys with values of {VALUE_BYTES} bytes, in random order |",
        count(KEYS as f64)
    )?;
    for (what, why) in &results.left_out {
        writeln!(text, "| **not measured** | {what}: {} |", why.replace(['|', '\n'], " "))?;
    }
    writeln!(text)?;
    Ok(())
}

fn stores(text: &mut String, results: &Results) -> Result<()> {
    writeln!(text, "| store | version | flags | an acknowledged write | a read |")?;
    writeln!(text, "| --- | --- | --- | --- | --- |")?;
    for Facts { store, version, flags, durability, reads, .. } in &results.stores {
        writeln!(text, "| {store} | {version} | {flags} | {durability} | {reads} |")?;
    }
    writeln!(text)?;
    Ok(())
}

fn limit(text: &mut String, results: &Results) -> Result<()> {
    let of = |figure: fn(&Limit) -> f64| {
        Spread::of(results.limits.iter().map(figure)).map_or_else(String::new, us)
    };
    if results.limits.is_empty() {
        return Ok(());
    }
    writeln!(text, "### The row \"limit\"\n")?;
    writeln!(text, "Medians of the rounds, with the lowest and the highest in brackets.\n")?;
    writeln!(text, "| | us |\n| --- | --- |")?;
    writeln!(text, "| one echo round trip over TCP | {} |", of(|limit| limit.echo_us))?;
    let fdatasync = of(|limit| limit.fdatasync_us);
    writeln!(text, "| one fdatasync into a preallocated file | {fdatasync} |")?;
    writeln!(text, "| one peer round trip with fdatasync | {} |", of(|limit| limit.peer_us))?;
    let total = of(Limit::total_us);
    writeln!(text, "| **limit**: the echo plus the slower of the other two | {total} |")?;
    let bare = of(|limit| limit.bare_us);
    writeln!(text, "| a write replicated by three minimal processes | {bare} |")?;
    let threaded = of(|limit| limit.threaded_us);
    writeln!(text, "| the same with a thread for each log | {threaded} |")?;
    writeln!(text)?;
    Ok(())
}

fn load(text: &mut String, results: &Results, row: &str) -> Result<()> {
    writeln!(
        text,
        "| store | operations/s | p50 us | p99 us | server CPU us/operation | busy: servers, \
         generator, others | errors | Quorate against it |"
    )?;
    writeln!(text, "| --- | --- | --- | --- | --- | --- | --- | --- |")?;
    for Facts { name, store, .. } in &results.stores {
        let of = |figure: fn(&Sample) -> f64| Spread::of(results.figures(name, row, figure));
        let Some(rate) = of(|sample| sample.per_second) else {
            writeln!(text, "| {store} | not measured | | | | | | |")?;
            continue;
        };
        let latency = |figure| of(figure).map_or_else(String::new, us);
        let median_of = |figure| of(figure).map_or(0.0, |figure: Spread| figure.median);
        let errors: u64 = results
            .samples
            .iter()
            .filter(|sample| sample.store == *name && sample.row == row)
            .map(|sample| sample.errors)
            .sum();
        let against = match results.ratio(row, name, |sample| sample.per_second) {
            Some(ratio) if name != "quorate" => format!("{:.2}x", ratio.median),
            _ => String::new(),
        };
        writeln!(
            text,
            "| {store} | {} ({} to {}) | {} | {} | {:.0} | {:.2}, {:.2}, {:.2} | {errors} | \
             {against} |",
            count(rate.median),
            count(rate.least),
            count(rate.most),
            latency(|sample: &Sample| sample.p50_us),
            latency(|sample: &Sample| sample.p99_us),
            median_of(|sample: &Sample| sample.servers_us_per_operation),
            median_of(|sample: &Sample| sample.servers_busy),
            median_of(|sample: &Sample| sample.generator_busy),
            median_of(|sample: &Sample| sample.others_busy),
        )?;
    }
    writeln!(text)?;
    Ok(())
}

fn memory(text: &mut String, results: &Results) -> Result<()> {
    if results.memory.is_empty() {
        return Ok(());
    }
    writeln!(text, "### Resident memory\n")?;
    writeln!(
        text,
        "Medians in MB, after every key was written once and after all loads of a round. A faster \
         store has written more by then.\n"
    )?;
    writeln!(text, "| store | filled: largest process, all | at the end: largest process, all |")?;
    writeln!(text, "| --- | --- | --- |")?;
    for Facts { name, store, .. } in &results.stores {
        let of = |figure: fn(&Memory) -> f64| {
            let mine = results.memory.iter().filter(|memory| memory.store == *name);
            Spread::of(mine.map(figure))
                .map_or_else(String::new, |figure| format!("{:.0}", figure.median))
        };
        let largest = (of(|memory| memory.filled_largest_mb), of(|memory| memory.after_largest_mb));
        let total = (of(|memory| memory.filled_total_mb), of(|memory| memory.after_total_mb));
        writeln!(text, "| {store} | {}, {} | {}, {} |", largest.0, total.0, largest.1, total.1)?;
    }
    writeln!(text)?;
    Ok(())
}

/// The table of a row at a fixed rate.
fn paced(text: &mut String, results: &Results, row: &Row) -> Result<()> {
    writeln!(
        text,
        "Medians of the rounds, with the lowest and the highest in brackets. \"Timer delay\" is \
         how late the generator's own timer was, which counts in the latencies.\n"
    )?;
    writeln!(
        text,
        "| store | operations/s | p50 us | p99 us | p99.9 us | worst us: median, of all rounds | \
         timer delay us: p99, worst | busy: servers, generator, others | errors |"
    )?;
    writeln!(text, "| --- | --- | --- | --- | --- | --- | --- | --- | --- |")?;
    for Facts { name, store, .. } in &results.stores {
        let of = |figure: fn(&Sample) -> f64| Spread::of(results.figures(name, row.name, figure));
        let Some(worst) = of(|sample| sample.max_us) else { continue };
        let cell = |figure| of(figure).map_or_else(String::new, us);
        let median_of = |figure| of(figure).map_or(0.0, |figure: Spread| figure.median);
        writeln!(
            text,
            "| {store} | {} | {} | {} | {} | {}, {} | {:.0}, {} | {:.2}, {:.2}, {:.2} | {} |",
            count(median_of(|sample: &Sample| sample.per_second)),
            cell(|sample: &Sample| sample.p50_us),
            cell(|sample: &Sample| sample.p99_us),
            cell(|sample: &Sample| sample.p999_us),
            count(worst.median),
            count(worst.most),
            median_of(|sample: &Sample| sample.late_p99_us),
            count(median_of(|sample: &Sample| sample.late_max_us)),
            median_of(|sample: &Sample| sample.servers_busy),
            median_of(|sample: &Sample| sample.generator_busy),
            median_of(|sample: &Sample| sample.others_busy),
            results.figures(name, row.name, |sample| sample.errors as f64).sum::<f64>(),
        )?;
    }
    writeln!(text)?;
    Ok(())
}

fn us(figure: Spread) -> String {
    let shown = |us: f64| if us < 100.0 { format!("{us:.1}") } else { count(us) };
    format!("{} ({} to {})", shown(figure.median), shown(figure.least), shown(figure.most))
}

/// Formats a whole number with thousands separators.
pub(crate) fn count(figure: f64) -> String {
    let digits = format!("{figure:.0}");
    let mut shown = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at) % 3 == 0 {
            shown.push(',');
        }
        shown.push(digit);
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_of_one_row_prints_only_its_table() {
        let facts = |name: &str| Facts {
            name: name.to_owned(),
            store: name.to_owned(),
            ..Facts::default()
        };
        let sample = |store: &str, per_second| Sample {
            round: 1,
            store: store.to_owned(),
            row: "write-64".to_owned(),
            per_second,
            ..Sample::default()
        };
        let results = Results {
            rounds: 1,
            stores: vec![facts("quorate"), facts("etcd")],
            samples: vec![sample("quorate", 3_000.0), sample("etcd", 1_500.0)],
            ..Results::default()
        };
        let text = markdown(&results).unwrap();
        let headings: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("### ")).collect();
        assert_eq!(headings, ["The run", "Write, 64 clients, one connection for each"]);
        let etcd = text.lines().find(|line| line.starts_with("| etcd | 1,500 ")).unwrap();
        assert!(etcd.ends_with("| 2.00x |"), "{etcd}");
    }

    #[test]
    fn thousands_are_separated() {
        let shown: Vec<_> = [0.4, 999.0, 1_000.0, 1_234_567.0].map(count).to_vec();
        assert_eq!(shown, ["0", "999", "1,000", "1,234,567"]);
    }
}
