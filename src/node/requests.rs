//! The life cycle of requests: proposing, parking, timing out and responding.
//!
//! A proposal is validated, encoded once and passed to Raft. Raft appends it, forwards it to the
//! leader, or reports that it dropped it. Only a dropped proposal is parked and retried once a
//! leader is known. A forwarded proposal is never resent: either it is applied, or it times out
//! with an unknown outcome.

use super::action::{Answer, Token};
use super::core::Core;
use super::deletions::Unproposed;
use super::effect::{Effect, LogEvent};
use super::groups::MembershipRead;
use super::membership::MembershipChange;
use super::news::ClusterEvent;
use super::quota;
use super::reads::{Reader, Waiting};
use crate::codec::command::{decode_proposal, decode_request_id, encode_proposal};
use crate::multiraft::apply::{AppliedEntry, Outcome};
use crate::mvcc::quota_cost;
use crate::raft::{Dropped, quorum};
use crate::types::auth::Caller;
use crate::types::command::{AlarmKind, Proposal};
use crate::types::{
    AnyCommand, ApiError, Command, GroupId, LeaseId, Message, MessageBody, NodeId, RequestId,
    RootCommand, limits,
};
use bytes::Bytes;

/// Maximum number of waiting reads per group; more are refused with "too many requests". Each takes
/// only a few words of memory.
const READS_MAX: usize = 65_536;

/// First sequence number of the core's internal requests. A client request uses its token as the
/// sequence number, so the apply worker can respond to it directly.
pub(super) const INTERNAL_SEQ: u64 = 1 << 63;

/// A request that has not been answered yet.
#[derive(Debug)]
pub(super) struct Request {
    /// `None` for the core's internal requests.
    pub token: Option<Token>,
    pub group: GroupId,
    pub start_ms: u64,
    /// Estimated bytes that the request adds to the store when it is applied.
    pub cost: u64,
    pub kind: RequestKind,
    /// The encoded proposal, until Raft accepts it.
    pub parked: Option<Bytes>,
}

#[derive(Debug)]
pub(super) enum RequestKind {
    Proposal,
    /// This member's `PublishMember` command. It is exempt from the `Core::is_bound` gate, which it
    /// is needed to open.
    Publish,
    /// A keepalive or TTL query. Both are idempotent, so they may be resent.
    Lease {
        lease: LeaseId,
        renew: bool,
        asked_ms: Option<u64>,
    },
    /// A keepalive that is answered once the lease's checkpointed TTL has been cleared through the
    /// Raft log.
    Renewed {
        ttl_seconds: i64,
    },
    /// A membership change. `change` is `None` once it has been forwarded or proposed.
    Membership {
        change: Option<MembershipChange>,
    },
    /// A physical compaction in progress. Only the client's own deadline applies to it.
    Compacting,
}

impl Request {
    /// Returns whether the request is a membership change.
    pub fn is_membership(&self) -> bool {
        matches!(self.kind, RequestKind::Membership { .. })
    }
    /// Returns the size of the parked proposal, or 0 if there is none.
    pub fn parked_bytes(&self) -> usize {
        self.parked.as_ref().map_or(0, Bytes::len)
    }
}

impl Core {
    pub(super) fn propose(
        &mut self,
        group: GroupId,
        token: Token,
        caller: Option<Caller>,
        mut command: Command,
    ) {
        if let Err(error) = self.prepare_proposal(group, &mut command) {
            return self.reply(token, Err(error));
        }
        self.propose_within_space(Unproposed { group, token, caller, command });
    }

    /// Proposes a client command that has passed the space checks.
    pub(super) fn propose_checked(&mut self, request: Unproposed) {
        let Unproposed { group, token, caller, command } = request;
        let refused = self.refused_by_state(group, &command);
        let cost = quota_cost(&command);
        self.submit_proposal(group, token, caller, command.into(), (cost, refused));
    }

