//! Generates random requests: keys, values and all request options.

use super::auth_clients::edge;
use super::{Client, FILLED_VALUE_BYTES};
use crate::plan::{OpKind, Plan, pick};
use bytes::Bytes;
use quorate::kv::mvcc::check_txn;
use quorate::kv::mvcc::incompressible_text;
use quorate::kv::types::command::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp,
    SortOrder, SortTarget, TxnRequest,
};
use quorate::kv::types::{ApiError, GroupId, KeyRange, LeaseId};

/// Maximum nesting depth of txns.
const DEPTH_MAX: u32 = 2;
/// Approximate size of the keys in a txn that rewrites values.
const REWRITE_KEY_BYTES: usize = 3 << 10;

impl Client {
    pub(super) fn key(&mut self, plan: &Plan) -> Bytes {
        if self.rng.chance(3, 5) {
            plan.key(true, self.rng.below(plan.hot_keys))
        } else {
            plan.key(false, self.rng.below(plan.cold_keys))
        }
    }

    pub(super) fn range(&mut self, plan: &Plan) -> KeyRange {
        if plan.auth.on && plan.auth.edges && self.rng.chance(1, 3) {
            let key = self.key(plan);
            return edge(&mut self.rng, key);
        }
        match self.rng.below(5) {
            0 => KeyRange::new("hot/", "hot0"),
            1 => KeyRange::new("cold/", "cold0"),
            2 => KeyRange::new(vec![0], vec![0]),
            3 => KeyRange::new(self.key(plan), vec![0]),
            _ => {
                let (a, b) = (self.key(plan), self.key(plan));
                KeyRange::new(a, b)
            }
        }
    }

    pub(super) fn value(&mut self, plan: &Plan) -> Bytes {
        self.values += 1;
        let mut value = match self.values {
            1 => format!("c{}-{}", self.id, self.nth),
            more => format!("c{}-{}.{more}", self.id, self.nth),
        };
        let fill = match plan.is_small() {
            true => pick(&mut self.rng, &[16, plan.value_bytes_max]),
            false => self.rng.below(plan.value_bytes_max as u64) as usize,
        };
        // Pad about half of the values with text that compresses well. Pad the others with
        // incompressible text, so that runs can still fill quotas and disks.
        let fill = fill.saturating_sub(value.len());
        value += &if fill.is_multiple_of(2) { ".".repeat(fill) } else { incompressible_text(fill) };
        Bytes::from(value)
    }

    pub(super) fn put(&mut self, plan: &Plan) -> PutRequest {
        let key = self.key(plan);
        self.put_of(plan, key)
    }

    fn put_of(&mut self, plan: &Plan, key: Bytes) -> PutRequest {
        let (value, prev_kv) = (self.value(plan), self.rng.chance(1, 3));
        match self.rng.below(12) {
            0 => PutRequest { key, ignore_value: true, prev_kv, ..PutRequest::default() },
            1 => PutRequest { key, value, ignore_lease: true, prev_kv, ..PutRequest::default() },
            2 => PutRequest {
                key,
                ignore_value: true,
                ignore_lease: true,
                prev_kv,
                ..PutRequest::default()
            },
            _ => PutRequest { key, value, prev_kv, ..PutRequest::default() },
        }
    }

    /// Generates a deletion of a range. It spares the keys of `programs`, which sort before "b".
    pub(super) fn delete_range(&mut self, plan: &Plan) -> DeleteRangeRequest {
        let mut range = self.range(plan);
        if range.key.as_ref() == [0] {
            range.key = Bytes::from_static(b"b");
        }
        DeleteRangeRequest { range, prev_kv: self.rng.chance(1, 2) }
    }

    /// Generates a range request. Half of them use no options, and the others a random combination.
    pub(super) fn read(&mut self, plan: &Plan, newest: i64) -> RangeRequest {
        let range = self.range(plan);
        let mut request = RangeRequest { range, ..RangeRequest::default() };
        if self.rng.chance(1, 2) {
            return request;
        }
        request.keys_only = self.rng.chance(1, 5);
        request.count_only = self.rng.chance(1, 6);
        if self.rng.chance(1, 2) {
            request.limit = 1 + self.rng.below(6) as i64;
        }
        request.sort_order = match self.rng.below(4) {
            0 => SortOrder::Ascend,
            1 => SortOrder::Descend,
            _ => SortOrder::None,
        };
        request.sort_target = match self.rng.below(8) {
            0 => SortTarget::Version,
            1 => SortTarget::Create,
            2 => SortTarget::Mod,
            3 => SortTarget::Value,
            _ => SortTarget::Key,
        };
        for bound in [
            &mut request.min_mod_revision,
            &mut request.max_mod_revision,
            &mut request.min_create_revision,
            &mut request.max_create_revision,
        ] {
            if self.rng.chance(1, 6) {
                *bound = self.rng.between(1, newest.max(1) as u64 + 2) as i64;
            }
        }
        request
    }

