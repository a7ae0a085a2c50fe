//! Projects range and txn calls onto operations on single keys.

use super::{Op, RecordedCall, Step, UNKNOWN_MAX, is_without_effect};
use crate::checkers::call::{Answer, Call};
use bytes::Bytes;
use quorate_kv::types::command::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use quorate_kv::types::reply::{DeleteRangeReply, RangeReply, Reply, ReplyOp, TxnReply};
use quorate_kv::types::{ApiError, Command, GroupId, KeyRange};
use std::collections::{BTreeMap, BTreeSet};

/// If an unanswered txn has more possible executions than this, its compares are ignored.
const EXECUTIONS_MAX: usize = 8;

/// Returns the operations on each key that can be checked.
pub fn keys(calls: &[RecordedCall]) -> BTreeMap<(GroupId, Bytes), Vec<Op>> {
    let mut known: BTreeSet<(GroupId, Bytes)> = BTreeSet::new();
    let mut leased: BTreeSet<(GroupId, Bytes)> = BTreeSet::new();
    for recorded in calls {
        if let Call::Write(command) = &recorded.call {
            puts_of(command, &mut |put| {
                let key = (recorded.group, put.key.clone());
                if !put.lease.is_none() {
                    leased.insert(key.clone());
                }
                known.insert(key);
            });
        }
    }
    let mut all = BTreeMap::new();
    for (group, key) in known.difference(&leased) {
        let mut ops = Vec::new();
        for recorded in calls.iter().filter(|recorded| recorded.group == *group) {
            if let Some(executions) = executions(recorded, key) {
                let ended = recorded.end.as_ref().filter(|end| is_known(&end.1)).map(|end| end.0);
                ops.push(Op { call: recorded.id, began: recorded.began, ended, executions });
            }
        }
        if ops.iter().filter(|op| op.ended.is_none()).count() <= UNKNOWN_MAX {
            all.insert((*group, key.clone()), ops);
        }
    }
    all
}

fn puts_of(command: &Command, each: &mut dyn FnMut(&PutRequest)) {
    fn of_txn(txn: &TxnRequest, each: &mut dyn FnMut(&PutRequest)) {
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                RequestOp::Put(put) => each(put),
                RequestOp::Txn(inner) => of_txn(inner, each),
                _ => {}
            }
        }
    }
    match command {
        Command::Put(put) => each(put),
        Command::Txn(txn) => of_txn(txn, each),
        _ => {}
    }
}

fn is_known(answer: &Answer) -> bool {
    match answer {
        Answer::Failed { error, never } => is_without_effect(error, *never),
        _ => true,
    }
}

/// Returns the possible step sequences of a call on `key`, or `None` if the call neither observes
/// nor changes the key.
fn executions(recorded: &RecordedCall, key: &Bytes) -> Option<Vec<Vec<Step>>> {
    let answer = recorded.end.as_ref().map(|end| &end.1).filter(|answer| is_known(answer));
    let some = |steps: Vec<Step>| (!steps.is_empty()).then(|| vec![steps]);
    match (&recorded.call, answer) {
        (Call::Write(Command::Put(put)), Some(Answer::Failed { error, .. })) => {
            let missing = *error == ApiError::KeyNotFound && put.key == *key;
            some(if missing { vec![Step::Absent] } else { Vec::new() })
        }
        (_, Some(Answer::Failed { .. })) => None,
        (Call::Write(command), Some(Answer::Wrote { reply: Ok(reply), revision, .. })) => {
            let mut steps = Vec::new();
            match (command, reply) {
                (Command::Put(put), Reply::Put(reply)) if put.key == *key => {
                    put_steps(put, Some(reply.prev_kv.as_ref()), *revision, &mut steps);
                }
                (Command::DeleteRange(delete), Reply::DeleteRange(reply)) => {
                    delete_steps(delete, reply, key, &mut steps);
                }
                (Command::Txn(txn), Reply::Txn(reply)) => {
                    compare_steps(txn, reply, key, &mut steps);
                    txn_steps(txn, reply, key, *revision, &mut steps);
                }
                _ => {}
            }
            some(steps)
        }
        (Call::Range(request), Some(Answer::Range { reply, .. })) if !request.serializable => {
            let mut steps = Vec::new();
            range_steps(request, reply, key, &mut steps);
            some(steps)
        }
        (Call::ReadTxn(txn), Some(Answer::ReadTxn { reply, .. }))
            if !recorded.call.is_serializable() =>
        {
            let mut steps = Vec::new();
            compare_steps(txn, reply, key, &mut steps);
            txn_steps(txn, reply, key, 0, &mut steps);
            some(steps)
        }
        (Call::Write(command), None) => {
            let executions = match command {
                Command::Put(put) if put.key == *key => {
                    let mut steps = Vec::new();
                    put_steps(put, None, 0, &mut steps);
                    vec![steps]
                }
                Command::DeleteRange(delete) if delete.range.contains(key) => {
                    vec![vec![Step::Delete]]
                }
                Command::Txn(txn) => unknown_txn(txn, key),
                _ => Vec::new(),
            };
            let executions: Vec<_> =
                executions.into_iter().filter(|execution| changes(execution)).collect();
            (!executions.is_empty()).then_some(executions)
        }
        _ => None,
    }
}

