//! Collects the results of all measurements, and formats their medians and ratios as a Markdown table.

use std::collections::BTreeMap;
use std::fmt;

use crate::sample::Spread;
use crate::tables::count;

pub(super) const BEFORE: &str = "before";
pub(super) const AFTER: &str = "after";

type Name = &'static str;

pub(super) struct Table {
    programs: Vec<Name>,
    lines: Vec<Line>,
    /// The reason for each failed measurement, by row and program.
    failures: BTreeMap<(Name, Name), String>,
}

/// One metric of one benchmark row.
struct Line {
    row: Name,
    figure: Name,
    /// The measured values of each program, one per round.
    rounds: BTreeMap<Name, Vec<f64>>,
}

impl Table {
    pub(super) fn new(programs: Vec<Name>) -> Self {
        Self { programs, lines: Vec::new(), failures: BTreeMap::new() }
    }

    /// Adds the figures of one round.
    pub(super) fn add(&mut self, row: Name, program: Name, figures: &[(Name, f64)]) {
        for &(figure, value) in figures {
            let known = self.lines.iter().position(|line| line.row == row && line.figure == figure);
            let at = known.unwrap_or(self.lines.len());
            if known.is_none() {
                self.lines.push(Line { row, figure, rounds: BTreeMap::new() });
            }
            self.lines[at].rounds.entry(program).or_default().push(value);
        }
    }

    pub(super) fn fail(&mut self, row: Name, program: Name, why: &anyhow::Error) {
        eprintln!("{row} failed for {program}: {why:#}");
        self.failures.insert((row, program), format!("{why:#}"));
    }

    pub(super) fn has_failed(&self, row: Name, program: Name) -> bool {
        self.failures.contains_key(&(row, program))
    }

    fn cell(&self, line: &Line, program: Name) -> String {
        match Spread::of(line.of(program)) {
            None if self.has_failed(line.row, program) => "failed".to_owned(),
            None => "-".to_owned(),
            Some(all) if self.has_failed(line.row, program) => {
                format!("{}, then failed", shown(all.median))
            }
            Some(all) => shown(all.median),
        }
    }
}

impl Line {
    fn of(&self, program: Name) -> impl Iterator<Item = f64> {
        self.rounds.get(program).into_iter().flatten().copied()
    }

    /// Formats the ratio of the `after` program to `other`. Ratios are computed per round, because consecutive
    /// measurements ran under similar machine conditions.
    fn ratio(&self, other: Name) -> String {
        let ratios = self.of(AFTER).zip(self.of(other)).map(|(after, other)| after / other);
        match Spread::of(ratios.filter(|ratio| ratio.is_finite())) {
            None => "-".to_owned(),
            Some(Spread { median, least, most }) if least < most => {
                format!("{median:.2}x ({least:.2} to {most:.2})")
            }
            Some(Spread { median, .. }) => format!("{median:.2}x"),
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let others = || self.programs.iter().filter(|program| **program != AFTER);
        let mut head = vec!["row".to_owned(), "figure".to_owned()];
        head.extend(self.programs.iter().map(|program| (*program).to_owned()));
        head.extend(others().map(|other| format!("{AFTER} / {other}")));
        writeln!(f, "| {} |", head.join(" | "))?;
        writeln!(f, "| --- | --- |{}", " ---: |".repeat(head.len() - 2))?;
        for line in &self.lines {
            let mut cells = vec![line.row.to_owned(), line.figure.to_owned()];
            cells.extend(self.programs.iter().map(|program| self.cell(line, program)));
            cells.extend(others().map(|other| line.ratio(other)));
            writeln!(f, "| {} |", cells.join(" | "))?;
        }
        writeln!(f, "\nMedians of the rounds, with the lowest and the highest ratio in brackets.")?;
        for ((row, program), why) in &self.failures {
            writeln!(f, "* {row} failed for {program}: {why}")?;
        }
        Ok(())
    }
}

fn shown(figure: f64) -> String {
    if figure < 100.0 { format!("{figure:.2}") } else { count(figure) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_taken_round_by_round_and_failures_show() {
        let mut table = Table::new(vec![BEFORE, AFTER]);
        for (before, after) in [(100.0, 50.0), (200.0, 180.0), (400.0, 100.0)] {
            table.add("put-1", BEFORE, &[("us", before)]);
            table.add("put-1", AFTER, &[("us", after)]);
        }
        table.add("idle", BEFORE, &[("created", 500.0)]);
        table.fail("idle", BEFORE, &anyhow::anyhow!("too slow"));
        table.add("idle", AFTER, &[("created", 1_000.0), ("puts/s", 900.0)]);
        let text = table.to_string();
        for line in [
            "| put-1 | us | 200 | 100 | 0.50x (0.25 to 0.90) |",
            "| idle | created | 500, then failed | 1,000 | 2.00x |",
            "| idle | puts/s | failed | 900 | - |",
            "* idle failed for before: too slow",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }
}
