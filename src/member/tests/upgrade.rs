//! The cluster version, and entries that cannot be decoded.

use super::cluster::Cluster;
use crate::kv::codec::command::encode_proposal;
use crate::kv::types::command::{Proposal, RequestOp, TxnRequest};
use crate::kv::types::{
    ApiError, ClusterCommand, Command, ConfChange, Entry, EntryKind, GroupId, Message, MessageBody,
    NodeId, RequestId, StorageError, Term, limits,
};
use crate::kv::{Action, Answer, BootConfig, Request};
use bytes::Bytes;
use quorate_engine::codec::raft::encode_conf_change;
use quorate_engine::multiraft::wire::NodeMessage;
use quorate_engine::types::version::ClusterVersion;
use quorate_storage::btree::format_of;

const V1: ClusterVersion = ClusterVersion::V1;
const V2: ClusterVersion = ClusterVersion::V2;
const V3: ClusterVersion = ClusterVersion::V3;
const ROOT: GroupId = GroupId::ROOT;
const HOUR_MS: u64 = 60 * 60 * 1000;

fn old_release(config: &mut BootConfig) {
    config.core.upgrade.supported = V1;
}

/// Reports each member's supported version to the others, as the transport does after a handshake.
pub fn introduce(cluster: &mut Cluster) {
    for peer in cluster.ids() {
        let version = cluster.nodes[&peer].config.core.upgrade.supported;
        for id in cluster.ids().into_iter().filter(|id| *id != peer) {
            cluster.tell(id, Action::PeerSupports { peer, version });
        }
    }
}

/// Waits until all members know the leader and each other's names.
fn settle(cluster: &mut Cluster) {
    cluster.run_until("a settled cluster", 20_000, |cluster| {
        cluster.ids().into_iter().map(|id| &cluster.member(id).core).all(|core| {
            core.soft(ROOT).is_some_and(|soft| Some(soft.leader) == cluster.leader(ROOT))
                && core.root().members.values().all(|member| !member.name.is_empty())
        })
    });
    cluster.converge(1);
}

fn restart_with(cluster: &mut Cluster, id: NodeId, supported: ClusterVersion) {
    cluster.crash(id);
    cluster.nodes.get_mut(&id).unwrap().config.core.upgrade.supported = supported;
    cluster.start(id).unwrap();
    introduce(cluster);
    settle(cluster);
}

/// Three members that were started on the old release and now run the new one.
fn upgraded(tune: impl Fn(usize, &mut BootConfig)) -> Cluster {
    let mut cluster = Cluster::new(3, 1, old_release);
    settle(&mut cluster);
    for (at, id) in cluster.ids().into_iter().enumerate() {
        tune(at, &mut cluster.nodes.get_mut(&id).unwrap().config);
        restart_with(&mut cluster, id, V2);
    }
    cluster
}

fn versions(cluster: &Cluster) -> Vec<ClusterVersion> {
    cluster.ids().into_iter().map(|id| cluster.member(id).core.root().version).collect()
}

/// Returns the store format versions of all members, two per member: one from each of the store
/// file's two meta pages.
fn formats(cluster: &Cluster) -> Vec<u32> {
    let stores = cluster.nodes.values().map(|it| it.disk.contents("/data/member/snap/db").unwrap());
    stores.flat_map(|store| [0, 4096].map(|at| format_of(&store[at..]).unwrap())).collect()
}

fn finalize(cluster: &mut Cluster, id: NodeId) -> Result<Answer, ApiError> {
    cluster.call(id, |token| Action::FinalizeUpgrade { token })
}

#[test]
fn a_new_cluster_gets_the_newest_version_by_itself() {
    let mut cluster = Cluster::settled(3, 1, |_| {});
    introduce(&mut cluster);
    cluster.run_until("version 3", 500, |cluster| versions(cluster) == [V3; 3]);
    assert_eq!(formats(&cluster), [6; 6]);
}

