//! `--force-new-cluster`: turns one member's data into a single-member cluster after the other
//! members are permanently lost.
//!
//! The flag is easily left in a unit file by mistake. If the other members still had a quorum, that
//! would leave two clusters with the same ID. So the flag is ignored if any other member responds,
//! and the member starts normally. It is also ignored if this member is already the only one.

use super::StartError;
use crate::member::lost_writes::LostWrites;
use quorate_engine::boot;
use quorate_engine::boot::BootError;
use quorate_engine::boot::force_new_cluster;
use quorate_engine::boot::force_new_cluster::Tail;
use quorate_engine::io::{Io, OverlayDisk, TaskKind};
use quorate_engine::transport::roster;
use quorate_engine::types::url::Url;
use quorate_kv::BootConfig;
use quorate_kv::types::{ClusterId, GroupId, Member};
use quorate_raft::probes::probe;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Makes the member in the data directory the only member of its cluster, unless another member
/// responds. The whole WAL is applied, even entries after the local commit index. The lost members
/// may have committed and acknowledged those entries, and can no longer be asked.
pub async fn force_new_cluster(io: &Io, config: &BootConfig) -> Result<(), StartError> {
    let failed = |error: BootError| StartError::recovery(error, config);
    let found = boot::whose(&io.disk, &config.data_dir, config.wal_dir.as_deref());
    // If the data directory holds no member, `--force-new-cluster` has no effect: the member
    // bootstraps or joins as usual.
    let Some((identity, root)) = found.map_err(failed)? else { return Ok(()) };
    // Replay the WAL, because the store's checkpoint may lack members that were added later. A
    // replay can write to the files, but no file may change while this start can still be refused.
    // So replay on an overlay disk, which keeps all writes in memory.
    let overlay = Arc::new(OverlayDisk::new(io.disk.clone()));
    let replayed = force_new_cluster::caught_up(overlay, config.clone(), Tail::Kept)
        .map(|member| member.state.applier.root())
        .map_err(failed)?;
    let mut members = root.members;
    members.extend(replayed.members.clone());
    members.remove(&identity.node);
    let others: Vec<Member> = members.into_values().collect();
    if others.is_empty() {
        probe("startup/force-ignored-when-alone");
        tracing::info!(
            "--force-new-cluster has no effect: this member is already the only member of its \
             cluster"
        );
        return Ok(());
    }
    let alive = reachable(io, &others, identity.cluster, config.core.election_ms()).await;
    if !alive.is_empty() {
        probe("startup/force-ignored-for-live-peer");
        tracing::error!(
            members = alive.join(", "),
            "--force-new-cluster is ignored: other members of this cluster are running. If the \
             cluster has permanently lost its quorum, stop those members first; otherwise remove \
             the flag"
        );
        return Ok(());
    }
    if !replayed.members.contains_key(&identity.node) {
        probe("startup/force-refused-for-non-member");
        return Err(failed(BootError::NotAMember {
            path: config.store_path(),
            node: identity.node,
        }));
    }

    let groups = replayed.catalogue.groups.keys().copied().chain([GroupId::ROOT]);
    LostWrites::read(&*io.disk, &config.data_dir, identity.incarnation)
        .and_then(|mut lost| lost.add(&*io.disk, groups))
        .map_err(|error| failed(error.into()))?;

    force_new_cluster::stand_alone_reporting(
        io.disk.clone(),
        config.clone(),
        Tail::Kept,
        &mut log_dropped,
    )
    .map_err(failed)?;
    let removed: Vec<String> = others.iter().map(describe).collect();
    tracing::warn!(
        "cluster-id" = %identity.cluster,
        "local-member-id" = %identity.node,
        removed = removed.join(", "),
        "forcing restart member: this member is now the only member of its cluster. Remove \
         --force-new-cluster, and add new members with empty data directories"
    );
    Ok(())
}

fn log_dropped(keyspace: &str, holders: &str) {
    tracing::warn!(
        keyspace,
        "replicas-on" = holders,
        "--force-new-cluster drops a keyspace because this member has no replica of that keyspace. \
         Restore the keyspace from a backup"
    );
}

/// Returns the members that respond as part of `cluster`. All are queried concurrently.
async fn reachable(
    io: &Io,
    members: &[Member],
    cluster: ClusterId,
    election_ms: u64,
) -> Vec<String> {
    let mut answers = Vec::new();
    for member in members {
        for url in member.peer_urls.iter().filter_map(|url| Url::parse(url).ok()) {
            let (task_io, (sender, answer)) = (io.clone(), oneshot::channel());
            let probe = async move {
                let roster = roster::ask_scaled(&task_io, &url.address(), election_ms).await;
                let _ = sender.send(roster.is_ok_and(|roster| roster.cluster == cluster));
            };
            io.tasks.spawn("probe-member", TaskKind::Shared, Box::pin(probe));
            answers.push((member, answer));
        }
    }
    let mut alive = BTreeSet::new();
    for (member, answer) in answers {
        if answer.await == Ok(true) {
            alive.insert(describe(member));
        }
    }
    alive.into_iter().collect()
}

fn describe(member: &Member) -> String {
    format!("{} ({})", member.id, member.name)
}
