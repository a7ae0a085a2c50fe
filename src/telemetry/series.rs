//! Reads another process's metrics in the Prometheus text format.

/// One line of `/metrics`.
#[derive(Clone, Copy)]
pub(crate) struct Series<'a> {
    labels: &'a str,
    pub value: f64,
}

impl<'a> Series<'a> {
    pub fn named(page: &'a str, name: &'a str) -> impl Iterator<Item = Series<'a>> {
        page.lines().filter_map(move |line| {
            let rest = line.strip_prefix(name).filter(|rest| rest.starts_with(['{', ' ']))?;
            let (labels, value) = rest.rsplit_once(' ')?;
            Some(Series { labels, value: value.parse().ok()? })
        })
    }

    /// Returns a label's value with its escapes, or an empty string if there is no such label.
    pub fn label(&self, name: &str) -> &'a str {
        let pairs = self.labels.trim_start_matches('{').trim_end_matches("\"}");
        pairs.split("\",").find_map(|it| it.strip_prefix(name)?.strip_prefix("=\"")).unwrap_or("")
    }

    /// Parses a label that holds a member or cluster ID.
    pub fn id(&self, name: &str) -> u64 {
        u64::from_str_radix(self.label(name), 16).unwrap_or(0)
    }
}
