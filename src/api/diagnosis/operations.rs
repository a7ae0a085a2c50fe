//! Reports operations that were begun and are not finished: membership changes, replica moves,
//! restores, maintenance and upgrades.

use super::facts::Cluster;
use super::{Diagnosis, list, printable};
use std::collections::{BTreeMap, BTreeSet};

pub fn check(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    let is_removing = replicated(cluster, found);
    local(cluster, found);
    long_commands(cluster, found);
    upgrade(cluster, found);
    for id in cluster
        .absent()
        .filter(|id| cluster.unstarted.contains(id) && !cluster.refused.contains_key(id))
    {
        let urls = printable(&cluster.members[&id].peer_ur_ls.join(","));
        let place = if urls.is_empty() { urls } else { format!(" ({urls})") };
        found.add(
            "member-not-started",
            format!("member {id:x}{place} was added and has never joined the cluster"),
            "start the member with the settings that `member add` printed. If it is running, check \
             its peer URL and its log output. To give up on it, run `member remove`",
        );
    }
    for id in
        cluster.unstarted.intersection(&cluster.running).filter(|id| cluster.find(**id).is_none())
    {
        found.add(
            "operation-pending",
            format!("member {id:x} is connected, but has not finished joining the cluster"),
            "the member serves requests once it has received the cluster's data",
        );
    }
    let voters = cluster.voters().count();
    if voters > 0 && voters.is_multiple_of(2) && !is_removing {
        found.add(
            "even-voters",
            format!(
                "the number of voting members is even: {voters} voting members tolerate no more \
                 failures than {} would",
                voters - 1
            ),
            "add or remove a member, so that the number of voting members is odd. If a `member \
             replace` was interrupted, run it again with --resume",
        );
    }
}

/// Reports the operations that the root group records. Returns whether one is a member's removal.
fn replicated(cluster: &Cluster<'_>, found: &mut Diagnosis) -> bool {
    // The operations are known only from the metrics, so prefer a member that has served those.
    let observer = cluster.responding.iter().max_by_key(|member| {
        (member.serves(), member.report.gauge("quorate_cluster_id").is_some(), member.rank())
    });
    let Some(observer) = observer else { return false };
    let mut pending: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for series in observer.report.series("quorate_operation_pending") {
        pending.entry(series.label("operation").to_string()).or_default().push(series);
    }
    const MOVES: &str = "`quorate ctl keyspace placement` shows the moves. They continue by \
                         themselves while each keyspace has a quorum and a member to move to";
    for (operation, series) in &pending {
        let members = cluster.names(series.iter().map(|series| series.id("subject")));
        let subjects = list(series.iter().map(|series| printable(series.label("subject"))));
        let (what, remedy) = match operation.as_str() {
            "member_removal" => (
                format!("the removal of {members}"),
                "it completes by itself once every keyspace has given up its replica there, for \
                 which each needs a quorum. `quorate ctl keyspace placement` shows the moves. If a \
                 `member replace` was interrupted, run it again with --resume",
            ),
            "member_drain" => (format!("the drain of {members}"), MOVES),
            "keyspace_move" => (format!("the placement of keyspace {subjects}"), MOVES),
            "keyspace_restore" => (
                format!("the restore of keyspace {subjects}"),
                "wait for `keyspace restore` or `keyspace clone`. If that command was killed, run it \
                 again. See docs/keyspaces/README.md",
            ),
            "downgrade" => (
                format!("the downgrade to etcd {subjects}"),
                "Quorate only records this request. Run `quorate ctl downgrade cancel`",
            ),
            _ => continue,
        };
        found.add("operation-pending", format!("{what} is not finished"), remedy);
    }
    let moving = observer.report.sum("quorate_keyspaces_moving");
    if moving > 0.0 {
        found
            .notes
            .push(format!("Replicas are being moved between members (keyspaces: {moving})."));
    }
    pending.contains_key("member_removal")
}

/// Reports maintenance on single members. It is routine and ends by itself, so it is no problem.
fn local(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    for (metric, what) in [
        ("etcd_disk_defrag_inflight", "A defragmentation"),
        ("quorate_compaction_running", "A compaction"),
        ("quorate_scrub_running", "A scrub"),
    ] {
        let busy = cluster.responding.iter().filter(|member| member.report.sum(metric) > 0.0);
        let busy = list(busy.map(|member| &member.label));
        if !busy.is_empty() {
            found.notes.push(format!("{what} is still running on {busy}."));
        }
    }
}

fn long_commands(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    for member in &cluster.responding {
        for series in member.report.series("quorate_long_command_seconds") {
            found.add(
                "long-command",
                format!(
                    "keyspace {} has been applying one {} command for {:.0} s on {}",
                    printable(series.label("keyspace")),
                    printable(series.label("command")),
                    series.value,
                    member.label
                ),
                "writes and linearizable reads in the keyspace wait until it ends. The member's log \
                 output names its keys. Do not restart the member, which would begin the command again",
            );
        }
    }
}

fn upgrade(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    const FINISH: &str = "this is expected during an upgrade; finish the upgrade or roll it back. See docs/operate/upgrade.md";
    let statuses =
        cluster.responding.iter().filter_map(|member| member.report.status.as_ref().ok());
    let versions: BTreeSet<String> =
        statuses.map(|response| printable(&response.version)).collect();
    if versions.len() > 1 {
        found.add(
            "mixed-versions",
            format!("members run different versions: {}", list(versions)),
            FINISH,
        );
    }
    let (mut releases, mut locked) = (BTreeSet::new(), BTreeSet::new());
    // A member that is cut off remembers the releases that its peers ran earlier.
    let best = cluster.best().map(|member| member.rank());
    for member in cluster.responding.iter().filter(|member| Some(member.rank()) == best) {
        let exported = member.report.series("quorate_member_supported_cluster_version");
        releases.extend(exported.map(|series| printable(series.label("release"))));
        if let Some(status) = &member.report.upgrade {
            releases.extend(status.members.iter().map(|member| printable(&member.release)));
            let ahead = status
                .members
                .iter()
                .filter(|member| member.required_version > status.cluster_version);
            locked.extend(ahead.map(|member| member.id));
        }
    }
    releases.remove("");
    if releases.len() > 1 {
        found.add(
            "mixed-releases",
            format!("members run different releases: {}", list(releases)),
            FINISH,
        );
    }
    if !locked.is_empty() {
        found.add(
            "operation-pending",
            format!("the finalization of the cluster version is not finished: {} can no longer be rolled back", cluster.names(locked)),
            "when all members are connected, run `quorate ctl upgrade finalize`",
        );
    }
}
