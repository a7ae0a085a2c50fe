//! Txns: compares choose a branch at every level first, then the taken path is checked as a
//! whole, then it runs.
//!
//! Ranges decide nothing, so they are not read while the txn runs: what each would see is held on to
//! (`LateRange`), and whoever waits for the answer reads it afterwards, in its own time. Where nobody
//! waits, nothing is read.

use super::apply::{ReadError, Write};
use super::key::lease_key;
use super::range::{Met, Reads, Versions, Walk};
use super::reading::{RangeRead, Source};
use super::record::Record;
use super::view::KeyspaceView;
use crate::btree::View;
use crate::types::command::{
    Compare, CompareResult, CompareTarget, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
#[cfg(any(test, feature = "inside"))]
use crate::types::reply::Reply;
use crate::types::reply::{ReplyOp, TxnReply};
use crate::types::{ApiError, StorageError};
use std::cmp::Ordering;

/// Which branches a txn takes: decided up front against the state before it, nested txns along
/// the taken path included, so that no operation of the txn can sway a compare in it.
struct Plan {
    succeeded: bool,
    /// One for each nested txn of the taken branch, in order.
    nested: Vec<Plan>,
}

fn taken<'a>(txn: &'a TxnRequest, plan: &Plan) -> &'a [RequestOp] {
    if plan.succeeded { &txn.success } else { &txn.failure }
}

fn nested_of(ops: &[RequestOp]) -> impl Iterator<Item = &TxnRequest> {
    ops.iter().filter_map(|op| match op {
        RequestOp::Txn(nested) => Some(nested),
        _ => None,
    })
}

/// Finds out whether the compares of a txn hold, a few keys at a time.
#[derive(Debug, Default)]
struct Judge {
    /// Compares that hold.
    held: usize,
    /// The keys of the next one, and whether there was any.
    under_way: Option<(Walk, bool)>,
}

impl Judge {
    /// Looks at up to `steps` keys; the verdict, once there is one.
    fn turn(
        &mut self,
        reads: &Reads,
        compares: &[Compare],
        steps: usize,
    ) -> Result<Option<bool>, StorageError> {
        for _ in 0..steps {
            let Some(compare) = compares.get(self.held) else { return Ok(Some(true)) };
            let new = || (Walk::new(None, false), false);
            let (walk, any) = self.under_way.get_or_insert_with(new);
            match walk.step(reads, &compare.range)? {
                Met::Live(head) => {
                    *any = true;
                    if !reads.holds(compare, Some(&head))? {
                        return Ok(Some(false));
                    }
                }
                Met::Nothing => {}
                Met::End if *any || reads.holds(compare, None)? => {
                    self.held += 1;
                    self.under_way = None;
                }
                Met::End => return Ok(Some(false)),
            }
        }
        Ok(None)
    }
}

impl Reads {
    fn plan(&self, txn: &TxnRequest) -> Result<Plan, StorageError> {
        let verdict = Judge::default().turn(self, &txn.compare, usize::MAX)?;
        let succeeded = verdict.expect("there is a verdict after the last key");
        let mut plan = Plan { succeeded, nested: Vec::new() };
        for nested in nested_of(taken(txn, &plan)) {
            plan.nested.push(self.plan(nested)?);
        }
        Ok(plan)
    }

    /// One compare against one key; a missing key is zero in every number and fails every
    /// compare of its value.
    fn holds(&self, compare: &Compare, head: Option<&Record>) -> Result<bool, StorageError> {
        let number = |of: fn(&Record) -> i64, with: i64| head.map_or(0, of).cmp(&with);
        let order = match &compare.target {
            CompareTarget::Version(with) => number(|r| r.version, *with),
            CompareTarget::Create(with) => number(|r| r.create, *with),
            CompareTarget::Mod(with) => number(|r| r.revision.main, *with),
            CompareTarget::Lease(with) => number(|r| r.lease.0, *with),
            CompareTarget::Value(with) => match head {
                None => return Ok(false),
                Some(head) => self.value_of(head)?.as_ref().cmp(with.as_ref()),
            },
            CompareTarget::Unknown => Ordering::Equal,
        };
        Ok(match compare.result {
            CompareResult::Equal => order == Ordering::Equal,
            CompareResult::Greater => order == Ordering::Greater,
            CompareResult::Less => order == Ordering::Less,
            CompareResult::NotEqual => order != Ordering::Equal,
        })
    }

    /// Everything on the taken path that could fail, before anything of it runs. Revisions are
    /// judged by the logical compact revision, which comes from the log.
    fn preflight(
        &self,
        txn: &TxnRequest,
        plan: &Plan,
        check_put: &dyn Fn(&PutRequest) -> Result<(), ReadError>,
    ) -> Result<(), ReadError> {
        let mut nested = plan.nested.iter();
        for op in taken(txn, plan) {
            match op {
                RequestOp::Range(request) => self.check_revision_in_txn(request)?,
                RequestOp::Put(request) => check_put(request)?,
                RequestOp::DeleteRange(_) => {}
                RequestOp::Txn(txn) => {
                    let plan = nested.next().expect("a plan has one part for each nested txn");
                    self.preflight(txn, plan, check_put)?;
                }
            }
        }
        Ok(())
    }

    fn check_revision_in_txn(&self, request: &RangeRequest) -> Result<(), ApiError> {
        match request.revision {
            0 => Ok(()),
            r if r > self.revision => Err(ApiError::FutureRevision),
            // Before the first compaction that is -1, and a revision of -1 is let through.
            r if r < self.compact_revision => Err(ApiError::Compacted),
            _ => Ok(()),
        }
    }

