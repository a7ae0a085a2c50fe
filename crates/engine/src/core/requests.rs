//! The life cycle of requests: proposing, parking (queueing for a later attempt), timing out and
//! responding.
//!
//! A proposal is validated, encoded once and passed to Raft. Raft appends it, forwards it to the
//! leader, or reports that it dropped it. A dropped proposal is parked, and retried once a leader
//! is known. One that Raft has taken is proposed again only if it is certainly lost (`resend`).
//! Otherwise it is applied, or times out with an unknown outcome.

mod batches;
mod forwarded;
mod outgoing;
mod queries;
mod resend;
mod submit;
mod timeouts;

pub(crate) use batches::BATCH_BYTES_MAX;
pub use queries::PendingQuery;

use super::Core;
use super::action::{Answer, AnswerOf, INTERNAL_SEQ, Token};
use crate::StateMachine;
use crate::apply::{AppliedEntry, Outcome};
use crate::codec::proposal::{decode_header, encode_cluster_proposal};
use crate::codec::{Reader as ByteReader, command_batch};
use crate::extension::{ApplyHooks, CoreHooks, QueryAnswerOf, QueryOf};
use crate::types::sequence_map::SequenceMap;
use crate::types::{AlarmKind, ClusterCommand, Error, GroupId, RequestId, Term};
use batches::Batch;
use bytes::Bytes;
use outgoing::Outgoing;
use quorate_raft::{Dropped, quorum};
use quorate_storage::types::map::Map;
use resend::Sent;
use std::collections::VecDeque;

/// A request that has not been answered yet.
#[derive(Debug)]
struct Request<M: StateMachine> {
    /// Identifies the client that waits for the answer. `None` for a request that the core made
    /// itself.
    token: Option<Token>,
    group: GroupId,
    start_ms: u64,
    /// Estimated bytes that the request adds to the store when it is applied.
    cost: u64,
    kind: RequestKind<M>,
    /// The encoded proposal, while it waits to be passed to Raft. It is put back here if Raft drops
    /// it.
    parked: Option<Bytes>,
    sent: Option<Sent>,
    /// Set once other commands have joined this one.
    batch: Option<Box<Batch>>,
}

#[derive(Debug)]
pub(super) enum RequestKind<M: StateMachine> {
    Proposal,
    /// This member's `PublishMember` command, which registers the ID of its data directory. Other
    /// proposals wait until that ID is registered (`Core::has_published_incarnations`), so this one
    /// is exempt from the wait.
    Publish,
    /// A request that the state machine's extension answers without a Raft log entry.
    Query(QueryOf<M>),
    /// A proposal that has taken the place of a `Query` (`Core::propose_for_query`). The query's
    /// client gets this answer once the proposal is applied. If it is lost, the query begins again.
    ForQuery(QueryAnswerOf<M>, Option<Box<QueryOf<M>>>),
    /// A membership change, which is encoded by `encode_change`.
    Membership,
    /// An applied compaction request that is waiting for the data to be physically removed. The
    /// core does not time it out; only the client's own deadline applies.
    Compacting,
}

/// The pending requests of all groups, other than reads, by sequence number.
#[derive(Debug)]
pub(super) struct Requests<M: StateMachine> {
    pending: SequenceMap<Request<M>>,
    /// Maps each pending command of a batch to the batch's request.
    batched: SequenceMap<u64>,
    /// How many of the pending requests are batches.
    batches: usize,
    /// The groups that may have a `Group::open_batch`.
    open_batches: Vec<GroupId>,
    outgoing: Vec<Outgoing>,
    /// Maps a client's token to the sequence number of the proposal that has replaced its query
    /// (`Core::propose_for_query`). Other client requests need no such mapping, because their token
    /// is their sequence number.
    replaced: Map<Token, u64>,
    /// Deadline and sequence number of each request, earliest first. Finished requests stay in the
    /// queue and are skipped later.
    deadlines: VecDeque<(u64, u64)>,
    /// Total size of the proposals that are waiting to be passed to Raft.
    parked_bytes: usize,
    /// Total size of the proposals that are kept to be resent.
    sent_bytes: usize,
    /// Whether a group has applied an entry of a new term since the last `resend_lost`.
    has_new_term: bool,
    /// Estimated bytes that the pending proposals will add to the store.
    pending_bytes: u64,
    /// Whether `Core::has_published_incarnations` is known to be true.
    is_published: bool,
    next_seq: u64,
    /// Rate limit for log output: no dropped proposal is reported before this time.
    log_dropped_at_ms: u64,
}

