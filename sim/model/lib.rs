//! The reference model: a naive etcd keyspace against which every reply is compared.
//!
//! The model follows etcd's semantics and shares no code with the product's `mvcc`. Every version
//! of every key stays in a vector forever, and every read is a scan. This is slow, but short enough
//! to verify by reading. Compaction only advances the compact revision and removes nothing, so the
//! state at any revision can be queried at any time.

mod apply;
#[cfg(feature = "checkers")]
pub mod checkers;
mod permissions;
mod restore;
mod self_test;
mod users;

pub use permissions::{Access, Verdict};
pub use self_test::self_check;
pub use users::{UserRows, Users};

use bytes::Bytes;
use quorate_kv::types::command::{
    AlarmKind, Compare, CompareResult, CompareTarget, LeaseLeader, RangeRequest, RequestOp,
    SortOrder, SortTarget, TxnRequest,
};
use quorate_kv::types::reply::{Event, KeyValue, RangeReply, Reply, ReplyOp, TxnReply};
use quorate_kv::types::{ApiError, Command, KeyRange, LeaseId, LogIndex, NodeId};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

/// One change of one key. `kv` is `None` for a delete.
#[derive(Clone, Debug)]
struct Version {
    main: i64,
    kv: Option<KeyValue>,
}

#[derive(Clone, Debug, Default)]
struct Lease {
    ttl: i64,
    remaining: i64,
    granted: LogIndex,
    keys: BTreeSet<Bytes>,
}

/// The result of one command: its reply and the revision in the response header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub reply: Result<Reply, ApiError>,
    pub revision: i64,
}

/// A change of a key, as a watch event reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub revision: i64,
    pub key: Bytes,
    /// The key-value pair after the change, or `None` for a delete.
    pub kv: Option<KeyValue>,
    pub prev: Option<KeyValue>,
}

/// One keyspace with all of its history.
#[derive(Clone, Debug)]
pub struct Model {
    revision: i64,
    compacted: i64,
    keys: BTreeMap<Bytes, Vec<Version>>,
    leases: BTreeMap<LeaseId, Lease>,
    alarms: BTreeSet<(NodeId, AlarmKind)>,
    users: Users,
    /// The watch events of each revision, starting at revision 2.
    events: Vec<Vec<Event>>,
    /// Every revision at which the keyspace was ever compacted.
    compactions: BTreeSet<i64>,
    /// Whether a restore has bumped the revision. If so, Quorate's store holds one more record than
    /// there are key versions. That record belongs to no key, and only marks the bumped revision.
    has_skipped: bool,
}

impl Default for Model {
    fn default() -> Model {
        Model {
            revision: 1,
            compacted: -1,
            keys: BTreeMap::new(),
            leases: BTreeMap::new(),
            alarms: BTreeSet::new(),
            users: Users::default(),
            events: Vec::new(),
            compactions: BTreeSet::new(),
            has_skipped: false,
        }
    }
}