#[test]
fn a_newer_leader_completes_the_finalization_that_an_older_member_began() {
    let mut cluster = upgraded(|_, _| {});
    cluster.ids().into_iter().for_each(|id| restart_with(&mut cluster, id, V3));
    let leader = cluster.leader(ROOT).unwrap();
    let older = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    restart_with(&mut cluster, older, V2);
    assert_eq!(cluster.leader(ROOT), Some(leader));
    finalize(&mut cluster, older).unwrap();
    cluster.run(3_000);
    assert_eq!((versions(&cluster), formats(&cluster)), (vec![V2; 3], vec![5; 6]));

    restart_with(&mut cluster, older, V3);
    cluster.run(3_000);
    assert_eq!(formats(&cluster), [5; 6], "a rollback is still possible");
    finalize(&mut cluster, older).unwrap();
    cluster.run(1_000);
    assert_eq!((versions(&cluster), formats(&cluster)), (vec![V3; 3], vec![6; 6]));
}

#[test]
fn an_old_or_absent_member_is_named_and_nobody_loses_the_way_back() {
    let mut cluster = upgraded(|_, _| {});
    let ids = cluster.ids();
    let name = |at: usize| cluster.nodes[&ids[at]].config.core.name.clone();
    let (old, absent) = (name(1), name(2));
    restart_with(&mut cluster, ids[1], V1);
    cluster.crash(ids[2]);
    let held_back_by = format!("{old} (supports only version 1), {absent} (not connected)");
    let refusal = Err(ApiError::ClusterVersionTooLow { needed: V2, held_back_by });
    assert_eq!(finalize(&mut cluster, ids[0]), refusal);
    let command = ClusterCommand::SetClusterVersion { version: V2, members: ids.clone() };
    assert_eq!(cluster.call(ids[0], |token| Action::ProposeCluster { token, command }), refusal);
    cluster.run(3_000);
    assert_eq!(formats(&cluster), [4; 6]);
}

#[test]
fn a_member_that_hangs_is_named_and_nobody_loses_the_way_back() {
    let mut cluster = upgraded(|_, _| {});
    let leader = cluster.leader(ROOT).unwrap();
    let hung = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    cluster.run(2_000);
    cluster.cut.insert((hung, leader));
    let held_back_by = format!("{} (not responding)", cluster.nodes[&hung].config.core.name);
    let refusal = Err(ApiError::ClusterVersionTooLow { needed: V2, held_back_by });
    assert_eq!(finalize(&mut cluster, leader), refusal);
    cluster.now_ms += 25 * HOUR_MS;
    cluster.run(3_000);
    assert_eq!(formats(&cluster), [4; 6]);
}

#[test]
fn a_follower_finalizes_and_the_version_survives_a_power_failure() {
    let mut cluster = upgraded(|_, config| config.core.upgrade.hold = true);
    assert_eq!((versions(&cluster), formats(&cluster)), (vec![V1; 3], vec![4; 6]));
    let follower = cluster.ids().into_iter().find(|id| Some(*id) != cluster.leader(ROOT)).unwrap();
    for _ in 0..2 {
        let Ok(Answer::Upgrade(status)) = finalize(&mut cluster, follower) else { panic!() };
        assert_eq!(status.cluster_version, V2);
    }
    cluster.ids().into_iter().for_each(|id| cluster.crash(id));
    assert_eq!(formats(&cluster), [5; 6]);
    cluster.ids().into_iter().for_each(|id| cluster.start(id).unwrap());
    cluster.run_until("version 2", 10_000, |cluster| versions(cluster) == [V2; 3]);
}

#[test]
fn a_rollback_during_finalization_leaves_the_version_and_can_be_made_up_for() {
    let mut cluster = upgraded(|_, _| {});
    let leader = cluster.leader(ROOT).unwrap();
    let late = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    cluster.cut.insert((leader, late));
    let token = cluster.ask(leader, |token| Action::FinalizeUpgrade { token });
    cluster.run_until("a prepared member", 2_000, |cluster| formats(cluster).contains(&5));
    cluster.run(100);
    cluster.crash(late);
    cluster.cut.clear();
    restart_with(&mut cluster, late, V1);
    assert_eq!(cluster.wait(token), Err(ApiError::Timeout));
    assert_eq!(versions(&cluster), [V1; 3]);
    assert_eq!(formats(&cluster).iter().filter(|format| **format == 4).count(), 2);
    restart_with(&mut cluster, late, V2);
    finalize(&mut cluster, late).unwrap();
}

