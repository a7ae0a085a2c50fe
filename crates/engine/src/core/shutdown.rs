//! Stops a member: on request, after its removal from the cluster, or because its data directory
//! cannot be trusted.

use super::action::StopReason;
use super::facts::Facts;
use crate::types::{ConfState, NodeId};
use quorate_raft::quorum;
use std::collections::BTreeSet;

/// Maximum time that a removed member keeps running while it waits for its peers to confirm the
/// removal. The limit exists because the peers may all have shut down too. It does not apply if
/// they need this member for a quorum (`Removal::is_needed`). Otherwise they finish without it,
/// however slow they are.
const LINGER_MS: u64 = 60_000;

/// The state of this member after the cluster has removed it.
#[derive(Debug, Default)]
struct Removal {
    since_ms: Option<u64>,
    /// The peers that have rejected this member as removed, and so have applied the removal.
    rejected_by: BTreeSet<NodeId>,
    /// Whether the remaining voters lack a quorum in the old configuration, the one that still
    /// includes this member. If so, they cannot make progress until this member informs them that
    /// its removal is committed.
    is_needed: bool,
}

/// Whether and why the member is stopping.
#[derive(Debug)]
pub(super) struct Shutdown {
    /// When a graceful shutdown was requested.
    stopping_since_ms: Option<u64>,
    hands_over: bool,
    removal: Option<Removal>,
    /// Why and when to stop, if this member has found that its data directory is an outdated copy.
    /// The stop is delayed so that the member can first report this to its groups' leaders.
    outdated_copy_stop: Option<(StopReason, u64)>,
    /// Set if the member stops at the end of this iteration.
    stop_reason: Option<StopReason>,
}

impl Shutdown {
    pub fn new(is_removed: bool) -> Shutdown {
        Shutdown {
            stopping_since_ms: None,
            hands_over: false,
            removal: is_removed.then(Removal::default),
            outdated_copy_stop: None,
            stop_reason: None,
        }
    }

    pub fn is_requested(&self) -> bool {
        self.stopping_since_ms.is_some()
    }

    /// Returns whether the member gives its groups away, because it is about to stop.
    pub fn hands_over(&self) -> bool {
        self.hands_over
    }

    pub fn is_removed(&self) -> bool {
        self.removal.is_some()
    }

    pub fn is_outdated_copy(&self) -> bool {
        self.outdated_copy_stop.is_some()
    }

    /// Stops the member at the end of this iteration.
    pub fn stop_now(&mut self, reason: StopReason) {
        self.stop_reason = Some(reason);
    }

    /// Stops the member at `at_ms`, because its data directory is an outdated copy.
    pub fn stop_outdated_copy(&mut self, reason: StopReason, at_ms: u64) {
        self.outdated_copy_stop.get_or_insert((reason, at_ms));
    }

    pub fn take_reason(&mut self) -> Option<StopReason> {
        self.stop_reason.take()
    }

    /// Returns whether the member is about to stop, and therefore refuses new requests.
    pub fn is_leaving(&self) -> bool {
        self.is_requested() || self.is_removed() || self.is_outdated_copy()
    }

    /// Begins to give the groups away. Returns false if that has begun already.
    pub fn begin_hand_over(&mut self) -> bool {
        !std::mem::replace(&mut self.hands_over, true)
    }

    /// Begins a graceful shutdown. Returns false if one has begun already.
    pub fn request(&mut self, now_ms: u64) -> bool {
        let is_first = !self.is_requested();
        self.stopping_since_ms.get_or_insert(now_ms);
        is_first
    }

    /// Returns whether a graceful shutdown may still wait for new leaders and for answers.
    pub fn may_wait(&self, facts: &Facts) -> bool {
        self.stopping_since_ms
            .is_some_and(|since_ms| facts.now_ms < since_ms + 2 * facts.election_ms())
    }

    /// Ends a graceful shutdown.
    pub fn finish(&mut self) {
        self.stop_reason.get_or_insert(StopReason::Asked);
    }

    /// Starts the shutdown of this member if the applied membership says that it was removed, and
    /// returns whether it has. `before` is the root group's configuration from before the removal.
    ///
    /// The member does not stop immediately, because no other member may know yet that the removal
    /// is committed. Suppose that the voters are 1 and 3, and leader 3 removes itself. If 3 stopped
    /// before 1 learned of the commit, 1 would wait for 3's vote forever.
    ///
    /// So a removed member keeps responding, as a non-voter, until a quorum of the remaining
    /// members has rejected its connections. A rejection shows that the peer has applied the
    /// removal.
    pub fn notice_removal(&mut self, facts: &Facts, before: &ConfState) -> bool {
        let removed = &facts.cluster.removed;
        if self.is_removed() || !removed.contains(&facts.node()) {
            return false;
        }

        self.removal = Some(Removal {
            since_ms: Some(facts.now_ms),
            rejected_by: BTreeSet::new(),
            is_needed: !quorum::holds(before, |id| !removed.contains(&id)),
        });
        true
    }

    /// Handles a report from the peer `by` that this member was removed from the cluster. `agreed`
    /// means that a majority of the peers have reported the same. If this member has not applied
    /// the removal itself, it ignores the report unless `agreed` is set.
    pub fn on_removal_reported(&mut self, by: NodeId, agreed: bool) {
        match &mut self.removal {
            Some(removal) => _ = removal.rejected_by.insert(by),
            // This member has not applied its removal, but most peers have. They do not need to
            // hear of it from this member, so stop immediately.
            None if agreed => self.stop_now(StopReason::Removed),
            None => {}
        }
    }

    /// Stops a removed member once a quorum of the root group, whose configuration is `conf`, knows.
    pub fn review_removal(&mut self, now_ms: u64, conf: &ConfState) {
        let Some(removal) = &mut self.removal else { return };
        let since_ms = *removal.since_ms.get_or_insert(now_ms);

        let is_known = quorum::holds(conf, |id| removal.rejected_by.contains(&id));
        let has_lingered = !removal.is_needed && now_ms >= since_ms + LINGER_MS;
        if is_known || has_lingered {
            self.stop_now(StopReason::Removed);
        }
    }

    /// Stops a member whose data directory is an outdated copy, once it has had time to say so.
    pub fn review_outdated_copy(&mut self, now_ms: u64) {
        if let Some((reason, at_ms)) = self.outdated_copy_stop
            && now_ms >= at_ms
        {
            self.stop_now(reason);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{ME, MEMBERS, facts};
    use std::sync::Arc;

    #[test]
    fn a_removed_member_stays_until_a_quorum_knows() {
        let mut facts = facts();
        Arc::make_mut(&mut facts.cluster).removed.insert(ME);
        let mut shutdown = Shutdown::new(false);
        assert!(shutdown.notice_removal(&facts, &ConfState::of_voters(MEMBERS.to_vec())));

        let remaining = ConfState::of_voters(MEMBERS[1..].to_vec());
        for (peer, reason) in [(NodeId(2), None), (NodeId(3), Some(StopReason::Removed))] {
            shutdown.on_removal_reported(peer, false);
            shutdown.review_removal(0, &remaining);
            assert_eq!(shutdown.take_reason(), reason);
        }
    }
}
