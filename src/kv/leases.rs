//! Keepalives, TTL queries and lease expiry.
//!
//! Only the leader answers keepalives and TTL queries, and only after confirming its leadership
//! since the request arrived. A follower forwards them to the leader and retries, which is safe
//! because they are idempotent.

use super::lease_messages::{LeaseMessage, LeaseOutcome};
use super::lessor::{Lessor, Renewal};
use super::mvcc::LeaseChange;
use super::types::command::LeaseLeader;
use super::types::{Command, GroupId, LeaseId, LogIndex, NodeId, Phase, RequestId, Term};
use super::{Answer, Core, KvAnswer};
use bytes::Bytes;
use quorate_engine::core::PendingQuery;
use quorate_engine::core::reads::ROUND_RETRY_MS;
use quorate_engine::multiraft::output::SoftState;
use quorate_engine::types::AlarmKind;

/// The lease timers of one keyspace.
#[derive(Debug, Default)]
pub(super) struct GroupLeases {
    lessor: Lessor,
    /// The log index that a new leader must apply before it starts the lease timers. Entries up to
    /// that index may still change a lease's remaining TTL.
    timers_start_at: Option<LogIndex>,
    /// Whether the keyspace follows another cluster. No timer runs then, so each lease has its full
    /// TTL when the keyspace takes over.
    pub has_source: bool,
}

impl GroupLeases {
    /// Creates the lease state of a keyspace that has no leases. Used, for example, when a keyspace
    /// that was evicted from memory is loaded again.
    pub fn empty(timers_start_at: Option<LogIndex>, is_leader: bool) -> GroupLeases {
        let mut lessor = Lessor::default();
        if is_leader && timers_start_at.is_none() {
            // Start the lease timers. The current time and the grace period can both be 0, because
            // there are no leases to apply them to.
            lessor.promote(0, 0);
        }
        GroupLeases { lessor, timers_start_at, has_source: false }
    }

    pub fn is_empty(&self) -> bool {
        self.lessor.is_empty()
    }

    pub fn timers_start_at(&self) -> Option<LogIndex> {
        self.timers_start_at
    }

    /// Passes applied lease changes to the lessor. If they come from a Raft snapshot, they replace
    /// all known leases.
    pub fn apply(&mut self, changes: Vec<LeaseChange>, is_snapshot: bool, now_ms: u64) {
        if is_snapshot {
            self.lessor.clear();
            self.has_source = false;
        }
        for change in changes {
            if let LeaseChange::HasSource(has_source) = change {
                self.has_source = has_source;
                if self.lessor.is_promoted() {
                    self.lessor.demote();
                    self.timers_start_at = Some(LogIndex::ZERO);
                }
            }
            self.lessor.changed(change, now_ms);
        }
    }
}

#[cfg(any(test, feature = "inside"))]
impl super::KvGroup {
    /// Returns the keyspace's lease timers, for the simulator to check.
    pub fn lessor(&self) -> &Lessor {
        &self.leases.lessor
    }
}

/// A client's pending keepalive or TTL request.
#[derive(Debug)]
pub struct LeaseQuery {
    lease: LeaseId,
    renew: bool,
    /// When the request was last sent to the leader.
    asked_ms: Option<u64>,
}

impl LeaseQuery {
    pub(super) fn new(lease: LeaseId, renew: bool) -> LeaseQuery {
        LeaseQuery { lease, renew, asked_ms: None }
    }

    fn is_retry_due(&self, now_ms: u64) -> bool {
        self.asked_ms.is_some_and(|at| now_ms >= at + ROUND_RETRY_MS)
    }
}

/// The origin of a lease request: this member or a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseAsker {
    /// A request from one of this member's own clients, identified by its sequence number.
    Here(u64),
    There(NodeId, RequestId),
}

/// A lease request that waits for the leader to confirm its leadership in `term`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseReader {
    pub asker: LeaseAsker,
    pub lease: LeaseId,
    pub renew: bool,
    pub term: Term,
}

fn leases(core: &mut Core, group: GroupId) -> &mut GroupLeases {
    &mut core.group_mut(group).extension.leases
}

/// Dispatches the pending keepalive or TTL query with sequence number `seq`. A leader starts a
/// read-index round for the query, and a follower forwards the query to the leader. Does nothing if
/// the query was dispatched less than `ROUND_RETRY_MS` ago.
pub(super) fn dispatch(core: &mut Core, seq: u64) {
    let now = core.now_ms();
    let Some(PendingQuery { group, start_ms, query }) = core.query_mut(seq) else { return };
    if query.asked_ms.is_some() && !query.is_retry_due(now) {
        return;
    }
    let (lease, renew) = (query.lease, query.renew);
    core.wake(group);
    let entry = core.group_mut(group);
    let SoftState { leader, term, .. } = entry.soft();
    let asked_ms = if entry.leads() {
        core.read_index(
            group,
            LeaseReader { asker: LeaseAsker::Here(seq), lease, renew, term },
            start_ms,
        );
        // Record a send time in the far future, so that the request is not retried while it waits
        // for its read index. If the read-index round fails, `unconfirmed` resets the send time.
        Some(u64::MAX - ROUND_RETRY_MS)
    } else if !leader.is_none() {
        let request = LeaseMessage::Request { group, id: core.request_id(seq), lease, renew };
        core.send_extension(leader, request.encode());
        Some(now)
    } else {
        core.park_query(group, seq);
        None
    };
    set_asked(core, seq, asked_ms);
}

