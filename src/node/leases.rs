//! Keepalives and TTL queries. Only the leader answers them, and only after confirming its
//! leadership since the request arrived. A follower forwards them to the leader and retries, which
//! is safe because they are idempotent.

use super::action::{Answer, Token};
use super::core::Core;
use super::lessor::Renewal;
use super::reads::{LeaseAsker, ROUND_RETRY_MS, Reader, Waiting};
use super::requests::RequestKind;
use crate::multiraft::wire::{LeaseOutcome, NodeMessage};
use crate::types::command::{AlarmKind, LeaseLeader};
use crate::types::{ApiError, Command, GroupId, LeaseId, NodeId, Phase, RequestId, Term};

impl Core {
    pub(super) fn ask_lease(&mut self, group: GroupId, token: Token, lease: LeaseId, renew: bool) {
        if let Err(error) = self.check_open(group) {
            return self.reply(token, Err(error));
        }
        let kind = RequestKind::Lease { lease, renew, asked_ms: None };
        let seq = self.begin(Some(token), group, kind, None);
        self.dispatch(seq);
    }

    /// Queues a lease request on the leader or forwards it there, unless it was sent less than
    /// `ROUND_RETRY_MS` ago.
    pub(super) fn dispatch_lease(&mut self, seq: u64, now: u64) {
        let origin = self.config.origin;
        let Some(request) = self.requests.get_mut(&seq) else { return };
        let group = request.group;
        let start_ms = request.start_ms;
        let RequestKind::Lease { lease, renew, asked_ms } = &mut request.kind else { return };
        let (lease, renew) = (*lease, *renew);
        if asked_ms.is_some_and(|at| now < at + ROUND_RETRY_MS) {
            return;
        }
        self.host.wake(group);
        let entry = self.groups.get_mut(&group).expect("a request's group is known to the core");
        if entry.leads() {
            // Disable the retry timer while the request waits for a read index. `lease_unconfirmed`
            // restarts it if leadership is not confirmed.
            *asked_ms = Some(u64::MAX - ROUND_RETRY_MS);
            self.groups_to_flush.insert(group);
            let asker = LeaseAsker::Here(seq);
            let reader = Reader::Lease { asker, lease, renew, term: entry.soft.term };
            let deadline_ms = start_ms + self.config.request_ms();
            entry.reads.push(Waiting { reader, start_ms, deadline_ms });
        } else if !entry.soft.leader.is_none() {
            *asked_ms = Some(now);
            let (leader, id) = (entry.soft.leader, RequestId { origin, seq });
            self.send(leader, NodeMessage::LeaseAsk { group, id, lease, renew });
        } else {
            *asked_ms = None;
            entry.parked.push_back(seq);
        }
    }

    pub(super) fn retry_lease_asks(&mut self) {
        let now = self.now_ms;
        let open: Vec<u64> = self
            .requests
            .iter()
            .filter(|(_, request)| match request.kind {
                RequestKind::Lease { asked_ms: Some(at), .. } => now >= at + ROUND_RETRY_MS,
                _ => false,
            })
            .map(|(&seq, _)| seq)
            .collect();
        for seq in open {
            self.dispatch_lease(seq, now);
        }
    }

    /// Handles a lease request that a peer has forwarded.
    pub(super) fn lease_request_received(
        &mut self,
        from: NodeId,
        group: GroupId,
        id: RequestId,
        lease: LeaseId,
        renew: bool,
    ) {
        let start_ms = self.now_ms;
        let deadline_ms = start_ms + self.config.request_ms();
        match self.groups.get_mut(&group) {
            Some(entry) if entry.leads() && entry.reads.len() < self.config.pending_max => {
                let asker = LeaseAsker::There(from, id);
                let reader = Reader::Lease { asker, lease, renew, term: entry.soft.term };
                entry.reads.push(Waiting { reader, start_ms, deadline_ms });
                self.groups_to_flush.insert(group);
            }
            _ => {
                let outcome = LeaseOutcome::NotLeader;
                self.send(from, NodeMessage::LeaseTold { group, id, outcome });
            }
        }
    }

