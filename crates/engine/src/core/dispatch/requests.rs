//! Takes proposals and queries from clients and from the core itself to `Proposals`, and their outcomes
//! back.

use crate::StateMachine;
use crate::apply::{AppliedEntry, Outcome};
use crate::cluster::membership::{MembershipChange, encode_change};
use crate::codec::command_batch;
use crate::codec::proposal::encode_cluster_proposal;
use crate::core::action::{Answer, AnswerOf, RequestResult, StopReason, Token};
use crate::core::effect::Effect;
use crate::core::proposals::{RequestKind, Route, timeout_error};
use crate::core::{Admission, Core, PendingQuery, upgrade};
use crate::extension::{ApplyHooks, CoreHooks, ErrorOf, QueryAnswerOf, QueryOf};
use crate::multiraft::wire::NodeMessage;
use crate::types::version::ClusterVersion;
use crate::types::{ClusterCommand, Error, GroupId, RequestId};
use bytes::{Buf, Bytes};

type KindOf<M> = RequestKind<QueryOf<M>, QueryAnswerOf<M>>;

impl<M: StateMachine> Core<M> {
    /// Checks that a new request can be accepted for the group.
    pub fn check_open(&self, group: GroupId) -> Result<(), Error> {
        if self.is_leaving() {
            return Err(Error::Stopped);
        }
        self.check_served(group)?;

        if self.repair.failures.contains(group) {
            return Err(Error::Damaged);
        }

        // Most repairs finish before a waiting request would time out, so refuse requests only once a
        // quarantine has lasted for an election timeout.
        let quarantined_ms = self.repair.store.quarantined_since_ms(group);
        if quarantined_ms
            .is_some_and(|since_ms| self.facts.now_ms >= since_ms + self.facts.election_ms())
        {
            return Err(Error::Damaged);
        }

        if self.proposals.len() >= self.facts.config.pending_max {
            return Err(Error::TooManyRequests);
        }
        Ok(())
    }

    pub(super) fn check_hosted(&self, group: GroupId) -> Result<(), Error> {
        if self.groups.contains_key(&group) {
            return Ok(());
        }
        match self.facts.cluster.catalogue.placement(group) {
            Some(_) => Err(Error::GroupElsewhere),
            None => Err(Error::GroupNotFound),
        }
    }

    /// Checks that the group is serving clients on this member.
    pub(super) fn check_served(&self, group: GroupId) -> Result<(), Error> {
        self.check_hosted(group)?;
        self.facts.cluster.catalogue.phase(group).check_served()
    }

    /// Refuses a request that needs a newer cluster version.
    pub(crate) fn check_version(&self, needed: ClusterVersion) -> Result<(), Error> {
        upgrade::check_version(&self.facts, needed)
    }

    /// Returns the ID under which other members know this member's request `seq`.
    pub fn request_id(&self, seq: u64) -> RequestId {
        RequestId { origin: self.facts.config.origin, seq }
    }

    /// Proposes a client's command, or answers `token` with an error. Call `check_open` first.
    pub fn propose(
        &mut self,
        group: GroupId,
        token: Token,
        command: &M::Command,
        admission: Admission<ErrorOf<M>>,
    ) {
        let data = M::Extension::encode(self.request_id(token.0), command);
        let admission = self.refuse_undecodable(&data, admission);
        self.propose_encoded(group, token, command, data, admission);
    }

    /// Checks that `data` decodes, because a committed entry that does not would stop every member.
    /// The command may exceed the decoder's limits, or the encoding may be unable to represent its type.
    fn refuse_undecodable(
        &self,
        data: &Bytes,
        mut admission: Admission<ErrorOf<M>>,
    ) -> Admission<ErrorOf<M>> {
        let is_too_large = self.is_too_large(data.len(), &admission);
        if !is_too_large && !admission.is_decodable && M::Extension::decode(data).is_err() {
            admission.refusal = Some(Error::UndecodableCommand.into());
        }
        admission
    }

    fn is_too_large(&self, bytes: usize, admission: &Admission<ErrorOf<M>>) -> bool {
        bytes > self.facts.config.request_bytes_max && !admission.may_be_oversized
    }

