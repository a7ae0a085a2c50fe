//! Txns run in three phases: the compares select a branch at every nesting level, the selected
//! operations are validated, and then they are executed.
//!
//! Ranges cannot affect a txn's outcome, so apply does not read them. It captures the state that
//! each range sees (`DeferredRange`), and the member that serves the client reads it afterwards. The
//! other members read nothing.

#[cfg(any(test, feature = "inside"))]
use super::deferred_range::DeferredRange;
use super::delete::defers_prev_kvs;
use super::error::ReadError;
use super::key::lease_key;
use super::range::{TreeReader, Versions, Walk, WalkStep};
use super::range_read::{RangeRead, Source};
use super::record::Record;
use super::view::KeyspaceView;
use super::work::{read_units, reads_values};
use super::write::Write;
use crate::kv::types::command::{
    Compare, CompareResult, CompareTarget, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
#[cfg(any(test, feature = "inside"))]
use crate::kv::types::reply::Reply;
use crate::kv::types::reply::{ReplyOp, TxnReply};
use crate::kv::types::{ApiError, StorageError};
use quorate_storage::btree::View;
use std::cmp::Ordering;

/// The branches that a txn and its nested txns take. They are all decided against the state before
/// the txn, so that none of its operations can affect its compares.
#[derive(Debug)]
struct Plan {
    succeeded: bool,
    /// The plan of each nested txn in the selected branch, in order.
    nested: Vec<Plan>,
}

/// Where a paused txn continues.
#[derive(Debug, Default)]
pub(super) struct TxnPosition {
    planner: Planner,
    /// Once the compares are decided: the branches to take, and the replies of the finished
    /// operations. Nested txns have no reply of their own in this list.
    running: Option<(Plan, Vec<ReplyOp>)>,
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

/// Evaluates the compares of a txn incrementally.
#[derive(Debug, Default)]
struct CompareEvaluator {
    /// Number of compares that have succeeded so far.
    satisfied: usize,
    /// The cursor over the key range of the compare being evaluated, and whether that range has had
    /// a live key so far.
    current: Option<(Walk, bool)>,
}

impl CompareEvaluator {
    /// Evaluates the compares for up to `budget` units of `work`. Returns whether they all hold, or
    /// `None` if that is not known yet.
    fn advance(
        &mut self,
        reads: &TreeReader,
        compares: &[Compare],
        budget: &mut usize,
    ) -> Result<Option<bool>, StorageError> {
        while *budget > 0 {
            let Some(compare) = compares.get(self.satisfied) else { return Ok(Some(true)) };
            let new = || (Walk::new(None, false), false);
            let (walk, any) = self.current.get_or_insert_with(new);
            match walk.step(reads, &compare.range)? {
                WalkStep::Live(latest) => {
                    *any = true;
                    *budget = budget.saturating_sub(read_units(&latest, reads_values(compare)));
                    if !reads.holds(compare, Some(&latest))? {
                        return Ok(Some(false));
                    }
                }
                WalkStep::Absent => *budget -= 1,
                WalkStep::End if *any || reads.holds(compare, None)? => {
                    self.satisfied += 1;
                    self.current = None;
                }
                WalkStep::End => return Ok(Some(false)),
            }
        }
        Ok(None)
    }
}

/// Decides the branches of a txn and its nested txns incrementally.
#[derive(Debug, Default)]
struct Planner {
    /// The outcomes of the compares so far, for each txn before those that are nested in it.
    verdicts: Vec<bool>,
    evaluator: CompareEvaluator,
}

impl Planner {
    /// Returns the plan of `txn`, or `None` if `budget` has run out. `next` is the txn's position in
    /// `verdicts`.
    fn advance(
        &mut self,
        reads: &TreeReader,
        txn: &TxnRequest,
        next: &mut usize,
        budget: &mut usize,
    ) -> Result<Option<Plan>, StorageError> {
        if *next == self.verdicts.len() {
            let Some(verdict) = self.evaluator.advance(reads, &txn.compare, budget)? else {
                return Ok(None);
            };
            self.verdicts.push(verdict);
            self.evaluator = CompareEvaluator::default();
        }
        let mut plan = Plan { succeeded: self.verdicts[*next], nested: Vec::new() };
        *next += 1;
        for nested in nested_of(taken(txn, &plan)) {
            let Some(nested) = self.advance(reads, nested, next, budget)? else { return Ok(None) };
            plan.nested.push(nested);
        }
        Ok(Some(plan))
    }
}

impl TreeReader {
    /// Evaluates one compare against one key. For a missing key, all numeric fields are zero and
    /// every value compare fails.
    fn holds(&self, compare: &Compare, latest: Option<&Record>) -> Result<bool, StorageError> {
        let number = |of: fn(&Record) -> i64, with: i64| latest.map_or(0, of).cmp(&with);
        let order = match &compare.target {
            CompareTarget::Version(with) => number(|r| r.version, *with),
            CompareTarget::Create(with) => number(|r| r.create, *with),
            CompareTarget::Mod(with) => number(|r| r.revision.main, *with),
            CompareTarget::Lease(with) => number(|r| r.lease.0, *with),
            CompareTarget::Value(with) => match latest {
                None => return Ok(false),
                Some(latest) => self.value_of(latest)?.as_ref().cmp(with.as_ref()),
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

    /// Checks everything that could fail in the selected branches, before any operation runs. A
    /// range below the compact revision is rejected even if this member still stores its versions,
    /// so that all replicas decide alike.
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
            // This also rejects negative revisions, with one exception: before the first
            // compaction, the compact revision is -1, so a request for revision -1 passes.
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

/// Runs all deferred range reads to completion, and fills their results into `reply`.
#[cfg(any(test, feature = "inside"))]
pub fn complete(reply: &mut Reply, late: Vec<DeferredRange>) -> Result<(), ReadError> {
    let read = |range: DeferredRange| Ok(range.read()?.read_all()?);
    let late: Result<Vec<_>, ReadError> = late.into_iter().map(read).collect();
    reply.fill(&mut late?.into_iter());
    Ok(())
}

/// A read-only txn that is served from one view. Its compares are evaluated incrementally.
#[derive(Debug)]
pub struct TxnRead {
    view: KeyspaceView,
    txn: TxnRequest,
    evaluator: CompareEvaluator,
}

impl TxnRead {
    pub(super) fn new(view: KeyspaceView, txn: TxnRequest) -> TxnRead {
        TxnRead { view, txn, evaluator: CompareEvaluator::default() }
    }

    /// Returns to the first compare, for example after an error.
    pub fn restart(&mut self) {
        self.evaluator = CompareEvaluator::default();
    }

    /// Evaluates the compares on up to `steps` more keys, and returns `None` if they are not
    /// decided yet. Otherwise returns the txn's reply, which has a placeholder for each range, and
    /// the range reads whose results replace those placeholders.
    pub fn advance(
        &mut self,
        steps: usize,
    ) -> Result<Option<(TxnReply, Vec<RangeRead>)>, ReadError> {
        let reads = self.view.reads();
        let verdict = self.evaluator.advance(reads, &self.txn.compare, &mut { steps })?;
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

    /// Runs the txn to completion, including its ranges.
    #[cfg(any(test, feature = "inside"))]
    pub fn read_all(mut self) -> Result<TxnReply, ReadError> {
        let (mut reply, late) =
            self.advance(usize::MAX)?.expect("an unlimited step budget runs to completion");
        let late: Result<Vec<_>, _> = late.into_iter().map(RangeRead::read_all).collect();
        reply.fill(&mut late?.into_iter());
        Ok(reply)
    }
}

impl Write<'_> {
    /// Runs a txn. Returns `None` if the step's budget has run out.
    pub(super) fn txn(&mut self, txn: &TxnRequest) -> Result<Option<TxnReply>, ReadError> {
        let (plan, mut replies) = match self.state.position.txn.running.take() {
            Some(paused) => paused,
            None => {
                let Some(plan) = self.plan(txn)? else { return Ok(None) };
                (plan, Vec::new())
            }
        };
        if !self.run_ops(txn, &plan, &mut replies.len(), &mut replies)? {
            self.state.position.txn.running = Some((plan, replies));
            return Ok(None);
        }
        Ok(Some(nest(txn, &plan, &mut replies.into_iter())))
    }

    fn plan(&mut self, txn: &TxnRequest) -> Result<Option<Plan>, ReadError> {
        // These read views must be dropped before the first write. While a view exists, a write
        // must copy each B+tree node that the view refers to instead of changing it in place.
        let reads = self.keyspace.reads(self.visible_revision());
        let leases = self.keyspace.leases.view();
        let planner = &mut self.state.position.txn.planner;
        let Some(plan) = planner.advance(&reads, txn, &mut 0, &mut self.budget)? else {
            return Ok(None);
        };
        reads.preflight(txn, &plan, &|request| reads.put_may_run(&leases, request))?;
        Ok(Some(plan))
    }

    /// Runs the operations of the selected branches, and appends their replies to `replies`. Skips
    /// the first `skip` operations, which ran before the command was last paused. Returns false if
    /// the command has to pause again.
    fn run_ops(
        &mut self,
        txn: &TxnRequest,
        plan: &Plan,
        skip: &mut usize,
        replies: &mut Vec<ReplyOp>,
    ) -> Result<bool, ReadError> {
        let mut nested = plan.nested.iter();
        for op in taken(txn, plan) {
            let reply = match op {
                RequestOp::Txn(txn) => {
                    let plan = nested.next().expect("a plan has one part for each nested txn");
                    if !self.run_ops(txn, plan, skip, replies)? {
                        return Ok(false);
                    }
                    continue;
                }
                _ if *skip > 0 => {
                    *skip -= 1;
                    continue;
                }
                _ if self.budget == 0 => return Ok(false),
                RequestOp::Range(request) => {
                    self.defer(request.clone());
                    ReplyOp::Late { revision: self.visible_revision() }
                }
                RequestOp::Put(request) => {
                    let reply = self.put(request)?;
                    ReplyOp::Put { revision: self.visible_revision(), reply }
                }
                RequestOp::DeleteRange(request) => {
                    let Some(reply) = self.delete_range(request)? else { return Ok(false) };
                    let revision = self.visible_revision();
                    match defers_prev_kvs(request, &reply) {
                        true => ReplyOp::LateDelete { revision, deleted: reply.deleted },
                        false => ReplyOp::DeleteRange { revision, reply },
                    }
                }
            };
            replies.push(reply);
        }
        Ok(true)
    }
}

/// Arranges the replies from `Write::run_ops` in the structure of the txn.
fn nest(txn: &TxnRequest, plan: &Plan, flat: &mut std::vec::IntoIter<ReplyOp>) -> TxnReply {
    let mut nested = plan.nested.iter();
    let reply = |op: &RequestOp| match op {
        RequestOp::Txn(txn) => {
            let plan = nested.next().expect("a plan has one part for each nested txn");
            ReplyOp::Txn(nest(txn, plan, flat))
        }
        _ => flat.next().expect("every operation has run"),
    };
    TxnReply { succeeded: plan.succeeded, replies: taken(txn, plan).iter().map(reply).collect() }
}

impl KeyspaceView {
    /// Starts a read-only txn. It must satisfy `is_read_only` and have passed `check_txn`.
    pub fn read_txn(self, txn: TxnRequest) -> TxnRead {
        TxnRead::new(self, txn)
    }
}
