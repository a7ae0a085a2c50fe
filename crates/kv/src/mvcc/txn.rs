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
use super::range::TreeReader;
use super::range_read::{RangeRead, Source};
use super::txn_plan::{CompareEvaluator, Plan, taken};
use super::view::KeyspaceView;
use super::write::Write;
use crate::types::ApiError;
use crate::types::command::{PutRequest, RangeRequest, RequestOp, TxnRequest};
#[cfg(any(test, feature = "inside"))]
use crate::types::reply::Reply;
use crate::types::reply::{ReplyOp, TxnReply};

impl TreeReader {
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
            r if r < self.compact_revision || self.skipped.contains(r) => Err(ApiError::Compacted),
            _ => Ok(()),
        }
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
        // This read view must be dropped before the first write. While a view exists, a write
        // must copy each B+tree node that the view refers to instead of changing it in place.
        let reads = self.keyspace.reads(self.visible_revision());
        let planner = &mut self.state.position.txn.planner;
        let Some(plan) = planner.advance(&reads, txn, &mut 0, &mut self.budget)? else {
            return Ok(None);
        };
        reads.preflight(txn, &plan, &|request| self.check_put_in_txn(request))?;
        Ok(Some(plan))
    }

    /// Like `check_put`, but as in etcd a missing key is reported before a missing lease.
    fn check_put_in_txn(&self, request: &PutRequest) -> Result<(), ReadError> {
        if (request.ignore_value || request.ignore_lease)
            && self.keyspace.by_key.get(&request.key)?.is_none_or(|item| !item.live)
        {
            return Err(ApiError::KeyNotFound.into());
        }
        if !request.lease.is_none() && !self.keyspace.has_lease(request.lease)? {
            return Err(ApiError::LeaseNotFound.into());
        }
        Ok(())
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
                    if defers_prev_kvs(request, &reply) {
                        ReplyOp::LateDelete { revision, deleted: reply.deleted }
                    } else {
                        ReplyOp::DeleteRange { revision, reply }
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