    /// Like `propose`, with the command's encoding, which must be contiguous and known to decode.
    pub fn propose_encoded(
        &mut self,
        group: GroupId,
        token: Token,
        command: &M::Command,
        data: impl Buf,
        admission: Admission<ErrorOf<M>>,
    ) {
        if let Err(error) = self.check_version(M::Extension::min_version(command)) {
            return self.reply(token, Err(error));
        }

        let may_batch = self.facts.cluster.version >= command_batch::MIN_VERSION
            && self.extension.may_batch(command);
        self.submit(group, token, data, admission, may_batch);
    }

    pub(super) fn propose_cluster(&mut self, token: Token, command: &ClusterCommand) {
        let checked = self.check_open(GroupId::ROOT);
        if let Err(error) = checked.and_then(|()| self.check_version(command.min_version())) {
            return self.reply(token, Err(error));
        }
        self.membership.note_proposal(command);

        let data = encode_cluster_proposal(self.request_id(token.0), command);
        let admission =
            Admission { adds_metadata: command.creates_group(), ..Admission::default() };
        let admission = self.refuse_undecodable(&data, admission);
        self.submit(GroupId::ROOT, token, data, admission, false);
    }

    /// Registers and dispatches a client's encoded proposal, or answers with the reason why not.
    fn submit(
        &mut self,
        group: GroupId,
        token: Token,
        mut data: impl Buf,
        admission: Admission<ErrorOf<M>>,
        may_batch: bool,
    ) {
        let bytes = data.remaining();
        if self.is_too_large(bytes, &admission) {
            return self.reply(token, Err(Error::RequestTooLarge));
        }
        if let Some(error) = admission.refusal {
            return self.respond(token, Err(error));
        }
        if !self.make_room(bytes) {
            return self.reply(token, Err(Error::TooManyRequests));
        }
        if !self.disk_admits_own(group, bytes, admission.adds_metadata) {
            return self.reply(token, Err(Error::NoSpace));
        }

        // Join the group's open batch if possible. Otherwise that must go first.
        let queue = &mut self.groups.get_mut(&group).expect("this member hosts the group").queue;
        queue.reserve(admission.growth);
        if may_batch && self.proposals.join(queue, token, data.chunk(), admission.growth) {
            return;
        }
        if queue.has_open_batch() {
            self.close_batch(group);
        }

        let data = data.copy_to_bytes(bytes);
        let seq = self.proposals.begin_write(&self.facts, token, group, data, admission.growth);
        if !may_batch {
            return self.dispatch(seq);
        }
        self.facts.host.wake_for(group, true);
        let queue = &mut self.groups.get_mut(&group).expect("this member hosts the group").queue;
        self.proposals.open_batch(group, queue, seq);
    }

    /// Returns whether a proposal of this size may wait. The open batches count as waiting although Raft
    /// may take them at once, so they are closed if necessary.
    fn make_room(&mut self, bytes: usize) -> bool {
        while !self.proposals.has_room(&self.facts, bytes) {
            let Some(group) = self.proposals.next_open_batch() else { return false };
            self.close_batch(group);
        }
        true
    }

    fn close_batch(&mut self, group: GroupId) {
        let Some(entry) = self.groups.get_mut(&group) else { return };
        if let Some(seq) = self.proposals.close_batch(&mut entry.queue) {
            self.dispatch(seq);
        }
    }

    pub(super) fn request_change(&mut self, token: Token, change: &MembershipChange) {
        match self.check_open(GroupId::ROOT) {
            Ok(()) => self.begin_change(Some(token), change),
            Err(error) => self.reply(token, Err(error)),
        }
    }

    pub(super) fn begin_change(&mut self, token: Option<Token>, change: &MembershipChange) {
        self.begin(token, GroupId::ROOT, RequestKind::Membership, Some(encode_change(change)));
    }

    /// Proposes a command that no client waits for, and returns its sequence number.
    pub fn propose_internal(&mut self, group: GroupId, command: &M::Command) -> u64 {
        self.propose_own(group, command, RequestKind::Proposal)
    }

    fn propose_own(&mut self, group: GroupId, command: &M::Command, kind: KindOf<M>) -> u64 {
        assert!(
            M::Extension::min_version(command) <= self.facts.cluster.version,
            "the cluster version does not allow {command:?}"
        );
        let data = M::Extension::encode(self.request_id(self.proposals.next_seq()), command);
        self.begin(None, group, kind, Some(data))
    }

