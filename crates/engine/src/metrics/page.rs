//! Collects the samples of one scrape for the `prometheus` crate's text encoder. All metrics output
//! goes through it.
//!
//! ## Why not that crate's registry?
//!
//! Most values are read from the member's state at each scrape, and the request counters are sharded
//! by thread, so that requests do not contend on them.

use super::Histogram;
use num_traits::AsPrimitive;
use prometheus::TextEncoder;
use prometheus::proto::{self, LabelPair, Metric, MetricFamily, MetricType};

/// The type of a Prometheus metric family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Type {
    /// A number that only grows.
    Counter,
    /// A current value.
    Gauge,
    /// A distribution.
    Histogram,
}

/// A page of metrics. Its families, samples and labels keep the order in which they are added.
#[derive(Debug, Default)]
pub struct Page {
    families: Vec<MetricFamily>,
}

impl Page {
    /// Creates an empty page.
    pub fn new() -> Page {
        Page::default()
    }

    /// Returns the page in the Prometheus text format.
    pub fn finish(self) -> String {
        let mut text = String::new();
        for mut family in self.families {
            if !family.get_metric().is_empty() {
                encode(family, &mut text);
                continue;
            }

            // The page also describes the metrics that have no sample now, such as the alarms of a
            // healthy member. The encoder refuses those, so it gets a sample that is then left out.
            family.mut_metric().push(Metric::default());
            let mut with_sample = String::new();
            encode(family, &mut with_sample);
            text.extend(with_sample.split_inclusive('\n').filter(|line| line.starts_with('#')));
        }
        text
    }

    /// Declares a metric family. That must precede its samples.
    pub fn family(&mut self, name: &str, kind: Type, help: &str) {
        let mut family = MetricFamily::default();
        family.set_name(name.to_string());
        family.set_help(help.to_string());
        family.set_field_type(match kind {
            Type::Counter => MetricType::COUNTER,
            Type::Gauge => MetricType::GAUGE,
            Type::Histogram => MetricType::HISTOGRAM,
        });
        self.families.push(family);
    }

    /// Adds a sample to a counter or a gauge.
    pub fn value(&mut self, name: &str, labels: &[(&str, &str)], value: impl AsPrimitive<f64>) {
        self.add_number(name, labels, value.as_());
    }

    fn add_number(&mut self, name: &str, labels: &[(&str, &str)], value: f64) {
        let family = self.declared(name);
        let mut sample = labelled(labels);

        if family.get_field_type() == MetricType::COUNTER {
            let mut counter = proto::Counter::default();
            counter.set_value(value);
            sample.set_counter(counter);
        } else {
            let mut gauge = proto::Gauge::default();
            gauge.set_value(value);
            sample.set_gauge(gauge);
        }
        family.mut_metric().push(sample);
    }

    /// Adds a family that has a single sample without labels.
    pub fn one(&mut self, name: &str, kind: Type, help: &str, value: impl AsPrimitive<f64>) {
        self.family(name, kind, help);
        self.value(name, &[], value);
    }

    /// Adds a sample to a histogram: each bucket's upper bound with its cumulative count, the sum in
    /// seconds, and the total count.
    pub fn buckets(
        &mut self,
        name: &str,
        labels: &[(&str, &str)],
        buckets: impl IntoIterator<Item = (f64, u64)>,
        seconds: f64,
        count: u64,
    ) {
        let bucket = |(bound, below)| {
            let mut bucket = proto::Bucket::default();
            bucket.set_upper_bound(bound);
            bucket.set_cumulative_count(below);
            bucket
        };
        let mut histogram = proto::Histogram::default();
        histogram.set_bucket(buckets.into_iter().map(bucket).collect());
        histogram.set_sample_sum(seconds);
        histogram.set_sample_count(count);

        let mut sample = labelled(labels);
        sample.set_histogram(histogram);
        self.declared(name).mut_metric().push(sample);
    }

    /// Like `buckets`, with the current state of `histogram`.
    pub fn histogram(&mut self, name: &str, labels: &[(&str, &str)], histogram: &Histogram) {
        let (buckets, seconds, count) = histogram.now();
        self.buckets(name, labels, buckets, seconds, count);
    }

    /// Removes each sample that has a label whose name and value `is_unwanted` accepts. Returns whether
    /// there was such a sample.
    pub fn remove_labelled(&mut self, is_unwanted: fn(&str, &str) -> bool) -> bool {
        let is_kept = |sample: &Metric| {
            !sample.get_label().iter().any(|label| is_unwanted(label.name(), label.value()))
        };

        let mut has_removed = false;
        for samples in self.families.iter_mut().map(MetricFamily::mut_metric) {
            let before = samples.len();
            samples.retain(is_kept);
            has_removed |= samples.len() < before;
        }
        has_removed
    }

    fn declared(&mut self, name: &str) -> &mut MetricFamily {
        // Samples follow their declaration, so this search ends at once.
        let family = self.families.iter_mut().rfind(|family| family.name() == name);
        family.expect("a family is declared before its samples")
    }
}

/// Returns a sample that has no value yet.
fn labelled(labels: &[(&str, &str)]) -> Metric {
    let pair = |&(name, value): &(&str, &str)| {
        let mut pair = LabelPair::default();
        pair.set_name(name.to_string());
        pair.set_value(value.to_string());
        pair
    };
    Metric::from_label(labels.iter().map(pair).collect())
}

fn encode(family: MetricFamily, text: &mut String) {
    TextEncoder::new().encode_utf8(&[family], text).expect("the family has a name and a sample");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_and_escapes() {
        let mut page = Page::new();
        page.one("a_total", Type::Gauge, "Oddly a gauge.", 7);
        page.family("b", Type::Counter, "Labelled.");
        page.value("b", &[("To", "x\"y\\z\n"), ("n", "1")], 0.5);
        assert_eq!(
            page.finish(),
            "# HELP a_total Oddly a gauge.\n# TYPE a_total gauge\na_total 7\n\
             # HELP b Labelled.\n# TYPE b counter\nb{To=\"x\\\"y\\\\z\\n\",n=\"1\"} 0.5\n"
        );
    }

    #[test]
    fn a_family_without_samples_is_still_described() {
        let mut page = Page::new();
        page.family("a", Type::Histogram, "Never observed.");
        page.family("b", Type::Gauge, "Removed.");
        page.value("b", &[("n", "1"), ("secret", "x")], 1);

        assert!(page.remove_labelled(|name, _| name == "secret"));
        assert!(!page.remove_labelled(|name, _| name == "secret"));
        assert_eq!(
            page.finish(),
            "# HELP a Never observed.\n# TYPE a histogram\n# HELP b Removed.\n# TYPE b gauge\n"
        );
    }
}