impl<M: StateMachine> Requests<M> {
    pub fn new() -> Requests<M> {
        Requests {
            pending: SequenceMap::default(),
            batched: SequenceMap::default(),
            batches: 0,
            open_batches: Vec::new(),
            outgoing: Vec::new(),
            replaced: Map::default(),
            deadlines: VecDeque::new(),
            parked_bytes: 0,
            sent_bytes: 0,
            has_new_term: false,
            pending_bytes: 0,
            is_published: false,
            next_seq: INTERNAL_SEQ,
            log_dropped_at_ms: 0,
        }
    }

    /// Counts each command of a batch.
    pub fn len(&self) -> usize {
        self.pending.len() - self.batches + self.batched.len()
    }

    pub fn on_membership_change(&mut self) {
        self.is_published = false;
    }

    pub fn pending_bytes(&self) -> u64 {
        self.pending_bytes
    }

    /// Returns the time at which a request began, if it is still pending.
    pub fn start_ms(&self, seq: u64) -> Option<u64> {
        self.pending.get(&seq).map(|request| request.start_ms)
    }

    /// Returns the sequence number of the pending request that the client with `token` waits for.
    fn seq_of(&self, token: Token) -> Option<u64> {
        let seq = self.replaced.get(&token).copied().unwrap_or(token.0);
        (self.pending.get(&seq)?.token == Some(token)).then_some(seq)
    }

    /// Returns whether `seq` is a membership change whose latest attempt has this stamp.
    pub fn is_membership(&self, seq: u64, stamp: Term) -> bool {
        self.pending.get(&seq).is_some_and(|request| {
            let sent = request.sent.as_ref().map_or(Term::ZERO, |sent| sent.stamp);
            request.is_membership() && sent == stamp
        })
    }

    /// Returns the groups in which clients wait for a request that can time out.
    pub fn awaited_groups(&self) -> impl Iterator<Item = GroupId> {
        let is_awaited =
            |it: &&Request<M>| it.token.is_some() && !matches!(it.kind, RequestKind::Compacting);
        self.pending.values().filter(is_awaited).map(|request| request.group)
    }

    /// Returns whether the oldest request is still queued although its deadline has passed.
    pub fn is_late(&self, now_ms: u64) -> bool {
        self.deadlines.front().is_some_and(|(deadline_ms, _)| *deadline_ms < now_ms)
    }

    /// Asserts that `parked_bytes`, `pending_bytes` and `replaced` agree with the pending requests,
    /// and that each request's group is hosted here.
    pub fn check(&self, is_hosted: impl Fn(GroupId) -> bool) {
        assert!(self.outgoing.is_empty(), "a proposal outlasts its iteration");
        let requests = || self.pending.values();
        let batched: usize = requests().flat_map(|it| &it.batch).map(|batch| batch.waiting).sum();
        assert_eq!(batched, self.batched.len(), "commands in batches");
        let parked: usize = requests().map(Request::parked_bytes).sum();
        assert_eq!(parked, self.parked_bytes, "bytes of parked proposals");
        let sent: usize = requests().flat_map(|it| &it.sent).map(|sent| sent.data.len()).sum();
        assert_eq!(sent, self.sent_bytes, "bytes of proposals that may be resent");
        let growth: u64 = requests().map(|request| request.cost).sum();
        assert_eq!(growth, self.pending_bytes, "bytes that pending proposals will add");
        let mut tokens = self.pending.iter().filter_map(|(seq, it)| Some((it.token?, *seq)));
        let is_found = |(token, seq)| self.seq_of(token) == Some(seq);
        assert!(tokens.all(is_found), "every waiting client has one request");
        let is_pending = |seq| self.pending.contains_key(seq);
        assert!(self.replaced.values().all(is_pending), "a token outlives its request");
        assert!(requests().all(|request| is_hosted(request.group)), "a request outlives its group");
    }
}