    /// Proposes a cluster command that no client waits for, and returns its sequence number.
    pub(super) fn propose_own_cluster(&mut self, command: &ClusterCommand, kind: KindOf<M>) -> u64 {
        let sets_version = matches!(command, ClusterCommand::SetClusterVersion { .. });
        assert!(
            sets_version || command.min_version() <= self.facts.cluster.version,
            "the cluster version does not allow {command:?}"
        );
        let data = encode_cluster_proposal(self.request_id(self.proposals.next_seq()), command);
        self.begin(None, GroupId::ROOT, kind, Some(data))
    }

    fn begin(
        &mut self,
        token: Option<Token>,
        group: GroupId,
        kind: KindOf<M>,
        data: Option<Bytes>,
    ) -> u64 {
        let seq = self.proposals.begin(&self.facts, token, group, kind, data);
        self.dispatch(seq);
        seq
    }

    /// Registers a client's query, and passes it to the state machine's extension
    /// (`CoreHooks::dispatch_query`). The extension answers the query by calling `finish`.
    pub fn begin_query(&mut self, group: GroupId, token: Token, query: QueryOf<M>) {
        if let Err(error) = self.check_open(group) {
            return self.reply(token, Err(error));
        }
        self.begin(Some(token), group, RequestKind::Query(query), None);
    }

