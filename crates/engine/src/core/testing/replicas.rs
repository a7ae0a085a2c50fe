//! Raft replicas for the parts that read them. A test stands in for the peers and the WAL.

use super::{ME, MEMBERS, boot};
use crate::core::facts::Facts;
use crate::multiraft::output::{BOOT_INDEX, BOOT_TERM, hard_state_at};
use crate::types::{GroupId, LogIndex, Message, MessageBody, NodeId};
use quorate_raft::types::message::SnapshotMeta;
use quorate_raft::{Boot, Damage, Input, Role};

/// Returns a log in `BOOT_TERM` that is applied up to `last`. Its entries are only in the WAL.
fn log_up_to(last: u64) -> Boot {
    let last = LogIndex(last);
    Boot {
        hard: hard_state_at((last, BOOT_TERM)),
        applied: last,
        start: (BOOT_INDEX, BOOT_TERM),
        last,
        terms: vec![(BOOT_INDEX.next(), BOOT_TERM)],
        ..boot()
    }
}

/// Gives this member a replica that has applied its log up to `last`, and knows no leader. It
/// replaces any earlier replica of the group.
pub fn add_follower(facts: &mut Facts, group: GroupId, last: u64) {
    facts.host.remove(group);
    facts.host.add(facts.config.raft_config(group), log_up_to(last));
}

/// Like `add_follower`, and then elects the replica. No follower has acknowledged anything yet.
pub fn add_leader(facts: &mut Facts, group: GroupId, last: u64) {
    let mut config = facts.config.raft_config(group);
    config.pre_vote = false;
    facts.host.remove(group);
    facts.host.add(config, log_up_to(last));

    facts.host.step(group, Input::Campaign);
    persist(facts);
    receive(facts, group, MEMBERS[1], MessageBody::VoteReply { granted: true });
    persist(facts);
    assert_eq!(facts.replica(group).role(), Role::Leader);
}

/// Tells this leader that `peer` is present, and has its log up to `index`.
pub fn acknowledge(facts: &mut Facts, group: GroupId, peer: NodeId, index: u64) {
    facts.host.silence.heard(peer);
    receive(facts, group, peer, MessageBody::AppendReply { index: LogIndex(index), reject: None });
}

/// Marks an entry of `BOOT_TERM` as damaged.
pub fn damage(facts: &mut Facts, group: GroupId, index: u64, was_synced: bool) {
    let damage = Damage { index: LogIndex(index), term: BOOT_TERM, was_synced };
    assert!(facts.host.with_replica(group, |replica, _| replica.mark_damaged(damage)));
}

pub fn snapshot_at(index: u64) -> SnapshotMeta {
    SnapshotMeta { index: LogIndex(index), term: BOOT_TERM, conf: boot().conf }
}

fn receive(facts: &mut Facts, group: GroupId, from: NodeId, body: MessageBody) {
    let term = facts.replica(group).status().term;
    facts.host.receive(Message { group, from, to: ME, term, body });
}

fn persist(facts: &mut Facts) {
    let batch = facts.host.seal().expect("the replica has written something");
    facts.host.persisted(batch.id);
}