impl<M: StateMachine> Request<M> {
    /// Returns whether the request is a membership change.
    fn is_membership(&self) -> bool {
        matches!(self.kind, RequestKind::Membership)
    }
    /// Returns the size of the proposal while it waits to be passed to Raft, otherwise zero.
    fn parked_bytes(&self) -> usize {
        let builder = self.batch.as_ref().and_then(|batch| batch.builder.as_ref());
        self.parked.as_ref().map_or(0, Bytes::len) + builder.map_or(0, |builder| builder.bytes())
    }
}

impl<M: StateMachine> Core<M> {
    /// Returns whether any member has an active alarm of this kind in the group.
    pub fn has_alarm(&self, group: GroupId, kind: AlarmKind) -> bool {
        self.groups[&group].alarms.iter().any(|(_, active)| *active == kind)
    }

    /// Checks that a new request can be accepted for the group.
    pub fn check_open(&self, group: GroupId) -> Result<(), Error> {
        if self.is_leaving() {
            return Err(Error::Stopped);
        }
        self.check_served(group)?;
        // A group is quarantined (stops applying entries) while a damaged page is repaired. Most
        // repairs finish before a waiting request would time out, so refuse requests only once the
        // quarantine has lasted for an election timeout.
        let quarantined_ms = self.repair.store.quarantined_since_ms(group);
        if quarantined_ms.is_some_and(|since| self.now_ms >= since + self.config.election_ms()) {
            return Err(Error::Damaged);
        }
        if self.requests.len() >= self.config.pending_max {
            return Err(Error::TooManyRequests);
        }
        Ok(())
    }

    pub(super) fn check_hosted(&self, group: GroupId) -> Result<(), Error> {
        match self.groups.contains_key(&group) {
            true => Ok(()),
            false if self.root.catalogue.placement(group).is_some() => Err(Error::GroupElsewhere),
            false => Err(Error::GroupNotFound),
        }
    }

    /// Checks that the group is serving clients on this member.
    pub(super) fn check_served(&self, group: GroupId) -> Result<(), Error> {
        self.check_hosted(group)?;
        self.root.catalogue.phase(group).check_served()
    }

    /// Proposes a command that no client waits for, and returns its sequence number.
    pub fn propose_internal(&mut self, group: GroupId, command: &M::Command) -> u64 {
        self.propose_own(group, command, RequestKind::Proposal)
    }

    fn propose_own(&mut self, group: GroupId, command: &M::Command, kind: RequestKind<M>) -> u64 {
        assert!(
            M::Extension::min_version(command) <= self.root.version,
            "the cluster version does not allow {command:?}"
        );
        let data = M::Extension::encode(self.request_id(self.requests.next_seq), command);
        let seq = self.begin(None, group, kind, Some(data));
        self.dispatch(seq);
        seq
    }

    /// Proposes a cluster command that no client waits for, and returns its sequence number.
    pub(super) fn propose_own_cluster(
        &mut self,
        command: &ClusterCommand,
        kind: RequestKind<M>,
    ) -> u64 {
        let sets_version = matches!(command, ClusterCommand::SetClusterVersion { .. });
        assert!(
            sets_version || command.min_version() <= self.root.version,
            "the cluster version does not allow {command:?}"
        );
        let data = encode_cluster_proposal(self.request_id(self.requests.next_seq), command);
        let seq = self.begin(None, GroupId::ROOT, kind, Some(data));
        self.dispatch(seq);
        seq
    }

    /// Registers a request and returns its sequence number: the token for a client request, or the
    /// next number in the internal range.
    pub(super) fn begin(
        &mut self,
        token: Option<Token>,
        group: GroupId,
        kind: RequestKind<M>,
        parked: Option<Bytes>,
    ) -> u64 {
        let seq = match token {
            Some(token) => token.0,
            None => {
                self.requests.next_seq += 1;
                self.requests.next_seq - 1
            }
        };
        if let Some(token) = token {
            assert!(token.0 < INTERNAL_SEQ, "token {token:?} is in the core's own range");
            assert!(self.requests.seq_of(token).is_none(), "token {token:?} is already in use");
        }
        let start_ms = self.now_ms;
        let request =
            Request { token, group, start_ms, cost: 0, kind, parked, sent: None, batch: None };
        self.requests.parked_bytes += request.parked_bytes();
        self.requests.pending.insert(seq, request);
        self.requests.deadlines.push_back((start_ms + self.config.request_ms(), seq));
        seq
    }