fn changes(execution: &[Step]) -> bool {
    execution.iter().any(|step| matches!(step, Step::Put { .. } | Step::Delete))
}

/// Appends what a put observes and changes to `steps`. `prev` is `None` if the put got no response,
/// and otherwise holds the response's optional `prev_kv`.
fn put_steps(
    put: &PutRequest,
    prev: Option<Option<&quorate_kv::types::reply::KeyValue>>,
    revision: i64,
    steps: &mut Vec<Step>,
) {
    if let (true, Some(prev)) = (put.prev_kv, prev) {
        steps.push(match prev {
            Some(kv) => Step::Pair { kv: kv.clone(), value: true },
            None => Step::Absent,
        });
    }
    if put.ignore_value || put.ignore_lease {
        steps.push(Step::WasPresent);
    }
    let value = (!put.ignore_value).then(|| put.value.clone());
    steps.push(Step::Put { value, revision });
}

fn delete_steps(
    delete: &DeleteRangeRequest,
    reply: &DeleteRangeReply,
    key: &Bytes,
    steps: &mut Vec<Step>,
) {
    if !delete.range.contains(key) {
        return;
    }
    if reply.deleted == 0 {
        return steps.push(Step::Absent);
    }
    if delete.prev_kv {
        match reply.prev_kvs.iter().find(|kv| kv.key == *key) {
            Some(kv) => steps.push(Step::Pair { kv: kv.clone(), value: true }),
            None => return steps.push(Step::Absent),
        }
    } else if delete.range.is_single() {
        steps.push(Step::Present);
    }
    steps.push(Step::Delete);
}

fn range_steps(request: &RangeRequest, reply: &RangeReply, key: &Bytes, steps: &mut Vec<Step>) {
    let filtered = request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0;
    if request.revision != 0 || !request.range.contains(key) {
        return;
    }
    if request.count_only {
        if request.range.is_single() || reply.count == 0 {
            steps.push(if reply.count == 0 { Step::Absent } else { Step::Present });
        }
        return;
    }
    match reply.kvs.iter().find(|kv| kv.key == *key) {
        Some(kv) => steps.push(Step::Pair { kv: kv.clone(), value: !request.keys_only }),
        None if !filtered && !reply.more => steps.push(Step::Absent),
        None => {}
    }
}

/// Appends the compare steps of a txn and of the nested txns that ran. All compares are evaluated
/// before any write.
fn compare_steps(txn: &TxnRequest, reply: &TxnReply, key: &Bytes, steps: &mut Vec<Step>) {
    branch_compares(txn, reply.succeeded, key, steps);
    let ops = if reply.succeeded { &txn.success } else { &txn.failure };
    for (op, reply) in ops.iter().zip(&reply.replies) {
        if let (RequestOp::Txn(inner), ReplyOp::Txn(reply)) = (op, reply) {
            compare_steps(inner, reply, key, steps);
        }
    }
}

