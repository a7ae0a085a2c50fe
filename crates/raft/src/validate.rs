//! Validation of incoming messages. A message that passes can be stepped without a panic, whatever
//! its sender.
//!
//! Peers are trusted to follow the protocol (Byzantine faults are out of scope), but they may have
//! bugs, and a checksum may miss corruption. This module checks only that a message is well formed:
//! counters cannot overflow, a term is present where required, and lists are sorted. Each handler
//! checks the message's content against the replica's state.

use crate::buggify;
use crate::conf_change;
use crate::types::{Message, MessageBody, Term};

/// Maximum index or term in a message. Normal operation never reaches it, and larger values could
/// overflow in additions. The limit must stay above 2^62: an earlier release accepted terms that
/// high, and clusters that have such a term on disk must keep working.
const COUNTER_MAX: u64 = 1 << 63;
/// Maximum distance by which a message's term may be ahead of ours. An isolated node that campaigns
/// twenty times a second without pre-vote needs seven years to get this far.
const TERM_AHEAD_MAX: u64 = 1 << 32;
/// A term at least this far ahead of ours is a *leap*, which is accepted at most once per election
/// timeout.
const TERM_LEAP: u64 = 1 << 10;

/// Checks that a message is well formed. The error is the reason for dropping it.
pub fn check(message: &Message) -> Result<(), &'static str> {
    let Message { from, term, body, .. } = message;
    if from.is_none() {
        return Err("no sender");
    }

    let counters = match body {
        MessageBody::PreVote { last_index, last_term }
        | MessageBody::Vote { last_index, last_term, .. } => [last_index.0, last_term.0],
        MessageBody::Append { prev_index, commit, .. } => [prev_index.0, commit.0],
        MessageBody::AppendReply { index, reject } => {
            [index.0, reject.map_or(0, |hint| hint.index.0.max(hint.term.0))]
        }
        MessageBody::Heartbeat { commit, .. } => [commit.0, 0],
        MessageBody::Snapshot { meta } => [meta.index.0, meta.term.0],
        MessageBody::Committed { index, term } => [index.0, term.0],
        MessageBody::SnapshotRefused { index }
        | MessageBody::ReadIndexReply { index, .. }
        | MessageBody::Forgotten { last: index } => [index.0, 0],
        MessageBody::PreVoteReply { .. }
        | MessageBody::VoteReply { .. }
        | MessageBody::HeartbeatReply { .. }
        | MessageBody::TimeoutNow
        | MessageBody::Propose { .. }
        | MessageBody::ReadIndex { .. } => [0, 0],
    };
    if counters.into_iter().chain([term.0]).any(|counter| counter > COUNTER_MAX) {
        return Err("a counter out of range");
    }

    let is_valid_in_any_term = matches!(
        body,
        MessageBody::Propose { .. } | MessageBody::ReadIndex { .. } | MessageBody::Committed { .. }
    );
    if *term == Term::ZERO && !is_valid_in_any_term {
        return Err("no term");
    }

    match body {
        MessageBody::PreVote { last_term, .. } | MessageBody::Vote { last_term, .. }
            if last_term >= term =>
        {
            Err("the vote request is invalid: the term of the candidate's last log entry must be \
             lower than the election's term")
        }
        MessageBody::Snapshot { meta } => {
            if meta.index.0 == 0 || meta.term.0 == 0 || meta.term > *term {
                return Err("a snapshot of no possible entry");
            }
            if meta.conf.voters.is_empty() {
                return Err("a snapshot without voters");
            }
            conf_change::check(&meta.conf)
        }
        _ => Ok(()),
    }
}

/// How far a message's term is ahead of ours, which decides whether the message is accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ahead {
    /// An ordinary increase, which is always accepted.
    Step,
    /// A term increase so large that this replica must have missed many elections. At most one such
    /// increase is accepted per election timeout.
    Leap,
    /// A term increase too large for real elections to have produced. It is never accepted.
    Never,
}

/// Classifies a message's `term` by how far it is ahead of this replica's term `own`.
///
/// Terms never decrease, so a faulty peer that keeps raising the term could use them all up.
/// Limiting the increases makes that impractical. With the largest accepted jump (2^32) once per
/// one-second election timeout, reaching term 2^62 takes 34 years. With a million ordinary
/// increases per second it takes even longer.
///
/// A replica that is still in term 0 has nothing to compare with, and accepts any term.
pub fn ahead(own: Term, term: Term) -> Ahead {
    if own == Term::ZERO {
        return Ahead::Step;
    }

    match term.0.saturating_sub(own.0) {
        distance if distance < buggify::limit("term-leap", TERM_LEAP, 3) => Ahead::Step,
        0..=TERM_AHEAD_MAX => Ahead::Leap,
        _ => Ahead::Never,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::message::SnapshotMeta;
    use crate::types::{ConfState, GroupId, LogIndex, NodeId, Term};

    fn verdict(term: u64, body: MessageBody) -> Result<(), &'static str> {
        let (group, from, to) = (GroupId(1), NodeId(1), NodeId(2));
        check(&Message { group, from, to, term: Term(term), body })
    }

    #[test]
    fn what_is_dropped() {
        let heartbeat = |commit| MessageBody::Heartbeat { commit: LogIndex(commit), context: 0 };
        assert!(verdict(1, heartbeat(5)).is_ok());
        assert!(verdict(0, heartbeat(5)).is_err(), "no term");
        assert!(verdict(u64::MAX, heartbeat(5)).is_err(), "the next term would overflow");
        assert!(verdict(1, heartbeat(u64::MAX)).is_err(), "the next index would overflow");
        assert!(verdict(0, MessageBody::ReadIndex { context: u64::MAX }).is_ok());
        let vote = |last_term| MessageBody::Vote {
            last_index: LogIndex(1),
            last_term: Term(last_term),
            forced: false,
        };
        assert!(verdict(3, vote(2)).is_ok());
        assert!(verdict(3, vote(3)).is_err());
        let snapshot = |voters: &[u64]| MessageBody::Snapshot {
            meta: SnapshotMeta {
                index: LogIndex(1),
                term: Term(1),
                conf: ConfState {
                    voters: voters.iter().copied().map(NodeId).collect(),
                    ..ConfState::default()
                },
            },
        };
        assert!(verdict(1, snapshot(&[1, 2])).is_ok());
        assert!(verdict(1, snapshot(&[])).is_err());
        assert!(verdict(1, snapshot(&[2, 1])).is_err());
    }

    #[test]
    fn a_snapshot_must_end_with_an_entry_that_its_sender_can_have() {
        let is_valid = |index, term| {
            let conf = ConfState::of_voters(vec![NodeId(1), NodeId(2)]);
            let meta = SnapshotMeta { index: LogIndex(index), term: Term(term), conf };
            verdict(3, MessageBody::Snapshot { meta }).is_ok()
        };
        assert!(is_valid(1, 1) && is_valid(5, 3));
        assert!(!is_valid(0, 3), "no index");
        assert!(!is_valid(5, 0), "no term");
        assert!(!is_valid(5, 4), "a term after the sender's");
    }
}
