//! `diagnose`: what is wrong with a cluster on one page, each with what helps.

use super::keyspaces::health::Unhealthy;
use super::page::Answer as _;
use super::survey::{SIGNING_IN, Survey, Told};
use super::{Ctl, Done, Failure, upgrade};
use crate::print::human_bytes;
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::quorate::upgrade_client::UpgradeClient;
use quorate::api::proto::quorate::{
    KeyspaceState, KeyspaceStatusRequest, UpgradeStatusRequest, UpgradeStatusResponse,
};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

/// Entries that a member may be behind without anybody minding.
const LAG_MAX: u64 = 5_000;
/// What a disk may need for most syncs, in seconds.
const SYNC_MAX: f64 = 0.05;
/// Long enough for an election to finish at the default timeouts.
const ELECTION_WAIT: Duration = Duration::from_secs(2);
/// Begins the Status error of a member whose own disk is full. That raises no alarm while the others form a quorum.
const DISK_FULL: &str = "quorate: NOSPACE on this member: ";

#[derive(Args)]
pub struct Diagnose {
    /// Also write all that was asked into a file for a bug report (gzip): no keys, no values, no passwords
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

impl Diagnose {
    pub async fn run(&self, ctl: &Ctl) -> Done {
        let survey = ctl.survey().await;
        let mut found = findings(&survey);
        let mut keyspaces = unhealthy_keyspaces(ctl, &survey).await;
        if keyspaces.has(KeyspaceState::NoLeader) {
            tokio::time::sleep(ELECTION_WAIT).await;
            keyspaces = unhealthy_keyspaces(ctl, &survey).await;
        }
        found.extend(keyspaces.findings());
        let versions = upgrade_status(ctl, &survey).await;
        if versions.as_ref().is_some_and(upgrade::has_mixed_releases) {
            let help =
                "this is expected during an upgrade; finish it or roll back: docs/upgrade.md";
            found.push(("members run different releases".to_string(), help.to_string()));
        }
        let mut page = String::new();
        for (what, help) in &found {
            writeln!(page, "* {what}\n  {help}").expect("memory takes it");
        }
        let members = survey.endpoints.len();
        match (found.len(), members) {
            (0, 1) => say!("1 member, all is well"),
            (0, _) => say!("{members} members, all is well"),
            _ => say!("{}", page.trim_end()),
        }
        if let Some(status) = &versions {
            let line =
                format!("Releases: {}. {}", upgrade::releases(status), upgrade::summary(status));
            say!("{line}");
            page += &line;
        }
        for told in survey.endpoints.iter().filter(|it| it.status.is_ok() && it.metrics.is_empty())
        {
            say!(
                "({} shows no /metrics: its disk and its keyspaces' alarms were not looked at)",
                told.endpoint
            );
        }
        if let Some(file) = &self.report {
            let out = std::fs::File::create(file)?;
            let mut out = GzEncoder::new(out, Compression::default());
            writeln!(out, "{page}")?;
            for member in &survey.members {
                writeln!(out, "{}", member.json())?;
            }
            for told in &survey.endpoints {
                let status = told.status.as_ref().map_or_else(Clone::clone, |status| status.json());
                write!(out, "\n== {}\n{status}\n{}", told.endpoint, told.metrics)?;
            }
            out.finish()?.sync_data()?;
            say!("written to {}", file.display());
        }
        if found.is_empty() { Ok(()) } else { Err(Failure::silent(1)) }
    }
}

/// From a member that has the Upgrade service: etcd and release 0.1 do not.
async fn upgrade_status(ctl: &Ctl, survey: &Survey) -> Option<UpgradeStatusResponse> {
    let mut serving: Vec<&Told> = survey.endpoints.iter().filter(|it| it.status.is_ok()).collect();
    serving.sort_by_key(|told| told.read.is_none());
    for told in serving {
        if let Ok(channel) = ctl.connection.channel_now(&told.endpoint).await
            && let Ok(status) = UpgradeClient::new(channel).status(UpgradeStatusRequest {}).await
        {
            return Some(status.into_inner());
        }
    }
    None
}

/// Asks the best-connected member: one that is cut off would report every keyspace as lost.
async fn unhealthy_keyspaces(ctl: &Ctl, survey: &Survey) -> Unhealthy {
    let rank = |told: &&Told| {
        // An older release answers neither the RPC nor with these metrics.
        let reports_health = told.metrics.contains("\nquorate_keyspaces{");
        let has_leader = told.read.is_some() || told.sum("etcd_server_has_leader") > 0.0;
        let peers = told.sum("etcd_network_active_peers") as u64;
        (has_leader, reports_health, peers, told.status.is_ok())
    };
    let Some(observer) = survey.endpoints.iter().max_by_key(rank) else {
        return Unhealthy::default();
    };
    if observer.status.is_ok()
        && let Ok(channel) = ctl.connection.channel_now(&observer.endpoint).await
    {
        let request = KeyspaceStatusRequest { name: String::new(), serializable: true };
        if let Ok(status) = KeyspacesClient::new(channel).status(request).await {
            return Unhealthy::from_status(status.get_ref());
        }
    }
    // The RPC needs the root role, and a member that has caught up.
    if observer.metrics.is_empty() {
        return Unhealthy::default();
    }
    let page = ctl.connection.page(&observer.endpoint, "/metrics").await;
    Unhealthy::from_metrics(page.as_ref().unwrap_or(&observer.metrics))
}

/// What is wrong, and what helps.
fn findings(survey: &Survey) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let mut say = |what: String, help: &str| found.push((what, help.to_string()));
    let answers =
        || survey.endpoints.iter().filter_map(|told| Some((told, told.status.as_ref().ok()?)));

