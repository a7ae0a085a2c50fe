//! Events that a step reports to its host.

use crate::types::{LogIndex, NodeId, Term};
use std::fmt;

/// An event during a step, reported for log output, the test scripts and the simulator's coverage.
/// The host must act only on `OlderCopy` and `Contradicted`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub enum Note {
    /// This replica started a campaign.
    Campaign {
        /// The term of the election.
        term: Term,
        /// Whether this is a pre-vote round.
        pre: bool,
    },
    /// This replica could not start a campaign.
    NoCampaign {
        /// What prevented the campaign.
        why: &'static str,
    },
    /// A campaign received too many rejections to reach a quorum.
    CampaignLost {
        /// The term of the election.
        term: Term,
        /// Whether this was a pre-vote round.
        pre: bool,
    },
    /// This replica won an election.
    Elected {
        /// The term that this replica leads.
        term: Term,
        /// The new leader's last log index at the time of the election.
        last: LogIndex,
    },
    /// The leader is transferring leadership to this replica, which campaigns immediately.
    ToldToLead {
        /// The current leader.
        by: NodeId,
    },
    /// This leader became a follower without a change of term.
    SteppedDown {
        /// The current term.
        term: Term,
        /// The reason for stepping down.
        why: &'static str,
    },
    /// A message with a higher term moved this replica to that term.
    NewerTerm {
        /// The sender.
        from: NodeId,
        /// The new term.
        term: Term,
        /// Whether the sender campaigns because the leader has told it to.
        is_transfer: bool,
    },
    /// A vote or pre-vote request was ignored because the leader was heard from recently.
    VoteIgnored {
        /// The candidate.
        from: NodeId,
        /// The term of the request.
        term: Term,
    },
    /// This replica granted a vote or pre-vote.
    VoteGranted {
        /// The candidate.
        to: NodeId,
        /// The term of the election.
        term: Term,
        /// Whether this was a pre-vote.
        pre: bool,
    },
    /// This replica rejected a vote or pre-vote request.
    VoteRefused {
        /// The candidate.
        to: NodeId,
        /// The term of the election.
        term: Term,
        /// Whether this was a pre-vote.
        pre: bool,
    },
    /// A message that no correct peer would send was dropped.
    BadMessage {
        /// The sender.
        from: NodeId,
        /// The name of the message type.
        name: &'static str,
        /// What was wrong with the message.
        why: &'static str,
    },
    /// A message was dropped because its term is implausibly far ahead of ours.
    TermLeap {
        /// The sender.
        from: NodeId,
        /// The term in the message.
        term: Term,
    },
    /// This replica's log ends before entries that it has acknowledged, so its disk was restored
    /// from an older copy. The replica no longer takes part in the group, and the host should stop
    /// the member.
    OlderCopy {
        /// An index that this replica acknowledged earlier, according to the leader.
        acked: LogIndex,
        /// The last index in this replica's log.
        last: LogIndex,
    },
    /// The leader has committed an entry at `index` that contradicts this replica's committed log.
    /// The replica ignores all further messages, and the host must keep it apart after a restart.
    Contradicted {
        /// The leader that sent the entry.
        leader: NodeId,
        /// Index of the contradicting entry.
        index: LogIndex,
    },
    /// A follower reported that its disk has lost acknowledged entries.
    LogLost {
        /// The follower.
        peer: NodeId,
        /// The highest index that the follower had acknowledged.
        acked: LogIndex,
        /// The last index in the follower's log.
        last: LogIndex,
    },
    /// A proposal or read that another node forwarded was dropped, because this replica cannot
    /// serve it.
    Unserved {
        /// The node that forwarded the request.
        from: NodeId,
        /// The name of the message type.
        name: &'static str,
    },
    /// This follower truncated entries that conflicted with the leader's log.
    Truncated {
        /// The first truncated index.
        from: LogIndex,
        /// The last truncated index.
        last: LogIndex,
    },
    /// This follower rejected an append because its log lacks the preceding entry. The leader will
    /// retry from an earlier index.
    AppendRefused {
        /// The sender of the append.
        leader: NodeId,
        /// Index of the preceding entry that did not match.
        prev: LogIndex,
    },
    /// The leader goes back to probing a follower, that is, to searching for the last entry at
    /// which their logs match.
    Probing {
        /// The follower.
        peer: NodeId,
        /// Index of the next entry to send.
        next: LogIndex,
    },
    /// The leader starts streaming entries to a follower.
    Replicating {
        /// The follower.
        peer: NodeId,
        /// Index of the next entry to send.
        next: LogIndex,
    },
    /// A follower needs a snapshot, because its next entry is trimmed.
    SnapshotNeeded {
        /// The follower.
        peer: NodeId,
        /// Index of the trimmed entry that the follower needs.
        next: LogIndex,
    },
    /// This follower did not install an offered snapshot.
    SnapshotIgnored {
        /// The leader that offered the snapshot.
        from: NodeId,
        /// Index of the snapshot.
        index: LogIndex,
        /// Why the snapshot was not installed.
        why: &'static str,
    },
    /// This follower installed a snapshot.
    SnapshotInstalled {
        /// Index of the last entry that the snapshot covers.
        index: LogIndex,
        /// Term of the last entry that the snapshot covers.
        term: Term,
    },
    /// The log already had an offered snapshot's last entry, so only the commit index advanced.
    FastForward {
        /// Index of the snapshot, and the new commit index.
        index: LogIndex,
    },
    /// This leader started a leadership transfer.
    TransferStarted {
        /// The target of the transfer.
        to: NodeId,
    },
    /// A request to transfer leadership was rejected.
    TransferRefused {
        /// The requested target.
        to: NodeId,
        /// Why the request was rejected.
        why: &'static str,
    },
    /// A leadership transfer timed out, was replaced by another, or its target is no longer a
    /// voter.
    TransferAborted {
        /// The target of the transfer.
        to: NodeId,
    },
    /// A committed configuration change was rejected by the state machine, or is invalid for the
    /// current configuration.
    ConfRefused {
        /// Index of the change's entry.
        index: LogIndex,
    },
    /// The leader proposes to leave the joint configuration.
    AutoLeave,
}