impl Model {
    pub fn revision(&self) -> i64 {
        self.revision
    }
    pub fn compacted(&self) -> i64 {
        self.compacted
    }
    pub fn has_lease(&self, id: LeaseId) -> bool {
        self.leases.contains_key(&id)
    }
    /// Returns whether a command that names lease `id` applies to an existing lease.
    ///
    /// `leader` is set if the leader, not a client, issued the command. It holds the leader's
    /// applied index at that time. A lease that was granted after that index is a different lease
    /// with the same ID, so the command does not apply to it.
    pub fn is_targeted(&self, id: LeaseId, leader: Option<LeaseLeader>) -> bool {
        let was_known = |lease: &Lease| leader.is_none_or(|by| lease.granted <= by.applied);
        self.leases.get(&id).is_some_and(was_known)
    }
    /// Prepares the model to continue on a new Raft log, as after a restore from backup. If
    /// `skipped` is positive, also raises the revision by `skipped` and marks all earlier revisions
    /// as compacted.
    pub fn rebase(&mut self, skipped: i64) {
        self.leases.values_mut().for_each(|lease| lease.granted = LogIndex::ZERO);
        if skipped > 0 {
            self.revision += skipped;
            self.events.extend((0..skipped).map(|_| Vec::new()));
            self.compacted = self.revision;
            self.compactions.insert(self.revision);
            self.has_skipped = true;
        }
    }
    pub fn lease_ids(&self) -> Vec<LeaseId> {
        self.leases.keys().copied().collect()
    }
    pub fn lease_ttls(&self) -> impl Iterator<Item = (LeaseId, i64)> + '_ {
        self.leases.iter().map(|(id, lease)| (*id, lease.ttl))
    }
    /// Returns each lease with its TTL in seconds and its sorted keys.
    pub fn leases(&self) -> Vec<(LeaseId, i64, Vec<Bytes>)> {
        let row = |(id, lease): (&LeaseId, &Lease)| {
            (*id, lease.ttl, lease.keys.iter().cloned().collect())
        };
        self.leases.iter().map(row).collect()
    }

    /// Returns the remaining TTL in seconds with which the next leader would start the lease's timer, if a
    /// checkpoint has recorded one.
    pub fn checkpointed_ttl(&self, id: LeaseId) -> Option<u64> {
        self.leases.get(&id).map(|lease| lease.remaining as u64).filter(|seconds| *seconds > 0)
    }

    /// Returns the number of leases and the sum of their remaining TTLs in seconds, as recorded in
    /// the Raft log.
    pub fn leases_left(&self) -> (usize, i64) {
        let left = |lease: &Lease| if lease.remaining > 0 { lease.remaining } else { lease.ttl };
        (self.leases.len(), self.leases.values().map(left).sum())
    }

    /// Returns the number of key versions that the store must still hold once compaction has
    /// finished. This includes the tombstones at exactly the compact revision.
    pub fn kept(&self) -> u64 {
        let of_key = |versions: &Vec<Version>| {
            let old = versions.partition_point(|version| version.main <= self.compacted);
            let newest = versions[..old].last();
            let is_kept = |v: &Version| v.kv.is_some() || v.main == self.compacted;
            versions.len() - old + usize::from(newest.is_some_and(is_kept))
        };
        self.keys.values().map(of_key).sum::<usize>() as u64 + u64::from(self.has_skipped)
    }

    pub fn users(&self) -> &Users {
        &self.users
    }

    /// Returns the sorted keys that were attached to lease `id` at `revision`.
    pub fn lease_keys_at(&self, id: LeaseId, revision: i64) -> Vec<Bytes> {
        let mut keys = self.leased_at(revision);
        keys.retain(|key| self.version_at(key, revision).is_some_and(|kv| kv.lease == id));
        keys
    }
    /// Returns the keys that were attached to any lease at `revision`.
    pub fn leased_at(&self, revision: i64) -> Vec<Bytes> {
        let leased = |key: &&Bytes| {
            self.version_at(key, revision).is_some_and(|kv| kv.lease != LeaseId::NONE)
        };
        self.keys.keys().filter(leased).cloned().collect()
    }

    pub fn alarms(&self) -> Vec<(NodeId, AlarmKind)> {
        self.alarms.iter().copied().collect()
    }
    pub fn has_alarm(&self, kind: AlarmKind) -> bool {
        self.alarms.iter().any(|alarm| alarm.1 == kind)
    }

    /// Returns the events of `revision`, in order. Revision 1 is the empty store and has none.
    pub fn events_at(&self, revision: i64) -> &[Event] {
        let at = usize::try_from(revision - 2).ok();
        at.and_then(|at| self.events.get(at)).map_or(&[], Vec::as_slice)
    }
    /// Returns whether the keyspace was ever compacted at exactly `revision`.
    pub fn was_compacted_at(&self, revision: i64) -> bool {
        self.compactions.contains(&revision)
    }

    /// Returns the reply that a range request would get if `now` were the newest revision.
    pub fn range_at(&self, request: &RangeRequest, now: i64) -> RangeReply {
        let at = if request.revision <= 0 { now } else { request.revision };
        self.scan(request, at)
    }

    /// Returns the reply that a read-only txn would get if `now` were the newest revision.
    pub fn read_txn_at(&self, txn: &TxnRequest, now: i64) -> TxnReply {
        let succeeded = txn.compare.iter().all(|c| self.holds(c, now));
        let ops = if succeeded { &txn.success } else { &txn.failure };
        let replies = ops
            .iter()
            .map(|op| match op {
                RequestOp::Range(r) => {
                    ReplyOp::Range { revision: now, reply: self.range_at(r, now) }
                }
                RequestOp::Txn(t) => ReplyOp::Txn(self.read_txn_at(t, now)),
                _ => unreachable!("a read-only txn contains no write"),
            })
            .collect();
        TxnReply { succeeded, replies }
    }

    /// Returns the changes to keys in `range` in revisions `(after, to]`, sorted by revision and
    /// key.
    pub fn changes(&self, range: &KeyRange, after: i64, to: i64) -> Vec<Change> {
        let mut found = Vec::new();
        for (key, versions) in self.keys.iter().filter(|(key, _)| range.contains(key)) {
            let first = versions.partition_point(|version| version.main <= after);
            for (at, version) in versions.iter().enumerate().skip(first) {
                if version.main > to {
                    break;
                }
                // Take `prev` from an earlier revision, even if this revision changed the key more
                // than once. An event that creates the key has none.
                let before = versions[..at].iter().rev().find(|v| v.main < version.main);
                let creates =
                    version.kv.as_ref().is_some_and(|kv| kv.create_revision == version.main);
                let prev = before.filter(|_| !creates).and_then(|v| v.kv.clone());
                let (key, kv) = (key.clone(), version.kv.clone());
                found.push(Change { revision: version.main, key, kv, prev });
            }
        }
        found.sort_by(|a, b| (a.revision, &a.key).cmp(&(b.revision, &b.key)));
        found
    }

    fn version_at(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        let versions = self.keys.get(key)?;
        let newest = versions.iter().rev().find(|v| v.main <= revision)?;
        newest.kv.as_ref()
    }

    fn live_at(&self, range: &KeyRange, revision: i64) -> Vec<KeyValue> {
        if range.is_single() {
            return self.version_at(&range.key, revision).cloned().into_iter().collect();
        }
        self.keys
            .keys()
            .filter(|key| range.contains(key))
            .filter_map(|key| self.version_at(key, revision))
            .cloned()
            .collect()
    }

    fn scan(&self, request: &RangeRequest, revision: i64) -> RangeReply {
        let mut kvs = self.live_at(&request.range, revision);
        let count = i64::try_from(kvs.len()).expect("a test holds few keys");
        if request.count_only {
            return RangeReply { kvs: Vec::new(), more: false, count };
        }
        let filtered = request.min_mod_revision != 0
            || request.max_mod_revision != 0
            || request.min_create_revision != 0
            || request.max_create_revision != 0;
        let limit = usize::try_from(request.limit.max(0)).expect("the limit fits in usize");
        let mut order = request.sort_order;
        if order == SortOrder::None && !filtered && limit > 0 {
            // etcd fetches `limit + 1` keys in key order, and only then sorts them.
            kvs.truncate(limit + 1);
        }
        let within = |value: i64, min: i64, max: i64| {
            (min == 0 || value >= min) && (max == 0 || value <= max)
        };
        kvs.retain(|kv| {
            within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
                && within(
                    kv.create_revision,
                    request.min_create_revision,
                    request.max_create_revision,
                )
        });
        if order == SortOrder::None && request.sort_target != SortTarget::Key {
            order = SortOrder::Ascend;
        }
        if order != SortOrder::None {
            // Ties stay in ascending key order for both sort directions. etcd leaves their order
            // unspecified, but replicas must agree on it.
            let down = order == SortOrder::Descend;
            let directed = |order: Ordering| if down { order.reverse() } else { order };
            kvs.sort_by(|a, b| {
                directed(match request.sort_target {
                    SortTarget::Key => a.key.cmp(&b.key),
                    SortTarget::Version => a.version.cmp(&b.version),
                    SortTarget::Create => a.create_revision.cmp(&b.create_revision),
                    SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
                    SortTarget::Value => a.value.cmp(&b.value),
                })
            });
        }
        let more = limit > 0 && kvs.len() > limit;
        if more {
            kvs.truncate(limit);
        }
        if request.keys_only {
            for kv in &mut kvs {
                kv.value = Bytes::new();
            }
        }
        RangeReply { kvs, more, count }
    }

    /// A compaction may have removed any deletion of a key that does not exist.
    fn last_change(&self, key: &[u8], revision: i64) -> i64 {
        let mut versions = self.keys.get(key).into_iter().flatten();
        match versions.rfind(|version| version.main <= revision) {
            Some(Version { main, kv: Some(_) }) => *main,
            deleted => deleted.map_or(self.compacted, |version| version.main.max(self.compacted)),
        }
    }

    fn holds(&self, compare: &Compare, revision: i64) -> bool {
        if let CompareTarget::Changed(_) = compare.target {
            let mod_revision = self.last_change(&compare.range.key, revision);
            return holds_for(compare, &KeyValue { mod_revision, ..KeyValue::default() });
        }

        let found = self.live_at(&compare.range, revision);
        if found.is_empty() {
            if matches!(compare.target, CompareTarget::Value(_)) {
                return false;
            }
            return holds_for(compare, &KeyValue::default());
        }
        found.iter().all(|kv| holds_for(compare, kv))
    }
}