    pub(super) fn propose_root(&mut self, token: Token, command: RootCommand) {
        match self.check_open(GroupId::ROOT) {
            Err(error) => self.reply(token, Err(error)),
            Ok(()) => self.submit_proposal(GroupId::ROOT, token, None, command.into(), (0, None)),
        }
    }

    /// Encodes and dispatches a proposal. Fails it if it is too large, if `refused` holds an error,
    /// or if the queue or the disk is full.
    fn submit_proposal(
        &mut self,
        group: GroupId,
        token: Token,
        caller: Option<Caller>,
        command: AnyCommand,
        (cost, refused): (u64, Option<ApiError>),
    ) {
        let id = RequestId { origin: self.config.origin, seq: token.0 };
        // A load may exceed the request limit, because it wraps the largest possible put in a
        // little framing. gRPC has already limited its size.
        let loads = matches!(command, AnyCommand::Keyspace(Command::Load(_)));
        let adds_metadata = quota::adds_metadata(&command);
        if let Err(error) = self.check_version(command.min_version()) {
            return self.reply(token, Err(error));
        }
        let is_put = matches!(command, AnyCommand::Keyspace(Command::Put(_)));
        let data = encode_proposal(&Proposal { id, caller, command });
        // A committed entry that exceeds the decoder's limits would stop every member. A put cannot
        // exceed them.
        let is_decodable = || is_put || decode_proposal(&data).is_ok();
        if data.len() > self.config.request_bytes_max && !loads || !is_decodable() {
            return self.reply(token, Err(ApiError::RequestTooLarge));
        }
        if let Some(error) = refused {
            return self.reply(token, Err(error));
        }
        if self.parked_bytes + data.len() > self.config.waiting_bytes_max {
            return self.reply(token, Err(ApiError::TooManyRequests));
        }
        let is_refused = adds_metadata && self.is_disk_exhausted() || self.is_left_behind(group);
        if is_refused || !self.reserve_wal_space(data.len() as u64) {
            return self.reply(token, Err(ApiError::NoSpace));
        }
        let seq = self.begin(Some(token), group, RequestKind::Proposal, Some(data));
        self.requests.get_mut(&seq).expect("it has just begun").cost = cost;
        self.pending_bytes = self.pending_bytes.saturating_add(cost);
        let entry = self.group_mut(group);
        entry.pending_bytes = entry.pending_bytes.saturating_add(cost);
        self.dispatch(seq);
    }

    /// Removes forwarded proposals that a member could not apply, because committing one would stop
    /// every member. Returns false if no proposal is left.
    pub(super) fn admits_forwarded(&mut self, message: &mut Message) -> bool {
        let MessageBody::Propose { data } = &mut message.body else { return true };
        let (count, version_max) = (data.len(), self.forwarded_version_max());
        data.retain(|data| {
            decode_proposal(data).is_ok_and(|it| it.command.min_version() <= version_max)
        });
        if data.len() < count {
            self.counters.frames_refused += 1;
            self.log_dropped_proposal(message.from);
        }
        !data.is_empty()
    }

    /// Logs a dropped proposal, at most once per election timeout.
    fn log_dropped_proposal(&mut self, from: NodeId) {
        if self.now_ms >= self.log_dropped_at_ms {
            self.log_dropped_at_ms = self.now_ms + self.config.election_ms();
            self.out.push(Effect::Report(LogEvent::ClusterEvent(ClusterEvent::ProposalDropped {
                from,
            })));
        }
    }

    /// Runs the cheap checks that precede encoding. For a lease grant, also assigns an ID and
    /// enforces the minimum TTL.
    fn prepare_proposal(&mut self, group: GroupId, command: &mut Command) -> Result<(), ApiError> {
        let loads = matches!(command, Command::Load(_)) && self.groups.contains_key(&group);
        // A load is requested by a client of the default keyspace, not of the keyspace being
        // loaded.
        self.check_open(if loads { GroupId::ROOT } else { group })?;
        if let Command::LeaseGrant { id, ttl_seconds } = command {
            *ttl_seconds = (*ttl_seconds).max(self.config.ttl_seconds_min());
            while id.is_none() {
                *id = LeaseId((self.prng.next_u64() >> 1) as i64);
            }
        }
        self.check_space(group, quota_cost(command))
    }

