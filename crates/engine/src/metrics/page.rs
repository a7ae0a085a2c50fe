//! A writer for the Prometheus text format. All metrics output goes through it.
//!
//! ## Why not the `prometheus` crate?
//!
//! Using that crate would need more code, not less. This writer is about 80 lines. Its seven
//! methods (`new`, `finish`, `family`, `value`, `one`, `buckets` and `histogram`) are public API in
//! a release, so they would have to stay, as adapters that build the crate's `MetricFamily` values.
//!
//! The crate also cannot produce the same output. Its encoder rejects a family without samples,
//! such as the alarms of a healthy member. And it takes only `f64` values, whereas `value` takes
//! any `Display`.
//!
//! Nor could the crate's registry replace the counters. Some are `AtomicU64` fields that are also
//! released API, and others are read from the member's state at each scrape. The request counters
//! are sharded by thread, so that requests do not contend on them.

use super::Histogram;
use std::fmt::{Display, Write as _};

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

/// A page of metrics in the Prometheus text format, built by appending.
#[derive(Debug, Default)]
pub struct Page {
    text: String,
}

impl Page {
    /// Creates an empty page.
    pub fn new() -> Page {
        Page::default()
    }
    /// Returns the page's text.
    pub fn finish(self) -> String {
        self.text
    }

    /// Writes the `HELP` and `TYPE` lines of a metric family. The family's samples must follow.
    pub fn family(&mut self, name: &str, kind: Type, help: &str) {
        let kind = match kind {
            Type::Counter => "counter",
            Type::Gauge => "gauge",
            Type::Histogram => "histogram",
        };
        writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}")
            .expect("a String takes all");
    }

    /// Writes one sample, with `labels` in the given order.
    pub fn value(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        self.text.push_str(name);
        if !labels.is_empty() {
            self.text.push('{');
            for (at, (label, value)) in labels.iter().enumerate() {
                let comma = if at > 0 { "," } else { "" };
                write!(self.text, "{comma}{label}=\"").expect("a String takes all");
                for c in value.chars() {
                    match c {
                        '\\' => self.text.push_str("\\\\"),
                        '"' => self.text.push_str("\\\""),
                        '\n' => self.text.push_str("\\n"),
                        c => self.text.push(c),
                    }
                }
                self.text.push('"');
            }
            self.text.push('}');
        }
        writeln!(self.text, " {value}").expect("a String takes all");
    }

    /// Writes a family that has a single sample without labels.
    pub fn one(&mut self, name: &str, kind: Type, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.value(name, &[], value);
    }

    /// Writes the samples of one histogram: the cumulative buckets, the sum in seconds, and the
    /// count.
    pub fn buckets(
        &mut self,
        name: &str,
        labels: &[(&str, &str)],
        buckets: impl IntoIterator<Item = (f64, u64)>,
        seconds: f64,
        count: u64,
    ) {
        let bucket = format!("{name}_bucket");
        let mut line = |bound: &str, below: u64| {
            self.value(&bucket, &[labels, &[("le", bound)]].concat(), below);
        };
        for (bound, below) in buckets {
            line(&bound.to_string(), below);
        }
        line("+Inf", count);
        self.value(&format!("{name}_sum"), labels, seconds);
        self.value(&format!("{name}_count"), labels, count);
    }

    /// Writes the samples of `histogram`, without a family header.
    pub fn histogram(&mut self, name: &str, labels: &[(&str, &str)], histogram: &Histogram) {
        let (buckets, seconds, count) = histogram.now();
        self.buckets(name, labels, buckets, seconds, count);
    }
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
}
