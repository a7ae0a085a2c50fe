//! Stand-ins for the state that the API keeps in a member's process, and reads of its replicas.

use crate::checkers::call::{Answer, CallId, LeaseRow};
use crate::checkers::monotonic_reads::MonotonicReads;
use crate::checkers::views::leases_of;
use crate::plan::Plan;
use crate::plan::watch::WatchPlan;
use crate::world::Live;
use crate::world::reads::{Held, Reading};
use quorate::kv::Events;
use quorate::kv::auth::AuthState;
use quorate::kv::mvcc::ReadError;
use quorate::kv::mvcc::watch::Pass;
use quorate::kv::types::auth::TokenChange;
use quorate::kv::types::command::{AlarmKind, RangeRequest};
use quorate::kv::types::reply::RangeReply;
use quorate::kv::types::{ApiError, GroupId, KeyRange, LeaseId, LogIndex, NodeId, StorageError};
use quorate::member::WatchRegistry;
use quorate::member::tokens::Tokens;
use std::collections::BTreeMap;
use std::sync::Arc;

pub struct Frontend {
    watch_hubs: BTreeMap<GroupId, WatchRegistry>,
    /// Catch-up passes that have read their events, and have yet to end.
    pub passes: BTreeMap<GroupId, Pass>,
    watch: WatchPlan,
    /// Each group's simple auth tokens, as of the last published index.
    tokens: BTreeMap<GroupId, (LogIndex, Tokens)>,
    token_ttl_ms: u64,
    pub monotonic_reads: MonotonicReads,
    /// Calls that wait for a read barrier.
    pub reads: BTreeMap<CallId, Held>,
    /// The leases of each batch of renewals that waits for the core.
    pub renewals: BTreeMap<CallId, Vec<LeaseId>>,
    /// Reads in progress.
    pub readings: BTreeMap<CallId, Reading>,
}

impl Frontend {
    pub fn new(plan: &Plan, live: &Live) -> Frontend {
        let node = live.member.core.config().node;
        let progress_ms = plan.watch.progress_ms * plan.member_value(node, "progress", 1, &[1, 4]);
        let usual_ttl_ms = plan.auth.token_ttl_ms;

        let mut frontend = Frontend {
            watch_hubs: BTreeMap::new(),
            passes: BTreeMap::new(),
            watch: WatchPlan { progress_ms, ..plan.watch.clone() },
            tokens: BTreeMap::new(),
            token_ttl_ms: plan.member_value(node, "token-ttl", usual_ttl_ms, &[2_000, 300_000]),
            monotonic_reads: MonotonicReads::default(),
            reads: BTreeMap::new(),
            renewals: BTreeMap::new(),
            readings: BTreeMap::new(),
        };
        for group in live.applier().groups() {
            frontend.create_watch_hub(group, live.view(group).map_or(1, |view| view.revision()));
        }
        frontend
    }

    /// Returns the group's watch registry, which is the production type and not a stand-in.
    pub fn watch_hub(&mut self, group: GroupId) -> Option<&mut WatchRegistry> {
        self.watch_hubs.get_mut(&group)
    }

    /// Creates the watch hub of a group that is new on this member, at `revision`.
    fn create_watch_hub(&mut self, group: GroupId, revision: i64) {
        let plan = &self.watch;
        let mut watch_hub = WatchRegistry::new(revision, plan.progress_ms);
        watch_hub.set_bounds(plan.buffer_bytes, plan.records);
        watch_hub.defer_large_revisions();
        self.watch_hubs.insert(group, watch_hub);
    }

    /// Drops the watch hub, tokens and record of reads of a group that has moved to other members.
    pub fn forget(&mut self, group: GroupId) {
        self.watch_hubs.remove(&group);
        self.passes.remove(&group);
        self.tokens.remove(&group);
        self.monotonic_reads.forget(group);
    }

    /// Updates the group's simple auth tokens with `changes`, which come from the log entries up to
    /// index `applied`.
    pub fn follow_tokens(
        &mut self,
        group: GroupId,
        applied: LogIndex,
        changes: Vec<TokenChange>,
        now_ms: u64,
    ) {
        let ttl_ms = self.token_ttl_ms;
        let none = || (LogIndex::ZERO, Tokens::new(ttl_ms));
        let (at, tokens) = self.tokens.entry(group).or_insert_with(none);
        changes.into_iter().for_each(|change| tokens.changed(change, now_ms));
        *at = applied;
    }

    /// Publishes `events` to the group's watchers.
    pub fn publish_to_watchers(
        &mut self,
        group: GroupId,
        events: Events,
        unreported: Option<&KeyRange>,
    ) {
        match self.watch_hubs.get_mut(&group) {
            Some(watch_hub) => watch_hub.publish(events, unreported),
            None => self.create_watch_hub(group, events.revision),
        }
    }

    /// Returns the log index up to which this member has applied token changes, and the user that
    /// `token` belongs to.
    pub fn token_user(
        &mut self,
        group: GroupId,
        token: &str,
        now_ms: u64,
    ) -> (LogIndex, Option<String>) {
        match self.tokens.get_mut(&group) {
            Some((at, tokens)) => (*at, tokens.user(token, now_ms)),
            None => (LogIndex::ZERO, None),
        }
    }

    pub fn watch_hubs(&self) -> Vec<GroupId> {
        self.watch_hubs.keys().copied().collect()
    }
}

#[easy_ext::ext(ReplicaReadsExt)]
pub(crate) impl Live {
    /// Reads every lease with its keys from the latest applied state.
    fn read_all_leases(&self, group: GroupId) -> Result<Answer, StorageError> {
        if !self.has_state(group) {
            // The member does not know the group yet, or has destroyed it.
            return Ok(Answer::Failed { error: ApiError::KeyspaceNotFound, never: false });
        }
        let leases = self.read_leases(group)?;
        Ok(Answer::Leases { leases, applied: self.applied(group) })
    }

    fn contents(
        &self,
        group: GroupId,
        request: &RangeRequest,
    ) -> Result<(RangeReply, i64), StorageError> {
        let view = self.view(group).expect("the member has the group");
        match view.range(request) {
            Ok(reply) => Ok((reply, view.revision())),
            Err(ReadError::Storage(error)) => Err(error),
            Err(ReadError::Api(error)) => panic!("a plain range read failed with {error:?}"),
        }
    }

    /// Returns each lease with its TTL and keys, ordered by ID.
    fn leases(&self, group: GroupId) -> Vec<LeaseRow> {
        self.read_leases(group).expect("leases can be read")
    }

    fn read_leases(&self, group: GroupId) -> Result<Vec<LeaseRow>, StorageError> {
        leases_of(&self.view(group).expect("the member has the group"))
    }

    /// Returns the revision, compact revision and alarms of the applied state.
    fn revisions_and_alarms(&self, group: GroupId) -> (i64, i64, Vec<(NodeId, AlarmKind)>) {
        let view = self.view(group).expect("the member has the group");
        (view.revision(), view.compact_revision(), view.alarms(None))
    }

    /// Returns the applied users and roles, or `None` if the member does not have the group.
    fn auth(&self, group: GroupId) -> Option<Arc<AuthState>> {
        self.view(group).map(|view| view.auth().clone())
    }

    /// Returns the group's HashKV at its newest revision, as (hash, compact revision).
    fn hash_kv(&self, group: GroupId) -> (u32, i64) {
        let view = self.view(group).expect("the member has the group");
        match view.hash_kv(0) {
            Ok(kv) => (kv.hash, kv.compact_revision),
            Err(error) => panic!("HashKV of the newest revision failed: {error:?}"),
        }
    }
}