    /// Answers a lease request whose read index has been applied. At this point, leadership in
    /// `term` was confirmed after the request arrived, and all earlier changes to the lease are
    /// applied.
    pub(super) fn lease_confirmed(
        &mut self,
        group: GroupId,
        asker: LeaseAsker,
        lease: LeaseId,
        renew: bool,
        term: Term,
    ) {
        let now = self.now_ms;
        let entry = self.group_mut(group);
        if !entry.leads() || entry.soft.term != term {
            return self.lease_unconfirmed(group, asker);
        }
        let mut granted_seconds = 0;
        let mut remaining_seconds = -1;
        if !renew {
            if entry.lessor.is_ending(lease) {
                return self.lease_unconfirmed(group, asker);
            }
            if let Some((granted, remaining)) = entry.lessor.time_to_live(lease, now) {
                (granted_seconds, remaining_seconds) = (granted, remaining);
            }
        } else {
            match entry.lessor.renew(lease, now) {
                Renewal::Renewed { ttl_seconds, checkpointed: true } => {
                    return self.clear_checkpoint(group, asker, lease, ttl_seconds);
                }
                Renewal::Renewed { ttl_seconds, checkpointed: false } => {
                    (granted_seconds, remaining_seconds) = (ttl_seconds, ttl_seconds);
                }
                Renewal::Ending => return self.lease_unconfirmed(group, asker),
                Renewal::Gone => {}
            }
        }
        self.reply_lease(group, asker, LeaseOutcome::Known { granted_seconds, remaining_seconds });
    }

    /// Proposes clearing the lease's checkpointed TTL. The keepalive is acknowledged only
    /// afterwards, because a later leader would otherwise fall back to the shorter TTL.
    fn clear_checkpoint(
        &mut self,
        group: GroupId,
        asker: LeaseAsker,
        lease: LeaseId,
        ttl_seconds: i64,
    ) {
        let command = Command::LeaseCheckpoint { remaining: vec![(lease, 0)], leader: None };
        let seq = self.propose_internal(group, command, RequestKind::Renewed { ttl_seconds });
        match asker {
            LeaseAsker::Here(request_seq) => {
                // Move the client's token to the proposal, which replaces the original request.
                if let Some(request) = self.remove(request_seq)
                    && let Some(token) = request.token
                {
                    self.tokens.insert(token, seq);
                    self.requests.get_mut(&seq).expect("it was just begun").token = Some(token);
                }
            }
            // The peer will retry, and by then the checkpointed TTL is cleared.
            LeaseAsker::There(..) => self.lease_unconfirmed(group, asker),
        }
    }

    fn reply_lease(&mut self, group: GroupId, asker: LeaseAsker, outcome: LeaseOutcome) {
        match asker {
            LeaseAsker::Here(seq) => self.lease_answered(seq, outcome),
            LeaseAsker::There(from, id) => {
                self.send(from, NodeMessage::LeaseTold { group, id, outcome });
            }
        }
    }

    /// Arranges for a lease request to be retried, because this member could not answer it as the
    /// leader.
    pub(super) fn lease_unconfirmed(&mut self, group: GroupId, asker: LeaseAsker) {
        match asker {
            LeaseAsker::Here(seq) => {
                if let Some(request) = self.requests.get_mut(&seq)
                    && let RequestKind::Lease { asked_ms, .. } = &mut request.kind
                {
                    *asked_ms = Some(self.now_ms);
                }
            }
            LeaseAsker::There(from, id) => {
                let outcome = LeaseOutcome::Unconfirmed;
                self.send(from, NodeMessage::LeaseTold { group, id, outcome });
            }
        }
    }

    /// Handles the leader's response to a lease request that this member forwarded.
    pub(super) fn lease_reply_received(&mut self, id: RequestId, outcome: LeaseOutcome) {
        if id.origin == self.config.origin {
            self.lease_answered(id.seq, outcome);
        }
    }

