//! The cluster version, and entries that cannot be decoded.

use super::*;
use quorate_engine::codec::proposal::encode_cluster_proposal;
use quorate_engine::codec::raft::encode_conf_change;
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::types::{ConfChange, RequestId, StorageError};
use quorate_storage::btree::format_of;

const V1: ClusterVersion = ClusterVersion::V1;
const V2: ClusterVersion = ClusterVersion::V2;
const LATEST: ClusterVersion = ClusterVersion::LATEST;
const HOUR_MS: u64 = 60 * 60 * 1000;

fn versions(cluster: &Cluster) -> Vec<ClusterVersion> {
    cluster.ids().into_iter().map(|id| cluster.member(id).core.root().version).collect()
}

/// Returns the store format versions of all members, two per member: one from each of the store
/// file's two meta pages.
fn formats(cluster: &Cluster) -> Vec<u32> {
    let stores = cluster.ids().into_iter().map(|id| cluster.disk(id).contents(STORE).unwrap());
    stores.flat_map(|store| [0, 4096].map(|at| format_of(&store[at..]).unwrap())).collect()
}

fn finalize(cluster: &mut Cluster, id: NodeId) -> Result<Answer, Error> {
    cluster.call(id, |token| Action::FinalizeUpgrade { token })
}

#[test]
fn a_new_cluster_gets_the_newest_version_by_itself() {
    let mut cluster = Cluster::settled(3, 1, |_| {});
    cluster.run_until("the latest version", 500, |cluster| versions(cluster) == [LATEST; 3]);
    assert_eq!(formats(&cluster), [LATEST.store_format(); 6]);
}

#[test]
fn a_new_cluster_that_is_held_gets_the_version_of_the_previous_release() {
    let previous = ClusterVersion(LATEST.0 - 1);
    let mut cluster = Cluster::settled(3, 1, |config| config.core.upgrade.hold = true);
    cluster.stall(25 * HOUR_MS);
    cluster.run(5_000);

    assert_eq!(versions(&cluster), [previous; 3]);
    assert_eq!(formats(&cluster), [previous.store_format(); 6]);
}

#[test]
fn a_newer_leader_completes_the_finalization_that_an_older_member_began() {
    let mut cluster = Cluster::upgraded(|_, _| {});
    cluster.ids().into_iter().for_each(|id| cluster.restart_with(id, LATEST));
    let leader = cluster.leader(ROOT).unwrap();
    let older = cluster.others(leader)[0];
    cluster.restart_with(older, V2);
    assert_eq!(cluster.leader(ROOT), Some(leader));
    finalize(&mut cluster, older).unwrap();
    cluster.run(3_000);
    assert_eq!((versions(&cluster), formats(&cluster)), (vec![V2; 3], vec![5; 6]));

    cluster.restart_with(older, LATEST);
    cluster.run(3_000);
    assert_eq!(formats(&cluster), [5; 6], "a rollback is still possible");
    finalize(&mut cluster, older).unwrap();
    cluster.run(1_000);
    assert_eq!(
        (versions(&cluster), formats(&cluster)),
        (vec![LATEST; 3], vec![LATEST.store_format(); 6])
    );
}

#[test]
fn an_old_or_absent_member_is_named_and_nobody_loses_the_way_back() {
    let mut cluster = Cluster::upgraded(|_, _| {});
    let ids = cluster.ids();
    let name = |at: usize| cluster.nodes[&ids[at]].config.core.name.clone();
    let (old, absent) = (name(1), name(2));
    cluster.restart_with(ids[1], V1);
    cluster.crash(ids[2]);
    cluster.run(1);
    let held_back_by = format!("{old} (supports only version 1), {absent} (not connected)");
    let refusal = Err(Error::ClusterVersionTooLow { needed: V2, held_back_by });
    assert_eq!(finalize(&mut cluster, ids[0]), refusal);
    let command = ClusterCommand::SetClusterVersion { version: V2, members: ids.clone() };
    assert_eq!(cluster.administer(ids[0], command), refusal);
    cluster.run(3_000);
    assert_eq!(formats(&cluster), [4; 6]);
}

#[test]
fn a_member_that_hangs_is_named_and_nobody_loses_the_way_back() {
    let mut cluster = Cluster::upgraded(|_, _| {});
    let leader = cluster.leader(ROOT).unwrap();
    let hung = cluster.others(leader)[0];
    cluster.run(2_000);
    cluster.cut(hung, leader);
    let held_back_by = format!("{} (not responding)", cluster.nodes[&hung].config.core.name);
    let refusal = Err(Error::ClusterVersionTooLow { needed: V2, held_back_by });
    assert_eq!(finalize(&mut cluster, leader), refusal);
    cluster.stall(25 * HOUR_MS);
    cluster.run(3_000);
    assert_eq!(formats(&cluster), [4; 6]);
}

