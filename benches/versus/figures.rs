//! A table of figures with one column for each server.

use crate::cluster::Usage;
use std::time::Instant;

/// The results for one server, as (label, value) pairs in the order of measurement. Each label
/// includes the unit.
#[derive(Default)]
pub struct Figures(Vec<(String, f64)>);

impl Figures {
    /// Adds a figure. It is also reported at once, because a run can take an hour.
    pub fn add(&mut self, label: &str, value: f64) {
        eprintln!("  {label}: {value:.3}");
        self.0.push((label.to_string(), value));
    }

    pub fn append(&mut self, mut more: Figures) {
        self.0.append(&mut more.0);
    }

    pub fn add_seconds(&mut self, label: &str, begun: Instant) {
        self.add(&format!("{label}, s"), begun.elapsed().as_secs_f64());
    }

    /// Adds the figures that tell whether a slow step computed or waited for the disk.
    pub fn add_usage(&mut self, label: &str, usage: Usage) {
        self.add(&format!("{label}, CPU s"), usage.cpu_seconds);
        self.add_megabytes(&format!("{label}, read from the disk"), usage.read_bytes);
    }

    pub fn add_megabytes(&mut self, label: &str, bytes: u64) {
        self.add(&format!("{label}, MB"), bytes as f64 / 1e6);
    }
}

/// Prints a column for each server, and the ratio of the last to the first. The last server may
/// have additional figures at the end.
pub fn print(title: &str, servers: &[(&str, Figures)]) {
    print!("\n== {title:<52}");
    servers.iter().for_each(|(name, _)| print!(" {name:>10}"));
    println!(" {:>6}", "x");
    let Some((_, last)) = servers.last() else { return };
    for (at, (label, value)) in last.0.iter().enumerate() {
        let of = |figures: &Figures| figures.0.get(at).map_or(f64::NAN, |figure| figure.1);
        print!("{label:<55}");
        servers.iter().for_each(|(_, figures)| print!(" {:>10.2}", of(figures)));
        println!(" {:>6.2}", value / of(&servers[0].1));
    }
}