    /// Returns the error that etcd would return at apply time: alarms first, then invalid
    /// arguments. As in etcd, "request too large" takes precedence over this error.
    fn refused_by_state(&self, group: GroupId, command: &Command) -> Option<ApiError> {
        if self.has_alarm(group, AlarmKind::Corrupt) && quota::changes_data(command) {
            return Some(ApiError::Corrupt);
        }
        if self.has_alarm(group, AlarmKind::NoSpace) && quota_cost(command) > 0 {
            return Some(ApiError::NoSpace);
        }
        match command {
            Command::LeaseGrant { ttl_seconds, .. }
                if *ttl_seconds > limits::LEASE_TTL_SECONDS_MAX =>
            {
                Some(ApiError::LeaseTtlTooLarge)
            }
            _ => None,
        }
    }

    pub(super) fn has_alarm(&self, group: GroupId, kind: AlarmKind) -> bool {
        self.groups[&group].alarms.iter().any(|(_, active)| *active == kind)
    }

    /// Checks that a new request can be accepted for the group.
    pub(super) fn check_open(&self, group: GroupId) -> Result<(), ApiError> {
        if self.is_leaving() {
            return Err(ApiError::Stopped);
        }
        self.check_served(group)?;
        if self.requests.len() >= self.config.pending_max {
            return Err(ApiError::TooManyRequests);
        }
        Ok(())
    }

    pub(super) fn check_authenticated(&self, group: GroupId) -> Result<(), ApiError> {
        match self.groups.contains_key(&group) {
            true => Ok(()),
            false if self.root.catalogue.placement(group).is_some() => {
                Err(ApiError::KeyspaceElsewhere)
            }
            false => Err(ApiError::KeyspaceNotFound),
        }
    }

    /// Checks that the group's keyspace is serving clients on this member.
    pub(super) fn check_served(&self, group: GroupId) -> Result<(), ApiError> {
        self.check_authenticated(group)?;
        self.root.catalogue.phase(group).check_served()
    }

    /// Proposes an internal command, which has no client to respond to. Returns its sequence
    /// number.
    pub(super) fn propose_internal(
        &mut self,
        group: GroupId,
        command: impl Into<AnyCommand>,
        kind: RequestKind,
    ) -> u64 {
        self.propose_internal_as(group, None, command, kind)
    }

    /// Like `propose_internal`, with a caller for commands that are subject to permission checks.
    pub(super) fn propose_internal_as(
        &mut self,
        group: GroupId,
        caller: Option<Caller>,
        command: impl Into<AnyCommand>,
        kind: RequestKind,
    ) -> u64 {
        let id = RequestId { origin: self.config.origin, seq: self.next_seq };
        let command = command.into();
        let sets_version =
            matches!(command, AnyCommand::Root(RootCommand::SetClusterVersion { .. }));
        assert!(
            sets_version || command.min_version() <= self.root.version,
            "the cluster version does not allow {command:?}"
        );
        let data = encode_proposal(&Proposal { id, caller, command });
        let seq = self.begin(None, group, kind, Some(data));
        self.dispatch(seq);
        seq
    }

