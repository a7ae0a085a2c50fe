//! Keepalives, TTL queries and lease expiry.
//!
//! Only the leader answers keepalives and TTL queries, and only after confirming its leadership
//! since the request arrived. A follower forwards them to the leader and retries, which is safe
//! because they are idempotent.
//!
//! A lease must not expire because its keepalive waits. So a keepalive restarts the timer as soon as
//! it arrives, which is safe because a TTL is only a lower bound. And expiry runs late by as long as
//! keepalives have waited, which also protects those that are queued behind them on their streams.

use super::lease_handover::{self, Clock, Handover};
use super::lease_messages::{LeaseMessage, LeaseOutcome, LeaseTimes};
use super::lessor::{Lessor, Renewal, revokes_max};
use super::types::audit::{Author, Origin};
use super::types::command::LeaseLeader;
use super::types::reply::LeaseChange;
use super::types::{Command, GroupId, LeaseId, LogIndex, NodeId, Phase, RequestId, Term};
use super::{Answer, Core, KvAnswer};
use bytes::Bytes;
use quorate_engine::core::PendingQuery;
use quorate_engine::core::reads::ROUND_RETRY_MS;
use quorate_engine::types::AlarmKind;
use quorate_engine::types::version::ClusterVersion;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The lease timers of one keyspace.
#[derive(Debug, Default)]
pub(super) struct GroupLeases {
    pub(super) lessor: Lessor,
    /// The log index that a new leader must apply before it starts the lease timers. Entries up to
    /// that index may still change a lease's remaining TTL.
    timers_start_at: Option<LogIndex>,
    /// Whether the keyspace follows another cluster. No timer runs then, so each lease has its full
    /// TTL when the keyspace takes over.
    pub has_source: bool,
    /// The keepalives that wait for a read index. A read index of an earlier term is useless, so a
    /// repetition in a new term has its own entry.
    renewing: BTreeMap<(LeaseAsker, Term), WaitingRenewal>,
    /// The longest wait of a keepalive that has left `renewing` since the last check for expiry.
    waited_ms: u64,
    /// While more leases have expired than one revocation takes: a lease of the latest revocation, and the
    /// horizon by which they have expired.
    backlog: Option<(LeaseId, u64)>,
    /// The requests that wait for a lease's revocation, or for the clearing of its checkpoint.
    blocked: Vec<Blocked>,
    /// The term of this member's first request since `retry_in_new_term`.
    asked_in: Option<Term>,
    /// The sequence number of this member's latest proposal of a TTL checkpoint.
    checkpoint_seq: Option<u64>,
    /// For each lease, the latest proposal that clears its checkpoint for a peer's keepalive.
    clearing: BTreeMap<LeaseId, u64>,
    handover: Handover,
}

/// When a keepalive arrived, and its leases.
type WaitingRenewal = (u64, Arc<[LeaseId]>);

/// A request that the leader can answer only after it has applied a change of a lease.
#[derive(Debug)]
struct Blocked {
    asker: LeaseAsker,
    ids: Arc<[LeaseId]>,
    renew: bool,
    since_ms: u64,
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
        GroupLeases { lessor, timers_start_at, ..GroupLeases::default() }
    }

    /// Ends the wait of a keepalive, and returns its leases.
    fn end_wait(&mut self, reader: LeaseReader, now_ms: u64) -> Arc<[LeaseId]> {
        let waiting = self.renewing.remove(&(reader.asker, reader.term));
        let (since_ms, ids) = waiting.unwrap_or_else(|| (now_ms, [reader.lease].into()));
        self.waited_ms = self.waited_ms.max(now_ms - since_ms);
        ids
    }

    /// Restarts the timers of leases whose keepalives cannot be acknowledged yet.
    fn extend(&mut self, ids: &[LeaseId], now_ms: u64) {
        for id in ids {
            self.lessor.renew(*id, now_ms);
        }
    }

    /// Returns the latest deadline that may be enforced now.
    fn expiry_horizon_ms(&mut self, now_ms: u64) -> u64 {
        let arrivals = self.renewing.values().map(|(since_ms, _)| *since_ms);
        arrivals.fold(now_ms - std::mem::take(&mut self.waited_ms), u64::min)
    }

    pub fn is_empty(&self) -> bool {
        self.lessor.is_empty()
    }

    pub fn timers_start_at(&self) -> Option<LogIndex> {
        self.timers_start_at
    }

    /// Passes the lease changes up to the index `applied` to the lessor. If they come from a Raft
    /// snapshot, they replace all known leases.
    pub fn apply(
        &mut self,
        changes: Vec<LeaseChange>,
        applied: LogIndex,
        is_snapshot: bool,
        now_ms: u64,
    ) {
        self.lessor.set_applied(applied);
        if is_snapshot {
            self.lessor.clear();
            self.has_source = false;
        }
        for change in changes {
            if let LeaseChange::Checkpoint { id, .. } | LeaseChange::Revoked { id } = change {
                self.clearing.remove(&id);
            }
            if let LeaseChange::HasSource(has_source) = change {
                self.has_source = has_source;
                self.handover.forget();
                if self.lessor.is_promoted() {
                    self.lessor.demote();
                    self.timers_start_at = Some(LogIndex::ZERO);
                }
            }
            self.lessor.changed(change, now_ms);
        }
    }
}