    /// Returns a random revision from 1 to slightly beyond `newest`.
    pub(super) fn old_revision(&mut self, newest: i64) -> i64 {
        self.rng.between(1, newest.max(1) as u64 + 2) as i64
    }

    pub(super) fn compare(&mut self, plan: &Plan, group: GroupId) -> Compare {
        let key = self.key(plan);
        let seen = self.memory.get(&group).and_then(|m| m.seen.get(&key)).copied().unwrap_or(0);
        let target = match self.rng.below(8) {
            0 => CompareTarget::Version(self.rng.below(4) as i64),
            1 => CompareTarget::Create(0),
            2 => CompareTarget::Value(Bytes::from_static(b"c1-1")),
            3 => CompareTarget::Lease(self.known_lease(group).0),
            4 => CompareTarget::Create(seen),
            _ => CompareTarget::Mod(seen),
        };
        let result = match self.rng.below(5) {
            0 => CompareResult::Greater,
            1 => CompareResult::Less,
            2 => CompareResult::NotEqual,
            _ => CompareResult::Equal,
        };
        let range = if self.rng.chance(1, 6) { self.range(plan) } else { KeyRange::single(key) };
        Compare { range, result, target }
    }

    /// Returns a random lease that the client knows in `group`, or the zero ID if it knows none.
    pub(super) fn known_lease(&mut self, group: GroupId) -> LeaseId {
        let known = self.memory.get(&group).map_or(&[] as &[LeaseId], |m| m.leases.as_slice());
        if known.is_empty() {
            return LeaseId::default();
        }
        known[self.state.rng.below(known.len() as u64) as usize]
    }

    /// Generates the operations of one txn branch. etcd rejects a txn that writes a key twice, so
    /// `used` holds the keys written at this level and above.
    fn branch(
        &mut self,
        plan: &Plan,
        group: GroupId,
        depth: u32,
        used: &mut Vec<Bytes>,
    ) -> Vec<RequestOp> {
        let mut ops = Vec::new();
        for _ in 0..self.rng.below(4) {
            let key = self.key(plan);
            match self.rng.below(9) {
                0..=2 if !used.contains(&key) => {
                    used.push(key.clone());
                    let mut put = self.put_of(plan, key);
                    if !put.ignore_lease && self.rng.chance(1, 4) {
                        put.lease = self.known_lease(group);
                    }
                    ops.push(RequestOp::Put(put));
                }
                3 if !used.contains(&key) => {
                    used.push(key.clone());
                    let (range, prev_kv) = (KeyRange::single(key), self.rng.chance(1, 2));
                    ops.push(RequestOp::DeleteRange(DeleteRangeRequest { range, prev_kv }));
                }
                8 if self.rng.chance(1, 2) => {
                    ops.push(RequestOp::DeleteRange(self.delete_range(plan)));
                }
                4 | 5 => {
                    let newest = self.newest(group);
                    let mut range = self.read(plan, newest);
                    range.serializable = self.rng.chance(1, 4);
                    if self.rng.chance(1, 3) {
                        range.revision = self.revision_in_txn(newest);
                    }
                    ops.push(RequestOp::Range(range));
                }
                6 if depth < DEPTH_MAX => {
                    ops.push(RequestOp::Txn(self.nested(plan, group, depth + 1, used)));
                }
                7 if depth < DEPTH_MAX && !used.contains(&key) => {
                    used.push(key.clone());
                    ops.extend(self.changed_twice(plan, key));
                }
                _ => {}
            }
        }
        ops
    }

    /// Picks the revision at which a range inside a txn reads. `newest` is the newest revision that
    /// the client has seen. The result is `newest`, a slightly later revision, an old one that may
    /// be compacted, or one too high to be reached.
    fn revision_in_txn(&mut self, newest: i64) -> i64 {
        match self.rng.below(8) {
            0 | 1 => newest,
            2..=4 => newest + 1,
            5 => newest + 1 + self.rng.below(8) as i64,
            6 if self.rng.chance(1, 4) => i64::MAX - self.rng.below(2) as i64,
            _ => self.old_revision(newest),
        }
    }