    /// Registers a request and returns its sequence number: the token for a client request, or the
    /// next number in the internal range.
    pub(super) fn begin(
        &mut self,
        token: Option<Token>,
        group: GroupId,
        kind: RequestKind,
        parked: Option<Bytes>,
    ) -> u64 {
        let seq = match token {
            Some(token) => token.0,
            None => {
                self.next_seq += 1;
                self.next_seq - 1
            }
        };
        if let Some(token) = token {
            assert!(token.0 < INTERNAL_SEQ, "token {token:?} is in the core's own range");
            let before = self.tokens.insert(token, seq);
            assert!(before.is_none(), "token {token:?} is already in use");
        }
        let start_ms = self.now_ms;
        let request = Request { token, group, start_ms, cost: 0, kind, parked };
        self.parked_bytes += request.parked_bytes();
        self.requests.insert(seq, request);
        self.deadlines.push_back((start_ms + self.config.request_ms(), seq));
        seq
    }

    /// Passes a request to Raft or to the leader, or parks it if that is not possible yet.
    pub(super) fn dispatch(&mut self, seq: u64) {
        let Some(request) = self.requests.get(&seq) else { return };
        let (group, now) = (request.group, self.now_ms);
        self.host.wake(group);
        let gated = match &request.kind {
            RequestKind::Lease { .. } => return self.dispatch_lease(seq, now),
            RequestKind::Publish | RequestKind::Membership { .. } | RequestKind::Compacting => {
                false
            }
            RequestKind::Proposal | RequestKind::Renewed { .. } => !self.is_bound(),
        };
        let is_client_write =
            request.token.is_some() && matches!(request.kind, RequestKind::Proposal);
        if is_client_write && self.is_behind() {
            return self.throttle(group, seq);
        }
        // Do not forward to a disconnected leader. The proposal would be lost and never resent, so
        // the client would wait until its deadline.
        let away = self.is_leader_disconnected(group);
        let entry = self.groups.get_mut(&group).expect("a request's group is known to the core");
        if gated || away || entry.soft.leader.is_none() {
            entry.parked.push_back(seq);
            return;
        }
        let request = self.requests.get_mut(&seq).expect("it was just looked up");
        if request.is_membership() {
            return self.dispatch_membership(seq);
        }
        if let Some(data) = request.parked.take() {
            self.parked_bytes -= data.len();
            entry.outgoing.push(data);
            self.groups_to_flush.insert(group);
        }
    }

    /// Returns whether the group's leader is another member and the connection to it is down.
    fn is_leader_disconnected(&self, group: GroupId) -> bool {
        let leader = self.groups[&group].soft.leader;
        leader != self.config.node && self.peers.get(&leader).is_some_and(|peer| !peer.up)
    }

    /// Returns whether this member and a quorum (of both halves of a joint configuration) have
    /// published their incarnations. Client writes wait for this. Until then, a member with a wiped
    /// disk could rejoin undetected and vote against writes that it had acknowledged.
    pub(super) fn is_bound(&self) -> bool {
        let bound = |id| self.root.members.get(&id).and_then(|member| member.incarnation);
        bound(self.config.node) == Some(self.config.incarnation)
            && quorum::holds(&self.groups[&GroupId::ROOT].conf, |id| bound(id).is_some())
    }

    /// Handles proposals that Raft dropped. This member's own are parked for a retry. Other
    /// members' are queued if the cause is load, and otherwise time out on the member that
    /// forwarded them.
    pub(super) fn proposals_dropped(&mut self, group: GroupId, data: Vec<Bytes>, reason: Dropped) {
        let is_load = reason == Dropped::TooMany;
        for bytes in data {
            let Ok(id) = decode_request_id(&bytes) else { continue };
            if id.origin != self.config.origin {
                if is_load {
                    self.throttle_forwarded(group, bytes);
                }
            } else if is_load && self.parked_bytes + bytes.len() > self.config.waiting_bytes_max {
                self.finish(id.seq, Err(ApiError::TooManyRequests));
            } else if let Some(request) = self.requests.get_mut(&id.seq) {
                self.parked_bytes += bytes.len();
                request.parked = Some(bytes);
                match is_load {
                    true => self.throttle(group, id.seq),
                    false => self.group_mut(group).parked.push_back(id.seq),
                }
            }
        }
    }

