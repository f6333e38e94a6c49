//! The figures of one measurement, and their spread over several rounds.

use std::time::Duration;

use serde::Serialize;

use crate::load::Measured;

/// The results of one benchmark row for one store in one round.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Sample {
    pub(crate) round: u32,
    pub(crate) store: String,
    pub(crate) row: String,
    pub(crate) operations: u64,
    pub(crate) errors: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) first_error: Option<String>,
    pub(crate) per_second: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) p999_us: f64,
    pub(crate) max_us: f64,
    /// The longest time without any response.
    pub(crate) silence_us: f64,
    /// The p99 delay of the load generator's timer. Recorded only for a fixed-rate load.
    pub(crate) late_p99_us: f64,
    pub(crate) late_max_us: f64,
    /// Processor time of all server processes.
    pub(crate) servers_us_per_operation: f64,
    /// The average number of processors used by the servers, by the load generator, and by everything else.
    pub(crate) servers_busy: f64,
    pub(crate) generator_busy: f64,
    pub(crate) others_busy: f64,
}

impl Sample {
    pub(crate) fn new(store: &str, row: &str, round: u32, measured: Measured) -> Self {
        let busy = |cpu: Duration| cpu.as_secs_f64() / measured.window.as_secs_f64();
        let late_us = |quantile| measured.late_ns.value_at_quantile(quantile) as f64 / 1_000.0;
        Self {
            round,
            store: store.to_owned(),
            row: row.to_owned(),
            operations: measured.operations,
            errors: measured.errors,
            per_second: measured.per_second(),
            p50_us: measured.us(0.5),
            p99_us: measured.us(0.99),
            p999_us: measured.us(0.999),
            max_us: measured.us(1.0),
            silence_us: measured.silence.as_secs_f64() * 1e6,
            late_p99_us: late_us(0.99),
            late_max_us: late_us(1.0),
            servers_us_per_operation: measured.servers_cpu.as_secs_f64() * 1e6
                / measured.operations as f64,
            servers_busy: busy(measured.servers_cpu),
            generator_busy: busy(measured.generator_cpu),
            others_busy: busy(measured.others_cpu),
            first_error: measured.first_error,
        }
    }
}

/// The median of some figures, with the lowest and the highest.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) least: f64,
    pub(crate) most: f64,
}

impl Spread {
    /// Returns the spread of a value that was measured only once.
    pub(crate) fn one(figure: f64) -> Self {
        Self { median: figure, least: figure, most: figure }
    }

    /// Computes the spread. Returns `None` if `figures` is empty.
    pub(crate) fn of(figures: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut sorted: Vec<f64> = figures.into_iter().collect();
        sorted.sort_by(f64::total_cmp);
        let (least, most) = (*sorted.first()?, *sorted.last()?);
        let half = sorted.len() / 2;
        let median = match sorted.len() % 2 {
            1 => sorted[half],
            _ => f64::midpoint(sorted[half - 1], sorted[half]),
        };
        Some(Self { median, least, most })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_of_figures() {
        let median = |figures: &[f64]| Spread::of(figures.iter().copied()).map(|all| all.median);
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), Some(2.5));
    }
}