    /// Returns the query `seq`, if it is still pending.
    pub fn query_mut(&mut self, seq: u64) -> Option<PendingQuery<'_, QueryOf<M>>> {
        self.proposals.query_mut(seq)
    }

    /// Returns all pending queries in the order of their sequence numbers.
    pub fn queries(&self) -> impl Iterator<Item = (u64, &QueryOf<M>)> {
        self.proposals.queries().into_iter()
    }

    /// Queues the query `seq`, to be dispatched again once its group has a leader.
    pub fn park_query(&mut self, group: GroupId, seq: u64) {
        self.group_mut(group).queue.park(seq);
    }

    /// Proposes `command`. If `query` is pending, the proposal replaces it, and its client gets
    /// `answer` once the command is applied. Returns the proposal's sequence number.
    pub fn propose_for_query(
        &mut self,
        group: GroupId,
        command: &M::Command,
        query: Option<u64>,
        answer: QueryAnswerOf<M>,
    ) -> u64 {
        let mut client = None;
        let mut replaced = None;
        if let Some(seq) = query
            && let Some((token, query)) = self.proposals.take_query(seq)
        {
            self.extension.on_request_ended(seq);
            client = token;
            replaced = Some(Box::new(query));
        }

        let seq = self.propose_own(group, command, RequestKind::ForQuery(answer, replaced));
        if let Some(token) = client {
            self.proposals.assign_client(seq, token);
        }
        seq
    }

    /// Sends a pending request on its way, or parks it.
    fn dispatch(&mut self, seq: u64) {
        let Some(group) = self.proposals.group_of(seq) else { return };
        self.facts.host.wake_for(group, true);

        let entry = self.groups.get_mut(&group).expect("a request's group is known to the core");
        match self.proposals.dispatch(&self.facts, &entry.state, &mut entry.queue, seq) {
            Route::Queued => {}
            Route::Query => M::Extension::dispatch_query(self, seq),
            Route::Leader { stamp, change } => {
                let leader = entry.state.leader();
                let request = NodeMessage::MembershipRequest { id: self.request_id(seq), change };
                self.send_membership(leader, stamp, request);
            }
        }
    }

    /// Passes the iteration's proposals to Raft.
    pub(super) fn flush_proposals(&mut self) {
        while let Some(group) = self.proposals.next_open_batch() {
            self.close_batch(group);
        }
        self.proposals.flush(|group, input| self.facts.host.step(group, input));
    }

    /// Retries the group's waiting requests if the group has a leader.
    pub(crate) fn retry_parked(&mut self, group: GroupId) {
        let Some(entry) = self.groups.get_mut(&group).filter(|entry| entry.state.has_leader())
        else {
            return;
        };
        for seq in entry.queue.take_parked() {
            self.dispatch(seq);
        }
    }

    pub(super) fn release_forwarded(&mut self, group: GroupId) {
        if self.proposals.release_forwarded(&self.facts, group) {
            self.facts.host.wake_for(group, true);
        }
    }

    /// Retries the writes that wait because of back-pressure.
    pub(super) fn release_throttled(&mut self) {
        for group in self.proposals.groups_with_forwarded() {
            self.release_forwarded(group);
        }
        for group in self.proposals.take_throttled(&self.facts) {
            self.retry_parked(group);
        }
    }

    pub(super) fn resend_lost(&mut self) {
        for seq in self.proposals.take_lost(|group| self.groups[&group].state.applied_term) {
            if self.proposals.restart(seq) {
                self.dispatch(seq);
            } else {
                self.forget(seq);
            }
        }
    }

    pub(super) fn resend_to_reconnected(&mut self) {
        self.proposals.resend_to_reconnected(&self.facts, &mut self.decisions);
        self.carry_out();
    }

    pub(super) fn time_out_requests(&mut self) {
        while let Some(expired) = self.proposals.next_expired(&self.facts) {
            let error = timeout_error(&self.facts, self.state(expired.group), expired);
            if expired.is_one_of_batch {
                self.finish(expired.seq, Err(error));
            } else {
                self.fail(expired.seq, &error);
            }
        }
    }

    /// Completes the request of an applied entry, if this process proposed the entry.
    pub(super) fn answer_applied(&mut self, entry: AppliedEntry<M>) {
        let AppliedEntry { id, index, term, result } = entry;
        if id.origin != self.facts.config.origin {
            return;
        }

        // Usually, the apply worker has answered the client.
        if matches!(result, Ok(Outcome::Answered)) && self.proposals.is_batched(id.seq) {
            self.forget(id.seq);
            return;
        }

        let Some(kind) = self.proposals.on_applied(id.seq) else { return };
        let result = match (&*kind, result) {
            (_, Ok(Outcome::Compacting | Outcome::AfterCompaction(_))) => {
                *kind = RequestKind::Compacting;
                return;
            }
            (RequestKind::Publish, result) => {
                self.on_published(result.is_ok());
                Err(Error::Stopped.into())
            }
            (RequestKind::ForQuery(answer, _), Ok(_)) => {
                let answer = AnswerOf::Extension(answer.clone());
                M::Extension::on_own_applied(self, id.seq);
                Ok(answer)
            }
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

    /// Handles the result of this member's `PublishMember` command. The cluster refuses that
    /// command only if this member was removed, or if its member ID is registered with another data
    /// directory. In the second case, this member stops.
    fn on_published(&mut self, is_accepted: bool) {
        self.publication.take_request();
        if !is_accepted && self.facts.cluster.members.contains_key(&self.facts.node()) {
            self.shutdown.stop_now(StopReason::IncarnationRefused);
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
        let ended = self.proposals.end(seq)?;
        self.extension.on_request_ended(seq);

        if ended.released_bytes > 0
            && let Some(entry) = self.groups.get_mut(&ended.group)
        {
            entry.queue.release(ended.released_bytes);
        }
        ended.token
    }

    /// Fails every command of the request `seq`.
    pub(super) fn fail(&mut self, seq: u64, error: &Error) {
        for command in self.proposals.commands_of(seq) {
            self.finish(command, Err(error.clone()));
        }
    }

    /// Fails the pending requests of the groups that `is_affected` selects, because the member or those
    /// groups are stopping.
    pub(super) fn fail_requests(&mut self, is_affected: impl Fn(GroupId) -> bool) {
        for seq in self.proposals.requests_of(is_affected) {
            self.fail(seq, &Error::Stopped);
        }
    }

    pub(super) fn cancel(&mut self, token: Token) {
        if let Some(seq) = self.proposals.seq_of(token) {
            self.forget(seq);
            return;
        }
        self.upgrade.cancel(token);
        self.read_rounds.cancel(token);
    }

    /// Sends `answer` to the client with `token`. Use it for a request that was never registered as
    /// pending, such as one that is refused at once. For a pending request, use `finish`.
    pub fn respond(&mut self, token: Token, answer: RequestResult<M>) {
        self.out.push(Effect::Answer { token, answer });
    }

    pub(super) fn reply(&mut self, token: Token, result: Result<Answer<M>, Error>) {
        self.respond(token, result.map_err(Into::into));
    }
}