#[test]
fn a_follower_finalizes_and_the_version_survives_a_power_failure() {
    let mut cluster = Cluster::upgraded(|_, config| config.core.upgrade.hold = true);
    assert_eq!((versions(&cluster), formats(&cluster)), (vec![V1; 3], vec![4; 6]));
    let follower = cluster.follower(ROOT);
    for _ in 0..2 {
        let Ok(Answer::Upgrade(status)) = finalize(&mut cluster, follower) else { panic!() };
        assert_eq!(status.cluster_version, V2);
    }
    cluster.ids().into_iter().for_each(|id| cluster.crash(id));
    assert_eq!(formats(&cluster), [5; 6]);
    cluster.ids().into_iter().for_each(|id| cluster.start(id));
    cluster.run_until("version 2", 10_000, |cluster| versions(cluster) == [V2; 3]);
}

#[test]
fn a_rollback_during_finalization_leaves_the_version_and_can_be_made_up_for() {
    let mut cluster = Cluster::upgraded(|_, _| {});
    let leader = cluster.leader(ROOT).unwrap();
    let late = cluster.others(leader)[0];
    cluster.cut(leader, late);
    let token = cluster.ask(leader, |token| Action::FinalizeUpgrade { token });
    cluster.run_until("a prepared member", 2_000, |cluster| formats(cluster).contains(&5));
    cluster.run(100);
    cluster.crash(late);
    cluster.heal();
    cluster.restart_with(late, V1);
    assert_eq!(cluster.wait(token), Err(Error::Timeout));
    assert_eq!(versions(&cluster), [V1; 3]);
    assert_eq!(formats(&cluster).iter().filter(|format| **format == 4).count(), 2);
    cluster.restart_with(late, V2);
    finalize(&mut cluster, late).unwrap();
}

#[test]
fn finalization_is_automatic_after_a_day_unless_one_member_holds_it() {
    for hold in [false, true] {
        let mut cluster =
            Cluster::upgraded(|at, config| config.core.upgrade.hold = hold && at == 1);
        cluster.run(1_000);
        cluster.stall(23 * HOUR_MS);
        cluster.run(5_000);
        assert_eq!(formats(&cluster), [4; 6]);
        cluster.stall(HOUR_MS);
        cluster.run(5_000);
        assert_eq!(versions(&cluster), [if hold { V1 } else { V2 }; 3]);
        assert_eq!(formats(&cluster), [if hold { 4 } else { 5 }; 6]);
    }
}

#[test]
fn the_day_begins_when_a_hold_ends() {
    let mut cluster = Cluster::upgraded(|_, _| {});
    let holder = cluster.follower(ROOT);
    for hold in [true, false] {
        cluster.config(holder).core.upgrade.hold = hold;
        cluster.restart_with(holder, V2);
        cluster.run(3_000);
        cluster.stall(23 * HOUR_MS);
        cluster.run(3_000);
        assert_eq!(formats(&cluster), [4; 6]);
    }
}

fn proposal(command: ClusterCommand) -> Bytes {
    let id = RequestId { origin: 1, seq: 1 };
    encode_cluster_proposal(id, &command)
}

/// Starts a single-member cluster on the old release, and applies one entry to its root group.
/// Returns the resulting cluster version.
fn apply(kind: EntryKind, data: impl Fn(NodeId) -> Bytes) -> Result<ClusterVersion, StorageError> {
    let (mut cluster, id) = Cluster::led(1, 1, |config| config.core.upgrade.supported = V1);
    let applier = cluster.applier_mut(id);
    let (index, term) = applier.meta(ROOT).map(|meta| (meta.applied.next(), meta.term)).unwrap();
    applier.apply(ROOT, &[Entry { index, term, kind, data: data(id) }])?;
    Ok(applier.root().version)
}

#[test]
fn the_version_does_not_rise_past_a_member_that_has_not_prepared() {
    let set = |members| proposal(ClusterCommand::SetClusterVersion { version: V2, members });
    assert_eq!(apply(EntryKind::Command, |id| set(vec![id])).unwrap(), V2);
    assert_eq!(apply(EntryKind::Command, |_| set(vec![NodeId(7)])).unwrap(), V1);
}

#[test]
fn a_committed_entry_that_cannot_be_applied_is_an_error() {
    let garbage = Bytes::from_static(b"\x01\0\0\0\0\0\0\0\0\x01\xfe");
    let context = ConfChange { context: Bytes::from_static(b"\x01\x01\x63"), ..Default::default() };
    let version = ClusterVersion(ClusterVersion::LATEST.0 + 1);
    for outcome in [
        apply(EntryKind::Command, |_| garbage.clone()),
        apply(EntryKind::ConfChange, |_| garbage.clone()),
        apply(EntryKind::ConfChange, |_| encode_conf_change(&context)),
        apply(EntryKind::Command, |id| {
            proposal(ClusterCommand::SetClusterVersion { version, members: vec![id] })
        }),
    ] {
        let error = outcome.unwrap_err().to_string();
        assert!(error.starts_with("cannot apply committed log entry"), "{error}");
    }
}
