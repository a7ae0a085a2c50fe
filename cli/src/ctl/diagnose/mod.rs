//! `diagnose`: collects the state of all members, and prints each problem with its remedy.

mod findings;

use super::keyspaces::health::Unhealthy;
use super::output::{Format, Printable as _};
use super::survey::{EndpointReport, Survey};
use super::{CommandResult, Ctl, Failure, upgrade};
use clap::Args;
use findings::{Finding, findings};
use flate2::Compression;
use flate2::write::GzEncoder;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::quorate::upgrade_client::UpgradeClient;
use quorate::api::proto::quorate::{
    KeyspaceState, KeyspaceStatusRequest, UpgradeStatusRequest, UpgradeStatusResponse,
};
use serde_json::json;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Time to wait before rechecking a keyspace that has no leader. It is long enough for an election
/// with the default timeouts.
const ELECTION_WAIT: Duration = Duration::from_secs(2);

#[derive(Args)]
pub struct Diagnose {
    /// Also write the findings and each member's status and metrics to this gzip file, for a bug report. The file contains no keys, values or passwords
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

impl Diagnose {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let survey = ctl.survey().await;
        let mut found = findings(&survey);
        let mut keyspaces = unhealthy_keyspaces(ctl, &survey).await;
        if keyspaces.has(KeyspaceState::NoLeader) {
            tokio::time::sleep(ELECTION_WAIT).await;
            keyspaces = unhealthy_keyspaces(ctl, &survey).await;
        }
        for (problem, remedy) in keyspaces.findings() {
            found.push(Finding::new("keyspace-unhealthy", problem, remedy));
        }
        let versions = upgrade_status(ctl, &survey).await;
        if versions.as_ref().is_some_and(upgrade::has_mixed_releases) {
            found.push(Finding::new(
                "mixed-releases",
                "members run different releases",
                "mixed releases are expected during an upgrade; finish the upgrade or roll it \
                 back. See docs/upgrade.md",
            ));
        }
        let mut notes = Vec::from_iter(versions.as_ref().map(|status| {
            format!("Releases: {}. {}", upgrade::releases(status), upgrade::summary(status))
        }));
        let unchecked =
            survey.endpoints.iter().filter(|it| it.status.is_ok() && it.metrics.is_empty());
        notes.extend(unchecked.map(|report| {
            format!(
                "{} does not serve /metrics, so its disk latency and keyspace alarms were not \
                 checked.",
                report.endpoint
            )
        }));
        for report in &survey.endpoints {
            let repairs = report.sum("quorate_storage_repairs_total");
            if repairs > 0.0 {
                notes.push(format!(
                    "{} has repaired damaged data since it started (repairs: {repairs}). Check its disk.",
                    report.endpoint
                ));
            }
        }
        let members = survey.endpoints.len();
        let text = text(members, &found, &notes);
        if ctl.format == Format::Json {
            let problems: Vec<_> = found.iter().map(Finding::json).collect();
            let report = json!({
                "healthy": found.is_empty(),
                "members": members,
                "cluster_version": versions.map(|status| status.cluster_version),
                "problems": problems,
                "notes": notes,
            });
            say!("{report}");
        } else {
            say!("{text}");
        }
        if let Some(file) = &self.report {
            write_report(file, &text, &survey).map_err(|error| {
                Failure::new(super::IO, format!("cannot write {}: {error}", file.display()))
            })?;
            if ctl.format != Format::Json {
                say!("report written to {}", file.display());
            }
        }
        if found.is_empty() { Ok(()) } else { Err(Failure::silent(1)) }
    }
}

fn text(members: usize, found: &[Finding], notes: &[String]) -> String {
    let mut lines: Vec<String> =
        found.iter().map(|it| format!("* {}\n  {}", it.problem, it.remedy)).collect();
    if found.is_empty() {
        let noun = if members == 1 { "member" } else { "members" };
        lines.push(format!("{members} {noun}, no problems found"));
    }
    [&lines, notes].concat().join("\n")
}

fn write_report(file: &Path, text: &str, survey: &Survey) -> std::io::Result<()> {
    let mut out = GzEncoder::new(std::fs::File::create(file)?, Compression::default());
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

/// Fetches the upgrade status from any member that has the Upgrade service, which etcd and Quorate
/// 0.1 lack.
async fn upgrade_status(ctl: &Ctl, survey: &Survey) -> Option<UpgradeStatusResponse> {
    let mut serving: Vec<&EndpointReport> =
        survey.endpoints.iter().filter(|it| it.status.is_ok()).collect();
    serving.sort_by_key(|report| report.read.is_none());
    for report in serving {
        if let Ok(channel) = ctl.connection.channel_without_retry(&report.endpoint).await
            && let Ok(status) = UpgradeClient::new(channel).status(UpgradeStatusRequest {}).await
        {
            return Some(status.into_inner());
        }
    }
    None
}

/// Fetches the list of unhealthy keyspaces. Asks the member that is best connected to its peers,
/// because a partitioned member would report every keyspace as lost.
async fn unhealthy_keyspaces(ctl: &Ctl, survey: &Survey) -> Unhealthy {
    let rank = |report: &&EndpointReport| {
        // Prefer a member that exports keyspace health metrics. Members of older releases have
        // neither these metrics nor the `Keyspaces.Status` RPC.
        let reports_health = report.metrics.contains("\nquorate_keyspaces{");
        let has_leader = report.read.is_some() || report.sum("etcd_server_has_leader") > 0.0;
        let peers = report.sum("etcd_network_active_peers") as u64;
        (has_leader, reports_health, peers, report.status.is_ok())
    };
    let Some(observer) = survey.endpoints.iter().max_by_key(rank) else {
        return Unhealthy::default();
    };
    if observer.status.is_ok()
        && let Ok(channel) = ctl.connection.channel_without_retry(&observer.endpoint).await
    {
        let request = KeyspaceStatusRequest { name: String::new(), serializable: true };
        if let Ok(status) = KeyspacesClient::new(channel).status(request).await {
            return Unhealthy::from_status(status.get_ref());
        }
    }
    // The `Keyspaces.Status` RPC fails if the user lacks the root role, or if the member has not
    // caught up. Fall back to `/metrics`, which works in both cases.
    if observer.metrics.is_empty() {
        return Unhealthy::default();
    }
    let page = ctl.connection.http_get(&observer.endpoint, "/metrics").await;
    Unhealthy::from_metrics(page.as_ref().unwrap_or(&observer.metrics))
}