    /// Passes a request to Raft or to the leader, or queues it in `Group::parked` if that is not
    /// possible yet.
    pub(super) fn dispatch(&mut self, seq: u64) {
        let Some(request) = self.requests.pending.get(&seq) else { return };
        let group = request.group;
        self.host.wake(group);
        let gated = match &request.kind {
            RequestKind::Query(_) => return M::Extension::dispatch_query(self, seq),
            RequestKind::Publish | RequestKind::Membership | RequestKind::Compacting => false,
            RequestKind::Proposal | RequestKind::ForQuery(..) => {
                self.requests.is_published =
                    self.requests.is_published || self.has_published_incarnations();
                debug_assert_eq!(self.requests.is_published, self.has_published_incarnations());
                !self.requests.is_published
            }
        };
        let is_client_write =
            request.token.is_some() && matches!(request.kind, RequestKind::Proposal);
        if is_client_write && self.is_behind() {
            return self.throttle(group, seq);
        }
        // Do not forward to a disconnected leader. The proposal would be lost, and is not resent
        // unless the leader changes.
        let is_disconnected = self.is_leader_disconnected(group);
        let entry = self.groups.get_mut(&group).expect("a request's group is known to the core");
        if gated || is_disconnected || entry.soft.leader.is_none() {
            entry.parked.push_back(seq);
            return;
        }
        let is_membership = request.is_membership();
        let Some(proposal) = self.take_to_send(seq) else { return };
        if !is_membership {
            return self.requests.outgoing.push(proposal);
        }
        self.dispatch_membership(seq, proposal.stamp, proposal.data);
    }

    /// Returns whether the group's leader is another member and the connection to it is down.
    fn is_leader_disconnected(&self, group: GroupId) -> bool {
        let leader = self.groups[&group].soft.leader;
        leader != self.config.node && self.peers.is_down(leader)
    }

    /// Returns whether this member and a quorum of the root group have published the IDs of their
    /// data directories. A joint configuration needs a quorum of both halves.
    ///
    /// Client writes wait for this. Until its ID is published, a member could lose its disk and
    /// rejoin undetected. It could then vote for a candidate that lacks writes that it had
    /// acknowledged.
    pub(super) fn has_published_incarnations(&self) -> bool {
        let bound = |id| self.root.members.get(&id).and_then(|member| member.incarnation);
        bound(self.config.node) == Some(self.config.incarnation)
            && quorum::holds(&self.groups[&GroupId::ROOT].conf, |id| bound(id).is_some())
    }

    /// Handles proposals that Raft dropped. This member's own proposals are queued for a retry.
    /// Those forwarded by other members are queued if this member may still append them.
    pub(super) fn proposals_dropped(&mut self, group: GroupId, data: Vec<Bytes>, reason: Dropped) {
        let is_load = reason == Dropped::TooMany;
        // Raft does not return the stamps. This member has led since before this iteration's inputs,
        // or was a candidate, so this is the term that any stamp has named.
        let term = self.groups[&group].soft.term;
        for bytes in data {
            let id = |data: Bytes| decode_header(&mut ByteReader::new(&data)).ok().map(|it| it.1);
            let ids: Vec<RequestId> = command_batch::proposals(&bytes).filter_map(id).collect();
            if ids.iter().any(|id| id.origin != self.config.origin) {
                if is_load || reason == Dropped::Transferring {
                    self.throttle_forwarded(group, term, bytes);
                }
                continue;
            }
            let Some(seq) = ids.iter().find_map(|id| self.requests.request_of(id.seq)) else {
                continue;
            };
            if is_load && self.requests.parked_bytes + bytes.len() > self.config.waiting_bytes_max {
                ids.iter().for_each(|id| self.finish(id.seq, Err(Error::TooManyRequests)));
                continue;
            }
            let request = self.requests.pending.get_mut(&seq).expect("it was just found");
            self.requests.parked_bytes += bytes.len();
            self.requests.parked_bytes -= request.parked.replace(bytes).map_or(0, |old| old.len());
            request.take_sent(&mut self.requests.sent_bytes);
            match is_load {
                true => self.throttle(group, seq),
                false => self.group_mut(group).parked.push_back(seq),
            }
        }
    }