/// A client's pending keepalive or TTL request.
#[derive(Debug)]
pub struct LeaseQuery {
    /// Only a keepalive can have several.
    ids: Arc<[LeaseId]>,
    renew: bool,
    /// When the request was last sent to the leader.
    asked_ms: Option<u64>,
    asked_in: Term,
}

impl LeaseQuery {
    pub(super) fn new(ids: Arc<[LeaseId]>, renew: bool) -> LeaseQuery {
        LeaseQuery { ids, renew, asked_ms: None, asked_in: Term::ZERO }
    }

    fn is_retry_due(&self, now_ms: u64) -> bool {
        self.asked_ms.is_some_and(|at| now_ms >= at + ROUND_RETRY_MS)
    }
}

/// The origin of a lease request: this member or a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaseAsker {
    /// A request from one of this member's own clients, identified by its sequence number.
    Here(u64),
    There(NodeId, RequestId),
}

/// A lease request that waits for the leader to confirm its leadership in `term`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseReader {
    pub asker: LeaseAsker,
    /// The first lease, if the request has several.
    pub lease: LeaseId,
    pub renew: bool,
    pub term: Term,
}

fn leases(core: &mut Core, group: GroupId) -> &mut GroupLeases {
    &mut core.group_mut(group).extension.leases
}

/// Dispatches the pending keepalive or TTL query with sequence number `seq`. A leader starts a
/// read-index round for the query, and a follower forwards the query to the leader. Does nothing if
/// the query was dispatched less than `ROUND_RETRY_MS` ago, in the current term.
pub(super) fn dispatch(core: &mut Core, seq: u64) {
    let now = core.now_ms();
    let Some(PendingQuery { group, start_ms, .. }) = core.query_mut(seq) else { return };
    let term = core.group_mut(group).soft().term;
    leases(core, group).asked_in.get_or_insert(term);
    let query = core.query_mut(seq).expect("it was just looked up").query;
    let is_same_term = std::mem::replace(&mut query.asked_in, term) == term;
    if is_same_term && query.asked_ms.is_some() && !query.is_retry_due(now) {
        return;
    }
    let (ids, renew) = (query.ids.clone(), query.renew);
    core.wake(group);
    let entry = core.group_mut(group);
    let leader = entry.soft().leader;
    let asked_ms = if entry.leads() {
        confirm(core, group, LeaseAsker::Here(seq), ids, renew, start_ms);
        // Record a send time in the far future, so that the request is not retried while it waits
        // for its read index. If the read-index round fails, `unconfirmed` resets the send time.
        Some(u64::MAX - ROUND_RETRY_MS)
    } else if !leader.is_none() {
        let id = core.request_id(seq);
        let request = match *ids {
            [lease] => LeaseMessage::Request { group, id, lease, renew },
            _ => LeaseMessage::Renew { group, id, leases: ids },
        };
        // A client can see a new cluster version just before the core does. The retry then sends it.
        if request.min_version() <= core.root().version {
            core.send_extension(leader, request.encode());
        }
        Some(now)
    } else {
        core.park_query(group, seq);
        None
    };
    set_asked(core, seq, asked_ms);
}

