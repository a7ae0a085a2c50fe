//! Checks the alarms, and each member's disk, clock and load.

use super::facts::{Cluster, Member};
use super::quotas::{advice_at_quota, usage};
use super::{Diagnosis, printable};
use crate::api::routing::keyspace_selection::AS_ROOT_OF;
use crate::telemetry::metrics::SLOW_FSYNC;
use std::collections::BTreeSet;

/// Number of Raft entries by which a member may lag before it is reported.
const LAG_MAX: u64 = 5_000;
/// Fewer slow fsyncs than this say nothing about the disk, even on a member that rarely writes.
const SLOW_FSYNCS_MIN: f64 = 3.0;
/// The largest acceptable difference between two wall clocks, as in etcd's warning. The members
/// have already subtracted what a slow round trip can explain.
const CLOCK_OFFSET_SECONDS_MAX: f64 = 1.0;

pub fn check(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    alarms(cluster, found);
    let indexes: Vec<_> =
        cluster.responding.iter().filter_map(|member| Some((member, indexes(member)?))).collect();
    for (member, (_, applied)) in &indexes {
        // The indexes of separate clusters cannot be compared.
        let peers = indexes.iter().filter(|(other, _)| !member.omits(other));
        let behind =
            peers.map(|(_, position)| position.0).max().unwrap_or(0).saturating_sub(*applied);
        if behind > LAG_MAX && member.is_led() && member.full_disk.is_none() && !member.is_damaged {
            found.add(
                "lagging",
                format!("{} is {behind} Raft entries behind", member.label),
                "if the lag does not shrink, check this member's disk, CPU and network",
            );
        }
    }
    for member in &cluster.responding {
        damage(cluster, member, found);
        space(member, found);
        stalls(member, found);
        impairments(member, found);
        recurring_delays(cluster, member, found);
        fsync(member, found);
        notes(member, found);
    }
    clocks(cluster, found);
}

/// Returns the member's commit index and applied index.
fn indexes(member: &Member<'_>) -> Option<(u64, u64)> {
    let gauge = |name| member.report.gauge(name).map(|value| value as u64);
    let exported = gauge("etcd_server_proposals_committed_total")
        .zip(gauge("etcd_server_proposals_applied_total"));
    exported.or(member
        .report
        .status
        .as_ref()
        .ok()
        .map(|response| (response.raft_index, response.raft_applied_index)))
}

fn alarms(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    let (mut alarms, mut keyspaces) = (BTreeSet::new(), BTreeSet::new());
    // A member without a leader may still have alarms that the cluster has cleared.
    for member in
        cluster.responding.iter().filter(|member| member.is_led() || !cluster.has_leader())
    {
        let active = |name| member.report.series(name).filter(|series| series.value > 0.0);
        alarms.extend(member.report.alarms().map(|(id, alarm)| (id, printable(alarm))));
        if cluster.keyspace.is_none() && member.report.status.is_err() {
            let exported = active("etcd_debugging_server_alarms");
            alarms.extend(
                exported
                    .map(|series| (series.id("server_id"), printable(series.label("alarm_type")))),
            );
        }
        keyspaces.extend(
            active("quorate_keyspace_alarms").map(|series| printable(series.label("keyspace"))),
        );
    }

    // The examined keyspace's alarms are described in full.
    let is_tenant = cluster.named_keyspace().is_some();
    keyspaces.retain(|name| {
        alarms.is_empty() || !is_tenant || cluster.keyspace.is_some_and(|own| own != name)
    });

    let ctl = cluster.ctl();
    for (id, alarm) in alarms {
        match (id, alarm.as_str()) {
            (_, "NOSPACE") => nospace(cluster, id, found),
            (0, _) => found.add(
                "alarm-corrupt",
                format!("a {alarm} alarm is active, and names no member"),
                format!(
                    "compare the members' data with `{ctl} endpoint hashkv --cluster`. If no \
                     majority agrees, stop the members, copy their data directories, and see \
                     docs/recovery/README.md"
                ),
            ),
            _ if !cluster.members.is_empty() && !cluster.members.contains_key(&id) => found.add(
                "alarm-corrupt",
                format!("a {alarm} alarm is active for {id:x}, which is not a member"),
                format!(
                    "{FENCE}. Otherwise it is left from a removed member: disarm it if `{ctl} \
                     endpoint hashkv --cluster` shows equal hashes"
                ),
            ),
            _ => found.add(
                "alarm-corrupt",
                format!("{} has a {alarm} alarm", cluster.name(id)),
                format!(
                    "compare the members' data with `{ctl} endpoint hashkv --cluster`. If this \
                     member's differs, keep a copy of its data directory, which may hold writes \
                     that the others lack. Then replace the member. See docs/recovery/one-member.md"
                ),
            ),
        }
    }
    let for_nospace = match cluster.responding.iter().any(|member| member.full_disk.is_some()) {
        true => "first free up space on the member whose disk is full",
        false => {
            "compare the keyspace's size with its quota and limits in `quorate ctl keyspace list`"
        }
    };
    for name in keyspaces {
        let word = crate::shell::word(format!("{AS_ROOT_OF}{name}"));
        found.add(
            "keyspace-alarm",
            format!("keyspace {name} has an active alarm"),
            format!("run `quorate ctl --keyspace={word} alarm list` to see the alarm. If it is NOSPACE, {for_nospace}. If it is CORRUPT and names no member: {FENCE}"),
        );
    }
}

