//! Self-tests of the Raft safety checker. Each invariant gets one valid and one invalid constructed
//! observation.

use super::pending_changes::Changes;
use super::{Checked, LogShape, RaftState, Safety};
use crate::kit::invariants::control::control;
use bytes::Bytes;
use quorate_engine::multiraft::output::BOOT_INDEX;
use quorate_engine::types::{
    ConfChange, ConfState, Entry, EntryKind, GroupId, HardState, LogIndex, Message, MessageBody,
    NodeId, Term,
};
use quorate_storage::wal::Record;
use std::collections::BTreeMap;

const G: GroupId = GroupId(1);
const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);
const ALL: [NodeId; 3] = [A, B, C];

fn index(n: u64) -> LogIndex {
    LogIndex(BOOT_INDEX.0 + n)
}

fn entry(term: u64, n: u64, data: &'static str) -> Entry {
    let data = Bytes::from_static(data.as_bytes());
    Entry { term: Term(term), index: index(n), kind: EntryKind::Command, data }
}

/// Records that a member wrote and synced this hard state and these entries.
fn hold(safety: &mut Safety, node: NodeId, term: u64, vote: NodeId, entries: Vec<Entry>) {
    let hard = HardState { term: Term(term), vote, commit: LogIndex::ZERO };
    safety.on_write(node, &[Record::HardState { group: G, hard }]);
    if !entries.is_empty() {
        safety.on_write(node, &[Record::Append { group: G, entries }]);
    }
    safety.on_synced(node);
}

/// Returns a checker for three members, of which those in `have` have synced `entry`. All three
/// have also synced the high term 90, so that tests need not set up votes. (The `election-quorum`
/// check counts a member with a later term than the leader's as a vote for that leader.)
fn three(have: &[NodeId], entry: &Entry) -> Safety {
    let mut safety = Safety::new(1, &ALL);
    for node in ALL {
        let entries = have.contains(&node).then(|| entry.clone()).into_iter().collect();
        hold(&mut safety, node, 90, NodeId(0), entries);
    }
    safety
}

fn raft_state(term: u64, is_leader: bool, commit: u64, last: u64) -> RaftState {
    RaftState {
        term: Term(term),
        is_leader,
        commit: index(commit),
        applied: index(0),
        last: index(last),
        conf: ConfState::of_voters(ALL.to_vec()),
        ..RaftState::default()
    }
}

fn message(from: NodeId, to: NodeId, body: MessageBody) -> Message {
    Message { group: G, from, to, term: Term(5), body }
}

fn log(term: u64, vote: NodeId, entries: &[(u64, u64)]) -> BTreeMap<GroupId, LogShape> {
    let hard = HardState { term: Term(term), vote, commit: LogIndex::ZERO };
    let mut shape = LogShape { hard, ..LogShape::default() };
    shape.append(entries.iter().map(|(n, term)| (index(*n), Term(*term))));
    [(G, shape)].into()
}

/// Runs the self-tests, and panics if the checker misses a violation.
pub fn self_check() {
    let a = entry(1, 1, "a");
    leaders(&a);
    logs(&a);
    statuses();
    configurations();
    disks(&a);
}

fn leaders(a: &Entry) {
    control("election-safety", |corrupt| {
        let mut safety = three(&[], a);
        safety.on_status(1, A, G, &raft_state(2, true, 0, 0))?;
        safety.on_status(2, B, G, &raft_state(if corrupt { 2 } else { 3 }, true, 0, 0))
    });
    control("election-quorum", |corrupt| {
        let mut safety = Safety::new(1, &ALL);
        hold(&mut safety, A, 2, A, vec![]);
        hold(&mut safety, B, 2, if corrupt { B } else { A }, vec![]);
        safety.on_status(1, A, G, &raft_state(2, true, 0, 0))
    });
    control("leader-completeness", |corrupt| {
        let mut safety = three(&ALL, a);
        safety.on_apply(A, G, Term(1), std::slice::from_ref(a))?;
        safety.on_status(2, B, G, &raft_state(2, true, 0, if corrupt { 0 } else { 1 }))
    });
    control("committed-by-quorum", |corrupt| {
        let have: &[NodeId] = if corrupt { &[A] } else { &[A, C] };
        let mut safety = three(have, &entry(2, 1, "a"));
        safety.on_status(1, A, G, &raft_state(2, true, 0, 1))?;
        safety.on_status(1, A, G, &raft_state(2, true, 1, 1))
    });
}

