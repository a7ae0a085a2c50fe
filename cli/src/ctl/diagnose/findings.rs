//! Derives problems and their remedies from a survey of the members.

use crate::common::format::{human_limit, human_size};
use crate::ctl::keyspaces::health::alarmed_keyspace;
use crate::ctl::survey::{AUTH_ERROR_PREFIX, EndpointReport, Survey};
use quorate::api::proto::etcdserverpb::StatusResponse;
use serde_json::json;
use std::collections::BTreeSet;

/// Number of Raft entries by which a member may lag before it is reported.
const LAG_MAX: u64 = 5_000;
/// The highest acceptable fsync p99, in seconds.
const FSYNC_P99_MAX: f64 = 0.05;
/// Prefix of the entry in `StatusResponse::errors` by which a member reports that its disk is full.
/// This entry is needed because a full disk does not appear in `alarm list` while the other members
/// still form a quorum.
const DISK_FULL: &str = "quorate: NOSPACE on this member: ";
/// Prefix of a metric series whose `Remote` label is a peer's ID. The value is 1 if the member
/// refuses that peer because the two were bootstrapped from different data.
const MISMATCH: &str = "quorate_peer_initial_state_mismatch{Remote=\"";

#[derive(Debug, PartialEq, Eq)]
pub struct Finding {
    /// Identifies the kind of problem for scripts. Unlike the texts, it does not change between
    /// releases.
    kind: &'static str,
    pub problem: String,
    pub remedy: String,
}

