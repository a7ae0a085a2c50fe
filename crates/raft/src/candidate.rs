//! Elections: requesting and counting votes as a candidate, and answering vote requests in any
//! role.
//!
//! A *pre-candidate* asks for pre-votes in the next term without entering that term. A node that
//! was partitioned and could not win therefore does not force a higher term on the others when it
//! returns (thesis 9.6). A *candidate* has entered the term. Its own vote counts like any other:
//! only once it is durable.

use crate::common::Common;
use crate::probes::probe;
use crate::quorum::{self, Tally};
use crate::types::{ConfState, LogIndex, MessageBody, NodeId, Term};
use crate::{Effect, Effects, Note};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct Candidate {
    votes: BTreeMap<NodeId, bool>,
}

impl Candidate {
    /// Records a vote and returns the state of the election. Only a voter's first reply counts,
    /// since a correct voter never changes its vote.
    pub fn record(&mut self, common: &Common, from: NodeId, granted: bool) -> Tally {
        if common.is_voter(from) {
            self.votes.entry(from).or_insert(granted);
        }
        self.tally(&common.conf)
    }

    pub fn tally(&self, conf: &ConfState) -> Tally {
        quorum::tally(conf, |id| self.votes.get(&id).copied())
    }
}

/// Sends a pre-vote request for the next term to every other voter.
pub fn request_pre_votes(common: &Common, fx: &mut Effects) {
    let (last_index, last_term) = (common.log.last(), common.log.last_term());
    for id in common.other_voters() {
        let body = MessageBody::PreVote { last_index, last_term };
        common.send_in_term(id, common.term().next(), body, fx);
    }
}

/// Votes for this node and requests the other voters' votes in the current term.
///
/// The requests are sent only once the new term and our own vote are durable. Otherwise a candidate
/// could crash, forget the term, enter it again with a shorter log, and count votes that were
/// granted to the longer log.
pub fn request_votes(common: &Common, forced: bool, fx: &mut Effects) {
    let (last_index, last_term) = (common.log.last(), common.log.last_term());
    common.send_once_persisted(common.id(), MessageBody::VoteReply { granted: true }, fx);
    for id in common.other_voters() {
        let body = MessageBody::Vote { last_index, last_term, forced };
        common.send_once_persisted(id, body, fx);
    }
}

/// Answers a pre-vote request for `term`, which is the current term or a newer one. Changes no
/// state.
pub fn on_pre_vote(
    common: &Common,
    from: NodeId,
    term: Term,
    (last_index, last_term): (LogIndex, Term),
    fx: &mut Effects,
) {
    // The vote of a later term is always free, because this replica has not entered that term.
    let free = term > common.term() || may_vote_for(common, from);
    let granted = free && common.log.is_up_to_date(last_index, last_term);
    note_vote(granted, from, term, true, fx);
    if free && !granted {
        probe("raft/pre-vote-refused-for-log");
    }

    // A grant carries the requested term, and a rejection carries our own.
    let answer_term = if granted { term } else { common.term() };
    if answer_term == Term::ZERO {
        // This is a rejection, and our term is still 0. Send nothing, because peers drop a reply
        // with term 0.
        return;
    }

    common.send_in_term(from, answer_term, MessageBody::PreVoteReply { granted }, fx);
    send_commit(common, from, last_index, fx);
}

/// Sends our commit index to a candidate, capped at the candidate's last index. It accompanies
/// every pre-vote reply and every rejected vote.
///
/// Without it, a membership change can deadlock. Suppose the voters are 1 and 3, and leader 3
/// removes itself:
/// 1. The change is on both disks. Node 3 commits and applies it, so node 1 is now the only voter.
/// 2. The message with the new commit index is lost, or node 3 crashes before sending it.
/// 3. Node 1 still believes that the voters are 1 and 3, so it needs node 3's vote.
/// 4. Node 3 rejects the vote because it has later, uncommitted entries. It never campaigns itself,
///    because it is no longer a member.
///
/// Node 1 only needs to learn that the change is committed, which is true whichever node reports
/// it. The commit index also accompanies a granted pre-vote, because the candidate may still be
/// unable to win under a configuration that the voter knows to be obsolete.
pub fn send_commit(common: &Common, to: NodeId, last: LogIndex, fx: &mut Effects) {
    common.send_commit(to, common.commit().min(last), fx);
}

/// Answers a vote request for the current term.
pub fn on_vote(common: &mut Common, from: NodeId, last: (LogIndex, Term), fx: &mut Effects) {
    let (last_index, last_term) = last;
    let free = may_vote_for(common, from);
    let granted = free && common.log.is_up_to_date(last_index, last_term);
    note_vote(granted, from, common.term(), false, fx);

    if !free {
        probe("raft/vote-refused-as-cast");
    }
    if free && !granted {
        probe("raft/vote-refused-for-log");
    }
    if common.log.first_damaged_after(common.commit()).is_some() {
        probe("raft/vote-with-damaged-log");
    }

    if granted {
        probe("raft/vote-granted");
        common.vote_for(from, fx);
        common.reset_election_timer();
    }

    // The reply waits for the disk. Otherwise this replica could crash, forget its vote, and vote
    // for another candidate in the same term.
    common.send_once_persisted(from, MessageBody::VoteReply { granted }, fx);
    if !granted {
        send_commit(common, from, last_index, fx);
    }
}

/// Returns whether this replica's vote in the current term can go to `candidate`. Repeating a vote
/// is harmless, and a first vote is of no use once the term has a leader.
fn may_vote_for(common: &Common, candidate: NodeId) -> bool {
    common.vote() == candidate || (common.vote().is_none() && common.leader.is_none())
}

fn note_vote(granted: bool, to: NodeId, term: Term, pre: bool, fx: &mut Effects) {
    fx.push(Effect::Note(if granted {
        Note::VoteGranted { to, term, pre }
    } else {
        Note::VoteRefused { to, term, pre }
    }));
}

#[cfg(test)]
mod tests {
    use super::super::{Boot, Config};
    use super::*;
    use crate::types::GroupId;
    use bytes::Bytes;

    #[test]
    fn only_voters_count_and_only_once() {
        let conf = ConfState::of_voters(vec![NodeId(1), NodeId(2), NodeId(3)]);
        let config = Config::new(NodeId(1), GroupId(1), 1, |_| Bytes::new());
        let common = Common::new(config, Boot { conf, ..Boot::default() });
        let mut candidate = Candidate::default();
        assert_eq!(candidate.record(&common, NodeId(9), true), Tally::Pending);
        assert_eq!(candidate.record(&common, NodeId(2), false), Tally::Pending);
        assert_eq!(candidate.record(&common, NodeId(2), true), Tally::Pending);
        assert_eq!(candidate.record(&common, NodeId(1), true), Tally::Pending);
        assert_eq!(candidate.record(&common, NodeId(3), true), Tally::Won);
    }
}