    /// Dispatches the group's parked requests again if the group has a leader.
    pub(super) fn retry_parked(&mut self, group: GroupId) {
        let Some(entry) = self.groups.get_mut(&group) else { return };
        if entry.parked.is_empty() || entry.soft.leader.is_none() {
            return;
        }
        let mut parked: Vec<u64> = std::mem::take(&mut entry.parked).into();
        parked.sort_unstable();
        parked.dedup();
        for seq in parked {
            self.dispatch(seq);
        }
    }

    /// Completes the request of an applied entry, if this process proposed the entry.
    pub(super) fn answer_applied(&mut self, entry: AppliedEntry) {
        let AppliedEntry { id, index, term, revision, result, late } = entry;
        if id.origin != self.config.origin {
            return;
        }
        let Some(request) = self.requests.get_mut(&id.seq) else { return };
        let result = match (&request.kind, result) {
            (_, Ok(Outcome::Compacting)) => {
                request.kind = RequestKind::Compacting;
                return;
            }
            (RequestKind::Publish, result) => {
                self.published(&result.map(|_| ()));
                self.publishing = None;
                Err(ApiError::Stopped)
            }
            (&RequestKind::Renewed { ttl_seconds }, Ok(_)) => Ok(Answer::KeptAlive { ttl_seconds }),
            (_, Ok(Outcome::Answered)) => {
                self.forget(id.seq);
                return;
            }
            (_, Ok(Outcome::Reply(reply) | Outcome::Followed(reply))) => {
                Ok(Answer::Applied { reply, late, revision, index, term })
            }
            (_, Ok(Outcome::Root(reply))) => Ok(Answer::Root { reply, index }),
            // The request stays pending: a later entry with the same request ID removes the member.
            (_, Ok(Outcome::Departing)) => return,
            (_, Ok(Outcome::Members { member, members })) => {
                Ok(Answer::Members { member, members })
            }
            (_, Err(error)) => Err(error),
        };
        self.finish(id.seq, result);
    }

    /// Removes a request and sends `result` to its client, if it has one.
    pub(super) fn finish(&mut self, seq: u64, result: Result<Answer, ApiError>) {
        if let Some(token) = self.forget(seq) {
            self.reply(token, result);
        }
    }

    /// Removes a request and returns its client's token, if it has one.
    fn forget(&mut self, seq: u64) -> Option<Token> {
        let token = self.remove(seq)?.token?;
        self.tokens.remove(&token);
        Some(token)
    }

    pub(super) fn remove(&mut self, seq: u64) -> Option<Request> {
        let request = self.requests.remove(&seq)?;
        self.parked_bytes -= request.parked_bytes();
        self.deletions.forget(seq);
        self.pending_bytes = self.pending_bytes.saturating_sub(request.cost);
        if let Some(entry) = self.groups.get_mut(&request.group) {
            entry.pending_bytes = entry.pending_bytes.saturating_sub(request.cost);
        }
        Some(request)
    }

    pub(super) fn cancel(&mut self, token: Token) {
        if let Some(seq) = self.tokens.remove(&token) {
            self.remove(seq);
            return;
        }
        self.upgrade.cancel(token);
        for group in self.host.awake() {
            let group = self.group_mut(group);
            group.transfers.retain(|(waiting, ..)| *waiting != token);
            if group.reads.cancel(token) {
                return;
            }
        }
    }

    pub(super) fn time_out_requests(&mut self) {
        let now = self.now_ms;
        while let Some(&(deadline_ms, seq)) = self.deadlines.front() {
            let Some(request) = self.requests.get(&seq) else {
                self.deadlines.pop_front();
                continue;
            };
            if now < deadline_ms {
                break;
            }
            self.deadlines.pop_front();
            let error = match request.kind {
                RequestKind::Lease { .. } if self.groups[&request.group].soft.leader.is_none() => {
                    ApiError::NoLeader
                }
                RequestKind::Compacting => continue,
                RequestKind::Proposal
                    if request.parked.is_some()
                        && self.backpressure.is_throttling(request.group) =>
                {
                    ApiError::TooManyRequests
                }
                _ => self.timeout_kind(request.group, request.start_ms),
            };
            if self.publishing == Some(seq) {
                self.publishing = None;
            }
            self.finish(seq, Err(error));
        }
    }

