//! `diagnose`: collects the state of all members, and prints each problem with its remedy. The
//! findings come from `quorate::api::diagnosis`, which the console uses too.

use super::output::{Format, Printable as _};
use super::survey::{Detail, EndpointReport, Survey};
use super::{CommandResult, Ctl, Failure, upgrade};
use crate::common::terminal::one_line;
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use quorate::api::diagnosis::keyspaces::Unhealthy;
use quorate::api::diagnosis::{Diagnosis, Finding};
use quorate::api::proto::quorate::KeyspaceState;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Time to wait before rechecking a keyspace that has no leader. It is long enough for an election
/// with the default timeouts. After a longer one, the report is still true. It grows with
/// `--command-timeout`.
const ELECTION_WAIT: Duration = Duration::from_secs(2);

#[derive(Args)]
pub struct Diagnose {
    /// Also write the findings and each member's status and metrics to this gzip file, for a bug report. The file contains no keys, values or passwords
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

impl Diagnose {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let mut survey = ctl.survey(Detail::Full).await?;
        let is_electing =
            |report: &EndpointReport| Unhealthy::of(report).has(KeyspaceState::NoLeader);
        if survey.endpoints.iter().any(is_electing) {
            tokio::time::sleep(ctl.connection.scaled(ELECTION_WAIT)).await;
            survey = ctl.survey(Detail::Full).await?;
        }

        let mut found = Diagnosis::of(&survey.endpoints, ctl.connection.named_keyspace());

        // Members can disagree during an upgrade. Use the view of the one that reaches the most
        // members, and among those, of the one that supports the highest cluster version.
        let versions = survey.endpoints.iter().filter_map(|report| report.upgrade.as_ref());
        let versions = versions.max_by_key(|status| {
            let connected = status.members.iter().filter(|member| member.connected).count();
            (connected, status.supported_version)
        });
        if let Some(status) = versions {
            let releases = upgrade::releases(status);
            let summary = upgrade::summary(status);
            found.notes.insert(0, format!("Releases: {releases}. {summary}"));
        }

        let members = survey.endpoints.len();
        let text = text(members, &found.problems, &found.notes);
        if ctl.format == Format::Json {
            let mut report = found.json();
            report["members"] = members.into();
            report["cluster_version"] = versions.map(|status| status.cluster_version).into();
            say!("{report}");
        } else {
            super::say_lines(&text)?;
        }

        if let Some(file) = &self.report {
            write_report(file, &text, &survey).map_err(|error| {
                Failure::new(super::IO, format!("cannot write {}: {error}", file.display()))
            })?;
            if ctl.format != Format::Json {
                say!("report written to {}", file.display());
            }
        }

        if found.problems.is_empty() { Ok(()) } else { Err(Failure::silent(1)) }
    }
}

fn text(members: usize, found: &[Finding], notes: &[String]) -> String {
    let mut lines: Vec<String> = found
        .iter()
        .flat_map(|finding| [format!("* {}", finding.problem), format!("  {}", finding.remedy)])
        .collect();
    if found.is_empty() {
        let noun = if members == 1 { "member" } else { "members" };
        lines.push(format!("{members} {noun}, no problems found"));
    }

    lines.iter().chain(notes).map(|line| one_line(line)).collect::<Vec<_>>().join("\n")
}

fn write_report(file: &Path, text: &str, survey: &Survey) -> std::io::Result<()> {
    // The report names the tenants.
    let report = std::fs::File::create(file)?;
    crate::output_file::make_private(&report, file.display());

    let mut out = GzEncoder::new(report, Compression::default());
    writeln!(out, "{text}")?;
    for member in &survey.members {
        writeln!(out, "{}", member.json())?;
    }
    for report in &survey.endpoints {
        let status = report.status.as_ref().map_or_else(Clone::clone, |status| status.json());
        write!(out, "\n== {}\n{status}\n{}", report.endpoint, report.metrics)?;
    }
    out.finish()?.sync_data()
}
