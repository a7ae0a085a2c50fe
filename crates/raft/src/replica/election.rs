//! A replica's changes of role: campaigning, counting votes, becoming leader and stepping down.

use super::{Replica, State};
use crate::candidate::{self, Candidate};
use crate::follower::Follower;
use crate::leader::Leader;
use crate::probes::probe;
use crate::quorum::Tally;
use crate::types::{LogIndex, NodeId, Term};
use crate::{Effect, Effects, Note, Role};

/// Ticks for which a pre-candidate defers to a better one. On a slow link, the better one's head
/// start grows with the latency, and a vote that splits anyway is only repeated.
const DEFERRAL_TICKS: u32 = 2;

/// The reason for starting a campaign, which decides whether it begins with a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Campaign {
    /// An ordinary campaign, with a pre-vote if that is configured.
    Usual,
    /// The real election after a successful pre-vote.
    AfterPreVote,
    /// A leadership transfer. It skips the pre-vote, and peers vote even though they have recently
    /// heard from the leader.
    Forced,
}

impl Replica {
    pub(super) fn become_follower(&mut self, term: Term, leader: NodeId, fx: &mut Effects) {
        // A newer term alone does not reset the election timer; only a message from a leader or a
        // granted vote does (paper 5.2). Otherwise a candidate that cannot win would reset the
        // timer with each new term, and delay a node that can win.
        let leads = matches!(self.state, State::Leader(_));
        let keeps_timer = term > self.common.term() && leader.is_none() && !leads;

        if term > self.common.term() {
            self.common.set_term(term, fx);
        }
        assert_ne!(leader, self.common.id(), "following oneself");
        self.switch_role(State::Follower(Follower::default()), leader, fx);
        if !keeps_timer {
            self.common.reset_election_timer();
        }
    }

    /// Switches to the role `next` under `leader`, and drops the old role's pending reads.
    fn switch_role(&mut self, next: State, leader: NodeId, fx: &mut Effects) {
        let me = self.common.id();
        self.common.leader = leader;
        if !leader.is_none() {
            self.common.lost_leader = None;
        }
        self.common.campaign_wanted = false;

        match std::mem::replace(&mut self.state, next) {
            State::Leader(old) => {
                // Forwarded reads need no reply, because their senders drop them on a timeout or
                // when the leader changes.
                for read in old.reads.into_unanswered() {
                    if read.from == me {
                        fx.push(Effect::ReadDropped { context: read.context });
                    }
                }
            }
            State::Follower(mut old) => {
                old.forwarded.give_up_all(|context| fx.push(Effect::ReadDropped { context }));
            }
            State::PreCandidate(_) | State::Candidate(_) => {}
        }
    }

    pub(super) fn step_down(&mut self, why: &'static str, fx: &mut Effects) {
        let term = self.common.term();
        fx.push(Effect::Note(Note::SteppedDown { term, why }));
        self.become_follower(term, NodeId::NONE, fx);
    }

    /// Campaigns now if possible. A replica must not campaign while an unapplied committed entry
    /// may be a configuration change, which is usual at startup. In that case the campaign starts
    /// once those entries are applied, unless a message from a leader arrives first.
    pub(super) fn campaign_soon(&mut self, fx: &mut Effects) {
        self.campaign(Campaign::Usual, fx);

        // A voter that is still a follower could not campaign yet.
        let common = &mut self.common;
        let may_retry = common.is_voter(common.id()) && common.installing.is_none();
        common.campaign_wanted = may_retry && self.state.role() == Role::Follower;
    }

