//! `--force-new-cluster`: turns one member's data into a single-member cluster after the other
//! members are permanently lost.
//!
//! The flag is easily left in a unit file by mistake. If the other members still had a quorum, that
//! would leave two clusters with the same ID. So the flag is ignored if any other member responds,
//! and the member starts normally. The others may merely be down, however, so the flag is also
//! ignored if the previous start had it too (`ForceRecord`).

use super::StartError;
use crate::member::lost_writes::LostWrites;
use quorate_engine::boot;
use quorate_engine::boot::BootError;
use quorate_engine::boot::force_new_cluster;
use quorate_engine::boot::force_new_cluster::Tail;
use quorate_engine::boot::force_record::{self, ForceRecord};
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::io::{Io, OverlayDisk, TaskKind};
use quorate_engine::transport::Timeouts;
use quorate_engine::transport::roster;
use quorate_engine::types::url::Url;
use quorate_kv::BootConfig;
use quorate_kv::types::{ClusterId, GroupId, Member, StorageError};
use quorate_raft::probes::probe;
use quorate_storage::btree::StoreIdentity;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Handles a start with the flag, which acts only if the previous start did not have it.
pub async fn force_new_cluster(io: &Io, config: &BootConfig) -> Result<(), StartError> {
    let (disk, data_dir) = (&*io.disk, &config.data_dir);
    let failed = |error: StorageError| StartError::boot(error, data_dir);
    let found = boot::whose(&io.disk, data_dir, config.wal_dir.as_deref());

    // If the data directory holds no member, the member bootstraps or joins as usual. The flag must
    // not act at its second start either.
    let Some((identity, root)) = found.map_err(|error| StartError::recovery(error, config))? else {
        tracing::warn!(
            "--force-new-cluster has no effect: the data directory holds no member yet. Remove the \
             flag"
        );
        disk.create_dir_all(&data_dir.join("member")).map_err(failed)?;
        return ForceRecord::new(data_dir, config.core.incarnation).write(disk).map_err(failed);
    };

    let record = ForceRecord::new(data_dir, identity.incarnation);
    if record.exists(disk).map_err(failed)? {
        probe("startup/force-ignored-when-repeated");
        tracing::warn!(
            "--force-new-cluster is ignored: it acts only once, and the previous start had it too. \
             Remove the flag. {}",
            how_to_force_again(config)
        );
        return Ok(());
    }

    remove_other_members(io, config, identity, root).await?;
    record.write(disk).map_err(failed)
}

/// Handles a start without the flag, after which the flag acts again.
pub(super) fn allow_again(io: &Io, config: &BootConfig) -> Result<(), StartError> {
    let record = ForceRecord::new(&config.data_dir, config.core.incarnation);
    record.remove(&*io.disk).map_err(|error| StartError::boot(error, &config.data_dir))
}

fn how_to_force_again(config: &BootConfig) -> String {
    format!(
        "To force a new cluster at a later start, first start this member once without the flag, \
         or delete {}",
        config.data_dir.join(force_record::FILE).display()
    )
}

/// Makes the member in the data directory the only member of its cluster, unless another member
/// responds. The whole WAL is applied, even entries after the local commit index. The lost members
/// may have committed and acknowledged those entries, and can no longer be asked.
async fn remove_other_members(
    io: &Io,
    config: &BootConfig,
    identity: StoreIdentity,
    root: ClusterState,
) -> Result<(), StartError> {
    let failed = |error: BootError| StartError::recovery(error, config);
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

    let skip_revisions = || {
        let groups = replayed.catalogue.groups.keys().copied().chain([GroupId::ROOT]);
        LostWrites::read(&*io.disk, &config.data_dir, identity.incarnation)
            .and_then(|mut lost| lost.add(&*io.disk, groups))
            .map_err(|error| failed(error.into()))
    };

    // The directory may be an old copy, which lacks writes although no member is lost.
    if others.is_empty() {
        probe("startup/force-ignored-when-alone");
        tracing::info!(
            "--force-new-cluster only skips revisions: this member is already the only member of \
             its cluster"
        );
        return skip_revisions();
    }

    let alive = reachable(io, &others, identity.cluster, config.core.election_ms()).await;
    if !alive.is_empty() {
        probe("startup/force-ignored-for-live-peer");
        tracing::error!(
            members = alive.join(", "),
            "--force-new-cluster is ignored: other members of this cluster are running. If the \
             cluster has permanently lost its quorum, stop those members first; otherwise remove \
             the flag. {}",
            how_to_force_again(config)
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

    skip_revisions()?;
    force_new_cluster::stand_alone(
        io.disk.clone(),
        config.clone(),
        Tail::Kept,
        0,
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
                let roster =
                    roster::ask(&task_io, &url.address(), Timeouts::new(election_ms)).await;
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
