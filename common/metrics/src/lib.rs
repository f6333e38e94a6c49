//! Collects the metrics for one request to `/metrics`, and encodes them with `prometheus-client`.
//!
//! Quorate reads metric values from the node and the cluster only when Prometheus asks for them. This crate therefore
//! keeps no long-lived registry: each request fills a new [`Scrape`]. Callers give the full name of each metric, as it
//! appears in a query. This crate does not measure anything, and does not serve HTTP.

use std::fmt::{self, Debug};

use prometheus_client::collector::Collector;
pub use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, EncodeMetric, MetricEncoder,
    NoLabelSet, prometheus_text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

/// The names and values of the labels of one series. Values may contain any character.
pub type Labels = Vec<(&'static str, String)>;

/// The value of a gauge or a counter.
pub trait Number: EncodeGaugeValue + EncodeCounterValue + Debug + Send + Sync + 'static {}

impl Number for u64 {}
impl Number for f64 {}

/// The metrics for one request, in the order in which they were added.
#[derive(Debug, Default)]
pub struct Scrape(Registry);

impl Scrape {
    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Number) {
        self.gauges(name, help, [(Labels::new(), value)]);
    }

    /// Adds a gauge with one series for each set of labels.
    pub fn gauges<N: Number>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels, N)>,
    ) {
        let series = series.into_iter().map(|(labels, value)| (labels, ConstGauge::new(value)));
        self.add(name, help, MetricType::Gauge, series.collect());
    }

    /// Adds a counter without labels.
    ///
    /// # Panics
    /// Panics if the name does not end with `_total`.
    pub fn counter(&mut self, name: &str, help: &str, value: impl Number) {
        self.counters(name, help, [(Labels::new(), value)]);
    }

    /// Adds a counter with one series for each set of labels.
    ///
    /// # Panics
    /// Panics if the name does not end with `_total`.
    pub fn counters<N: Number>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels, N)>,
    ) {
        // The encoder appends the suffix again.
        let name = name.strip_suffix("_total").expect("the name of a counter ends with _total");
        let series = series.into_iter().map(|(labels, value)| (labels, ConstCounter::new(value)));
        self.add(name, help, MetricType::Counter, series.collect());
    }

    /// Adds a counter if the name ends with `_total`, and otherwise a gauge.
    pub fn counter_or_gauge(&mut self, name: &str, help: &str, value: impl Number) {
        if name.ends_with("_total") {
            self.counter(name, help, value);
        } else {
            self.gauge(name, help, value);
        }
    }

    /// Adds a histogram with one series for each set of labels.
    pub fn histograms(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels, Buckets)>,
    ) {
        self.add(name, help, MetricType::Histogram, series.into_iter().collect());
    }

    /// Returns the body of the response, in the text format that [`CONTENT_TYPE`] specifies.
    #[must_use]
    pub fn encode(&self) -> String {
        let mut text = String::new();
        prometheus_text::encode(&mut text, &self.0).expect("writing to a string cannot fail");
        text
    }

    fn add<M>(&mut self, name: &str, help: &str, kind: MetricType, series: Vec<(Labels, M)>)
    where
        M: EncodeMetric + Debug + Send + Sync + 'static,
    {
        let family = Family { name: name.to_owned(), help: help.to_owned(), kind, series };
        self.0.register_collector(Box::new(family));
    }
}

/// The measurements of one series of a histogram.
#[derive(Debug)]
pub struct Buckets {
    /// The upper bound and the count of each bucket. The counts are not cumulative.
    counts: Vec<(f64, u64)>,
    sum: f64,
}

impl Buckets {
    /// Creates the buckets. `counts` holds one count for each upper bound, plus a final count for larger measurements.
    ///
    /// # Panics
    /// Panics unless `counts` has exactly one more element than `bounds`.
    #[must_use]
    pub fn new(bounds: &[f64], counts: &[u64], sum: f64) -> Self {
        assert_eq!(counts.len(), bounds.len() + 1, "the last bucket has no upper bound");
        let bounds = bounds.iter().copied().chain([f64::INFINITY]);
        Self { counts: bounds.zip(counts.iter().copied()).collect(), sum }
    }
}

impl EncodeMetric for Buckets {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let count = self.counts.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(self.sum, count, &self.counts, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// One metric with all its series. Unlike the library's `Family`, this type keeps the order of the series, and emits
/// the metric's description even if there are no series.
#[derive(Debug)]
struct Family<M> {
    name: String,
    help: String,
    kind: MetricType,
    series: Vec<(Labels, M)>,
}

impl<M: EncodeMetric + Debug + Send + Sync + 'static> Collector for Family<M> {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut family = encoder.encode_descriptor(&self.name, &self.help, None, self.kind)?;
        for (labels, metric) in &self.series {
            metric.encode(family.encode_family(labels)?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(scrape: &Scrape) -> Vec<String> {
        scrape.encode().lines().filter(|it| !it.starts_with('#')).map(str::to_owned).collect()
    }

    #[test]
    fn only_backslashes_quotes_and_newlines_are_escaped_in_label_values() {
        let mut scrape = Scrape::default();
        let values = ["a\\b\"c\nd", "e\u{301}\t"];
        scrape.gauges("g", "Help.", values.map(|it| (vec![("user", it.to_owned())], 1_u64)));
        assert_eq!(samples(&scrape), [r#"g{user="a\\b\"c\nd"} 1"#, "g{user=\"e\u{301}\t\"} 1"]);
    }

    #[test]
    fn names_appear_as_they_were_given() {
        let mut scrape = Scrape::default();
        scrape.counter("a_total", "A.", 1_u64);
        scrape.gauge("b_total", "B.", 0.5);
        scrape.gauges::<u64>("c", "C.", []);
        let expected = "# HELP a_total A.\n# TYPE a_total counter\na_total 1\n\
                        # HELP b_total B.\n# TYPE b_total gauge\nb_total 0.5\n\
                        # HELP c C.\n# TYPE c gauge\n";
        assert_eq!(scrape.encode(), expected);
    }

    /// Prometheus 2 treats `le="1"` and `le="1.0"` as different series.
    #[test]
    fn buckets_are_cumulative_and_whole_bounds_have_no_fraction() {
        let mut scrape = Scrape::default();
        let buckets = Buckets::new(&[0.0001, 0.00025, 1.0, 10.0], &[1, 0, 2, 0, 1], 12.5);
        scrape.histograms("h", "Help.", [(vec![("a", "b".to_owned())], buckets)]);
        let expected = [
            r#"h_bucket{a="b",le="0.0001"} 1"#,
            r#"h_bucket{a="b",le="0.00025"} 1"#,
            r#"h_bucket{a="b",le="1"} 3"#,
            r#"h_bucket{a="b",le="10"} 3"#,
            r#"h_bucket{a="b",le="+Inf"} 4"#,
            r#"h_sum{a="b"} 12.5"#,
            r#"h_count{a="b"} 4"#,
        ];
        assert_eq!(samples(&scrape), expected);
    }
}