    /// Retries the group's waiting requests if the group has a leader.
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
    pub(super) fn answer_applied(&mut self, entry: AppliedEntry<M>) {
        let AppliedEntry { id, index, term, result } = entry;
        if id.origin != self.config.origin {
            return;
        }
        if matches!(result, Ok(Outcome::Answered)) && self.leave_batch(id.seq) {
            return;
        }
        let Some(seq) = self.requests.request_of(id.seq) else { return };
        let request = self.requests.pending.get_mut(&seq).expect("it was just found");
        request.take_sent(&mut self.requests.sent_bytes);
        let result = match (&request.kind, result) {
            (_, Ok(Outcome::Compacting | Outcome::AfterCompaction(_))) => {
                request.kind = RequestKind::Compacting;
                return;
            }
            (RequestKind::Publish, result) => {
                self.published(result.is_ok());
                Err(Error::Stopped.into())
            }
            (RequestKind::ForQuery(answer, _), Ok(_)) => Ok(AnswerOf::Extension(answer.clone())),
            (_, Ok(Outcome::Answered)) => {
                self.forget(id.seq);
                return;
            }
            (_, Ok(Outcome::Reply(response) | Outcome::Followed(response))) => {
                Ok(AnswerOf::Applied { response, index, term })
            }
            (_, Ok(Outcome::Root(reply))) => Ok(AnswerOf::Root { reply, index }),
            // This entry only began a member's removal. The request stays pending until a second
            // entry with the same request ID completes the removal.
            (_, Ok(Outcome::Departing)) => return,
            (_, Ok(Outcome::Members { member, members })) => {
                Ok(AnswerOf::Members { member, members })
            }
            (_, Err(error)) => Err(error),
        };
        if let Some(token) = self.forget(id.seq) {
            self.respond(token, result);
        }
    }

    /// Removes a request and sends `result` to its client, if it has one.
    pub fn finish(&mut self, seq: u64, result: Result<Answer<M>, Error>) {
        if let Some(token) = self.forget(seq) {
            self.reply(token, result);
        }
    }

    /// Removes a request and returns its client's token, if it has one.
    pub(crate) fn forget(&mut self, seq: u64) -> Option<Token> {
        if self.leave_batch(seq) {
            return Some(Token(seq));
        }
        self.remove(self.requests.request_of(seq)?)?.token
    }

    fn remove(&mut self, seq: u64) -> Option<Request<M>> {
        let mut request = self.requests.pending.remove(&seq)?;
        request.take_sent(&mut self.requests.sent_bytes);
        if let Some(token) = request.token.filter(|token| token.0 != seq) {
            self.requests.replaced.remove(&token);
        }
        self.requests.parked_bytes -= request.parked_bytes();
        if request.batch.is_none() {
            self.extension.on_request_ended(seq);
        }
        self.requests.pending_bytes = self.requests.pending_bytes.saturating_sub(request.cost);
        if let Some(entry) = self.groups.get_mut(&request.group) {
            entry.pending_bytes = entry.pending_bytes.saturating_sub(request.cost);
        }
        Some(request)
    }

    pub(super) fn cancel(&mut self, token: Token) {
        if self.leave_batch(token.0) {
            return;
        }
        if let Some(seq) = self.requests.seq_of(token) {
            self.forget(seq);
            return;
        }
        self.upgrade.cancel(token);
        self.read_rounds.cancel(token);
    }
}

impl<M: StateMachine> Core<M> {
    /// Fails the pending requests of the groups that `is_affected` selects, because the member or those
    /// groups are stopping.
    pub(super) fn fail_requests(&mut self, is_affected: impl Fn(GroupId) -> bool) {
        let affected =
            self.requests.pending.iter().filter(|(_, request)| is_affected(request.group));
        let mut affected: Vec<u64> = affected.map(|(seq, _)| *seq).collect();
        affected.sort_unstable();
        for seq in affected {
            self.fail(seq, Error::Stopped);
        }
    }

    /// Returns whether the request `seq` has not ended yet.
    pub fn is_pending(&self, seq: u64) -> bool {
        self.requests.request_of(seq).is_some()
    }
}
