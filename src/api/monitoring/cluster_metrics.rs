//! Metrics of the cluster as this member knows it: its identity, its members, and the operations
//! that are not finished. `api::diagnosis` reads them, because they need no quorum.

use crate::member::NodeHandle;
use crate::telemetry::metrics::{Page, Type};
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::types::placement::{Placement, Reason};
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_kv::types::{NodeId, Phase};

/// Maximum number of series for one kind of operation.
const SUBJECTS_MAX: usize = 100;

pub fn write(page: &mut Page, node: &NodeHandle) {
    let root = node.cluster_state();
    let name = "quorate_cluster_id";
    page.family(name, Type::Gauge, "Always 1. The label holds the cluster ID in hexadecimal.");
    page.value(name, &[("cluster_id", &node.cluster_id().to_string())], 1);

    let name = "quorate_member_is_learner";
    let help = "1 if the member whose ID is in the Remote label is a learner, 0 if it votes.";
    page.family(name, Type::Gauge, help);
    for member in root.members.values() {
        page.value(name, &[("Remote", &member.id.to_string())], u64::from(member.is_learner));
    }

    let name = "quorate_member_counts_towards_quorum";
    let help = "0 if the member whose ID is in the Remote label has a WAL that hangs, or that lacks \
                entries which were committed two election timeouts ago.";
    page.family(name, Type::Gauge, help);
    for id in root.members.keys() {
        page.value(
            name,
            &[("Remote", &id.to_string())],
            u64::from(node.counts_towards_quorum(*id)),
        );
    }

    let name = "quorate_member_info";
    let help = "1 for each member, with its name and client URLs. There are no series while auth is \
                enabled, because only users may then list the members.";
    page.family(name, Type::Gauge, help);
    for member in root.members.values().filter(|_| !node.auth_enabled()) {
        let (id, urls) = (member.id.to_string(), member.client_urls.join(","));
        page.value(name, &[("Remote", &id), ("name", &member.name), ("client_urls", &urls)], 1);
    }

    let name = "quorate_operation_pending";
    let help = format!(
        "1 for each unfinished operation, up to {SUBJECTS_MAX} of each kind. The subject is a \
         member ID for member_start, member_removal and member_drain, a keyspace for keyspace_move \
         and keyspace_restore, and a version for downgrade."
    );
    page.family(name, Type::Gauge, &help);
    for (operation, subjects) in pending(&root) {
        for subject in subjects.iter().take(SUBJECTS_MAX) {
            page.value(name, &[("operation", operation), ("subject", subject)], 1);
        }
    }

    let help =
        "1 while this member removes the default keyspace's compacted revisions, otherwise 0.";
    let is_compacting = node.view().compaction_pending();
    page.one("quorate_compaction_running", Type::Gauge, help, u8::from(is_compacting));
}

/// The default keyspace reports the long commands of all keyspaces, and a named one only its own.
pub fn long_commands(page: &mut Page, node: &NodeHandle) {
    let name = "quorate_long_command_seconds";
    let help = "How long this member has been applying a command that is still running, from ten \
                times --warning-apply-duration on. Writes in its keyspace wait meanwhile.";
    page.family(name, Type::Gauge, help);
    let running = node.long_commands().into_iter();
    let visible = running.filter(|(group, _)| node.is_default() || *group == node.group());
    for (group, (command, took)) in visible.take(SUBJECTS_MAX) {
        let keyspace = node.logger().keyspace(group).unwrap_or(DEFAULT_KEYSPACE.into());
        page.value(name, &[("keyspace", &keyspace), ("command", command)], took.as_secs_f64());
    }
}

fn pending(root: &ClusterState) -> [(&'static str, Vec<String>); 6] {
    let catalogue = &root.catalogue;
    let unstarted = root.members.values().filter(|member| member.name.is_empty());
    let has_replicas =
        |id: &NodeId| catalogue.placements().any(|(_, placement)| placement.holders.contains(id));
    let draining = catalogue.sites.iter().filter(|(id, site)| site.is_drained && has_replicas(id));
    let groups =
        || catalogue.groups.values().filter(|entry| entry.keyspace.phase != Phase::Deleted);
    let misplaced = groups().filter(|entry| {
        entry.placement.as_deref().is_some_and(|placement| is_misplaced(root, placement))
    });
    let loading = groups().filter(|entry| entry.keyspace.phase == Phase::Loading);
    [
        ("member_start", unstarted.map(|member| member.id.to_string()).collect()),
        ("member_removal", root.departing().iter().map(ToString::to_string).collect()),
        ("member_drain", draining.map(|(id, _)| id.to_string()).collect()),
        ("keyspace_move", misplaced.map(|entry| entry.keyspace.name.clone()).collect()),
        ("keyspace_restore", loading.map(|entry| entry.keyspace.name.clone()).collect()),
        ("downgrade", Vec::from_iter((!root.downgrade.is_empty()).then(|| root.downgrade.clone()))),
    ]
}

/// Returns whether the replicas are not yet where they have to be. A move that only balances the
/// load is routine, and too few replicas are reported as the keyspace's health.
fn is_misplaced(root: &ClusterState, it: &Placement) -> bool {
    (it.is_moving() && it.reason != Reason::Balance)
        || it.pins.difference(&it.homes).any(|id| root.members.contains_key(id))
        || (!it.is_moving() && it.homes.len() as u64 > it.copies)
}