    /// Generates two operations that change `key` twice in one revision. etcd rejects duplicate
    /// writes in a txn, except for a put in a nested txn followed by a delete in a sibling txn.
    fn changed_twice(&mut self, plan: &Plan, key: Bytes) -> [RequestOp; 2] {
        let nested = |op| RequestOp::Txn(TxnRequest { success: vec![op], ..TxnRequest::default() });
        let (value, prev_kv) = (self.value(plan), self.rng.chance(1, 2));
        let range = KeyRange::single(key.clone());
        let put = PutRequest { key, value, prev_kv, ..PutRequest::default() };
        let delete = DeleteRangeRequest { range, prev_kv: self.rng.chance(1, 2) };
        [nested(RequestOp::Put(put)), nested(RequestOp::DeleteRange(delete))]
    }

    fn nested(
        &mut self,
        plan: &Plan,
        group: GroupId,
        depth: u32,
        used: &mut Vec<Bytes>,
    ) -> TxnRequest {
        let compare = (0..self.rng.below(3)).map(|_| self.compare(plan, group)).collect();
        let success = self.branch(plan, group, depth, used);
        let failure = self.branch(plan, group, depth, used);
        TxnRequest { compare, success, failure }
    }

    pub(super) fn txn(&mut self, plan: &Plan, group: GroupId) -> TxnRequest {
        loop {
            let compare = (0..self.rng.below(3)).map(|_| self.compare(plan, group)).collect();
            let success = self.branch(plan, group, 0, &mut Vec::new());
            let failure = self.branch(plan, group, 0, &mut Vec::new());
            let txn = TxnRequest { compare, success, failure };
            match check_txn(&txn, usize::MAX) {
                // A deleted range contains a key that the txn also puts.
                Err(ApiError::DuplicateKey) => {}
                verdict => {
                    assert_eq!(verdict, Ok(()), "the API accepts every other generated txn");
                    return txn;
                }
            }
        }
    }

    /// Early in some runs, two clients store large values and rewrite them at once, before others delete
    /// them. These are the runs in which only the values' size makes the rewrite a large command.
    pub(super) fn expanding_txn(&mut self, plan: &Plan) -> Option<TxnRequest> {
        let is_due = self.id < 2 && (10..=12).contains(&self.nth) && plan.ops[&OpKind::Txn] > 0;
        if !is_due || plan.in_step || plan.buffer_bytes() < 1 << 20 {
            return None;
        }
        if self.nth > 10 {
            return Some(self.rewrite(plan));
        }
        let put = |n: u64| {
            let mut value = self.value(plan).to_vec();
            value.resize(FILLED_VALUE_BYTES, b'.');
            RequestOp::Put(PutRequest {
                key: plan.key(false, n),
                value: value.into(),
                ..PutRequest::default()
            })
        };
        Some(TxnRequest {
            success: (0..plan.cold_keys.min(8)).map(put).collect(),
            ..TxnRequest::default()
        })
    }

    /// Generates a small txn with a large effect: it writes the values of many keys again, if they exist.
    pub(super) fn rewrite(&mut self, plan: &Plan) -> TxnRequest {
        let hot = (0..plan.hot_keys).map(|n| plan.key(true, n));
        let keys = hot.chain((0..plan.cold_keys).map(|n| plan.key(false, n)));
        let (prev_kv, reads) = (self.rng.chance(1, 2), self.rng.chance(1, 2));
        let rewrite = |key: Bytes| {
            let (range, result) = (KeyRange::single(key.clone()), CompareResult::Greater);
            let put = PutRequest {
                key,
                ignore_value: true,
                ignore_lease: true,
                prev_kv,
                ..PutRequest::default()
            };
            let mut success = vec![RequestOp::Put(put)];
            if reads && self.rng.chance(1, 8) {
                success.push(RequestOp::Range(self.read(plan, 1)));
            }
            let compare = vec![Compare { range, result, target: CompareTarget::Version(0) }];
            RequestOp::Txn(TxnRequest { compare, success, failure: Vec::new() })
        };
        let count = REWRITE_KEY_BYTES / (plan.key_stem_bytes + 32);
        TxnRequest { success: keys.take(count).map(rewrite).collect(), ..TxnRequest::default() }
    }

    pub(super) fn read_txn(&mut self, plan: &Plan, group: GroupId) -> TxnRequest {
        // A txn is serializable only if all of its ranges are.
        let serializable_in_4 = [0, 0, 2, 4][self.rng.below(4) as usize];
        let newest = self.newest(group);
        let op = |client: &mut Client| {
            let read = client.read(plan, newest);
            let serializable = client.rng.chance(serializable_in_4, 4);
            RequestOp::Range(RangeRequest { serializable, ..read })
        };
        let (success, failure) = (vec![op(self), op(self)], vec![op(self)]);
        TxnRequest { compare: vec![self.compare(plan, group)], success, failure }
    }
}
