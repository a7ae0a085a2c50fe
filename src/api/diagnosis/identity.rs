//! Checks that the members form one cluster: one cluster ID, one leader, one member list, and no
//! member that its peers refuse.

use super::facts::{Cluster, Member};
use super::{Diagnosis, list, printable};
use std::collections::{BTreeMap, BTreeSet};

const CHOOSE_A_SIDE: &str = "keep every data directory, because each side may hold acknowledged \
                             writes that the other lacks. Then follow docs/recovery/copies.md";

pub fn check(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    let mut by_cluster: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
    for member in &cluster.responding {
        // Each named keyspace has a cluster ID of its own, which the metric does not show.
        let exported =
            member.report.series("quorate_cluster_id").find(|_| cluster.keyspace.is_none());
        let id = member.report.header().map(|header| header.cluster_id);
        if let Some(id) = id.or(exported.map(|series| series.id("cluster_id"))) {
            by_cluster.entry(id).or_default().push(&member.label);
        }
    }
    if by_cluster.len() > 1 {
        let ids = list(by_cluster.iter().map(|(id, labels)| format!("{id:x} ({})", list(labels))));
        found.add(
            "several-clusters",
            format!("the endpoints belong to {} different clusters: {ids}", by_cluster.len()),
            "check --endpoints and the members' advertised client URLs for a wrong address. If the \
             addresses are right, compare the --initial-cluster and --initial-cluster-token with \
             which the members were bootstrapped or restored. Keep every data directory: each \
             cluster can hold writes that the others lack",
        );
    } else {
        leaders(cluster, found);
        duplicates(cluster, found);
        member_lists(cluster, found);
    }
    // For a member that has started a second cluster, such calls are the only sign of the first.
    if let [only] = &cluster.responding[..]
        && only.members.len() == 1
        && only.report.sum("quorate_peer_unknown_caller") > 0.0
    {
        found.add(
            "unknown-peer",
            format!(
                "{} is its cluster's only member, but others dial it as their peer",
                only.label
            ),
            "the member logs their addresses. Run `quorate ctl diagnose` on them, to see whether \
             this member belongs to their cluster. See docs/recovery/startup.md",
        );
    }
    for (id, reasons) in &cluster.refused {
        for (reason, by) in reasons {
            refusal(cluster, *id, reason, by, found);
        }
    }
}

fn leaders(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    let leaders: Vec<&Member<'_>> =
        cluster.responding.iter().filter(|member| member.leads).collect();
    let are_apart = |a: &Member<'_>, b: &Member<'_>| {
        !std::ptr::eq(a, b) && (a.id == b.id || a.omits(b) || a.peers.get(&b.id) == Some(&false))
    };
    let serving = || leaders.iter().filter(|member| member.serves());
    let remedy = if serving().any(|a| serving().any(|b| are_apart(a, b))) {
        "each has a quorum of its own, so these are separate clusters with one cluster ID, and \
         clients see different data on them. Stop the members of the cluster that you did not \
         intend, and keep their data directories, which hold the writes that they acknowledged. \
         See docs/recovery/one-member.md"
    } else if leaders.len() > 1 && serving().count() < leaders.len() {
        "a leader that serves no reads cannot commit writes either, and normally steps down within \
         two election timeouts. If it does not, check its disk and its log"
    } else {
        // Two connected members that both serve were asked before and after a leader change.
        return;
    };
    let describe = |member: &&Member<'_>| {
        let exported = member.report.sum("etcd_debugging_mvcc_current_revision") as i64;
        let revision = member.report.header().map_or(exported, |header| header.revision);
        let reads = if member.serves() { "" } else { ", serves no reads" };
        format!("{} (revision {revision}, members: {}{reads})", member.label, member.members.len())
    };
    let problem =
        format!("there are {} leaders: {}", leaders.len(), list(leaders.iter().map(describe)));
    found.add("several-leaders", problem, remedy);
}

fn duplicates(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    for same in cluster.responding.chunk_by(|a, b| a.id == b.id && a.id != 0) {
        if let [first, _, ..] = same {
            let labels = list(same.iter().map(|member| &member.label));
            found.add(
                "duplicate-member",
                format!("several processes run as member {:x}: {labels}", first.id),
                "check --endpoints for an address of another cluster. Otherwise stop the process \
                 that does not listen at the member's peer URL, and keep its data directory",
            );
        }
    }
    let reported =
        cluster.responding.iter().flat_map(|member| member.report.series("quorate_peer_duplicate"));
    for id in BTreeSet::from_iter(reported.map(|series| series.id("Remote"))) {
        found.add(
            "duplicate-member",
            format!("two processes have run as {} in the last minute", cluster.name(id)),
            "its machine or data directory was probably cloned. The peers have refused the second \
             process, and log its address. Do not restart that one. See docs/recovery/copies.md",
        );
    }
}