/// Lets a request that has reached the leader wait for the next read-index round.
fn confirm(
    core: &mut Core,
    group: GroupId,
    asker: LeaseAsker,
    ids: Arc<[LeaseId]>,
    renew: bool,
    start_ms: u64,
) {
    let now = core.now_ms();
    let term = core.group_mut(group).soft().term;
    let reader = LeaseReader { asker, lease: ids[0], renew, term };
    if renew {
        let state = leases(core, group);
        if state.renewing.contains_key(&(asker, term)) {
            // A peer has repeated a request that is still waiting.
            return;
        }
        state.extend(&ids, now);
        state.renewing.insert((asker, term), (now, ids));
    }
    core.read_index(group, reader, start_ms);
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

/// Resends the requests that went to an earlier leader of the group.
pub(super) fn retry_in_new_term(core: &mut Core, group: GroupId) {
    let Some(entry) = core.group(group) else { return };
    if entry.extension.leases.asked_in.is_some_and(|term| term < entry.soft().term) {
        leases(core, group).asked_in = None;
        let sent = core.queries().filter(|(_, query)| query.asked_ms.is_some());
        Vec::from_iter(sent.map(|(seq, _)| seq)).into_iter().for_each(|seq| dispatch(core, seq));
    }
}

/// Handles a lease message from a peer: a forwarded request, the leader's reply to a request that this
/// member forwarded, or a predecessor's times. A message that cannot be decoded is treated as lost.
pub(super) fn message_received(core: &mut Core, from: NodeId, message: &Bytes) {
    let (group, id, ids, renew) = match LeaseMessage::decode(message) {
        Ok(LeaseMessage::Request { group, id, lease, renew }) => (group, id, [lease].into(), renew),
        Ok(LeaseMessage::Renew { group, id, leases }) => (group, id, leases, true),
        Ok(LeaseMessage::Reply { id, outcome, .. }) if id == core.request_id(id.seq) => {
            return answer(core, id.seq, outcome);
        }
        Ok(LeaseMessage::Times { group, times }) => return times_received(core, group, times),
        Ok(LeaseMessage::Reply { .. }) | Err(_) => return,
    };
    let asker = LeaseAsker::There(from, id);
    match core.group(group) {
        Some(entry) if entry.leads() && entry.waiting_reads() < core.config().pending_max => {
            confirm(core, group, asker, ids, renew, core.now_ms());
        }
        _ => reply(core, group, asker, LeaseOutcome::NotLeader),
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
        return read_failed(core, group, reader);
    }
    let state = &mut entry.extension.leases;
    if renew {
        let ids = state.end_wait(reader, now);
        return acknowledge(core, group, asker, &ids);
    }
    if state.lessor.is_ending(lease) {
        return block(core, group, asker, [lease].into(), false);
    }
    let (granted_seconds, remaining_seconds) =
        state.lessor.time_to_live(lease, now).unwrap_or((0, -1));
    reply(core, group, asker, LeaseOutcome::Known { granted_seconds, remaining_seconds });
}

/// Handles a request for which this member could not confirm its leadership in time.
pub(super) fn read_failed(core: &mut Core, group: GroupId, reader: LeaseReader) {
    if reader.renew && core.group(group).is_some() {
        let now = core.now_ms();
        let state = leases(core, group);
        let ids = state.end_wait(reader, now);
        // The client needs time to send the keepalive again.
        state.extend(&ids, now);
    }
    unconfirmed(core, group, reader.asker);
}

/// Renews the leases of a confirmed keepalive, and answers it.
fn acknowledge(core: &mut Core, group: GroupId, asker: LeaseAsker, ids: &[LeaseId]) {
    let now = core.now_ms();
    let lessor = &mut leases(core, group).lessor;
    let mut ttls = Vec::with_capacity(ids.len());
    let mut cleared = Vec::new();
    for &id in ids {
        match lessor.renew(id, now) {
            Renewal::Renewed { ttl_seconds, checkpointed } => {
                ttls.push(ttl_seconds);
                cleared.extend(checkpointed.then_some((id, 0)));
            }
            Renewal::Gone => ttls.push(0),
            Renewal::Ending => {}
        }
    }
    if ttls.len() < ids.len() {
        return block(core, group, asker, ids.into(), true);
    }
    if !cleared.is_empty() {
        return clear_checkpoint(core, group, asker, ids, cleared, ttls);
    }
    let outcome = match *ttls {
        [0] => LeaseOutcome::Known { granted_seconds: 0, remaining_seconds: -1 },
        [ttl] => LeaseOutcome::Known { granted_seconds: ttl, remaining_seconds: ttl },
        _ => LeaseOutcome::Renewed(ttls),
    };
    reply(core, group, asker, outcome);
}

/// Proposes clearing the remaining TTL that a lease checkpoint recorded, and acknowledges the
/// keepalive only once that is applied. Otherwise a later leader could restart the renewed lease
/// with the shorter, recorded TTL.
fn clear_checkpoint(
    core: &mut Core,
    group: GroupId,
    asker: LeaseAsker,
    ids: &[LeaseId],
    remaining: Vec<(LeaseId, i64)>,
    ttls: Vec<i64>,
) {
    let LeaseAsker::Here(seq) = asker else {
        clear_once(core, group, remaining);
        return block(core, group, asker, ids.into(), true);
    };

    let request = Command::LeaseCheckpoint { remaining, leader: None }.into();
    let answer = match *ttls {
        [ttl_seconds] => KvAnswer::KeptAlive { ttl_seconds },
        _ => KvAnswer::Renewed(ttls),
    };
    core.propose_for_query(group, &request, Some(seq), answer);
}

/// Proposes clearing the checkpoints for which that is not under way yet. Each applied change wakes all
/// blocked keepalives, so without that condition a backlog would multiply.
fn clear_once(core: &mut Core, group: GroupId, mut remaining: Vec<(LeaseId, i64)>) {
    let is_under_way = |core: &mut Core, id: &LeaseId| {
        let seq = leases(core, group).clearing.get(id).copied();
        seq.is_some_and(|seq| core.is_pending(seq))
    };
    remaining.retain(|(id, _)| !is_under_way(core, id));
    if remaining.is_empty() {
        return;
    }

    let ids = Vec::from_iter(remaining.iter().map(|(id, _)| *id));
    let request = Command::LeaseCheckpoint { remaining, leader: None }.into();
    let seq = core.propose_internal(group, &request);
    leases(core, group).clearing.extend(ids.into_iter().map(|id| (id, seq)));
}

/// Sets a request aside until a lease of the group changes. If that takes long, its sender repeats it.
fn block(core: &mut Core, group: GroupId, asker: LeaseAsker, ids: Arc<[LeaseId]>, renew: bool) {
    let since_ms = core.now_ms();
    leases(core, group).blocked.push(Blocked { asker, ids, renew, since_ms });
    unconfirmed(core, group, asker);
}

/// Tries the blocked requests again, because a lease has changed.
pub(super) fn unblock(core: &mut Core, group: GroupId) {
    forget_repeated(core, group);
    for Blocked { asker, ids, renew, .. } in std::mem::take(&mut leases(core, group).blocked) {
        confirm(core, group, asker, ids, renew, core.now_ms());
    }
}

/// Drops the blocked requests that their senders have repeated by now, or have given up.
fn forget_repeated(core: &mut Core, group: GroupId) {
    let now = core.now_ms();
    leases(core, group).blocked.retain(|blocked| now < blocked.since_ms + ROUND_RETRY_MS);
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
fn unconfirmed(core: &mut Core, group: GroupId, asker: LeaseAsker) {
    match asker {
        LeaseAsker::Here(seq) => set_asked(core, seq, Some(core.now_ms())),
        LeaseAsker::There(..) => reply(core, group, asker, LeaseOutcome::Unconfirmed),
    }
}

fn answer(core: &mut Core, seq: u64, outcome: LeaseOutcome) {
    let Some(pending) = core.query_mut(seq) else { return };
    let count = pending.query.ids.len();
    let answer = match outcome {
        LeaseOutcome::Renewed(ttls) if count > 1 && ttls.len() == count => KvAnswer::Renewed(ttls),
        // A reply that does not fit its request is treated as lost.
        LeaseOutcome::Renewed(_) => return,
        LeaseOutcome::Known { .. } if count > 1 => return,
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

/// Records that this leader has begun to transfer the group to a member, or has given that up.
pub(super) fn transfer_changed(core: &mut Core, group: GroupId, to: Option<NodeId>) {
    let now = core.now_ms();
    let term = core.group_mut(group).soft().term;
    leases(core, group).handover.set_transfer(to, term, now);
}

/// Sends the remaining times to the target of the transfer that has ended this member's term, if any.
fn hand_over(core: &mut Core, group: GroupId) {
    let now = core.now_ms();
    let applied = core.group_mut(group).applied();
    let state = leases(core, group);
    let horizon_ms = state.expiry_horizon_ms(now);
    if let Some((to, times)) = state.handover.end_transfer(&state.lessor, applied, horizon_ms) {
        lease_handover::send(core, group, to, &times);
    }
}

fn times_received(core: &mut Core, group: GroupId, times: LeaseTimes) {
    let Some(term) = core.group(group).map(|entry| entry.soft().term) else { return };
    let clock = Clock::of(core);
    let state = leases(core, group);
    state.handover.receive(times, term, &mut state.lessor, clock);
}

/// Drops a predecessor's times once the transfer to this member has failed.
pub(super) fn forget_outdated_times(core: &mut Core, group: GroupId) {
    let entry = core.group_mut(group);
    let soft = entry.soft();
    let is_led_by_other = !soft.leader.is_none() && !entry.leads();
    entry.extension.leases.handover.forget_outdated(soft.term, is_led_by_other);
}

/// Stops the lease timers, and on a new leader arranges for them to restart.
pub(super) fn leadership_changed(core: &mut Core, group: GroupId, is_leader: bool) {
    hand_over(core, group);

    let leads_from = core.replica(group).and_then(|replica| replica.leads_from());
    let state = leases(core, group);
    state.lessor.demote();
    state.backlog = None;
    state.blocked.clear();
    state.clearing.clear();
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
        let (term, clock) = (entry.soft().term, Clock::of(core));
        let state = leases(core, group);
        state.timers_start_at = None;
        state.lessor.promote(now, grace);
        state.handover.on_timers_started(term, &mut state.lessor, clock);
    }
}

/// Returns the term and applied index with which this member's lease commands are tagged, if it
/// leads the group.
fn leadership(core: &Core, group: GroupId) -> Option<LeaseLeader> {
    let entry = core.group(group).filter(|entry| entry.leads())?;
    Some(LeaseLeader { term: entry.soft().term, applied: entry.applied() })
}

/// Proposes revoking the expired leases. The proposal carries this leader's term, and has no effect
/// if it enters the log in a later term, because a new leader may have renewed them.
pub(super) fn expire(core: &mut Core, group: GroupId) {
    expire_until(core, group, None);
}

/// Proposes the next revocation of a backlog, once the previous one has been applied. Clients' writes get
/// their turns in between.
pub(super) fn continue_expiry(core: &mut Core, group: GroupId) {
    let Some(state) = core.group(group).map(|entry| &entry.extension.leases) else { return };
    if let Some((_, horizon_ms)) = state.backlog.filter(|(id, _)| !state.lessor.is_ending(*id)) {
        leases(core, group).backlog = None;
        expire_until(core, group, Some(horizon_ms));
    }
}

/// `horizon_ms` is that of an earlier scan. A new one would use up the allowance for late keepalives.
fn expire_until(core: &mut Core, group: GroupId, horizon_ms: Option<u64>) {
    let Some(leader) = leadership(core, group) else { return };
    forget_repeated(core, group);
    let last = core.replica(group).expect("every group has a replica").last();
    if core.root().catalogue.phase(group) != Phase::Serving {
        // The keyspace is not serving clients, so they cannot renew their leases. Stop the timers.
        // They restart once the keyspace serves again and any revocations already in the log are
        // applied.
        let state = leases(core, group);
        state.lessor.demote();
        state.handover.forget();
        state.timers_start_at = Some(last);
        return;
    }
    if core.has_alarm(group, AlarmKind::Corrupt) {
        return;
    }
    // Move the lessor out of the core temporarily, so that the closure below can borrow the core.
    let mut lessor = std::mem::take(&mut leases(core, group).lessor);
    lessor.release_lost_revocations(leader.applied, last, |seq| core.is_pending(seq));
    let now = core.now_ms();
    let state = leases(core, group);
    let horizon_ms = horizon_ms.unwrap_or_else(|| state.expiry_horizon_ms(now));
    let ids = lessor.expired(horizon_ms);
    state.lessor = lessor;
    state.backlog = ids.get(revokes_max() - 1).map(|id| (*id, horizon_ms));
    if ids.is_empty() {
        return;
    }
    let command = Command::LeaseRevoke { ids: ids.clone(), leader: Some(leader) };
    let time_ms = now.wrapping_add(core.extension.wall_offset_ms);
    let origin = (core.root().version >= ClusterVersion::V6)
        .then(|| Origin { time_ms, author: Author::default() });
    let seq = core.propose_internal(group, &super::Request { caller: None, origin, command });
    leases(core, group).lessor.revoking(ids, seq);
}

/// Proposes a checkpoint of the remaining TTLs of long leases, so that a future leader need not
/// restart them in full. Does nothing unless lease checkpoints are enabled.
pub(super) fn checkpoint(core: &mut Core, group: GroupId) {
    let Some(interval_ms) = core.extension.config.lease_checkpoint_ms else { return };
    let Some(leader) = leadership(core, group) else { return };

    let last = core.replica(group).expect("every group has a replica").last();
    let is_pending = leases(core, group).checkpoint_seq.is_some_and(|seq| core.is_pending(seq));
    if !is_pending && leader.applied >= last {
        leases(core, group).lessor.forget_lost_checkpoints();
    }

    let now = core.now_ms();
    let remaining = leases(core, group).lessor.checkpoints(now, interval_ms);
    if !remaining.is_empty() {
        let command = Command::LeaseCheckpoint { remaining, leader: Some(leader) };
        let seq = core.propose_internal(group, &command.into());
        leases(core, group).checkpoint_seq = Some(seq);
    }
}
