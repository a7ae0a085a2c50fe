//! Checks each granted vote against the request and against the voter's log at that time.
//!
//! A vote or pre-vote may go only to a candidate whose log is at least as up to date as the voter's
//! (Raft paper, 5.4.1). A wrong vote eventually loses committed entries. A wrong pre-vote only
//! disrupts the cluster, which no invariant about logs would detect. Both are therefore checked
//! against the request as it arrived. This checker trusts the last term and index that the members
//! report; `Safety` checks the logs' contents.

use super::{Checked, ensure};
use crate::kit::invariants::control::control;
use quorate_engine::types::{GroupId, LogIndex, Message, MessageBody, NodeId, Term};
use std::collections::BTreeMap;

/// The last term and index of a log, in the order in which Raft compares them.
pub type LogEnd = (Term, LogIndex);

/// The group, voter, candidate and term of a vote, and whether it is a pre-vote.
type Ballot = (GroupId, NodeId, NodeId, Term, bool);

/// A summary of the vote requests that one voter received from one candidate for one group and
/// term.
#[derive(Clone, Copy, Debug)]
struct VoteRequest {
    /// Whether at least one of the candidate's requests showed a log that was as up to date as the
    /// voter's log.
    is_up_to_date: bool,
    announced: LogEnd,
    own: LogEnd,
}

/// The vote requests that members have received.
#[derive(Debug, Default)]
pub struct Votes {
    requests: BTreeMap<Ballot, VoteRequest>,
}

impl Votes {
    /// Records the vote requests among `messages`, a batch that `voter` has received. `log_end`
    /// returns the last term and index of the voter's log before the batch.
    ///
    /// A request may follow another message for the same group in the batch. That message may have
    /// changed the voter's log, so for such a request the end of the voter's log is recorded as
    /// unknown.
    pub fn on_frame(
        &mut self,
        voter: NodeId,
        messages: &[Message],
        log_end: impl Fn(GroupId) -> Option<LogEnd>,
    ) {
        for (at, message) in messages.iter().enumerate() {
            let is_vote_request =
                matches!(message.body, MessageBody::Vote { .. } | MessageBody::PreVote { .. });
            if is_vote_request && message.to == voter {
                let changed = messages[..at].iter().any(|before| before.group == message.group);
                self.on_vote_request(log_end(message.group).filter(|_| !changed), message);
            }
        }
    }

    /// Records a vote request. `own` is the voter's last term and index, or `None` if they are
    /// unknown.
    pub fn on_vote_request(&mut self, own: Option<LogEnd>, message: &Message) {
        let (announced, pre) = match &message.body {
            MessageBody::Vote { last_index, last_term, .. } => ((*last_term, *last_index), false),
            MessageBody::PreVote { last_index, last_term } => ((*last_term, *last_index), true),
            _ => return,
        };
        let ballot = (message.group, message.to, message.from, message.term, pre);
        let is_up_to_date = own.is_none_or(|own| own <= announced);
        let own = own.unwrap_or_default();
        let request =
            self.requests.entry(ballot).or_insert(VoteRequest { is_up_to_date, announced, own });
        request.is_up_to_date |= is_up_to_date;
    }

    /// Checks that a granted vote or pre-vote went to a candidate with an up-to-date log.
    pub fn on_vote_reply(&self, message: &Message) -> Checked {
        let pre = match &message.body {
            MessageBody::VoteReply { granted: true } => false,
            MessageBody::PreVoteReply { granted: true } => true,
            _ => return Ok(()),
        };
        let ballot = (message.group, message.from, message.to, message.term, pre);
        let Some(request) = self.requests.get(&ballot) else { return Ok(()) };
        ensure!(
            request.is_up_to_date,
            "vote-for-an-older-log",
            "group {}: member {} grants a vote to {} for term {} (pre-vote: {pre}), although the \
             candidate's log is less up to date: it ends at (term, index) {:?}, and the voter's \
             at {:?}",
            message.group,
            message.from,
            message.to,
            message.term,
            request.announced,
            request.own
        );
        Ok(())
    }
}

/// Runs the self-test of the vote checker.
pub fn self_check() {
    let message = |from, to, body| Message {
        group: GroupId(1),
        from: NodeId(from),
        to: NodeId(to),
        term: Term(5),
        body,
    };
    let asks = |last| {
        message(1, 2, MessageBody::PreVote { last_index: LogIndex(last), last_term: Term(3) })
    };
    let yes = message(2, 1, MessageBody::PreVoteReply { granted: true });
    let own = Some((Term(3), LogIndex(10)));
    control("vote-for-an-older-log", |corrupt| {
        let mut votes = Votes::default();
        votes.on_vote_request(own, &asks(9));
        // The candidate asks again, with a longer log.
        if !corrupt {
            votes.on_vote_request(own, &asks(10));
        }
        votes.on_vote_reply(&yes)
    });
}