fn set_asked(core: &mut Core, seq: u64, asked_ms: Option<u64>) {
    if let Some(pending) = core.query_mut(seq) {
        pending.query.asked_ms = asked_ms;
    }
}

/// Resends the lease requests that may have been lost.
pub(super) fn retry(core: &mut Core) {
    let now = core.now_ms();
    let due = |core: &Core| -> Vec<u64> {
        core.queries().filter(|(_, query)| query.is_retry_due(now)).map(|(seq, _)| seq).collect()
    };
    due(core).into_iter().for_each(|seq| dispatch(core, seq));
    debug_assert_eq!(due(core), [0; 0], "lease requests that are not retried");
}

/// Handles a lease message from a peer: either a forwarded request, or the leader's reply to a
/// request that this member forwarded. A message that cannot be decoded is treated as lost.
pub(super) fn message_received(core: &mut Core, from: NodeId, message: &Bytes) {
    match LeaseMessage::decode(message) {
        Ok(LeaseMessage::Request { group, id, lease, renew }) => {
            let asker = LeaseAsker::There(from, id);
            match core.group(group) {
                Some(entry)
                    if entry.leads() && entry.waiting_reads() < core.config().pending_max =>
                {
                    let reader = LeaseReader { asker, lease, renew, term: entry.soft().term };
                    core.read_index(group, reader, core.now_ms());
                }
                _ => reply(core, group, asker, LeaseOutcome::NotLeader),
            }
        }
        Ok(LeaseMessage::Reply { id, outcome, .. }) if id == core.request_id(id.seq) => {
            answer(core, id.seq, outcome)
        }
        Ok(LeaseMessage::Reply { .. }) | Err(_) => {}
    }
}

/// Answers a keepalive or TTL query once its read index has been applied. The read index proves
/// that this member still led in `reader.term` after the request arrived, and that all earlier
/// changes to the lease are applied.
pub(super) fn confirmed(core: &mut Core, group: GroupId, reader: LeaseReader) {
    let LeaseReader { asker, lease, renew, term } = reader;
    let now = core.now_ms();
    let entry = core.group_mut(group);
    if !entry.leads() || entry.soft().term != term || entry.extension.leases.has_source {
        return unconfirmed(core, group, asker);
    }
    let lessor = &mut entry.extension.leases.lessor;
    let mut granted_seconds = 0;
    let mut remaining_seconds = -1;
    if !renew {
        if lessor.is_ending(lease) {
            return unconfirmed(core, group, asker);
        }
        if let Some((granted, remaining)) = lessor.time_to_live(lease, now) {
            (granted_seconds, remaining_seconds) = (granted, remaining);
        }
    } else {
        match lessor.renew(lease, now) {
            Renewal::Renewed { ttl_seconds, checkpointed: true } => {
                return clear_checkpoint(core, group, asker, lease, ttl_seconds);
            }
            Renewal::Renewed { ttl_seconds, checkpointed: false } => {
                (granted_seconds, remaining_seconds) = (ttl_seconds, ttl_seconds);
            }
            Renewal::Ending => return unconfirmed(core, group, asker),
            Renewal::Gone => {}
        }
    }
    reply(core, group, asker, LeaseOutcome::Known { granted_seconds, remaining_seconds });
}

/// Proposes clearing the remaining TTL that a lease checkpoint recorded, and acknowledges the
/// keepalive only once that is applied. Otherwise a later leader could restart the renewed lease
/// with the shorter, recorded TTL.
fn clear_checkpoint(
    core: &mut Core,
    group: GroupId,
    asker: LeaseAsker,
    lease: LeaseId,
    ttl_seconds: i64,
) {
    let request = Command::LeaseCheckpoint { remaining: vec![(lease, 0)], leader: None }.into();
    let answer = KvAnswer::KeptAlive { ttl_seconds };
    match asker {
        LeaseAsker::Here(seq) => core.propose_for_query(group, &request, Some(seq), answer),
        LeaseAsker::There(..) => {
            core.propose_for_query(group, &request, None, answer);
            // This keepalive was forwarded by a peer, and must not be acknowledged before the
            // proposal above is applied. Make the peer retry until then.
            unconfirmed(core, group, asker);
        }
    }
}