impl Note {
    /// Returns the variant's name, for use as a counter label.
    pub fn name(&self) -> &'static str {
        match self {
            Note::Campaign { .. } => "Campaign",
            Note::NoCampaign { .. } => "NoCampaign",
            Note::CampaignLost { .. } => "CampaignLost",
            Note::Elected { .. } => "Elected",
            Note::ToldToLead { .. } => "ToldToLead",
            Note::SteppedDown { .. } => "SteppedDown",
            Note::NewerTerm { .. } => "NewerTerm",
            Note::VoteIgnored { .. } => "VoteIgnored",
            Note::VoteGranted { .. } => "VoteGranted",
            Note::VoteRefused { .. } => "VoteRefused",
            Note::BadMessage { .. } => "BadMessage",
            Note::TermLeap { .. } => "TermLeap",
            Note::OlderCopy { .. } => "OlderCopy",
            Note::Contradicted { .. } => "Contradicted",
            Note::LogLost { .. } => "LogLost",
            Note::Unserved { .. } => "Unserved",
            Note::Truncated { .. } => "Truncated",
            Note::AppendRefused { .. } => "AppendRefused",
            Note::Probing { .. } => "Probing",
            Note::Replicating { .. } => "Replicating",
            Note::SnapshotNeeded { .. } => "SnapshotNeeded",
            Note::SnapshotIgnored { .. } => "SnapshotIgnored",
            Note::SnapshotInstalled { .. } => "SnapshotInstalled",
            Note::FastForward { .. } => "FastForward",
            Note::TransferStarted { .. } => "TransferStarted",
            Note::TransferRefused { .. } => "TransferRefused",
            Note::TransferAborted { .. } => "TransferAborted",
            Note::ConfRefused { .. } => "ConfRefused",
            Note::AutoLeave => "AutoLeave",
        }
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = |pre: &bool| if *pre { "pre-" } else { "" };
        match self {
            Note::Campaign { term, pre } => write!(f, "{}campaign for term {term}", prefix(pre)),
            Note::NoCampaign { why } => write!(f, "no campaign: {why}"),
            Note::CampaignLost { term, pre } => {
                write!(f, "{}campaign for term {term} lost", prefix(pre))
            }
            Note::Elected { term, last } => write!(f, "elected in term {term}, log ends at {last}"),
            Note::ToldToLead { by } => write!(f, "{by} is transferring leadership to this node"),
            Note::SteppedDown { term, why } => write!(f, "stepped down in term {term}: {why}"),
            Note::NewerTerm { from, term, .. } => write!(f, "newer term {term} from {from}"),
            Note::VoteIgnored { from, term } => {
                write!(f, "vote for {from} in term {term} ignored: the leader is alive")
            }
            Note::VoteGranted { to, term, pre } => {
                write!(f, "{}vote for {to} in term {term} granted", prefix(pre))
            }
            Note::VoteRefused { to, term, pre } => {
                write!(f, "{}vote for {to} in term {term} refused", prefix(pre))
            }
            Note::BadMessage { from, name, why } => write!(f, "bad {name} from {from}: {why}"),
            Note::TermLeap { from, term } => write!(
                f,
                "term {term} from {from} ignored: it is too far ahead of this node's term"
            ),
            Note::OlderCopy { acked, last } => {
                write!(
                    f,
                    "the log ends at {last}, but entry {acked} was acknowledged; the data may be an older copy"
                )
            }
            Note::Contradicted { leader, index } => {
                write!(f, "entry {index} of {leader} contradicts the committed log")
            }
            Note::LogLost { peer, acked, last } => {
                write!(f, "{peer} has lost its log after {last}, it had acknowledged {acked}")
            }
            Note::Unserved { from, name } => write!(f, "{name} from {from} not served"),
            Note::Truncated { from, last } => write!(f, "truncated {from}..={last}"),
            Note::AppendRefused { leader, prev } => {
                write!(f, "append of {leader} at {prev} refused")
            }
            Note::Probing { peer, next } => write!(f, "probing {peer} at {next}"),
            Note::Replicating { peer, next } => write!(f, "replicating to {peer} from {next}"),
            Note::SnapshotNeeded { peer, next } => {
                write!(f, "{peer} needs a snapshot: entry {next} is no longer in the log")
            }
            Note::SnapshotIgnored { from, index, why } => {
                write!(f, "snapshot {index} of {from} ignored: {why}")
            }
            Note::SnapshotInstalled { index, term } => {
                write!(f, "snapshot {index} of term {term} installed")
            }
            Note::FastForward { index } => write!(f, "snapshot {index} is in the log already"),
            Note::TransferStarted { to } => write!(f, "transfer to {to} started"),
            Note::TransferRefused { to, why } => write!(f, "transfer to {to} refused: {why}"),
            Note::TransferAborted { to } => write!(f, "transfer to {to} aborted"),
            Note::ConfRefused { index } => write!(f, "configuration change at {index} refused"),
            Note::AutoLeave => write!(f, "leaving the joint configuration"),
        }
    }
}
