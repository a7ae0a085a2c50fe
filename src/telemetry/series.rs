//! Reads another process's metrics in the Prometheus text format.

use prometheus_parse::{Labels, Scrape, Value};

/// One sample of `/metrics`. Each bucket of a histogram is a sample of its own.
pub struct Series {
    labels: Labels,
    pub value: f64,
}

impl Series {
    /// Returns the samples called `name`, in the order of the page. Malformed lines are skipped.
    pub fn named(page: &str, name: &str) -> impl Iterator<Item = Series> {
        // A page has thousands of lines and may come from anybody, and a parsed line is many times as
        // large as its text. So only the candidates are parsed, one at a time.
        let candidates = page.lines().filter(move |line| line.starts_with(name));
        candidates.filter_map(move |line| Series::parse(line, name))
    }

    fn parse(line: &str, name: &str) -> Option<Series> {
        // `Scrape::parse` would read the system's clock for a timestamp that nothing here needs.
        let lines = std::iter::once(Ok(line.to_string()));
        let sample = Scrape::parse_at(lines, Default::default()).ok()?.samples.pop()?;

        // Without its family's `TYPE` line, every sample is untyped.
        match sample.value {
            Value::Untyped(value) if sample.metric == name => {
                Some(Series { labels: sample.labels, value })
            }
            _ => None,
        }
    }

    /// Returns a label's value, or an empty string if there is no such label.
    pub fn label(&self, name: &str) -> &str {
        self.labels.get(name).unwrap_or("")
    }

    /// Parses a label that holds a member or cluster ID.
    pub fn id(&self, name: &str) -> u64 {
        u64::from_str_radix(self.label(name), 16).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::metrics::{Page, Type};

    #[test]
    fn a_written_label_comes_back() {
        let awkward = "a\",Remote=\"2\"} \\\n";
        let mut page = Page::new();
        page.family("up", Type::Counter, "A number.");
        page.value("up", &[("name", awkward), ("Remote", "1f")], 3);

        let series = Series::named(&page.finish(), "up").next().unwrap();
        assert_eq!((series.label("name"), series.label("other")), (awkward, ""));
        assert_eq!((series.id("Remote"), series.value), (0x1f, 3.0));
    }

    #[test]
    fn other_names_and_malformed_lines_are_skipped() {
        let page = "up 1\nup_time 2\nup{ 3\nup four\n# HELP up 5\nup{a=\"b\"} 6e+03\n";
        let values: Vec<f64> = Series::named(page, "up").map(|series| series.value).collect();
        assert_eq!(values, [1.0, 6000.0]);
    }
}