fn reply(core: &mut Core, group: GroupId, asker: LeaseAsker, outcome: LeaseOutcome) {
    match asker {
        LeaseAsker::Here(seq) => answer(core, seq, outcome),
        LeaseAsker::There(from, id) => {
            core.send_extension(from, LeaseMessage::Reply { group, id, outcome }.encode())
        }
    }
}

/// Arranges for a lease request to be retried. Called when this member cannot answer the request
/// now, for example because it failed to confirm its leadership.
pub(super) fn unconfirmed(core: &mut Core, group: GroupId, asker: LeaseAsker) {
    match asker {
        LeaseAsker::Here(seq) => set_asked(core, seq, Some(core.now_ms())),
        LeaseAsker::There(..) => reply(core, group, asker, LeaseOutcome::Unconfirmed),
    }
}

fn answer(core: &mut Core, seq: u64, outcome: LeaseOutcome) {
    let Some(pending) = core.query_mut(seq) else { return };
    let answer = match outcome {
        LeaseOutcome::Known { granted_seconds, .. } if pending.query.renew => {
            KvAnswer::KeptAlive { ttl_seconds: granted_seconds }
        }
        LeaseOutcome::Known { granted_seconds, remaining_seconds } => {
            KvAnswer::LeaseTtl { granted_seconds, remaining_seconds }
        }
        // `retry` will resend the request.
        LeaseOutcome::NotLeader | LeaseOutcome::Unconfirmed => return,
    };
    core.finish(seq, Ok(Answer::Extension(answer)));
}

/// Stops the lease timers, and on a new leader arranges for them to restart.
pub(super) fn leadership_changed(core: &mut Core, group: GroupId, is_leader: bool) {
    let leads_from = core.replica(group).and_then(|replica| replica.leads_from());
    let state = leases(core, group);
    state.lessor.demote();
    state.timers_start_at = leads_from.filter(|_| is_leader);
    start_timers(core, group);
}

/// Starts the lease timers on a new leader once it has applied all entries of previous terms.
/// Starting earlier could miss a lease, or use a checkpointed TTL that a keepalive has since
/// cleared.
pub(super) fn start_timers(core: &mut Core, group: GroupId) {
    let (now, grace) = (core.now_ms(), core.config().election_ms());
    let Some(entry) = core.group(group) else { return };
    if entry.extension.leases.timers_start_at.is_some_and(|first| first <= entry.applied())
        && !entry.extension.leases.has_source
        && core.root().catalogue.phase(group) == Phase::Serving
    {
        let state = leases(core, group);
        state.timers_start_at = None;
        state.lessor.promote(now, grace);
    }
}

/// Returns the term and applied index with which this member's lease commands are tagged, if it
/// leads the group.
fn leadership(core: &Core, group: GroupId) -> Option<LeaseLeader> {
    let entry = core.group(group).filter(|entry| entry.leads())?;
    Some(LeaseLeader { term: entry.soft().term, applied: entry.applied() })
}

/// Proposes revoking the expired leases. The proposal carries this leader's term, and has no effect
/// if it enters the log in a later term, because a new leader restarts all lease timers.
pub(super) fn expire(core: &mut Core, group: GroupId) {
    let Some(leader) = leadership(core, group) else { return };
    let last = core.replica(group).expect("every group has a replica").last();
    if core.root().catalogue.phase(group) != Phase::Serving {
        // The keyspace is not serving clients, so they cannot renew their leases. Stop the timers.
        // They restart once the keyspace serves again and any revocations already in the log are
        // applied.
        let state = leases(core, group);
        state.lessor.demote();
        state.timers_start_at = Some(last);
        return;
    }
    if core.has_alarm(group, AlarmKind::Corrupt) {
        return;
    }
    // Move the lessor out of the core temporarily, so that the closure below can borrow the core.
    let mut lessor = std::mem::take(&mut leases(core, group).lessor);
    lessor.release_lost_revocations(leader.applied, last, |seq| core.is_pending(seq));
    let ids = lessor.expired(core.now_ms());
    leases(core, group).lessor = lessor;
    if ids.is_empty() {
        return;
    }
    let command = Command::LeaseRevoke { ids: ids.clone(), leader: Some(leader) };
    let seq = core.propose_internal(group, &command.into());
    leases(core, group).lessor.revoking(ids, seq);
}

/// Proposes a checkpoint of the remaining TTLs of long leases, so that a future leader need not
/// restart them in full. Does nothing unless lease checkpoints are enabled.
pub(super) fn checkpoint(core: &mut Core, group: GroupId) {
    let Some(interval_ms) = core.extension.config.lease_checkpoint_ms else { return };
    let Some(leader) = leadership(core, group) else { return };
    let now = core.now_ms();
    let remaining = leases(core, group).lessor.checkpoints(now, interval_ms);
    if !remaining.is_empty() {
        let command = Command::LeaseCheckpoint { remaining, leader: Some(leader) };
        core.propose_internal(group, &command.into());
    }
}
