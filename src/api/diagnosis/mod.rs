//! Derives problems and their remedies from what the members report. `quorate ctl diagnose` calls
//! this code directly, and the console through `/console/findings`, so the two cannot disagree.
//!
//! The module does no I/O. It relies mostly on `/metrics`, which a member serves without a quorum
//! and without authentication. Every finding follows two rules:
//!
//! - It names a cause only if the reports establish it. In particular, a member that does not
//!   answer is unreachable, and not necessarily stopped or lost.
//! - It points to a procedure that can lose data only if no reachable member can supply the data.

mod availability;
mod certificates;
mod facts;
mod identity;
pub mod keyspaces;
mod migrations;
mod operations;
mod quotas;
pub mod report;
mod resources;
#[cfg(test)]
mod tests;

use facts::Cluster;
use report::EndpointReport;
use serde_json::{Value, json};

#[derive(Debug, PartialEq, Eq)]
pub struct Finding {
    /// Identifies the kind of problem for scripts. Unlike the texts, it does not change between
    /// releases.
    pub kind: &'static str,
    pub problem: String,
    pub remedy: String,
}

#[derive(Debug, Default)]
pub struct Diagnosis {
    pub problems: Vec<Finding>,
    /// Facts that need no action now, and checks that could not be made.
    pub notes: Vec<String>,
}

impl Diagnosis {
    /// `reports` has one entry for each process (see `report::merge`). `keyspace` is the named
    /// keyspace to which the Status requests and the reads were sent, if any.
    pub fn of(reports: &[EndpointReport], keyspace: Option<&str>) -> Diagnosis {
        let (cluster, mut found) = (Cluster::new(reports, keyspace), Diagnosis::default());
        identity::check(&cluster, &mut found);
        availability::check(&cluster, &mut found);
        resources::check(&cluster, &mut found);
        quotas::check(&cluster, &mut found);
        certificates::check(&cluster, &mut found);
        keyspaces::check(&cluster, &mut found);
        operations::check(&cluster, &mut found);
        migrations::check(&cluster, &mut found);
        found
    }

    fn add(&mut self, kind: &'static str, problem: impl Into<String>, remedy: impl Into<String>) {
        self.problems.push(Finding { kind, problem: problem.into(), remedy: remedy.into() });
    }

    pub fn json(&self) -> Value {
        let finding = |finding: &Finding| json!({ "kind": finding.kind, "problem": finding.problem, "remedy": finding.remedy });
        let problems: Vec<Value> = self.problems.iter().map(finding).collect();
        json!({ "healthy": problems.is_empty(), "problems": problems, "notes": self.notes })
    }
}

/// Joins `items` with commas. Items after the tenth are only counted.
fn list(items: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut items = items.into_iter();
    let named: Vec<String> =
        items.by_ref().take(10).map(|item| item.as_ref().to_string()).collect();
    match items.count() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

/// Shortens a name and escapes its control characters. Names are chosen by users, and are repeated
/// in many findings.
fn printable(name: &str) -> String {
    name.escape_debug().take(200).collect()
}