fn logs(a: &Entry) {
    let other = |corrupt| if corrupt { "b" } else { "a" };
    control("log-matching", |corrupt| {
        let mut safety = Safety::new(1, &ALL);
        safety.on_append(A, G, std::slice::from_ref(a))?;
        safety.on_append(B, G, &[entry(1, 1, other(corrupt))])
    });
    control("committed-immutable", |corrupt| {
        let mut safety = three(&ALL, a);
        safety.on_apply(A, G, Term(1), std::slice::from_ref(a))?;
        safety.on_append(B, G, &[entry(if corrupt { 2 } else { 1 }, 1, "a")])
    });
    control("committed-is-durable", |corrupt| {
        let have: &[NodeId] = if corrupt { &[A] } else { &[A, B] };
        three(have, a).on_apply(A, G, Term(1), std::slice::from_ref(a)).map(drop)
    });
    control("applied-is-durable-here", |corrupt| {
        let have: &[NodeId] = if corrupt { &[B, C] } else { &[A, B] };
        three(have, a).on_apply(A, G, Term(1), std::slice::from_ref(a)).map(drop)
    });
    control("checkpoint-ahead-of-wal", |corrupt| {
        let have: &[NodeId] = if corrupt { &[B, C] } else { &[A, B] };
        three(have, a).on_checkpoint(A, G, (a.index, a.term))
    });
    control("state-machine-safety", |corrupt| {
        let mut safety = three(&ALL, a);
        safety.on_apply(A, G, Term(1), std::slice::from_ref(a))?;
        safety.on_apply(B, G, Term(1), &[entry(1, 1, other(corrupt))]).map(drop)
    });
    control("commit-gap", |corrupt| {
        let entry = entry(1, if corrupt { 2 } else { 1 }, "a");
        three(&ALL, &entry).on_apply(A, G, Term(1), std::slice::from_ref(&entry)).map(drop)
    });
    control("state-equality", |corrupt| {
        let mut safety = Safety::new(1, &ALL);
        safety.on_state(A, G, index(1), 7)?;
        safety.on_state(B, G, index(1), if corrupt { 8 } else { 7 })
    });
}

fn statuses() {
    control("monotone-term", |corrupt| {
        let mut safety = Safety::new(1, &ALL);
        safety.on_status(1, A, G, &raft_state(3, false, 0, 0))?;
        // A member's term may decrease only across a restart, which can lose an unsynced term. The
        // valid case therefore reports the lower term from a new process, with ID 2.
        safety.on_status(if corrupt { 1 } else { 2 }, A, G, &raft_state(2, false, 0, 0))
    });
    control("monotone-commit", |corrupt| {
        let mut safety = Safety::new(1, &ALL);
        safety.on_status(1, A, G, &raft_state(3, false, 1, 1))?;
        safety.on_status(1, A, G, &raft_state(3, false, if corrupt { 0 } else { 1 }, 1))
    });
}

fn configurations() {
    control("configuration", |corrupt| {
        let voters = if corrupt { vec![A, B] } else { ALL.to_vec() };
        let raft_state =
            RaftState { conf: ConfState::of_voters(voters), ..raft_state(2, false, 0, 0) };
        Safety::new(1, &ALL).on_status(1, A, G, &raft_state)
    });
    control("conf-verdict", |corrupt| {
        let mut safety = Safety::new(1, &ALL);
        let change = ConfChange::default();
        safety.confs.on_verdict(A, G, index(1), Some(&change))?;
        safety.confs.on_verdict(B, G, index(1), if corrupt { None } else { Some(&change) })
    });
    control("one-pending-change", |corrupt| {
        let mut changes = Changes::default();
        let change = |n| Entry { kind: EntryKind::ConfChange, ..entry(1, n, "") };
        changes.on_append(A, G, &[change(1)], index(0), |_| true)?;
        changes.on_append(A, G, &[change(2)], index(if corrupt { 0 } else { 1 }), |_| true)
    });
}

fn disks(a: &Entry) {
    control("message-after-durable", |corrupt| {
        let mut safety = Safety::new(1, &ALL);
        hold(&mut safety, A, 5, if corrupt { C } else { B }, vec![]);
        safety.on_send(A, &message(A, B, MessageBody::VoteReply { granted: true }))
    });
    control("message-after-durable", |corrupt| {
        let mut safety = Safety::new(1, &ALL);
        hold(&mut safety, A, 5, NodeId(0), vec![a.clone()]);
        let index = index(if corrupt { 2 } else { 1 });
        safety.on_send(A, &message(A, B, MessageBody::AppendReply { index, reject: None }))
    });
    // An entry that is written but not synced must not be acknowledged.
    control("message-after-durable", |corrupt| {
        let mut safety = Safety::new(1, &ALL);
        hold(&mut safety, A, 5, NodeId(0), vec![]);
        safety.on_write(A, &[Record::Append { group: G, entries: vec![a.clone()] }]);
        if !corrupt {
            safety.on_synced(A);
        }
        let body = MessageBody::AppendReply { index: index(1), reject: None };
        safety.on_send(A, &message(A, B, body))
    });
    let found = |logs: BTreeMap<GroupId, LogShape>| -> Checked {
        let mut safety = Safety::new(1, &ALL);
        hold(&mut safety, A, 5, B, vec![a.clone(), entry(2, 2, "b")]);
        safety.on_recovered(A, logs)
    };
    let whole = [(1, 1), (2, 2)];
    control("durable-after-restart", |corrupt| {
        found(if corrupt { BTreeMap::new() } else { log(5, B, &whole) })
    });
    control("durable-hard-state", |corrupt| found(log(if corrupt { 4 } else { 6 }, B, &whole)));
    control("durable-hard-state", |corrupt| found(log(5, if corrupt { C } else { B }, &whole)));
    control("durable-log", |corrupt| found(log(5, B, if corrupt { &whole[..1] } else { &whole })));
    control("durable-log", |corrupt| {
        let other = [(1, 1), (2, 3)];
        found(log(5, B, if corrupt { &other } else { &whole }))
    });
    // A member restarts from a Raft snapshot that it fetched. If the snapshot matches the member's
    // log, the entries after the snapshot must remain. If it conflicts with the log, they may be
    // gone.
    control("durable-log", |corrupt| {
        let mut logs = log(5, B, &[]);
        let fetched = (index(1), Term(if corrupt { 1 } else { 2 }));
        logs.get_mut(&G).expect("the one group").start = fetched;
        found(logs)
    });
}