    pub(super) fn on_hurry(&mut self, ticks: u32, fx: &mut Effects) {
        let common = &mut self.common;

        // Only a follower or pre-candidate acts on `Input::Hurry`. A candidate is already in an
        // election, and campaigning again would only restart that election in a higher term.
        let waits = matches!(self.state, State::Follower(_) | State::PreCandidate(_));
        if !waits || !common.leader.is_none() || !common.config.pre_vote {
            return;
        }

        // An immediate campaign would unseat the candidate that has just got this replica's vote, or
        // has just beaten it.
        let has_voted = !common.vote().is_none();
        let is_undecided = common.lost_leader.is_none() && common.log.last_term() < common.term();
        let ticks = if ticks == 0 && has_voted && is_undecided { DEFERRAL_TICKS } else { ticks };

        if ticks == 0 {
            self.campaign_soon(fx);
        } else {
            let soon = common.election_elapsed.saturating_add(ticks);
            common.election_timeout = common.election_timeout.min(soon);
        }
    }

    /// Repeats an early campaign that was refused for its old term. That term may have no leader either,
    /// and this replica may have the only log that can win.
    pub(super) fn repeat_outdated_pre_vote(&mut self, fx: &mut Effects) {
        if self.common.lost_leader.is_some() {
            self.on_hurry(DEFERRAL_TICKS, fx);
        }
    }

    pub(super) fn on_leader_lost(&mut self, ticks: u32, fx: &mut Effects) {
        let State::Follower(follower) = &mut self.state else { return };
        if self.common.leader.is_none() || !self.common.config.pre_vote {
            return;
        }

        // Take the request first, because `become_follower` replaces the follower's state.
        let ignored = follower.ignored.take();
        self.common.lost_leader = Some(self.common.leader);
        self.become_follower(self.common.term(), NodeId::NONE, fx);

        // A voter that has already asked for a pre-vote gets a head start.
        let Some(request) = ignored else { return self.on_hurry(ticks, fx) };
        probe("raft/ignored-pre-vote-answered");
        self.on_hurry(ticks.max(DEFERRAL_TICKS), fx);
        self.on_pre_vote(request.from, request.term, request.last, fx);
    }

    /// Answers a pre-vote request. After `Input::LeaderLost`, no random timeout separates the voters'
    /// campaigns, so the request also decides who campaigns: the longer log, and then the lower ID.
    pub(super) fn on_pre_vote(
        &mut self,
        from: NodeId,
        term: Term,
        last: (LogIndex, Term),
        fx: &mut Effects,
    ) {
        let common = &self.common;
        candidate::on_pre_vote(common, from, term, last, fx);
        if common.lost_leader.is_none() || term <= common.term() {
            return;
        }

        let (last_index, last_term) = last;
        let sender_log = (last_term, last_index);
        let own_log = (common.log.last_term(), common.log.last());
        let is_sender_preferred =
            sender_log > own_log || (sender_log == own_log && from < common.id());
        match &self.state {
            // A follower that has just voted waits for the result. One that has granted a pre-vote would
            // split the vote with that candidate.
            State::Follower(follower) if sender_log < own_log => {
                if !follower.has_deferred && common.log.last_term() == common.term() {
                    probe("raft/longer-log-campaigns");
                    self.campaign_soon(fx);
                }
                return;
            }
            State::PreCandidate(_) if is_sender_preferred => {
                self.become_follower(common.term(), NodeId::NONE, fx);
                self.on_hurry(DEFERRAL_TICKS, fx);
            }
            _ => {}
        }

        if let State::Follower(follower) = &mut self.state {
            follower.has_deferred = true;
        }
    }

    pub(super) fn campaign(&mut self, how: Campaign, fx: &mut Effects) {
        if let State::Leader(_) = self.state {
            return;
        }
        if let Some(why) = self.common.campaign_obstacle() {
            return fx.push(Effect::Note(Note::NoCampaign { why }));
        }

        if how == Campaign::Usual && self.common.config.pre_vote {
            self.start_pre_vote(fx);
        } else {
            self.start_election(how == Campaign::Forced, fx);
        }
    }

