//! Evaluates a txn's compares, incrementally, to decide which branch it takes at each nesting level.

use super::range::{TreeReader, Versions, Walk};
use super::record::Record;
use super::units::{read_units, reads_values};
use crate::types::StorageError;
use crate::types::command::{Compare, CompareResult, CompareTarget, RequestOp, TxnRequest};
use crate::types::reply::ReplyOp;
use bytes::Bytes;
use std::cmp::Ordering;

/// The branches that a txn and its nested txns take. They are all decided against the state before
/// the txn, so that none of its operations can affect its compares.
#[derive(Debug)]
pub(super) struct Plan {
    pub succeeded: bool,
    /// The plan of each nested txn in the selected branch, in order.
    pub nested: Vec<Plan>,
}

/// Where a paused txn continues.
#[derive(Debug, Default)]
pub(super) struct TxnPosition {
    pub planner: Planner,
    /// Once the compares are decided: the branches to take, and the replies of the finished
    /// operations. Nested txns have no reply of their own in this list.
    pub running: Option<(Plan, Vec<ReplyOp>)>,
}

pub(super) fn taken<'a>(txn: &'a TxnRequest, plan: &Plan) -> &'a [RequestOp] {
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
pub(super) struct CompareEvaluator {
    /// Number of compares that have succeeded so far.
    satisfied: usize,
    /// The cursor over the key range of the compare being evaluated, and whether that range has had
    /// a live key so far.
    current: Option<(Walk, bool)>,
}

impl CompareEvaluator {
    /// Evaluates the compares for up to `budget` units of `work`. Returns whether they all hold, or
    /// `None` if that is not known yet.
    pub fn advance(
        &mut self,
        reads: &TreeReader,
        compares: &[Compare],
        budget: &mut usize,
    ) -> Result<Option<bool>, StorageError> {
        while *budget > 0 {
            let Some(compare) = compares.get(self.satisfied) else { return Ok(Some(true)) };
            if let CompareTarget::Changed(with) = compare.target {
                if !is_result(reads.last_change(&compare.range.key)?.cmp(&with), compare.result) {
                    return Ok(Some(false));
                }
                *budget -= 1;
                self.satisfied += 1;
                continue;
            }

            let new = || (Walk::new(None, false), false);
            let (walk, any) = self.current.get_or_insert_with(new);
            match walk.step(reads, &compare.range)? {
                Some(latest) => {
                    *any = true;
                    *budget = budget.saturating_sub(read_units(&latest, reads_values(compare)));
                    if !reads.holds(compare, Some(&latest))? {
                        return Ok(Some(false));
                    }
                }
                None if *any || reads.holds(compare, None)? => {
                    *budget -= usize::from(!*any);
                    self.satisfied += 1;
                    self.current = None;
                }
                None => return Ok(Some(false)),
            }
        }
        Ok(None)
    }
}

/// Decides the branches of a txn and its nested txns incrementally.
#[derive(Debug, Default)]
pub(super) struct Planner {
    /// The outcomes of the compares so far, for each txn before those that are nested in it.
    verdicts: Vec<bool>,
    evaluator: CompareEvaluator,
}

impl Planner {
    /// Returns the plan of `txn`, or `None` if `budget` has run out. `next` is the txn's position in
    /// `verdicts`.
    pub fn advance(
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
            CompareTarget::Changed(_) => unreachable!("it does not depend on a live key"),
        };
        Ok(is_result(order, compare.result))
    }

    /// See `CompareTarget::Changed`. Whether a compacted tombstone is still there differs between members.
    fn last_change(&self, key: &Bytes) -> Result<i64, StorageError> {
        let Some(item) = self.by_key.get(key)? else { return Ok(self.compact_revision) };
        let revision = Record::decode_index_entry(key.clone(), item.value)?.revision.main;
        Ok(if item.live { revision } else { revision.max(self.compact_revision) })
    }
}

fn is_result(order: Ordering, result: CompareResult) -> bool {
    match result {
        CompareResult::Equal => order == Ordering::Equal,
        CompareResult::Greater => order == Ordering::Greater,
        CompareResult::Less => order == Ordering::Less,
        CompareResult::NotEqual => order != Ordering::Equal,
    }
}