    fn put_may_run(&self, leases: &View, request: &PutRequest) -> Result<(), ReadError> {
        if (request.ignore_value || request.ignore_lease)
            && self.by_key.get(&request.key)?.is_none_or(|item| !item.live)
        {
            return Err(ApiError::KeyNotFound.into());
        }
        if !request.lease.is_none() && leases.get(&lease_key(request.lease))?.is_none() {
            return Err(ApiError::LeaseNotFound.into());
        }
        Ok(())
    }
}

/// A range of a txn, with the state that it saw.
#[derive(Clone, Debug)]
pub struct LateRange {
    reads: Reads,
    request: RangeRequest,
}

impl LateRange {
    pub(super) fn new(reads: Reads, request: RangeRequest) -> LateRange {
        LateRange { reads, request }
    }

    /// Begins to read it.
    pub fn read(self) -> Result<RangeRead, ApiError> {
        // Checked by the pre-flight: it does not fail here.
        let at = self.reads.resolve(self.request.revision)?;
        Ok(RangeRead::new(Source::State(self.reads), self.request, at))
    }
}

/// Completes a command's reply, however long that takes.
#[cfg(any(test, feature = "inside"))]
pub fn complete(reply: &mut Reply, late: Vec<LateRange>) -> Result<(), ReadError> {
    let read = |range: LateRange| Ok(range.read()?.whole()?);
    let late: Result<Vec<_>, ReadError> = late.into_iter().map(read).collect();
    reply.fill(&mut late?.into_iter());
    Ok(())
}

/// The same range of the same revision: what is read is the same.
impl PartialEq for LateRange {
    fn eq(&self, other: &LateRange) -> bool {
        (self.reads.revision, &self.request) == (other.reads.revision, &other.request)
    }
}
impl Eq for LateRange {}

/// A txn of ranges only, answered from one view: first its compares, a turn at a time.
#[derive(Debug)]
pub struct TxnRead {
    view: KeyspaceView,
    txn: TxnRequest,
    judge: Judge,
}

impl TxnRead {
    pub(super) fn new(view: KeyspaceView, txn: TxnRequest) -> TxnRead {
        TxnRead { view, txn, judge: Judge::default() }
    }

    /// Looks at up to `steps` keys; then the answer, but for its ranges, and these.
    pub fn turn(&mut self, steps: usize) -> Result<Option<(TxnReply, Vec<RangeRead>)>, ReadError> {
        let reads = self.view.reads();
        let verdict = self.judge.turn(reads, &self.txn.compare, steps)?;
        let Some(succeeded) = verdict else { return Ok(None) };
        let plan = Plan { succeeded, nested: Vec::new() };
        reads.preflight(&self.txn, &plan, &|_| Ok(()))?;
        let mut late = Vec::new();
        for op in taken(&self.txn, &plan) {
            let RequestOp::Range(request) = op else {
                panic!("a txn that writes goes through the log");
            };
            let at = reads.resolve(request.revision)?;
            late.push(RangeRead::new(Source::View(self.view.clone()), request.clone(), at));
        }
        let replies = late.iter().map(|_| ReplyOp::Late { revision: reads.revision }).collect();
        Ok(Some((TxnReply { succeeded, replies }, late)))
    }

    /// Everything at once.
    #[cfg(any(test, feature = "inside"))]
    pub fn whole(mut self) -> Result<TxnReply, ReadError> {
        let (mut reply, late) = self.turn(usize::MAX)?.expect("there is an end");
        let late: Result<Vec<_>, _> = late.into_iter().map(RangeRead::whole).collect();
        reply.fill(&mut late?.into_iter());
        Ok(reply)
    }
}

impl Write<'_> {
    pub(super) fn txn(&mut self, txn: &TxnRequest) -> Result<TxnReply, ReadError> {
        let plan = {
            // Dropped before the first write, which would copy what they pin.
            let reads = self.keyspace.reads(self.visible_revision());
            let leases = self.keyspace.leases.view();
            let plan = reads.plan(txn)?;
            reads.preflight(txn, &plan, &|request| reads.put_may_run(&leases, request))?;
            plan
        };
        self.run_txn(txn, &plan)
    }

    fn run_txn(&mut self, txn: &TxnRequest, plan: &Plan) -> Result<TxnReply, ReadError> {
        let mut nested = plan.nested.iter();
        let ops = taken(txn, plan);
        let mut replies = Vec::with_capacity(ops.len());
        for op in ops {
            let reply = match op {
                RequestOp::Range(request) => {
                    let reads = self.keyspace.reads(self.visible_revision());
                    let revision = reads.revision;
                    self.late.push(LateRange::new(reads, request.clone()));
                    ReplyOp::Late { revision }
                }
                RequestOp::Put(request) => {
                    let reply = self.put(request)?;
                    ReplyOp::Put { revision: self.visible_revision(), reply }
                }
                RequestOp::DeleteRange(request) => {
                    let late = self.late.len();
                    let reply = self.delete_range(request)?;
                    let revision = self.visible_revision();
                    match self.late.len() > late {
                        true => ReplyOp::LateDelete { revision, deleted: reply.deleted },
                        false => ReplyOp::DeleteRange { revision, reply },
                    }
                }
                RequestOp::Txn(txn) => {
                    let plan = nested.next().expect("a plan has one part for each nested txn");
                    ReplyOp::Txn(self.run_txn(txn, plan)?)
                }
            };
            replies.push(reply);
        }
        Ok(TxnReply { succeeded: plan.succeeded, replies })
    }
}