    fn start_pre_vote(&mut self, fx: &mut Effects) {
        fx.push(Effect::Note(Note::Campaign { term: self.common.term().next(), pre: true }));

        // A pre-vote promises nothing, so our own counts at once, without waiting for the disk.
        let mut candidate = Candidate::default();
        let tally = candidate.record(&self.common, self.common.id(), true);
        self.switch_role(State::PreCandidate(candidate), NodeId::NONE, fx);
        self.common.reset_election_timer();
        candidate::request_pre_votes(&self.common, fx);

        // A lone voter needs no replies.
        if tally == Tally::Won {
            self.campaign(Campaign::AfterPreVote, fx);
        }
    }

    /// A candidate counts votes by its configuration, which must be the latest committed one.
    fn assert_may_campaign(&self) {
        let common = &self.common;
        let applied = common.apply.applied();
        assert!(common.is_voter(common.id()), "a candidate is no voter");
        assert!(!common.log.has_conf_change(applied, common.commit()), "outdated voters");
        assert_eq!(common.log.first_damaged_after(applied), None, "a candidate's log is damaged");
        assert!(common.installing.is_none(), "a candidate is installing a snapshot");
    }

    fn start_election(&mut self, forced: bool, fx: &mut Effects) {
        probe("raft/election-begun");
        self.assert_may_campaign();

        let term = self.common.term().next();
        fx.push(Effect::Note(Note::Campaign { term, pre: false }));
        self.switch_role(State::Candidate(Candidate::default()), NodeId::NONE, fx);
        self.common.set_term(term, fx);
        self.common.vote_for(self.common.id(), fx);
        self.common.reset_election_timer();

        candidate::request_votes(&self.common, forced, fx);
    }

    pub(super) fn on_pre_vote_reply(
        &mut self,
        from: NodeId,
        term: Term,
        granted: bool,
        fx: &mut Effects,
    ) {
        let own = self.common.term();
        if self.common.lost_leader == Some(from) {
            // The leader that seemed lost can still reply, so its vote is worth waiting for.
            self.common.lost_leader = None;
        }
        let State::PreCandidate(candidate) = &mut self.state else { return };

        // A granted pre-vote carries the term that we asked about, which is our next term. A
        // rejection carries our current term. Any other reply is stale.
        if granted != (term == own.next()) {
            probe("raft/stale-pre-vote-reply-ignored");
            return;
        }

        match candidate.record(&self.common, from, granted) {
            Tally::Won => self.campaign(Campaign::AfterPreVote, fx),
            Tally::Lost => {
                fx.push(Effect::Note(Note::CampaignLost { term: own.next(), pre: true }));
                self.become_follower(own, NodeId::NONE, fx);
            }
            Tally::Pending => {}
        }
    }

    pub(super) fn on_vote_reply(&mut self, from: NodeId, granted: bool, fx: &mut Effects) {
        let term = self.common.term();
        let State::Candidate(candidate) = &mut self.state else { return };

        if !granted && let Some(lost) = self.common.lost_leader {
            // Otherwise a split vote would wait for the lost leader to decide it.
            candidate.record(&self.common, lost, false);
        }

        match candidate.record(&self.common, from, granted) {
            Tally::Won => self.become_leader(fx),
            Tally::Lost => {
                probe("raft/election-lost");
                fx.push(Effect::Note(Note::CampaignLost { term, pre: false }));
                self.become_follower(term, NodeId::NONE, fx);
            }
            Tally::Pending => {}
        }
    }

    fn become_leader(&mut self, fx: &mut Effects) {
        probe("raft/elected");
        let common = &mut self.common;
        assert!(common.installing.is_none(), "a leader has its own state");
        if common.conf.is_joint() {
            probe("raft/elected-in-joint-conf");
        }
        fx.push(Effect::Note(Note::Elected { term: common.term(), last: common.log.last() }));

        common.reset_election_timer();
        common.leader = common.id();
        common.lost_leader = None;
        let leader = Leader::new(common, fx);
        self.state = State::Leader(Box::new(leader));
    }
}
