//! etcd's commands and values during an upgrade.

use super::*;
use quorate::kv::types::{Message, RequestId, Term, limits};
use quorate_engine::codec::proposal::encode_cluster_proposal;
use quorate_engine::types::MessageBody;
use quorate_engine::types::version::ClusterVersion;

const V2: ClusterVersion = ClusterVersion::V2;

fn proposal(command: ClusterCommand) -> Bytes {
    let id = RequestId { origin: 1, seq: 1 };
    encode_cluster_proposal(id, &command)
}

#[test]
fn a_leader_appends_nothing_that_would_stop_the_members() {
    let mut cluster = Cluster::upgraded(|_, _| {});
    let leader = cluster.leader(ROOT).unwrap();
    let from = cluster.others(leader)[0];
    let last = |cluster: &Cluster| cluster.member(leader).core.status(ROOT).unwrap().last;
    let before = last(&cluster);
    let data = vec![
        Bytes::from_static(b"garbage"),
        proposal(ClusterCommand::SetClusterVersion { version: V2, members: cluster.ids() }),
        proposal(ClusterCommand::SetDowngrade { target: String::new() }),
    ];
    let body = MessageBody::Propose { data };
    let message = Message { group: ROOT, from, to: leader, term: Term::ZERO, body };
    cluster.deliver(from, leader, NodeMessage::Raft(vec![message]));
    cluster.run(100);
    assert_eq!(last(&cluster), before.next(), "only the valid proposal is appended");

    let nest = |txn, _| TxnRequest { success: vec![RequestOp::Txn(txn)], ..Default::default() };
    let command = Command::Txn((0..limits::TXN_DEPTH_MAX).fold(TxnRequest::default(), nest));
    let answer = cluster.execute(leader, ROOT, command);
    assert_eq!(answer, Err(ApiError::RequestTooLarge));
}

#[test]
fn values_are_compressed_only_after_the_upgrade_is_finalized() {
    let mut cluster = Cluster::upgraded(|_, _| {});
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