impl Finding {
    pub fn new(
        kind: &'static str,
        problem: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Finding {
        Finding { kind, problem: problem.into(), remedy: remedy.into() }
    }

    pub fn json(&self) -> serde_json::Value {
        json!({ "kind": self.kind, "problem": self.problem, "remedy": self.remedy })
    }
}

pub fn findings(survey: &Survey) -> Vec<Finding> {
    // Assume that the cluster has a leader if any member reports one, even if this client cannot
    // reach the leader. The members may still reach each other.
    let has_leader = statuses(survey).any(|(_, status)| status.leader != 0);
    let mut found = mismatches(survey);
    // Skip members whose peers reject them because they were bootstrapped from different data.
    // `mismatches` has already reported those members, and `reachability` would wrongly report them
    // as disconnected.
    let others = survey.endpoints.iter().filter(|report| !is_refused(report));
    found.extend(others.filter_map(|report| reachability(report, has_leader)));
    found.extend(membership(survey, has_leader));
    found.extend(alarms(survey));
    found.extend(survey.endpoints.iter().filter_map(damage));
    found.extend(resources(survey));
    found
}

fn statuses(survey: &Survey) -> impl Iterator<Item = (&EndpointReport, &StatusResponse)> {
    survey.endpoints.iter().filter_map(|report| Some((report, report.status.as_ref().ok()?)))
}

/// Returns the IDs of the peers that were bootstrapped from different data than the member in
/// `report`.
fn mismatched_peers(report: &EndpointReport) -> impl Iterator<Item = u64> {
    report.metrics.lines().filter_map(|line| {
        u64::from_str_radix(line.strip_prefix(MISMATCH)?.strip_suffix("\"} 1")?, 16).ok()
    })
}

/// Returns whether the member in `report` appears to be rejected by its peers: it has no leader,
/// and at least one peer was bootstrapped from different data.
fn is_refused(report: &EndpointReport) -> bool {
    report.sum("etcd_server_has_leader") == 0.0 && mismatched_peers(report).next().is_some()
}

/// If the member reports that its disk is full, returns the text of that report, which includes the
/// remedy.
fn full_disk(report: &EndpointReport) -> Option<&str> {
    report.status.as_ref().ok()?.errors.iter().find_map(|error| error.strip_prefix(DISK_FULL))
}

fn mismatches(survey: &Survey) -> Vec<Finding> {
    let name = |id: u64| match survey.members.iter().find(|it| it.id == id && !it.name.is_empty()) {
        Some(member) => format!("{id:x} ({})", member.name.escape_debug()),
        None => format!("{id:x}"),
    };
    let (refused, led): (Vec<&EndpointReport>, Vec<&EndpointReport>) =
        survey.endpoints.iter().partition(|report| is_refused(report));
    let mut problems = Vec::new();
    for report in &refused {
        let peers: Vec<String> = mismatched_peers(report).map(name).collect();
        let noun = if peers.len() == 1 { "member" } else { "members" };
        problems.push(format!(
            "{} started from different data than {noun} {}",
            report.endpoint,
            peers.join(", ")
        ));
    }
    // Also look for rejected members in their peers' metrics. A member that its peers reject cannot
    // publish its client URLs, so this command often cannot query it directly.
    for id in led.into_iter().flat_map(mismatched_peers).collect::<BTreeSet<u64>>() {
        let own_series = format!("\netcd_server_id{{server_id=\"{id:x}\"}}");
        if !refused.iter().any(|report| report.metrics.contains(&own_series)) {
            problems.push(format!(
                "member {} started from different data than the rest of the cluster",
                name(id)
            ));
        }
    }
    let remedy = "the members were restored from different snapshots, or one member started \
                  empty. Stop the member whose data differs from the rest, and move its data \
                  directory away. Then restore it with the same snapshot and flags as the \
                  others. See docs/startup.md";
    let finding = |problem| {
        Finding::new("initial-state-mismatch", format!("initial state mismatch: {problem}"), remedy)
    };
    problems.into_iter().map(finding).collect()
}

/// Returns the reason why an endpoint does not serve requests, or `None` if it does serve them.
fn reachability(report: &EndpointReport, has_leader: bool) -> Option<Finding> {
    let endpoint = &report.endpoint;
    let cut_off = || {
        Finding::new(
            "disconnected",
            format!("{endpoint} responds, but cannot reach a leader"),
            "check that this member and the others can connect to each other's peer URLs. The \
             unreachable peers are listed in this member's log",
        )
    };
    let why = match &report.status {
        Ok(status) => {
            // A failed read suggests that the member is disconnected. The exception is a member
            // with a full disk: it stops replicating, so its reads time out even though it is
            // connected.
            let cannot_read =
                !status.is_learner && report.read.is_none() && full_disk(report).is_none();
            return (has_leader && (status.leader == 0 || cannot_read)).then(cut_off);
        }
        Err(why) => why,
    };
    let is_catching_up = report.metrics.contains("\nquorate_server_is_current 0");
    let auth_errors =
        ["user name is empty", "authentication failed", "permission denied", "auth token"];
    Some(if auth_errors.iter().any(|text| why.contains(text)) {
        Finding::new(
            "access-denied",
            format!("{endpoint} denied access: {why}"),
            "authentication is enabled: pass valid credentials with --user",
        )
    } else if is_catching_up && has_leader && report.sum("etcd_server_has_leader") == 0.0 {
        // Other members have a leader but this member has none, so it must be disconnected from
        // them.
        cut_off()
    } else if is_catching_up {
        Finding::new(
            "catching-up",
            format!(
                "{endpoint} is catching up with the cluster, and serves no requests until it \
                     is up to date"
            ),
            "start any stopped members: catching up needs a quorum. This member's /readyz \
             page shows what it is waiting for. If a majority is lost permanently, see \
             docs/recovery/majority.md",
        )
    } else if why.starts_with(AUTH_ERROR_PREFIX) {
        Finding::new(
            "cannot-authenticate",
            format!(
                "{endpoint} is running, but cannot authenticate users because it has no quorum"
            ),
            "start the other members. If a majority is lost permanently, see \
             docs/recovery/majority.md",
        )
    } else if !report.metrics.is_empty() {
        Finding::new(
            "not-serving",
            format!("{endpoint} is running, but does not serve requests: {why}"),
            "check the member's /readyz page and its latest log messages",
        )
    } else {
        Finding::new(
            "unreachable",
            format!("{endpoint} is unreachable: {why}"),
            "check that the member is running and reachable from this machine, and read the \
             member's latest log messages",
        )
    })
}

fn membership(survey: &Survey, has_leader: bool) -> Vec<Finding> {
    let mut found = Vec::new();
    let voters = survey.members.iter().filter(|member| !member.is_learner).count();
    let down = voters.saturating_sub(statuses(survey).filter(|(_, it)| !it.is_learner).count());
    // Do not report the missing leader if members were bootstrapped from different data. The usual
    // remedies (restarting members, or recovering from a lost majority) would not help in that
    // case.
    let lacks_leader = !has_leader && !survey.endpoints.iter().any(is_refused);
    if lacks_leader && down * 2 >= voters && voters > 0 {
        found.push(Finding::new(
            "no-quorum",
            format!(
                "{down} of {voters} voting members are unreachable: there is no quorum, so \
                     writes fail"
            ),
            "restart the unreachable members. If they are lost permanently, see \
             docs/recovery/majority.md",
        ));
    }
    let clusters: BTreeSet<u64> =
        statuses(survey).filter_map(|(_, status)| Some(status.header?.cluster_id)).collect();
    if clusters.len() > 1 {
        let ids: Vec<String> = clusters.iter().map(|id| format!("{id:x}")).collect();
        found.push(Finding::new(
            "several-clusters",
            format!("the endpoints belong to {} different clusters: {}", ids.len(), ids.join(", ")),
            "check --endpoints for a wrong address. If the addresses are right, one member may \
             have been restored or bootstrapped with a different --initial-cluster, and so formed \
             its own cluster. In that case, move that member's data directory away, and add the \
             member to the cluster again",
        ));
    }
    if lacks_leader && statuses(survey).next().is_some() {
        found.push(Finding::new(
            "no-leader",
            "the cluster has no leader",
            "check that a majority of the members are running and can connect to each other's peer \
             URLs",
        ));
    }
    let versions: BTreeSet<&str> = statuses(survey).map(|(_, it)| it.version.as_str()).collect();
    if versions.len() > 1 {
        found.push(Finding::new(
            "mixed-versions",
            format!("members run different versions: {}", Vec::from_iter(versions).join(", ")),
            "this is normal during an upgrade. Upgrade the remaining members soon",
        ));
    }
    let mismatched: BTreeSet<u64> = survey.endpoints.iter().flat_map(mismatched_peers).collect();
    for member in
        survey.members.iter().filter(|it| it.name.is_empty() && !mismatched.contains(&it.id))
    {
        let urls = member.peer_ur_ls.join(",");
        found.push(Finding::new(
            "member-not-started",
            format!("member {:x} ({urls}) was added and never started", member.id),
            "start the member with the settings that `member add` printed, or run `member \
             remove` to remove it",
        ));
    }
    if voters > 0 && voters.is_multiple_of(2) {
        found.push(Finding::new(
            "even-voters",
            format!(
                "the number of voting members is even: {voters} voting members tolerate no more \
                 failures than {} would",
                voters - 1
            ),
            "add or remove a member, so that the number of voting members is odd",
        ));
    }
    found
}

/// Reports active alarms. NOSPACE is raised both for a full disk and for a reached quota, and the
/// remedies differ.
fn alarms(survey: &Survey) -> Vec<Finding> {
    const QUOTA: &str = "delete keys or raise --quota-backend-bytes. Then run `quorate ctl \
                         compaction REVISION`, `quorate ctl defrag` and `quorate ctl alarm \
                         disarm`. To see which key prefixes use the most space, run `quorate ctl \
                         du`";
    const DISK: &str = "free up space on the full disk; the alarm then clears by itself. See \
                        docs/disk-full.md";
    let mut found = Vec::new();
    let alarms: BTreeSet<(u64, &str)> =
        survey.endpoints.iter().flat_map(EndpointReport::alarms).collect();
    for (id, alarm) in alarms {
        let nospace = |cause: &str| {
            format!("member {id:x} raised the NOSPACE alarm{cause}: writes are rejected")
        };
        let member = statuses(survey).find(|(report, _)| report.id() == id);
        found.push(match member.map(|(report, _)| full_disk(report).is_some()) {
            _ if alarm != "NOSPACE" && id == 0 => Finding::new(
                "alarm-corrupt",
                format!(
                    "the members hold different data, and no majority of them agrees ({alarm} alarm)"
                ),
                "stop the members and copy their data directories, then restore the cluster from a \
                 backup or from the member whose data you trust (see docs/recovery/README.md)",
            ),
            _ if alarm != "NOSPACE" => Finding::new(
                "alarm-corrupt",
                format!(
                    "member {id:x} holds different data than the other members ({alarm} alarm)"
                ),
                "keep a copy of the member's data directory, which may hold writes that the others \
                 lack. Then replace the member: run `member remove`, empty the directory, run \
                 `member add`, and start the member with the settings that `member add` prints",
            ),
            Some(true) => Finding::new("alarm-nospace", nospace(" because its disk is full"), DISK),
            Some(false) => match &survey.keyspace {
                None => {
                    Finding::new("alarm-nospace", nospace(" because it reached its quota"), QUOTA)
                }
                Some(name) => Finding::new(
                    "alarm-nospace",
                    nospace(&format!(
                        " because either keyspace {name} or the member's whole store reached its \
                         quota"
                    )),
                    format!(
                        "run `quorate ctl keyspace list` to compare the keyspace's size with its \
                         quota. If the keyspace is full, delete keys and compact, or run `quorate \
                         ctl keyspace quota {name} SIZE`. Otherwise raise --quota-backend-bytes"
                    ),
                ),
            },
            None => Finding::new(
                "alarm-nospace",
                nospace(""),
                "the member did not report its status, so the cause of the alarm is unknown. \
                 Check the member for a full disk or an exceeded quota. See \
                 docs/disk-full.md",
            ),
        });
    }
    let alarmed: BTreeSet<String> = survey
        .endpoints
        .iter()
        .flat_map(|report| report.metrics.lines().filter_map(alarmed_keyspace))
        .collect();
    let for_nospace = match survey.endpoints.iter().any(|report| full_disk(report).is_some()) {
        true => "first free up space on the member whose disk is full",
        false => {
            "delete keys and compact the history, or run `keyspace quota` to raise the \
                  keyspace's quota"
        }
    };
    found.extend(alarmed.into_iter().map(|keyspace| {
        Finding::new(
            "keyspace-alarm",
            format!("keyspace {keyspace} has an active alarm"),
            format!(
                "run `quorate ctl --keyspace={keyspace} alarm list` to see the alarm. If it \
                     is NOSPACE, {for_nospace}"
            ),
        )
    }));
    found
}

/// Reports damage in a member's files that is not repaired yet.
fn damage(report: &EndpointReport) -> Option<Finding> {
    (report.sum("quorate_storage_damaged") > 0.0).then(|| {
        Finding::new(
            "storage-damaged",
            format!("{} has damaged data that is not repaired yet", report.endpoint),
            "start any stopped members, because they may have an intact copy of the data. If no \
             member has an intact copy, restore a backup, or run `quorate utl salvage` to save the \
             undamaged data. See docs/recovery/damage.md",
        )
    })
}

fn resources(survey: &Survey) -> Vec<Finding> {
    let mut found = Vec::new();
    let newest = statuses(survey).map(|(_, status)| status.raft_index).max().unwrap_or(0);
    for (report, status) in statuses(survey) {
        let endpoint = &report.endpoint;
        if let Some(remedy) = full_disk(report) {
            found.push(Finding::new("disk-full", format!("{endpoint} has a full disk"), remedy));
        }
        let [used, quota] = [status.db_size_in_use, status.db_size_quota].map(i64::unsigned_abs);
        if quota > 0 && used > quota / 5 * 4 {
            found.push(Finding::new(
                "near-quota",
                format!(
                    "{endpoint} uses {} of its {} quota",
                    human_size(used, quota),
                    human_limit(quota)
                ),
                "run `quorate ctl compaction REVISION` to discard old revisions, or raise \
                 --quota-backend-bytes. To compact automatically, set \
                 --auto-compaction-retention",
            ));
        }
        let behind = newest.saturating_sub(status.raft_applied_index);
        if behind > LAG_MAX && full_disk(report).is_none() && !is_refused(report) {
            found.push(Finding::new(
                "lagging",
                format!("{endpoint} is {behind} Raft entries behind"),
                "check whether this member's disk, CPU or network is slower than those of the \
                 other members",
            ));
        }
        if let Some(p99) = report.p99("etcd_disk_wal_fsync_duration_seconds", None)
            && p99 > FSYNC_P99_MAX
        {
            found.push(Finding::new(
                "slow-fsync",
                format!("{endpoint} has a slow disk: WAL fsync p99 is up to {:.0} ms", p99 * 1e3),
                "put the member's data directory or --wal-dir on a dedicated SSD",
            ));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::api::proto::etcdserverpb as pb;
    use std::time::Instant;

    /// Returns the report of a healthy member of cluster 7, whose leader is member 1.
    fn member(member_id: u64, change: impl FnOnce(&mut StatusResponse)) -> EndpointReport {
        let header = Some(pb::ResponseHeader { cluster_id: 7, member_id, ..Default::default() });
        let mut status = StatusResponse { header, leader: 1, ..Default::default() };
        change(&mut status);
        let (endpoint, metrics) = (format!("m{member_id}:1"), "etcd_server_has_leader 1\n".into());
        EndpointReport { endpoint, status: Ok(status), read: Some(Default::default()), metrics }
    }

    fn failing(id: u64, error: &str, metrics: &str) -> EndpointReport {
        EndpointReport {
            endpoint: format!("m{id}:1"),
            status: Err(error.into()),
            read: None,
            metrics: metrics.into(),
        }
    }

    fn survey(endpoints: Vec<EndpointReport>) -> Survey {
        let member = |id| pb::Member { id, name: format!("m{id}"), ..Default::default() };
        Survey {
            at: Instant::now(),
            members: (1..=3).map(member).collect(),
            endpoints,
            keyspace: None,
        }
    }

    fn beside_a_healthy_member(other: EndpointReport) -> Vec<Finding> {
        findings(&survey(vec![member(1, |_| {}), other]))
    }

    fn kinds(found: &[Finding]) -> Vec<&str> {
        found.iter().map(|it| it.kind).collect()
    }

    #[test]
    fn each_fault_of_a_member_is_one_finding() {
        assert_eq!(beside_a_healthy_member(member(2, |_| {})), []);
        let other_cluster = Some(pb::ResponseHeader { cluster_id: 8, ..Default::default() });
        for (report, kind) in [
            (EndpointReport { read: None, ..member(2, |_| {}) }, "disconnected"),
            (failing(2, "etcdserver: user name is empty", ""), "access-denied"),
            (
                failing(2, &format!("{AUTH_ERROR_PREFIX}context deadline exceeded"), ""),
                "cannot-authenticate",
            ),
            (failing(2, "connection refused", ""), "unreachable"),
            (member(2, |it| it.header = other_cluster), "several-clusters"),
            (member(2, |it| (it.db_size_in_use, it.db_size_quota) = (9, 10)), "near-quota"),
            (member(2, |it| it.errors.push(format!("{DISK_FULL}free some space"))), "disk-full"),
        ] {
            assert_eq!(kinds(&beside_a_healthy_member(report)), [kind]);
        }
    }

    #[test]
    fn membership_and_quorum_are_checked() {
        let mut survey = survey(vec![member(1, |it| it.leader = 0)]);
        survey.members.push(pb::Member { id: 4, ..Default::default() });
        let found = findings(&survey);
        assert_eq!(kinds(&found), ["no-quorum", "no-leader", "member-not-started", "even-voters"]);
        assert!(found[0].problem.starts_with("3 of 4 voting members are unreachable"));
    }

    #[test]
    fn a_full_disk_gets_no_quota_advice() {
        let alarm = "memberID:2 alarm:NOSPACE ".to_string();
        let keyspace_alarm = "quorate_keyspace_alarms{keyspace=\"shop\"} 1\n".to_string();
        let with = |errors: Vec<String>| EndpointReport {
            metrics: keyspace_alarm.clone(),
            ..member(2, |it| it.errors = errors)
        };
        let at_quota = beside_a_healthy_member(with(vec![alarm.clone()]));
        assert_eq!(kinds(&at_quota), ["alarm-nospace", "keyspace-alarm"]);
        assert!(at_quota.iter().all(|it| it.remedy.contains("quota")), "{at_quota:?}");

        let mut in_keyspace = survey(vec![member(1, |_| {}), with(vec![alarm.clone()])]);
        in_keyspace.keyspace = Some("shop".into());
        assert!(alarms(&in_keyspace)[0].remedy.contains("keyspace quota shop SIZE"));

        // A member with a full disk has stopped replicating, so it lags and cannot read.
        let full = EndpointReport {
            read: None,
            ..with(vec![alarm, format!("{DISK_FULL}free some space")])
        };
        let found = findings(&survey(vec![
            member(1, |it| (it.raft_index, it.raft_applied_index) = (9_000, 9_000)),
            full,
        ]));
        assert_eq!(kinds(&found), ["alarm-nospace", "keyspace-alarm", "disk-full"]);
        assert!(!format!("{found:?}").contains("quota"), "{found:?}");
    }

    #[test]
    fn an_initial_state_mismatch_is_reported_once_from_either_side() {
        let majority = || {
            let mut report = member(1, |_| {});
            report.metrics += &format!("{MISMATCH}3\"}} 1\n");
            report
        };
        let metrics = format!(
            "\nquorate_server_is_current 0\netcd_server_id{{server_id=\"3\"}} \
                     1\n{MISMATCH}1\"}} 1\n"
        );
        let refused = || failing(3, "context deadline exceeded", &metrics);
        for (endpoints, text) in [
            (vec![majority()], "member 3 (m3) started from different data than the rest"),
            (vec![refused()], "m3:1 started from different data than member 1 (m1)"),
            (vec![majority(), refused()], "m3:1 started from different data"),
        ] {
            let found = findings(&survey(endpoints));
            assert_eq!(kinds(&found), ["initial-state-mismatch"]);
            assert!(found[0].problem.contains(text), "{found:?}");
        }
    }
}