    // Members may be there for each other that are not reached from here.
    let is_led = answers().any(|(_, status)| status.leader != 0);
    let cut_off =
        |endpoint: &str| format!("{endpoint} answers, but does not get through to a leader");
    let reconnect =
        "the others must reach it at its peer URL, and it them; its log says whom it misses";

    for told in &survey.endpoints {
        let is_catching_up = told.metrics.contains("\nquorate_server_is_current 0");
        let of_users =
            ["user name is empty", "authentication failed", "permission denied", "auth token"];
        match &told.status {
            Err(why) if of_users.iter().any(|text| why.contains(text)) => say(
                format!("{} does not let you in: {why}", told.endpoint),
                "users are switched on: give a name and its password with --user",
            ),
            // The others have a quorum, so what it lacks is the connection to them.
            Err(_) if is_catching_up && is_led && told.sum("etcd_server_has_leader") == 0.0 => {
                say(cut_off(&told.endpoint), reconnect);
            }
            Err(_) if is_catching_up => say(
                format!("{} is catching up, and serves no requests until it has", told.endpoint),
                "that needs a quorum: bring the other members back (its /readyz says what it waits for); if most \
                 are lost: docs/recovery/majority.md",
            ),
            Err(why) if why.starts_with(SIGNING_IN) => say(
                format!(
                    "{} is there, but nobody can sign in: that takes a majority",
                    told.endpoint
                ),
                "bring members back; if most are lost for good: docs/recovery/majority.md",
            ),
            Err(why) if !told.metrics.is_empty() => say(
                format!("{} is running, but does not serve: {why}", told.endpoint),
                "see its /readyz and the last lines of its log",
            ),
            Err(why) => say(
                format!("{} does not answer: {why}", told.endpoint),
                "look whether it is reached from here, whether its process runs, and what its log says last",
            ),
            Ok(_) => {}
        }
    }
    let voters = survey.members.iter().filter(|member| !member.is_learner).count();
    let away = voters.saturating_sub(answers().filter(|(_, status)| !status.is_learner).count());
    if away * 2 >= voters && voters > 0 && !is_led {
        say(
            format!("{away} of {voters} voting members are away: nothing can be written"),
            "bring one back; if they are lost for good: docs/recovery/majority.md",
        );
    }
    let clusters: BTreeSet<u64> =
        answers().filter_map(|(_, status)| status.header.map(|header| header.cluster_id)).collect();
    if clusters.len() > 1 {
        let ids: Vec<String> = clusters.iter().map(|id| format!("{id:x}")).collect();
        say(
            format!("the endpoints are of {} clusters: {}", ids.len(), ids.join(", ")),
            "a member that was restored or started with another --initial-cluster is a cluster of its own: \
             empty its data directory and add it again",
        );
    }
    if answers().count() > 0 && !is_led {
        say(
            "there is no leader".to_string(),
            "a majority must be up and reach each other at their peer URLs",
        );
    }
    for (told, status) in answers().filter(|_| is_led) {
        if status.leader == 0 || !status.is_learner && told.read.is_none() {
            say(cut_off(&told.endpoint), reconnect);
        }
    }
    let versions: BTreeSet<&str> = answers().map(|(_, status)| status.version.as_str()).collect();
    if versions.len() > 1 {
        let versions: Vec<&str> = versions.into_iter().collect();
        say(
            format!("members run different versions: {}", versions.join(", ")),
            "fine while you upgrade; finish it soon",
        );
    }
    for member in &survey.members {
        if member.name.is_empty() {
            let urls = member.peer_ur_ls.join(",");
            say(
                format!("member {:x} ({urls}) was added and never started", member.id),
                "start it with what `member add` has printed, or take it back: `member remove`",
            );
        }
    }
    if voters > 0 && voters.is_multiple_of(2) {
        say(
            format!("{voters} voting members bear no more losses than {}", voters - 1),
            "add one, or remove one",
        );
    }
    let alarms: BTreeSet<(u64, &str)> = answers().flat_map(|(told, _)| told.alarms()).collect();
    for (member, alarm) in alarms {
        match alarm {
            "NOSPACE" => say(
                format!("member {member:x} is full: writes are refused"),
                "`compaction REVISION`, `defrag`, `alarm disarm`; `du` says what takes the space",
            ),
            _ => say(
                format!("member {member:x} holds other data than the rest ({alarm})"),
                "replace it: `member remove`, empty its data directory, `member add`",
            ),
        }
    }
    let alarmed = |line: &str| {
        let (name, count) =
            line.strip_prefix("quorate_keyspace_alarms{keyspace=\"")?.split_once("\"} ")?;
        (count != "0").then(|| name.to_string())
    };
    let alarmed: BTreeSet<String> =
        survey.endpoints.iter().flat_map(|told| told.metrics.lines().filter_map(alarmed)).collect();
    for keyspace in alarmed {
        say(
            format!("keyspace {keyspace} has an alarm: the others go on"),
            "`--keyspace=NAME alarm list`; if it is full, `keyspace quota` gives it more",
        );
    }
    let newest = answers().map(|(_, status)| status.raft_index).max().unwrap_or(0);
    for (told, status) in answers() {
        let endpoint = &told.endpoint;
        for remedy in status.errors.iter().filter_map(|error| error.strip_prefix(DISK_FULL)) {
            say(format!("{endpoint} has a full disk"), remedy);
        }
        let [used, quota] =
            [status.db_size_in_use, status.db_size_quota].map(|bytes| bytes.unsigned_abs());
        if quota > 0 && used > quota / 5 * 4 {
            let (used, quota) = (human_bytes(used), human_bytes(quota));
            say(
                format!("{endpoint} holds {used} of {quota}"),
                "compact (--auto-compaction-retention does it by itself), or raise --quota-backend-bytes",
            );
        }
        let behind = newest.saturating_sub(status.raft_applied_index);
        if behind > LAG_MAX {
            say(
                format!("{endpoint} is {behind} entries behind"),
                "its disk, processor or network is slower than the others'",
            );
        }
        if let Some(p99) = told.p99("etcd_disk_wal_fsync_duration_seconds", None)
            && p99 > SYNC_MAX
        {
            say(
                format!("{endpoint}: one sync in a hundred takes {:.0} ms or more", p99 * 1e3),
                "give the member a disk of its own, an SSD",
            );
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::api::proto::etcdserverpb as pb;
    use std::time::Instant;

    fn told(cluster_id: u64, status: pb::StatusResponse) -> Told {
        let header = Some(pb::ResponseHeader { cluster_id, member_id: 1, ..Default::default() });
        let status = Ok(pb::StatusResponse { header, ..status });
        Told {
            endpoint: "a:1".into(),
            status,
            read: Some(Default::default()),
            metrics: String::new(),
        }
    }

    #[test]
    fn what_is_wrong_is_said_with_its_cure() {
        let member = |id, name: &str| pb::Member { id, name: name.into(), ..Default::default() };
        let well = |endpoints| Survey {
            at: Instant::now(),
            members: vec![member(1, "a"), member(2, "b"), member(3, "c")],
            endpoints,
        };
        let status = || pb::StatusResponse { leader: 1, ..Default::default() };
        assert_eq!(findings(&well(vec![told(7, status())])), []);
        let only = |second| findings(&well(vec![told(7, status()), second])).remove(0).0;
        let cut_off = "a:1 answers, but does not get through to a leader";
        assert_eq!(only(Told { read: None, ..told(7, status()) }), cut_off);
        let errors = vec!["memberID:26 alarm:NOSPACE ".to_string()];
        let full = told(7, pb::StatusResponse { errors, ..status() });
        assert_eq!(only(full), "member 1a is full: writes are refused");
        let errors = vec![format!("{DISK_FULL}free some space")];
        assert_eq!(only(told(7, pb::StatusResponse { errors, ..status() })), "a:1 has a full disk");
        let refused = Err("etcdserver: user name is empty".to_string());
        assert!(only(Told { status: refused, ..told(7, status()) }).contains("let you in"));
        let alone = Err(format!("{SIGNING_IN}context deadline exceeded"));
        assert!(only(Told { status: alone, ..told(7, status()) }).contains("takes a majority"));
        let mut survey = well(vec![
            told(7, status()),
            told(8, pb::StatusResponse { db_size_in_use: 9, db_size_quota: 10, ..status() }),
        ]);
        survey.members.push(member(4, ""));
        let away = Err("connection refused".to_string());
        let dead = |endpoint: &str| Told {
            endpoint: endpoint.into(),
            status: away.clone(),
            read: None,
            metrics: String::new(),
        };
        survey.endpoints.extend([dead("b:1"), dead("c:1")]);
        let found: Vec<String> = findings(&survey).into_iter().map(|(what, _)| what).collect();
        let texts = [
            "b:1 does not answer: connection refused",
            "c:1 does not answer",
            "the endpoints are of 2 clusters: 7, 8",
            "member 4 () was added and never started",
            "4 voting members bear no more losses than 3",
            "a:1 holds 9 B of 10 B",
        ];
        assert_eq!(found.len(), texts.len(), "{found:?}");
        for (found, text) in found.iter().zip(texts) {
            assert!(found.contains(text), "{found}");
        }
        // Who answers knows no leader.
        survey.endpoints.retain(|told| told.status.is_err());
        survey.endpoints.push(told(7, pb::StatusResponse::default()));
        let found = findings(&survey);
        assert!(found.iter().any(|(what, _)| what.starts_with("3 of 4 voting members are away")));
    }
}
