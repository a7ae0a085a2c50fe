//! Lets a leader's commit notice wait briefly for the next message to the same follower.
//!
//! While a client writes one request after another, the next append follows each notice at once. One
//! write for both saves the follower a message and a wake-up. But a notice that waits in vain delays the
//! follower's watchers, so it waits only after a streak of notices that would not have, and never for a
//! follower that is forwarding writes itself.

use crate::NodeId;
use crate::io::Mono;
use crate::multiraft::wire::NodeMessage;
use crate::types::MessageBody;
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a notice waits. With slower disks or links, no streak forms and nothing waits.
const WAIT: Duration = Duration::from_millis(1);
/// If the next write depends on the notice, as with a lock's waiter, one in this many waits in vain.
const STREAK_MIN: u32 = 16;

#[derive(Default)]
pub(super) struct CommitNotices {
    followers: BTreeMap<NodeId, Follower>,
}

#[derive(Default)]
struct Follower {
    /// When the first notice since the last other message was ready.
    since: Option<Mono>,
    /// How often in a row another message has followed a notice within `WAIT`.
    streak: u32,
    waiting: Vec<NodeMessage>,
}

impl CommitNotices {
    /// Takes one iteration's `frames` for a peer. Empties them if they can wait, and otherwise puts the
    /// waiting ones before them.
    pub fn combine(&mut self, to: NodeId, frames: &mut Vec<NodeMessage>, now: Mono) {
        if frames.iter().all(is_notice) {
            let follower = self.followers.entry(to).or_default();
            follower.since.get_or_insert(now);
            if follower.streak >= buggify::limit("notice-streak", STREAK_MIN, 2) {
                probe("raft/commit-notice-held");
                follower.waiting.append(frames);
            }
            return;
        }

        let Some(follower) = self.followers.get_mut(&to) else { return };
        if let Some(since) = follower.since.take() {
            let was_prompt = now - since <= WAIT;
            follower.streak = if was_prompt { follower.streak.saturating_add(1) } else { 0 };
        }
        frames.splice(..0, follower.waiting.drain(..));
    }

    /// Ends the streak of a follower whose `frame` shows that its own clients wait for the notices.
    pub fn observe(&mut self, from: NodeId, frame: &NodeMessage) {
        if let Some(follower) = self.followers.get_mut(&from)
            && follower.streak > 0
            && has_proposal(frame)
        {
            follower.streak = 0;
        }
    }

    /// Returns when the first waiting notice must leave.
    pub fn deadline(&self) -> Option<Mono> {
        self.followers.values().filter_map(Follower::deadline).min()
    }

    /// Passes the notices whose deadline is at most `by` to `send`.
    pub fn release(&mut self, by: Mono, mut send: impl FnMut(NodeId, Vec<NodeMessage>)) {
        self.followers.retain(|to, follower| {
            let is_due = follower.deadline().is_some_and(|deadline| deadline <= by);
            if is_due {
                send(*to, std::mem::take(&mut follower.waiting));
            }
            !is_due
        });
    }
}

impl Follower {
    fn deadline(&self) -> Option<Mono> {
        self.since.filter(|_| !self.waiting.is_empty()).map(|since| since + WAIT)
    }
}

fn is_notice(frame: &NodeMessage) -> bool {
    let NodeMessage::Raft(messages) = frame else { return false };
    messages.iter().all(|message| matches!(message.body, MessageBody::Committed { .. }))
}

fn has_proposal(frame: &NodeMessage) -> bool {
    let NodeMessage::Raft(messages) = frame else { return false };
    messages.iter().any(|message| matches!(message.body, MessageBody::Propose { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{GroupId, LogIndex, Message, Term};

    const PEER: NodeId = NodeId(2);

    fn frame(body: MessageBody) -> NodeMessage {
        let message = Message { group: GroupId(1), from: NodeId(1), to: PEER, term: Term(1), body };
        NodeMessage::Raft(vec![message])
    }

    fn notice() -> NodeMessage {
        frame(MessageBody::Committed { index: LogIndex(5), term: Term(1) })
    }

    fn other() -> NodeMessage {
        frame(MessageBody::TimeoutNow)
    }

    #[derive(Default)]
    struct Leader {
        notices: CommitNotices,
        now: Mono,
    }

    impl Leader {
        /// Returns a leader whose next notice will wait.
        fn with_streak() -> Leader {
            let mut leader = Leader::default();
            for _ in 0..STREAK_MIN {
                assert_eq!(leader.send(notice(), 300), [notice()]);
                assert_eq!(leader.send(other(), 100), [other()]);
            }
            leader
        }

        fn send(&mut self, frame: NodeMessage, after_us: u64) -> Vec<NodeMessage> {
            self.now = self.now + Duration::from_micros(after_us);
            let mut frames = vec![frame];
            self.notices.combine(PEER, &mut frames, self.now);
            frames
        }

        fn release(&mut self, by: Mono) -> Vec<NodeMessage> {
            let mut released = Vec::new();
            self.notices.release(by, |_, frames| released.extend(frames));
            released
        }
    }

    #[test]
    fn after_a_streak_a_notice_leaves_before_the_next_message() {
        let mut leader = Leader::with_streak();
        assert_eq!(leader.send(notice(), 300), []);
        assert_eq!(leader.send(other(), 100), [notice(), other()]);
        assert_eq!(leader.notices.deadline(), None);
    }

    #[test]
    fn a_notice_that_waits_in_vain_leaves_on_time_and_the_next_does_not_wait() {
        let mut leader = Leader::with_streak();
        assert_eq!(leader.send(notice(), 300), []);
        let deadline = leader.now + WAIT;
        assert_eq!(leader.send(notice(), 900), []);

        assert_eq!(leader.notices.deadline(), Some(deadline));
        assert_eq!(leader.release(leader.now), []);
        assert_eq!(leader.release(deadline), [notice(), notice()]);
        assert_eq!(leader.send(notice(), 200), [notice()]);
    }

    #[test]
    fn the_notices_of_rare_writes_never_wait() {
        let mut leader = Leader::default();
        for _ in 0..2 * STREAK_MIN {
            assert_eq!(leader.send(notice(), 300), [notice()]);
            assert_eq!(leader.send(other(), 1_001), [other()]);
        }
    }

    #[test]
    fn the_notice_of_a_forwarded_write_does_not_wait() {
        let mut leader = Leader::with_streak();
        assert_eq!(leader.send(notice(), 300), []);

        leader.notices.observe(PEER, &frame(MessageBody::Propose { data: Vec::new() }));
        assert_eq!(leader.send(other(), 100), [notice(), other()]);
        assert_eq!(leader.send(notice(), 300), [notice()]);
    }
}