#[test]
fn finalization_is_automatic_after_a_day_unless_one_member_holds_it() {
    for hold in [false, true] {
        let mut cluster = upgraded(|at, config| config.core.upgrade.hold = hold && at == 1);
        cluster.run(1_000);
        cluster.now_ms += 23 * HOUR_MS;
        cluster.run(5_000);
        assert_eq!(formats(&cluster), [4; 6]);
        cluster.now_ms += HOUR_MS;
        cluster.run(5_000);
        assert_eq!(versions(&cluster), [if hold { V1 } else { V2 }; 3]);
        assert_eq!(formats(&cluster), [if hold { 4 } else { 5 }; 6]);
    }
}

#[test]
fn the_day_begins_when_a_hold_ends() {
    let mut cluster = upgraded(|_, _| {});
    let holder = cluster.ids().into_iter().find(|id| Some(*id) != cluster.leader(ROOT)).unwrap();
    for hold in [true, false] {
        cluster.nodes.get_mut(&holder).unwrap().config.core.upgrade.hold = hold;
        restart_with(&mut cluster, holder, V2);
        cluster.run(3_000);
        cluster.now_ms += 23 * HOUR_MS;
        cluster.run(3_000);
        assert_eq!(formats(&cluster), [4; 6]);
    }
}

fn proposal(command: ClusterCommand) -> Bytes {
    let id = RequestId { origin: 1, seq: 1 };
    encode_proposal(&Proposal { id, caller: None, command: command.into() })
}

/// Starts a single-member cluster on the old release, and applies one entry to its root group.
/// Returns the resulting cluster version.
fn apply(kind: EntryKind, data: impl Fn(NodeId) -> Bytes) -> Result<ClusterVersion, StorageError> {
    let mut cluster = Cluster::settled(1, 1, old_release);
    let (&id, node) = cluster.nodes.iter_mut().next().unwrap();
    let applier = &mut node.member.as_mut().unwrap().state.applier;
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

#[test]
fn a_leader_appends_nothing_that_would_stop_the_members() {
    let mut cluster = upgraded(|_, _| {});
    let leader = cluster.leader(ROOT).unwrap();
    let from = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    let last = |cluster: &Cluster| cluster.member(leader).core.status(ROOT).unwrap().last;
    let before = last(&cluster);
    let data = vec![
        Bytes::from_static(b"garbage"),
        proposal(ClusterCommand::SetClusterVersion { version: V2, members: cluster.ids() }),
        proposal(ClusterCommand::SetDowngrade { target: String::new() }),
    ];
    let body = MessageBody::Propose { data };
    let message = Message { group: ROOT, from, to: leader, term: Term::ZERO, body };
    let incarnation = cluster.member(from).core.config().incarnation;
    let message = NodeMessage::Raft(vec![message]);
    cluster.tell(leader, Action::Frame { from, incarnation, message });
    cluster.run(100);
    assert_eq!(last(&cluster), before.next(), "only the valid proposal is appended");

    let nest = |txn, _| TxnRequest { success: vec![RequestOp::Txn(txn)], ..Default::default() };
    let command = Command::Txn((0..limits::TXN_DEPTH_MAX).fold(TxnRequest::default(), nest));
    let answer = cluster.call(leader, |token| Action::Propose {
        group: ROOT,
        token,
        command: Request::from(command),
    });
    assert_eq!(answer, Err(ApiError::RequestTooLarge));
}

#[test]
fn values_are_compressed_only_after_the_upgrade_is_finalized() {
    let mut cluster = upgraded(|_, _| {});
    let (ids, value) = (cluster.ids(), "text ".repeat(2_000));
    (0..50).for_each(|n| _ = cluster.write(ids[0], ROOT, &format!("k{n}"), &value).unwrap());
    cluster.run(3_000);
    let sizes = |cluster: &Cluster| ids.iter().map(|id| cluster.view(*id, ROOT).bytes()).collect();
    let before: Vec<u64> = sizes(&cluster);
    assert!(before.iter().all(|bytes| *bytes > 500_000), "{before:?}");
    cluster.call(ids[0], |token| Action::FinalizeUpgrade { token }).unwrap();
    cluster.run(5_000);
    let after: Vec<u64> = sizes(&cluster);
    assert!(after.iter().all(|bytes| *bytes < 50_000), "{after:?}");
    cluster.converge(1);
    ids.iter().for_each(|id| assert_eq!(cluster.value(*id, ROOT, "k7").unwrap(), value));
}
