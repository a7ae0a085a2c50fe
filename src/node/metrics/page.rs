//! Prometheus' text format: the one place that writes it.

use super::Histogram;
use std::fmt::{Display, Write as _};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Type {
    Counter,
    Gauge,
    Histogram,
}

/// A growing page of metrics.
#[derive(Debug, Default)]
pub struct Page {
    text: String,
}

impl Page {
    pub fn new() -> Page {
        Page::default()
    }
    pub fn finish(self) -> String {
        self.text
    }

    /// The head of a family: every metric of that name follows it.
    pub fn family(&mut self, name: &str, kind: Type, help: &str) {
        let kind = match kind {
            Type::Counter => "counter",
            Type::Gauge => "gauge",
            Type::Histogram => "histogram",
        };
        writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}")
            .expect("a String takes all");
    }

    /// One line of a family. `labels` are in the order they should appear.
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

    pub fn one(&mut self, name: &str, kind: Type, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.value(name, &[], value);
    }

    /// Like `one`, and repeats the value under `old_name`, which a release has exported.
    pub fn renamed(&mut self, old_name: &str, name: &str, kind: Type, help: &str, value: u64) {
        self.one(name, kind, help, value);
        self.one(old_name, kind, &format!("Deprecated: use {name}."), value);
    }

    /// The lines of one histogram: how many took up to each bound, their sum in seconds, and all of them.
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