fn member_lists(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    // A member that is catching up is expected to have an old list, and serves it to no client.
    let members = || {
        cluster
            .responding
            .iter()
            .filter(|member| !member.is_catching_up && !member.members.is_empty())
    };
    let have_urls = members().all(|member| !member.report.member_list.is_empty());
    let mut lists: BTreeMap<Vec<_>, Vec<&str>> = BTreeMap::new();
    for member in members() {
        let rows = member.members.values();
        let rows = rows
            .map(|member| (member.id, member.is_learner, have_urls.then_some(&member.peer_ur_ls)));
        lists.entry(rows.collect()).or_default().push(&member.label);
    }
    if lists.len() < 2 {
        return;
    }
    let described = lists.iter().map(|(rows, labels)| {
        let rows = rows.iter().map(|(id, is_learner, _)| {
            format!("{}{}", cluster.name(*id), if *is_learner { " (learner)" } else { "" })
        });
        format!("[{}] on {}", list(rows), list(labels))
    });
    found.add(
        "member-lists-differ",
        format!("the member lists differ: {}", list(described)),
        "compare the IDs and peer URLs with `quorate ctl member list --consistency=s` on each \
         endpoint. A member that is only behind gets the current list from its leader. Keep \
         clients away from a member that does not",
    );
}

fn refusal(
    cluster: &Cluster<'_>,
    id: u64,
    reason: &str,
    by: &BTreeSet<u64>,
    found: &mut Diagnosis,
) {
    // A process that has started a cluster of its own does not know its former peers. That is a
    // consequence of its own refusal, and no problem of those peers.
    let has_other_directory = |peer| {
        cluster.refused.get(peer).is_some_and(|reasons| reasons.contains_key("data_directory"))
    };
    if by.iter().all(has_other_directory) && reason == "unknown_member" {
        return;
    }
    let name = cluster.find(id).map_or_else(|| cluster.name(id), |member| member.label.clone());
    let peers = cluster.names(by.iter().copied());
    let (why, remedy) = match reason {
        "initial_state" => {
            return found.add(
                "initial-state-mismatch",
                format!("initial state mismatch: {name} started from different data than {peers}"),
                "the members were restored from different snapshots, or one member started empty. \
                 Stop the member whose data you did not intend, and move its data directory away. \
                 Then restore it with the same snapshot and flags as the others. See \
                 docs/recovery/startup.md",
            );
        }
        "older_copy" => {
            return found.add(
                "older-copy",
                format!(
                    "{name} was started on an older copy of its data directory, and has stopped"
                ),
                CHOOSE_A_SIDE,
            );
        }
        "diverged" => {
            let problem = format!("{name} holds committed writes that its leader lacked");
            return found.add("histories-differ", problem, CHOOSE_A_SIDE);
        }
        "forked" => {
            let problem = format!("{name} has worked with another copy of a member than {peers}");
            return found.add("histories-differ", problem, CHOOSE_A_SIDE);
        }
        "data_directory" => (
            "its data directory is not the one that is registered with the cluster",
            "stop the member. If its original data directory still exists, for example on a volume \
             that is not mounted, start the member on that. Otherwise move the new directory away, \
             and run `quorate ctl member replace`. See docs/recovery/one-member.md, or \
             docs/recovery/copies.md if the other members have no quorum",
        ),
        "cluster_id" => (
            "cluster ID mismatch",
            "check that no process of another cluster uses the member's peer URL. Otherwise \
             compare the --initial-cluster and --initial-cluster-token with which the members were \
             bootstrapped or restored. See docs/recovery/startup.md",
        ),
        "removed" => (
            "the process has the ID of a member that was removed from the cluster",
            "stop the process. A new member in its place needs an empty data directory. See \
             docs/recovery/one-member.md",
        ),
        "version" => (
            "its release does not support the cluster version",
            "upgrade the member. See docs/operate/upgrade.md",
        ),
        "wrong_member" => (
            "a peer URL leads to a different member",
            "compare the peer URLs in `quorate ctl member list` with the members' flags",
        ),
        "unknown_member" => (
            "it is not in their member list",
            "run `quorate ctl member list --consistency=s` on both sides, and compare the lists",
        ),
        "identity" => {
            ("it failed the identity check", "check which process uses the member's peer URL")
        }
        other => (other, "read the log output of these members"),
    };
    let problem =
        format!("{name} was refused by {peers}, and has not connected since: {}", printable(why));
    found.add("member-refused", problem, remedy);
}