const FENCE: &str = "if another cluster has taken over from this one, the alarm is its fence, and \
                     must stay (docs/from-etcd/migration.md)";

/// NOSPACE is raised both for a full disk and for a reached quota, and the remedies differ.
fn nospace(cluster: &Cluster<'_>, id: u64, found: &mut Diagnosis) {
    let member = cluster.find(id);
    // The alarm stays until a quarter of the quota is free.
    let is_at_quota = member.and_then(usage).is_some_and(|[used, quota]| used > quota / 4 * 3);
    let (cause, remedy) = if member.is_some_and(|member| member.full_disk.is_some()) {
        (
            ", and its disk is full",
            "free up space on the full disk; the alarm then clears by itself".to_string(),
        )
    } else if is_at_quota {
        (", and its quota is nearly used up", advice_at_quota(cluster))
    } else {
        let remedy = format!(
            "the cause is unknown. Check the member's free disk space and its quota. If both \
             suffice, run `{} alarm disarm`",
            cluster.ctl()
        );
        ("", remedy)
    };
    found.add(
        "alarm-nospace",
        format!(
            "{} raised the NOSPACE alarm{cause}: writes that add data are rejected",
            cluster.name(id)
        ),
        format!("{remedy}. See docs/operate/disk-full.md"),
    );
}

fn damage(cluster: &Cluster<'_>, member: &Member<'_>, found: &mut Diagnosis) {
    if !member.is_damaged {
        return;
    }
    let missing = cluster.names(member.disconnected());
    let remedy = if member.members.len() == 1 && member.peers.is_empty() {
        "the cluster has no other member to supply an intact copy. If `quorate ctl scrub` leaves \
         the damage, keep a copy of the data directory, and then restore a backup or run `quorate \
         utl salvage`"
            .to_string()
    } else if missing.is_empty() {
        "the member is connected to all its peers, and asks them for an intact copy, so keep them \
         running. If the damage remains, the member's log output says what it is waiting for"
            .to_string()
    } else {
        format!(
            "the member is not connected to {missing}, which may have an intact copy. Resolve that first"
        )
    };
    found.add(
        "storage-damaged",
        format!("{} has damaged data that is not repaired yet", member.label),
        format!("{remedy}. See docs/recovery/damage.md"),
    );
}

fn space(member: &Member<'_>, found: &mut Diagnosis) {
    if member.report.sum("quorate_storage_file_deleted") > 0.0 {
        found.add(
            "deleted-file",
            format!("{} has a deleted file that it has no space to restore", member.label),
            "free up space on its disk. Do not stop the member, because that loses the file",
        );
    }
    if let Some(remedy) = member.full_disk {
        found.add("disk-full", format!("{} has a full disk", member.label), remedy);
    }
}

fn impairments(member: &Member<'_>, found: &mut Diagnosis) {
    for impaired in member.report.series("quorate_impaired").filter(|it| it.value > 0.0) {
        let (cause, remedy) = match impaired.label("cause") {
            "cpu" => ("it waits for the CPU", "check its CPU limit and the machine's other load"),
            "links" => ("its links to the peers delay or lose messages", "check its network"),
            "store" => ("the disk of its store is slow", "check that disk and its other users"),
            _ => ("the disk of its WAL is slow", "check that disk and its other users"),
        };

        found.add(
            "impaired",
            format!("{} is clearly slower than another member: {cause}", member.label),
            format!("{remedy}. Clients are spared only while the healthy members have a quorum"),
        );
    }
}

