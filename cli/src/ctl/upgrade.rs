//! The `upgrade status` and `upgrade finalize` commands, which report the members' releases and
//! raise the cluster version.

use super::output::{Format, Printer, Renderings};
use super::{CommandResult, Ctl, Failure};
use crate::client::is_timeout;
use clap::Subcommand;
use quorate::api::proto::quorate::upgrade_client::UpgradeClient;
use quorate::api::proto::quorate::{
    UpgradeFinalizeRequest, UpgradeMember, UpgradeStatusRequest, UpgradeStatusResponse,
};
use std::collections::BTreeSet;
use tonic::{Code, Status};

const COLUMNS: [&str; 6] = ["ID", "NAME", "RELEASE", "SUPPORTS", "REQUIRES", "NOTES"];

#[derive(Subcommand)]
pub enum Upgrade {
    /// Show the cluster version, each member's release, and whether members can still be rolled back
    Status,
    /// Make an upgrade permanent by raising the cluster version. All members must already run the
    /// new release. Afterwards, they cannot be rolled back to the previous release
    Finalize,
}

impl Upgrade {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        // Reject an unsupported output format before doing anything irreversible.
        if ctl.format == Format::Fields {
            ctl.format.check_text()?;
        }

        let status = self.send(ctl).await?;

        let rows: Vec<Vec<String>> = status.members.iter().map(row).collect();
        let simple = |out: &mut Printer| {
            out.line(format_args!("{}", summary(&status)));
            out.table(&COLUMNS, &rows);
        };

        // `-w table` prints no summary line, so add the cluster version to each row.
        let columns = [&COLUMNS[..], &["CLUSTER VERSION"]].concat();
        let with_version = |row: &Vec<String>| [&row[..], &[cluster_version(&status)]].concat();
        let table = (&columns[..], rows.iter().map(with_version).collect());
        ctl.print(&Renderings { table: Some(&table), ..Renderings::of(&status, &simple) })
    }

    async fn send(&self, ctl: &Ctl) -> Result<UpgradeStatusResponse, Failure> {
        let mut client = UpgradeClient::new(ctl.member().await?);
        let response = match self {
            Upgrade::Status => client.status(UpgradeStatusRequest {}).await,
            Upgrade::Finalize => client.finalize(UpgradeFinalizeRequest {}).await,
        };

        match response {
            Ok(response) => Ok(response.into_inner()),
            Err(status) if status.code() == Code::Unimplemented => {
                Err(Failure::new(1, "etcd does not support this command"))
            }
            Err(status) if matches!(self, Upgrade::Finalize) && is_timeout(&status) => {
                let why = "finalizing the upgrade timed out, because a member does not respond or \
                           there is no quorum. The upgrade may already be permanent on some members. \
                           To see which members can still be rolled back, run \"quorate ctl upgrade \
                           status\". When all members are healthy, run \"quorate ctl upgrade \
                           finalize\" again";
                Err(Status::aborted(why).into())
            }
            Err(status) => Err(status.into()),
        }
    }
}

fn row(member: &UpgradeMember) -> Vec<String> {
    let version = |version: u64| if version == 0 { "unknown".into() } else { version.to_string() };
    let notes = [(!member.connected, "not connected"), (member.hold, "holds the version")];
    let notes: Vec<&str> = notes.into_iter().filter(|note| note.0).map(|note| note.1).collect();

    vec![
        format!("{:x}", member.id),
        member.name.escape_debug().to_string(),
        release(member).to_string(),
        version(member.supported_version),
        version(member.required_version),
        notes.join(", "),
    ]
}

fn release(member: &UpgradeMember) -> &str {
    if member.release.is_empty() { "unknown" } else { &member.release }
}

fn name(member: &UpgradeMember) -> String {
    match member.name.as_str() {
        "" => format!("{:x}", member.id),
        name => name.escape_debug().to_string(),
    }
}