    fn lease_answered(&mut self, seq: u64, outcome: LeaseOutcome) {
        let Some(request) = self.requests.get(&seq) else { return };
        let RequestKind::Lease { renew, .. } = request.kind else { return };
        match outcome {
            LeaseOutcome::Known { granted_seconds, .. } if renew => {
                self.finish(seq, Ok(Answer::KeptAlive { ttl_seconds: granted_seconds }));
            }
            LeaseOutcome::Known { granted_seconds, remaining_seconds } => {
                self.finish(seq, Ok(Answer::LeaseTtl { granted_seconds, remaining_seconds }));
            }
            // `retry_lease_asks` will resend the request.
            LeaseOutcome::NotLeader | LeaseOutcome::Unconfirmed => {}
        }
    }

    /// Starts the lease timers on a new leader once it has applied all entries of previous terms.
    /// Before that, it may not know of a lease, or of a keepalive that cleared a checkpointed TTL.
    pub(super) fn start_lease_timers(&mut self, group: GroupId) {
        let (now, grace) = (self.now_ms, self.config.election_ms());
        let Some(entry) = self.groups.get_mut(&group) else { return };
        if entry.counts_from.is_some_and(|first| first <= entry.applied)
            && self.root.catalogue.phase(group) == Phase::Serving
        {
            entry.counts_from = None;
            entry.lessor.promote(now, grace);
        }
    }

    /// Proposes revoking the expired leases. The proposal carries this leader's term, and has no
    /// effect under a later leader, which has extended the leases.
    pub(super) fn expire_leases(&mut self, group: GroupId) {
        let now = self.now_ms;
        if !self.groups[&group].leads() {
            return;
        }
        let last = self.host.replica(group).expect("every group has a replica").last();
        if self.root.catalogue.phase(group) != Phase::Serving {
            // Clients cannot renew leases now, so stop the timers. They restart once the keyspace
            // serves clients again and any revocations already in the log are applied.
            let entry = self.group_mut(group);
            entry.lessor.demote();
            entry.counts_from = Some(last);
            return;
        }
        if self.has_alarm(group, AlarmKind::Corrupt) {
            return;
        }
        let requests = &self.requests;
        let entry = self.groups.get_mut(&group).expect("it leads");
        let applied = entry.applied;
        entry.lessor.settle(applied, last, |seq| requests.contains_key(&seq));
        let ids = entry.lessor.expired(now);
        if ids.is_empty() {
            return;
        }
        let leader = Some(LeaseLeader { term: entry.soft.term, applied });
        let command = Command::LeaseRevoke { ids: ids.clone(), leader };
        let seq = self.propose_internal(group, command, RequestKind::Proposal);
        self.group_mut(group).lessor.revoking(ids, seq);
    }

    /// Proposes a checkpoint of the remaining TTLs of long leases, so that a future leader need not
    /// restart them in full. Does nothing unless lease checkpoints are enabled.
    pub(super) fn checkpoint_leases(&mut self, group: GroupId) {
        let Some(interval_ms) = self.config.lease_checkpoint_ms else { return };
        let now = self.now_ms;
        let entry = self.group_mut(group);
        if !entry.leads() {
            return;
        }
        let remaining = entry.lessor.checkpoints(now, interval_ms);
        if remaining.is_empty() {
            return;
        }
        let leader = Some(LeaseLeader { term: entry.soft.term, applied: entry.applied });
        let command = Command::LeaseCheckpoint { remaining, leader };
        self.propose_internal(group, command, RequestKind::Proposal);
    }

    /// Fails every pending request with `error`.
    pub(super) fn fail_requests(&mut self, error: &ApiError) {
        let all: Vec<u64> = self.requests.keys().copied().collect();
        for seq in all {
            self.finish(seq, Err(error.clone()));
        }
    }
}