fn branch_compares(txn: &TxnRequest, holds: bool, key: &Bytes, steps: &mut Vec<Step>) {
    // A failed txn with several compares does not reveal which of them failed, so nothing can be
    // concluded about this key.
    if !holds && txn.compare.len() != 1 {
        return;
    }
    let is_about = |range: &KeyRange| range.is_single() && range.key == *key;
    for compare in txn.compare.iter().filter(|compare| is_about(&compare.range)) {
        steps.push(Step::Compare { compare: compare.clone(), holds });
    }
}

fn txn_steps(
    txn: &TxnRequest,
    reply: &TxnReply,
    key: &Bytes,
    revision: i64,
    steps: &mut Vec<Step>,
) {
    let ops = if reply.succeeded { &txn.success } else { &txn.failure };
    for (op, reply) in ops.iter().zip(&reply.replies) {
        match (op, reply) {
            (RequestOp::Range(range), ReplyOp::Range { reply, .. }) => {
                range_steps(range, reply, key, steps);
            }
            (RequestOp::Put(put), ReplyOp::Put { reply, .. }) if put.key == *key => {
                put_steps(put, Some(reply.prev_kv.as_ref()), revision, steps);
            }
            (RequestOp::DeleteRange(delete), ReplyOp::DeleteRange { reply, .. }) => {
                delete_steps(delete, reply, key, steps);
            }
            (RequestOp::Txn(inner), ReplyOp::Txn(reply)) => {
                txn_steps(inner, reply, key, revision, steps);
            }
            _ => {}
        }
    }
}

/// Returns every possible execution of an unanswered txn on `key`.
fn unknown_txn(txn: &TxnRequest, key: &Bytes) -> Vec<Vec<Step>> {
    let mut all = Vec::new();
    for (holds, ops) in [(true, &txn.success), (false, &txn.failure)] {
        let mut compares = Vec::new();
        branch_compares(txn, holds, key, &mut compares);
        let mut executions: Vec<(Vec<Step>, Vec<Step>)> = vec![(compares, Vec::new())];
        for op in ops {
            match op {
                RequestOp::Put(put) if put.key == *key => {
                    executions
                        .iter_mut()
                        .for_each(|execution| put_steps(put, None, 0, &mut execution.1));
                }
                RequestOp::DeleteRange(delete) if delete.range.contains(key) => {
                    executions.iter_mut().for_each(|execution| execution.1.push(Step::Delete));
                }
                RequestOp::Txn(inner) => {
                    let inner = unknown_txn(inner, key);
                    // A nested txn about other keys would only duplicate every execution.
                    if inner.iter().all(Vec::is_empty) {
                        continue;
                    }
                    let mut more = Vec::new();
                    for execution in &executions {
                        for steps in &inner {
                            // Nested compares are evaluated together with the outer ones, before
                            // any write.
                            let split = steps
                                .iter()
                                .position(|s| !matches!(s, Step::Compare { .. }))
                                .unwrap_or(steps.len());
                            let mut execution = execution.clone();
                            execution.0.extend_from_slice(&steps[..split]);
                            execution.1.extend_from_slice(&steps[split..]);
                            more.push(execution);
                        }
                    }
                    executions = more;
                }
                _ => {}
            }
        }
        all.extend(executions.into_iter().map(|(mut compares, steps)| {
            compares.extend(steps);
            compares
        }));
    }
    if all.len() > EXECUTIONS_MAX {
        // Drop the compares, so that executions with the same writes can be merged.
        for execution in &mut all {
            execution.retain(|step| !matches!(step, Step::Compare { .. }));
        }
        all.dedup_by(|a, b| format!("{a:?}") == format!("{b:?}"));
    }
    all
}