/// Returns the comma-separated names of the members that satisfy `is_selected`, or `None` if no member
/// does.
fn names(
    status: &UpgradeStatusResponse,
    is_selected: impl Fn(&UpgradeMember) -> bool,
) -> Option<String> {
    let names: Vec<String> =
        status.members.iter().filter(|member| is_selected(member)).map(name).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

fn is_finalized(status: &UpgradeStatusResponse) -> bool {
    status.members.iter().all(|member| member.supported_version <= status.cluster_version)
}

fn cluster_version(status: &UpgradeStatusResponse) -> String {
    let state = if is_finalized(status) { "finalized" } else { "not finalized" };
    format!("{} ({state})", status.cluster_version)
}

/// Formats a number of seconds as `45s`, `2m 5s` or `3h 10m`.
fn delay(seconds: u64) -> String {
    let minutes = seconds.div_ceil(60);
    match seconds {
        ..60 => format!("{}s", seconds.max(1)),
        60..3600 => format!("{}m {}s", seconds / 60, seconds % 60),
        _ => format!("{}h {}m", minutes / 60, minutes % 60),
    }
}

/// Describes the cluster version, and what prevents it from being raised.
pub(super) fn summary(status: &UpgradeStatusResponse) -> String {
    let (version, target) = (status.cluster_version, status.supported_version);
    if is_finalized(status) {
        return format!("Cluster version {}.", cluster_version(status));
    }

    let rollback = match names(status, |member| member.required_version > version) {
        None => "Any member can be rolled back.".to_string(),
        Some(names) => format!("These members can no longer be rolled back: {names}."),
    };

    let is_behind = |member: &UpgradeMember| member.supported_version < target || !member.connected;
    let finalize = "\"quorate ctl upgrade finalize\"";
    let next = if target <= version {
        "The member that answered this request runs an older release than other members. The \
         cluster's upgrade cannot finish until you upgrade that member."
            .to_string()
    } else if let Some(names) = names(status, is_behind) {
        format!(
            "The upgrade to cluster version {target} is waiting for these members, which are \
             unreachable or still run an older release: {names}."
        )
    } else if let Some(seconds) = status.finalizes_in_seconds {
        format!(
            "The upgrade to cluster version {target} will be finalized automatically after a \
             delay of {}. To finalize it now, run {finalize}.",
            delay(seconds)
        )
    } else {
        format!(
            "The upgrade to cluster version {target} will not be finalized automatically. To \
             finalize it, run {finalize}."
        )
    };

    format!("Cluster version {}. {rollback} {next}", cluster_version(status))
}

/// Lists each release with the members that run it, for `diagnose`.
pub(super) fn releases(status: &UpgradeStatusResponse) -> String {
    let releases: BTreeSet<&str> = status.members.iter().map(release).collect();
    let with_members = |wanted: &str| {
        format!(
            "{wanted} ({})",
            names(status, |member| release(member) == wanted).unwrap_or_default()
        )
    };
    releases.into_iter().map(with_members).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(cluster_version: u64, supported: [u64; 2]) -> UpgradeStatusResponse {
        let member = |(name, supported_version): (&str, u64)| UpgradeMember {
            name: name.into(),
            release: format!("0.{supported_version}.0"),
            supported_version,
            required_version: cluster_version,
            connected: true,
            ..Default::default()
        };
        let members = ["a", "b"].into_iter().zip(supported).map(member).collect();
        UpgradeStatusResponse {
            cluster_version,
            supported_version: 2,
            members,
            ..Default::default()
        }
    }

    #[test]
    fn the_summary_says_what_happens_next() {
        assert_eq!(summary(&status(2, [2, 2])), "Cluster version 2 (finalized).");
        let mixed = status(1, [2, 1]);
        assert!(summary(&mixed).ends_with("still run an older release: b."));
        assert_eq!(releases(&mixed), "0.1.0 (b), 0.2.0 (a)");
        let mut upgraded = status(1, [2, 2]);
        assert!(summary(&upgraded).contains("will not be finalized automatically"));
        for (seconds, text) in [(86_399, "24h 0m"), (330, "5m 30s"), (45, "45s"), (0, "1s")] {
            upgraded.finalizes_in_seconds = Some(seconds);
            assert!(summary(&upgraded).contains(&format!("after a delay of {text}.")), "{text}");
        }
        upgraded.members[0].required_version = 2;
        assert!(summary(&upgraded).contains("can no longer be rolled back: a."));
    }
}
