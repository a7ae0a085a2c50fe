//! Makes a cluster follow all keyspaces of another Quorate cluster, through the default keyspace's
//! migration.
//!
//! That keyspace's leader creates each missing keyspace as the target of a restore whose ID is the
//! migration's, so that no client can write to it. The new keyspace's own leader, which may be another
//! member, then gives it its source.

use crate::member::NodeHandle;
use crate::member::following::SourceState;
use quorate_engine::types::placement::PlaceCommand;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::link::Link;
use quorate_etcd_api::proto::quorate as pb;
use quorate_kv::types::keyspace::{Limit, LoadId};
use quorate_kv::types::migration::{Access, Migration, Step};
use quorate_kv::types::{ApiError, ClusterCommand, GroupId, Phase};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// The pause between two passes, which take as long as they need.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of keyspaces whose problems are reported.
const NOTES_MAX: usize = 10;

/// Creates the source's named keyspaces here, and copies their settings. It deletes none.
pub(super) async fn copy_catalogue(
    root: &NodeHandle,
    following: &SourceState,
    link: &Link,
    id: u64,
    has_all_keyspaces: bool,
) -> Result<Infallible, Stop> {
    if !has_all_keyspaces {
        return std::future::pending().await;
    }

    loop {
        let mut notes = Vec::new();
        let catalogue = link.source.catalogue().await?.unwrap_or_default();
        for theirs in &catalogue {
            if let Err(why) = copy_settings(root, theirs, LoadId(id)).await {
                notes.push(format!("keyspace {} is not followed: {why}", theirs.name));
            }
        }

        let count = notes.len();
        let state = root.cluster_state();
        let mut own =
            state.catalogue.groups.values().filter(|entry| entry.load == Some(LoadId(id)));
        let kept =
            catalogue.iter().filter(|keyspace| keyspace.phase() != pb::KeyspacePhase::Deleted);
        let kept = BTreeSet::from_iter(kept.map(|keyspace| &keyspace.name));
        for keyspace in own.clone().map(|entry| &entry.keyspace) {
            if keyspace.phase != Phase::Deleted && !kept.contains(&keyspace.name) {
                let name = &keyspace.name;
                notes.push(format!("the source has deleted keyspace {name}. Delete it here too"));
            }
        }

        notes.truncate(NOTES_MAX);
        let is_whole = own.all(|entry| entry.keyspace.phase != Phase::Loading);
        following.update(|report| {
            report.notes = notes;
            report.unfollowed = count;
            report.has_catalogue = is_whole;
        });

        root.sleep_until(root.now() + INTERVAL).await;
    }
}

async fn copy_settings(root: &NodeHandle, theirs: &pb::Keyspace, load: LoadId) -> Result<(), Stop> {
    let state = root.cluster_state();
    let quota_bytes = theirs.quota_bytes;
    let Some(group) = state.catalogue.find(&theirs.name) else {
        let name = theirs.name.clone();
        let voters = state.staying().len() as u64;
        let create = match &theirs.placement {
            _ if theirs.phase() == pb::KeyspacePhase::Deleted => return Ok(()),
            Some(placement) => ClusterCommand::Place(PlaceCommand::Create {
                name,
                quota_bytes,
                load: Some(load),
                copies: placement.copies.min(voters),
                away: state.members.keys().copied().filter(|id| !root.reaches(*id)).collect(),
            }),
            None => ClusterCommand::CreateToLoad { name, quota_bytes, load },
        };
        return Ok(root.propose_cluster(create).await.map(drop)?);
    };

    let listed = state.catalogue.groups.get(&group).filter(|entry| entry.load == Some(load));
    let taken = || Stop::Failed("this cluster has its own keyspace of that name".into());
    let own = &listed.ok_or_else(taken)?.keyspace;
    if matches!(own.phase, Phase::Loading | Phase::Deleted) {
        return Ok(());
    }

    let is_serving = theirs.phase() == pb::KeyspacePhase::Serving;
    let phase = if is_serving { Phase::Serving } else { Phase::Suspended };
    if (own.phase, own.quota_bytes) != (phase, quota_bytes) {
        let quota_bytes = Some(quota_bytes);
        let phase = Some(phase);
        root.propose_cluster(ClusterCommand::ChangeGroup { group, quota_bytes, phase }).await?;
    }

    let source_limits = theirs.limits.unwrap_or_default();
    let limits = [
        (Limit::Keys, source_limits.keys()),
        (Limit::Leases, source_limits.leases()),
        (Limit::Watchers, source_limits.watchers()),
        (Limit::RequestsPerSecond, source_limits.requests_per_second()),
        (Limit::BytesPerSecond, source_limits.bytes_per_second()),
        (Limit::HistoryMs, source_limits.history_ms()),
        (Limit::HistoryRevisions, source_limits.history_revisions()),
    ];
    if limits.iter().any(|(limit, value)| own.limits.of(*limit).unwrap_or(0) != *value) {
        let limits = limits.into_iter().map(|(limit, value)| (limit.into(), value)).collect();
        root.propose_cluster(ClusterCommand::SetLimits { group, limits }).await?;
    }
    Ok(())
}

/// Gives the keyspaces that `copy_catalogue` has created, and that this member leads, the endpoints and
/// credentials of the default keyspace's `migration`. Never returns.
pub(super) async fn adopt_keyspaces(root: &NodeHandle, migration: &Migration) {
    loop {
        let state = root.cluster_state();
        for (group, listed) in &state.catalogue.groups {
            let leads = || root.stats(*group).is_some_and(|stats| stats.leader == root.member_id());
            if listed.load == Some(LoadId(migration.id)) && leads() {
                let keyspace = listed.keyspace.name.clone();
                let source = Access { keyspace, ..Access::clone(&migration.source) };
                // The next pass tries again.
                let _ = adopt(root, *group, listed.keyspace.phase == Phase::Loading, source).await;
            }
        }
        root.sleep_until(root.now() + INTERVAL / 2).await;
    }
}

async fn adopt(
    root: &NodeHandle,
    group: GroupId,
    is_new: bool,
    source: Access,
) -> Result<(), ApiError> {
    let node = if is_new { root.load(group).await } else { root.of_group(group) };
    let node = node.ok_or_else(|| root.absence(group))?;

    let current = node.view().migration().cloned();
    let start = match &current {
        None if is_new => Some((root.random_id() as u64, 0)),
        Some(it) if it.is_active() && *it.source != source => Some((it.id, it.source_id)),
        _ => None,
    };
    if let Some((id, source_id)) = start {
        let source = Arc::new(source);
        node.propose_step(id, Step::Start { source, source_id, has_all_keyspaces: false }).await?;
    }

    if is_new {
        root.propose_cluster(ClusterCommand::GroupLoaded { group }).await?;
    }
    Ok(())
}