fn holds_for(compare: &Compare, kv: &KeyValue) -> bool {
    let order = match &compare.target {
        CompareTarget::Version(v) => kv.version.cmp(v),
        CompareTarget::Create(v) => kv.create_revision.cmp(v),
        CompareTarget::Mod(v) | CompareTarget::Changed(v) => kv.mod_revision.cmp(v),
        CompareTarget::Lease(v) => kv.lease.0.cmp(v),
        CompareTarget::Value(v) => kv.value.cmp(v),
        CompareTarget::Unknown => std::cmp::Ordering::Equal,
    };
    match compare.result {
        CompareResult::Equal => order.is_eq(),
        CompareResult::NotEqual => order.is_ne(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
    }
}

/// Rejects a command that an active alarm forbids. CORRUPT forbids all changes to keys or leases,
/// and NOSPACE forbids commands that add data.
fn check_alarms(alarms: &BTreeSet<(NodeId, AlarmKind)>, command: &Command) -> Result<(), ApiError> {
    let raised = |wanted| alarms.iter().any(|(_, kind)| *kind == wanted);
    let (changes, adds) = match command {
        Command::Put(_) | Command::LeaseGrant { .. } => (true, true),
        Command::Txn(txn) => (true, has_put(txn)),
        Command::DeleteRange(_) | Command::Compact(_) | Command::LeaseRevoke { .. } => {
            (true, false)
        }
        Command::Load(_) | Command::Migration(_) | Command::Compressed(_) => (true, true),
        Command::SkipRevisions { .. } | Command::Audit(_) => (false, false),
        Command::LeaseCheckpoint { .. } | Command::Alarm(_) | Command::Auth(_) => (false, false),
    };
    if changes && raised(AlarmKind::Corrupt) {
        return Err(ApiError::Corrupt);
    }
    if adds && raised(AlarmKind::NoSpace) {
        return Err(ApiError::NoSpace);
    }
    Ok(())
}

fn has_put(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        RequestOp::Put(_) => true,
        RequestOp::Txn(inner) => has_put(inner),
        _ => false,
    })
}