/// These are only notes, because the cluster may merely be busy.
fn recurring_delays(cluster: &Cluster<'_>, member: &Member<'_>, found: &mut Diagnosis) {
    for delay in member.report.series("quorate_recurring_delay") {
        let peer = cluster.name(delay.id("peer"));
        let what = match delay.label("cause") {
            "cpu" => "waited for the CPU".to_string(),
            "store" => "waited for the disk of its store".to_string(),
            "wal" => "waited for the disk of its WAL".to_string(),
            "links" => format!("waited for messages from {peer}"),
            _ => format!("lost its connection to {peer}"),
        };
        found.notes.push(format!("{} has repeatedly {what}", member.label));
    }
}

fn stalls(member: &Member<'_>, found: &mut Diagnosis) {
    // An operation has several steps, and a starved process waits for the CPU after each.
    let mut delays = member.report.series("quorate_recurring_delay");
    let remedy = if delays.any(|delay| delay.label("cause") == "cpu") {
        "the member also waits for the CPU, which can be the cause. Check its CPU limit and the \
         machine's load, and then the disk"
    } else {
        "check the disk and the kernel's log. The member resumes when the disk does"
    };

    for stall in member.report.series("quorate_disk_stalled_seconds").filter(|it| it.value > 0.0) {
        let file = if stall.label("file") == "wal" { "WAL" } else { "store" };
        found.add(
            "stalled-disk",
            format!(
                "{} has a stalled disk: an operation on its {file} has not returned for {:.0} s",
                member.label, stall.value
            ),
            remedy,
        );
    }
}

fn fsync(member: &Member<'_>, found: &mut Diagnosis) {
    let report = member.report;
    let evidence = match report.gauge("quorate_disk_recent_slow_fsyncs") {
        Some(slow) => {
            let all = report.sum("quorate_disk_recent_fsyncs");
            (slow >= SLOW_FSYNCS_MIN && slow * 100.0 > all)
                .then(|| format!("{slow} of its last {all} WAL fsyncs took over {SLOW_FSYNC:?}"))
        }
        // etcd exports only the histogram.
        None => report
            .p99("etcd_disk_wal_fsync_duration_seconds", None)
            .filter(|p99| *p99 > SLOW_FSYNC.as_secs_f64())
            .map(|p99| format!("WAL fsync p99 since it started is up to {:.0} ms", p99 * 1e3)),
    };
    if let Some(evidence) = evidence {
        found.add(
            "slow-fsync",
            format!("{} has a slow disk: {evidence}", member.label),
            "put the member's data directory or --wal-dir on a dedicated SSD",
        );
    }
}

fn clocks(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    let Some(member) = cluster.best() else { return };
    for offset in member.report.series("quorate_peer_clock_offset_seconds") {
        if offset.value > CLOCK_OFFSET_SECONDS_MAX {
            let (own, peer) = (cluster.name(member.id), cluster.name(offset.id("Remote")));
            found.add(
                "clock-offset",
                format!("the clocks of {own} and {peer} differ by {:.0} s", offset.value),
                "correct the wrong clock. Keys and leases are unaffected, but certificates and \
                 JWTs may appear expired or not yet valid",
            );
        }
    }
}

fn notes(member: &Member<'_>, found: &mut Diagnosis) {
    let (label, report) = (&member.label, member.report);
    if report.gauge("etcd_server_has_leader").is_none() {
        found.notes.push(format!(
            "{label} does not serve the member's /metrics, so its disk, its peer connections and \
             pending operations were not checked."
        ));
    }
    let repairs = report.sum("quorate_storage_repairs_total");
    if repairs > 0.0 {
        found.notes.push(format!(
            "{label} has repaired damaged data since it started (repairs: {repairs}). Check its disk."
        ));
    }
    let refused = [
        "quorate_keyspace_refused_total",
        "quorate_long_reads_refused_total",
        "quorate_connections_refused_total",
    ];
    let refused: f64 = refused.iter().map(|name| report.sum(name)).sum();
    if refused > 0.0 {
        found.notes.push(format!(
            "{label} has refused requests or connections at its limits since it started (refusals: \
             {refused}). See docs/reference/limits.md."
        ));
    }
}