    pub(super) fn time_out_transfers(&mut self, group: GroupId) {
        let now = self.now_ms;
        let over = |&mut (_, _, until): &mut (Token, NodeId, u64)| now >= until;
        let late: Vec<_> = self.group_mut(group).transfers.extract_if(.., over).collect();
        for (token, ..) in late {
            self.reply(token, Err(ApiError::TimeoutLeaderTransfer));
        }
    }

    /// Chooses the timeout error by etcd's heuristic for the likely cause.
    fn timeout_kind(&self, group: GroupId, start_ms: u64) -> ApiError {
        let entry = &self.groups[&group];
        let led = entry.led_since_ms;
        let lost = led.saturating_sub(2 * self.config.election_ms());
        if led > 0 && start_ms > lost && start_ms < led {
            return ApiError::TimeoutLeaderFail;
        }
        let since = |peer: NodeId| self.connected_since(peer).is_some_and(|at| at <= start_ms);
        let leader = entry.soft.leader;
        let connected = if leader.is_none() {
            true
        } else if leader == self.config.node {
            let voters = &entry.conf.voters;
            let up = voters.iter().filter(|&&v| v == self.config.node || since(v)).count();
            up > voters.len() / 2
        } else {
            since(leader)
        };
        if connected { ApiError::Timeout } else { ApiError::TimeoutConnectionLost }
    }

    pub(super) fn read(&mut self, group: GroupId, token: Token, allowed: Result<(), ApiError>) {
        if self.is_leaving() {
            return self.reply(token, Err(ApiError::Stopped));
        }
        let (start_ms, deadline_ms) = (self.now_ms, self.now_ms + self.config.request_ms());
        if let Err(error) = allowed {
            return self.reply(token, Err(error));
        }
        let entry = self.group_mut(group);
        if entry.reads.len() >= READS_MAX {
            return self.reply(token, Err(ApiError::TooManyRequests));
        }
        entry.reads.push(Waiting { reader: Reader::Client(token), start_ms, deadline_ms });
        self.host.wake(group);
        self.groups_to_flush.insert(group);
    }

    /// Answers the group's reads whose read index has been applied.
    pub(super) fn serve_reads(&mut self, group: GroupId) {
        let entry = self.group_mut(group);
        let (applied, term) = (entry.applied, entry.soft.term);
        for waiting in entry.reads.take_applied(applied) {
            match waiting.reader {
                Reader::Client(token) => self.reply(token, Ok(Answer::Barrier { applied, term })),
                Reader::Lease { asker, lease, renew, term } => {
                    self.lease_confirmed(group, asker, lease, renew, term);
                }
                Reader::Membership => {
                    self.membership_read = MembershipRead::AsOf(waiting.start_ms);
                }
            }
        }
    }

    pub(super) fn fail_read(&mut self, group: GroupId, waiting: Waiting, error: ApiError) {
        match waiting.reader {
            Reader::Client(token) => self.reply(token, Err(error)),
            Reader::Lease { asker, .. } => self.lease_unconfirmed(group, asker),
            Reader::Membership => self.membership_read = MembershipRead::None,
        }
    }

    pub(super) fn time_out_reads(&mut self, group: GroupId) {
        let now = self.now_ms;
        for waiting in self.group_mut(group).reads.tick(now) {
            self.fail_read(group, waiting, ApiError::Timeout);
        }
        if self.groups[&group].reads.is_queued() {
            self.groups_to_flush.insert(group);
        }
    }
}
